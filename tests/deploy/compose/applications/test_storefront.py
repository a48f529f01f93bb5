"""Visitors of examples/storefront, in a real browser, do not notice its updates."""

import shutil
from functools import partial

import pytest

from tests.cli.demo.snapshot import installed_machines
from tests.deploy.compose.applications import storefront
from tests.deploy.compose.applications.visitors import WAIT_S, read_page, visit_through_releases
from tests.deploy.compose.deployment import Deployer
from tests.waiting import NODE_ERRORS, wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.alone("cluster"), pytest.mark.timeout(3000)]


@pytest.fixture(params=[1, 3], ids=["one node", "three nodes"])
def user(request, tmp_path):
    with installed_machines(request.param) as cluster:
        deployer = Deployer(cluster, tmp_path, trust=None)
        deployer.manor(tmp_path, "setup", *cluster.names)
        yield deployer
    shutil.rmtree(tmp_path)


def test_no_tab_notices_ten_releases_and_a_rollback(user, tmp_path):
    project = tmp_path / "storefront"
    storefront.write_project(project)
    manor = partial(user.manor, project)

    def deploy(version):
        storefront.write_images(project, version)
        manor("deploy")

    report = visit_through_releases(user.cluster, deploy, lambda _: manor("rollback"), storefront.UPDATES)

    print(f"{report.requests} requests, {report.tabs} tabs, {report.answers} answers, {report.uploads} uploads")
    faults = {"failed": report.failed_requests, "error page": report.error_pages, "cut": report.cut_answers}
    lines = [f"{kind}: {fault}" for kind, found in faults.items() for fault in found]
    assert not lines, "\n".join(lines)
    assert report.answers >= 2 * (storefront.UPDATES + 1)

    versions = {version for version, _ in report.replaced_scripts}
    assert versions == set(range(1, storefront.UPDATES + 2)), "old tabs loaded a script of each replaced release"
    paths = {path for _, path in report.replaced_scripts}
    assert len(paths) == len(set(report.replaced_scripts)), "no two releases have the same script"

    wait_until(
        lambda: f"Approved photos: {report.uploads}<" in read_page(user.cluster, "node1"),
        "the worker to approve each upload, once",
        within_s=WAIT_S,
        tolerate=NODE_ERRORS,
    )
    assert "applying 002-captions.sql" in manor("logs", "migrate")
    assert "stopped cleanly" in manor("logs", "worker")
