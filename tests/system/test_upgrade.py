"""A cluster that the first release set up is upgraded node by node under load, without a failed request."""

import pytest

from manor.cli.demo import example_site, main
from manor.cli.demo.example_site import NAME, GuestBook, build_package
from manor.cli.demo.load_generator import SteadyLoad, read_book, sign_book
from manor.deploy.packaging.sources import package_version
from tests.cli.demo.machines import machines
from tests.system import releases
from tests.waiting import NODE_ERRORS, wait_until


@pytest.mark.slow
@pytest.mark.system
@pytest.mark.timeout(2400)
@pytest.mark.alone("demo")  # it uses the demo's caches
def test_rolling_upgrade_from_the_first_release(tmp_path, monkeypatch):
    first_release = releases.check_out(releases.FIRST)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    build_package()
    with machines(3) as cluster:
        site = GuestBook(cluster, tmp_path / "site", print)
        hosts = [cluster.address(name) for name in cluster.names]

        def containers():
            return {(node, one["name"], one["pid"]) for node, one in site.instances() if one["state"] == "ready"}

        def versions():
            return {cluster.run(name, "dpkg-query", "-Wf${Version}", "manor") for name in cluster.names}

        with monkeypatch.context() as old:
            old.setattr(example_site, "COMMANDS", first_release / ".venv/bin")
            old.setattr(example_site, "EXAMPLE", first_release / "examples/django")
            main.deploy_site(site, main.Phases(main.Figures(print), print))
        assert package_version() not in versions()
        sign_book(hosts[0], "Ann", "written before the upgrade")
        before = containers()

        with SteadyLoad(hosts, rate=20, seconds_max=1800) as load:
            site.manor("setup", f"--cluster={NAME}")
            assert versions() == {package_version()}
            wait_until(lambda: containers() >= before, "the same containers are ready", tolerate=NODE_ERRORS)
            site.change("2")
            site.deploy("site")  # the new lithos replaces containers that the old one started
            wait_until(lambda: "2" in load.tally.versions, "the new release serves", tolerate=NODE_ERRORS)
        print(f"{load.tally.requests} requests, the slowest in {load.tally.slowest_s:.1f} s")
        assert load.tally.failures == []
        assert "written before the upgrade" in read_book(hosts[2])
        assert not cluster.file("node1", "/etc/lithos/default-sandbox.yaml").exists()
        assert not cluster.file("node1", "/etc/verwalter/verwalter.yaml").exists()
