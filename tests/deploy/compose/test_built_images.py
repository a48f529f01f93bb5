"""What a deployment learns from a service's built image: its VOLUMEs, the files that volumes hide, and file times."""

import json
import os
import re
import shutil
import subprocess
from unittest.mock import Mock

import msgspec
import pytest

from manor.config.errors import ConfigError
from manor.config.findings import Severity
from manor.deploy.deployment.assemble.build_images import build_containers, build_role_images
from manor.deploy.deployment.assemble.executables import check_executables
from manor.deploy.deployment.assemble.formats import with_anonymous_volumes
from manor.deploy.deployment.assemble.from_images import release_of
from manor.deploy.deployment.assemble.shipped_notices import check_shipped_files
from manor.deploy.deployment.assemble.start_times import base_digest
from manor.deploy.deployment.assemble.unknown_accounts import check_accounts
from manor.deploy.deployment.assemble.volume_notices import check_built_volumes, check_spread_replicas
from manor.deploy.deployment.file_times import image_times
from manor.deploy.deployment.findings import Review
from manor.deploy.deployment.manifest import ProjectRole
from manor.deploy.deployment.options import DeployOptions
from manor.deploy.deployment.plan.lacking_files import find_hidden_changes, find_lacking_files
from manor.deploy.deployment.release import DeployFailed
from manor.deploy.deployment.routes import routes_of
from manor.image_delivery.progress import QuietDisplay
from manor.model.release import ReleaseSpec
from tests.deploy.compose.test_compiler import Compiled
from tests.deploy.compose.unbuilt_release import finished
from tests.vagga.conftest import project, tiny  # noqa: F401 (fixtures)
from tests.vagga.oci_images import layer, write_layout

COMPOSE = "services: {web: {image: 'oci:image', volumes: ['assets:/static', './pages:/pages']}}\nvolumes: {assets: }"


@pytest.mark.system
def test_notices_and_times_of_an_image(project, monkeypatch):  # noqa: F811
    monkeypatch.chdir(project.root)
    (project.root / "pages").mkdir()

    def build(style, page_time):
        shutil.rmtree(project.root / "image", ignore_errors=True)
        (project.root / "vagga.yaml").unlink(missing_ok=True)
        files = layer("app", ("static/site.css", style, 0o644, 0))
        write_layout(project.root / "image", [files], Cmd=["/app"], Volumes={"/var/lib/app": {}})
        (project.root / "pages/index.html").write_text("page")
        os.utime(project.root / "pages/index.html", (page_time, page_time))
        compiled = Compiled(project.root, COMPOSE)
        for name, text in compiled.files.items():
            (project.root / name).write_text(text)
        project.out("_build", "--layered", "--force", "shop-web")
        release = finished(compiled)
        mounted = release.mounted[release.image_name]
        (shared,) = release.layers()
        times = release.times_of(shared) | image_times(release.root_of(release.image_name), mounted)
        assert (times[b".manor/mounts/0/index.html"], times[b"static/site.css"]) == (page_time, 0)
        return compiled.project, release

    spec, first = build(b"old", 1000)
    web = first.metadata["daemons"]["web"]
    assets, kept = web["named_volumes"]
    assert assets == "assets" and len(web["shipped_volumes"]) == 1
    (notice,) = map(str, check_built_volumes(spec, first, ()))
    assert f"/var/lib/app is kept in the volume `{kept}`" in notice and "keep-image-volumes: false" in notice

    spec, checked_out_again = build(b"old", 2000)
    assert list(check_built_volumes(spec, checked_out_again, [assets, kept])) == []
    assert not any(find_hidden_changes(first.spec, checked_out_again.spec))
    assert checked_out_again.metadata == first.metadata

    for name in ("open.db", "open.db-wal", "closed.db"):
        (project.root / "pages" / name).write_text("rows")
    spec, changed = build(b"new", 2000)
    (hazard,) = find_hidden_changes(first.spec, changed.spec)
    assert "`web` has changed files in /static, but the volume `assets` would hide them" in hazard.message
    (project.root / "vagga.yaml").unlink()
    sources = Compiled(project.root, COMPOSE).native.sources
    assert not any(check_shipped_files(changed, sources, ReleaseSpec(), web["shipped_volumes"]))  # no database is sent
    was_shipped = ReleaseSpec.read({"daemons": {"web": {"shipped_volumes": [assets]}}})
    frozen, journal = map(str, check_shipped_files(changed, sources, was_shipped, [assets]))
    assert "`assets` keeps its files and gets no updates" in frozen
    assert "pages/open.db is shipped without the changes in its -wal file" in journal

    (hazard,) = find_lacking_files(changed.spec, first.spec, ())
    assert "lacks 2 of the 3 files that the running release has in `pages`" in hazard.message
    assert not any(find_lacking_files(changed.spec, first.spec, web["shipped_volumes"]))  # its node keeps them
    subprocess.run(["sh", "-ec", "git init -q; git add -f pages"], check=True)
    _, tracked = build(b"new", 2000)
    assert not any(find_lacking_files(changed.spec, tracked.spec, ()))
    assert not any(find_lacking_files(tracked.spec, first.spec, ()))


@pytest.mark.system
@pytest.mark.parametrize(
    ("before", "mount", "options", "is_hidden"),
    [
        ("lib/code", "data:/lib", "{}", True),
        ("elsewhere", "data:/lib", "{}", True),
        ("lib/code", "data:/lib", "{schedule: '@daily'}", True),
        ("lib/code", "data:/lib:nocopy", "{}", False),
        ("lib/code", "data:/lib/rows", "{}", False),
    ],
)
def test_code_that_a_volume_would_hide(project, monkeypatch, before, mount, options, is_hidden):  # noqa: F811
    monkeypatch.chdir(project.root)

    def build(path, code, mount):
        shutil.rmtree(project.root / "image", ignore_errors=True)
        (project.root / "vagga.yaml").unlink(missing_ok=True)
        write_layout(project.root / "image", [layer("app", (path, code, 0o644, 0))], Cmd=["/app"])
        service = f"{{image: 'oci:image', volumes: ['{mount}'], x-manor: {options}}}"
        compiled = Compiled(project.root, f"services: {{web: {service}}}\nvolumes: {{data: }}")
        for name, text in compiled.files.items():
            (project.root / name).write_text(text)
        project.out("_build", "--layered", "--force", "shop-web")
        return finished(compiled).spec

    running, new = build(before, b"old", "data:/lib"), build("lib/code", b"new", mount)
    assert [hazard.service for hazard in find_hidden_changes(running, new)] == ["web"] * is_hidden
    unrecorded = new.map_services(lambda _, record: msgspec.structs.replace(record, seeds={}))
    assert not any(find_hidden_changes(unrecorded, new))


@pytest.mark.system
@pytest.mark.parametrize(("keeps", "paths"), [("true", ["/of-image", "/own"]), ("false", [])])
def test_a_scheduled_job_is_refused_for_its_anonymous_volumes(project, monkeypatch, keeps, paths):  # noqa: F811
    monkeypatch.chdir(project.root)
    (project.root / "vagga.yaml").unlink(missing_ok=True)
    write_layout(project.root / "image", [layer("app")], Cmd=["/app"], Volumes={"/of-image": {}})
    options = f"x-manor: {{schedule: '@daily', keep-image-volumes: {keeps}}}"
    compiled = Compiled(project.root, f"services: {{job: {{image: 'oci:image', volumes: [/own], {options}}}}}")
    for name, text in compiled.files.items():
        (project.root / name).write_text(text)
    project.out("_build", "--layered", "shop-job")
    release = release_of(project.root, "shop", ProjectRole(**compiled.native.role))
    notices = map(str, check_built_volumes(compiled.project, release, ()))
    assert sorted(notice.split("`")[1] for notice in notices if "lost after each run" in notice) == paths


@pytest.mark.system
@pytest.mark.parametrize("declared", [{}, {"/of-image": {}}], ids=["without volumes", "with one"])
def test_each_replica_has_a_named_volume_and_the_first_keeps_that_of_a_single_instance(project, monkeypatch, declared):  # noqa: F811
    monkeypatch.chdir(project.root)
    write_layout(project.root / "image", [layer("app")], Cmd=["/app"], Volumes=declared)

    def build(replicas):
        (project.root / "vagga.yaml").unlink(missing_ok=True)
        compiled = Compiled(project.root, f"services: {{web: {{image: 'oci:image', scale: {replicas}}}}}")
        for name, text in compiled.files.items():
            (project.root / name).write_text(text)
        project.out("_build", "--layered", "shop-web")
        release = finished(compiled)
        assert not any(one.severity is Severity.HAZARD for one in check_built_volumes(compiled.project, release, ()))
        meta = json.loads((release.root_of(release.image_name).parent / "meta.json").read_text())
        return compiled.project, release, set(release.spec.named_volumes), meta["source_digest"]

    (_, _, one, _), (_, _, two, inputs), (spec, release, three, later_inputs) = map(build, (1, 2, 3))
    assert one <= two <= three and [len(one), len(two), len(three)] == [count * len(declared) for count in (1, 2, 3)]
    assert (inputs == later_inputs) == (not declared)
    spread = ReleaseSpec.read(
        {"container_format": 4, "daemons": {"web": {}}, "role": {"daemons": {"web": {"instances": 3}}}}
    )
    assert len(list(check_spread_replicas(spec, release, spread, ()))) == len(declared)
    assert not any(check_spread_replicas(spec, release, release.spec, ()))


@pytest.mark.system
@pytest.mark.parametrize(("container_format", "instances", "shared"), [(4, None, 2), (4, 3, 0), (1, None, 0)])
def test_before_deploy_gets_the_volumes_that_its_service_has_named(
    project,  # noqa: F811
    monkeypatch,
    container_format,
    instances,
    shared,
):
    monkeypatch.chdir(project.root)
    (project.root / "vagga.yaml").unlink(missing_ok=True)
    write_layout(project.root / "image", [layer("app")], Cmd=["/app"], Volumes={"/of-image": {}})
    role = {"daemons": {"web": {"instances": instances}}}
    running = ReleaseSpec.read({"container_format": container_format, "daemons": {"web": {}}, "role": role})
    compose = "services: {web: {image: 'oci:image', volumes: [/own], x-manor: {before-deploy: /app}}}"
    compiled = Compiled(project.root, compose, with_anonymous_volumes=with_anonymous_volumes(running))
    for name, text in compiled.files.items():
        (project.root / name).write_text(text)
    project.out("_build", "--layered", "shop-web")
    release = release_of(project.root, "shop", ProjectRole(**compiled.native.role))
    of_command = release.metadata["commands"]["web-before-deploy"].get("named_volumes", ())
    assert len(set(of_command) & set(release.metadata["daemons"]["web"]["named_volumes"])) == shared
    notices = map(str, check_built_volumes(compiled.project, release, ()))
    assert sum("`before-deploy` does not see" in notice for notice in notices) == 2 - shared


@pytest.mark.system
@pytest.mark.parametrize("flags", [["--layered"], []])
def test_a_changed_setting_keeps_the_base_image(project, monkeypatch, flags):  # noqa: F811
    monkeypatch.chdir(project.root)
    (project.root / "pages").mkdir()

    def build(program, check):
        shutil.rmtree(project.root / "image", ignore_errors=True)
        (project.root / "vagga.yaml").unlink(missing_ok=True)
        write_layout(project.root / "image", [layer(("app", program, 0o755, 0))], Cmd=["/app"])
        (project.root / "pages/index.html").write_text(check)
        compiled = Compiled(project.root, COMPOSE.replace("image:", f"healthcheck: {{test: {check}}}, image:"))
        for name, text in compiled.files.items():
            (project.root / name).write_text(text)
        project.out("_build", *flags, "shop-web")
        release = finished(compiled)
        older = release.spec.map_services(lambda _, record: msgspec.structs.replace(record, base_image=None))
        assert finished(compiled, running=older).metadata == older.document
        return release.metadata["daemons"]["web"]

    first, changed, upgraded = build(b"16", "right"), build(b"16", "wrong"), build(b"17", "wrong")
    assert first["image"] != changed["image"]
    assert first["base_image"] == changed["base_image"] != upgraded["base_image"]


@pytest.mark.system
def test_a_failed_build_ends_with_its_own_output(tiny, monkeypatch):  # noqa: F811
    folder = tiny(
        containers="""\
        broken: { setup: [!Container tiny, !Sh "echo reason-$((6 * 7)); echo > /work/said; exit 1"] }
        fine: { setup: [!Container tiny, !Sh "while ! test -e /work/said; do sleep 0.1; done; sleep 1; echo noise"] }
        """
    )
    monkeypatch.setenv("VAGGA_SETTINGS", folder.settings)
    with pytest.raises(DeployFailed) as raised:
        build_containers(folder.root, ["broken", "fine"], QuietDisplay(Mock()), ["_build", "-j", "2"])
    assert "reason-42" in str(raised.value) and "noise" not in str(raised.value)


@pytest.mark.system
@pytest.mark.slow
def test_a_program_that_the_image_lacks_is_refused_at_its_line(project, monkeypatch):  # noqa: F811
    monkeypatch.chdir(project.root)
    files = layer("usr/bin/app", "bin -> usr/bin", ("start.sh", b"", 0o644, 0))
    write_layout(project.root / "image", [files], Cmd=["/bin/app"])

    def check(*options):
        (project.root / "vagga.yaml").unlink(missing_ok=True)
        compiled = Compiled(project.root, "\n    ".join(["services:\n  web:", "image: oci:image", *options]))
        for name, text in compiled.files.items():
            (project.root / name).write_text(text)
        project.out("_build", "--layered", "shop-web")
        Review(print).report(
            check_executables(compiled.project, release_of(project.root, "shop", ProjectRole(**compiled.native.role)))
        )

    check()
    check("command: /data/app", "volumes: [/data]")
    check("command: apq", "scale: 0")
    for option, expected in {
        "command: apq": "4:5: web: the image has no program `apq`",
        "entrypoint: /start.sh": "4:5: web: `/start.sh` is not an executable file",
        "x-manor: {before-deploy: apq}": "4:15: web-before-deploy: the image has no program `apq`",
    }.items():
        with pytest.raises(DeployFailed, match=f"^compose.yaml:{expected}"):
            check(option)


@pytest.mark.system
def test_an_account_that_the_image_lacks_is_named_at_its_line(project, monkeypatch):  # noqa: F811
    monkeypatch.chdir(project.root)
    for name, value in project.environ.items():
        monkeypatch.setenv(name, value)
    files = layer("bin/app", ("etc/passwd", b"app:x:7:7::/:/bin/app\n", 0o644, 0))
    write_layout(project.root / "image", [files], Cmd=["/bin/app"])
    write_layout(project.root / "newer", [files, layer("more")], Cmd=["/bin/app"])

    def write(option, image="image"):
        (project.root / "vagga.yaml").unlink(missing_ok=True)
        compiled = Compiled(project.root, f"services:\n  web:\n    image: oci:{image}\n    {option}")
        for name, text in compiled.files.items():
            (project.root / name).write_text(text)
        return compiled.project, compiled.native, project.root / "vagga.yaml"

    write("user: apq")
    with pytest.raises(DeployFailed):
        build_containers(project.root, ["shop-web"], QuietDisplay(Mock()), ["_build", "--layered"])
    for option, account in {"user: apq": "user `apq`", "group_add: [staff]": "group `staff`"}.items():
        with pytest.raises(DeployFailed, match=f"^compose.yaml:4:5: web: the image's {account}"):
            Review(print).report(check_accounts(*write(option)))
    Review(print).report(check_accounts(*write("user: app")))
    Review(print).report(check_accounts(*write("user: apq", image="newer")))  # it is not built


@pytest.mark.system
def test_a_domain_takes_the_only_port_that_its_image_exposes(project, monkeypatch):  # noqa: F811
    monkeypatch.chdir(project.root)
    compose = "services: {web: {image: 'oci:image', x-manor: {domains: [shop.test]}}}"

    def build(*ports):
        shutil.rmtree(project.root / "image", ignore_errors=True)
        (project.root / "vagga.yaml").unlink(missing_ok=True)
        write_layout(project.root / "image", [layer("app")], Cmd=["/app"], ExposedPorts={port: {} for port in ports})
        compiled = Compiled(project.root, compose)
        for name, text in compiled.files.items():
            (project.root / name).write_text(text)
        project.out("_build", "--layered", "--force", "shop-web")
        return finished(compiled)

    release = build("2368/tcp", "53/udp")
    assert [(route.address, route.target) for route in routes_of(release)] == [("shop.test", 2368)]
    assert [config.readiness.tcp for *_, config in release.built(release.spec.daemons)] == ["2368"]
    with pytest.raises(ConfigError, match="the image exposes 22/tcp, 3000/tcp; write"):
        build("22/tcp", "3000/tcp")


@pytest.mark.system
def test_only_a_service_that_runs_needs_a_command(project, monkeypatch):  # noqa: F811
    monkeypatch.chdir(project.root)
    write_layout(project.root / "image", [layer("library")])

    def build(scale):
        (project.root / "vagga.yaml").unlink(missing_ok=True)
        compiled = Compiled(project.root, f"services: {{base: {{image: 'oci:image', scale: {scale}}}}}")
        for name, text in compiled.files.items():
            (project.root / name).write_text(text)
        build_containers(project.root, ["shop-base"], Mock(), ["_build", "--layered"])
        return list(check_executables(compiled.project, finished(compiled)))

    assert build(scale=0) == []
    with pytest.raises(DeployFailed, match="no default command"):
        build(scale=1)


@pytest.mark.system
@pytest.mark.parametrize(
    ("source", "cause"),
    [
        ("image: 'oci:image:absent'", "manor: web, worker: cannot pull oci:"),
        ("build: app", "manor: web, worker: app/Dockerfile:3 RUN /absent: "),
    ],
)
def test_a_failed_build_names_the_services_and_none_of_the_tools(project, monkeypatch, source, cause):  # noqa: F811
    monkeypatch.chdir(project.root)
    write_layout(project.root / "image", [layer("library")])
    (project.root / "app").mkdir()
    (project.root / "app/Dockerfile").write_text("FROM scratch\nCOPY Dockerfile /\nRUN /absent\n")
    (project.root / "vagga.yaml").unlink(missing_ok=True)
    compiled = Compiled(project.root, f"services: {{web: {{{source}}}, worker: {{{source}}}}}")
    (project.root / "vagga.yaml").write_text(compiled.files["vagga.yaml"])
    roles = {"shop": ProjectRole(image="shop-web")}
    with pytest.raises(DeployFailed) as raised:
        build_role_images(DeployOptions(), project.root, roles, QuietDisplay(Mock()), labels=compiled.native.labels)
    assert cause in str(raised.value)
    assert not re.search("vagga|skopeo|buildah|shop-web|ARG|-->", str(raised.value).replace(str(project.root), ""))


@pytest.mark.system
def test_only_a_read_only_tree_leaves_the_services_own_layer(project, monkeypatch):  # noqa: F811
    monkeypatch.chdir(project.root)
    write_layout(project.root / "image", [layer("app")], Cmd=["/app"])
    for number in range(1500):
        project.write(f"site/{number}", "")
    for path in ("uploads/a", "conf/open.db", "conf/open.db-wal"):
        os.utime(project.write(path, "rows"), (1000, 1000))
    volumes = "['./uploads:/uploads', './conf:/conf:ro', './site:/site:ro']"
    compiled = Compiled(project.root, f"services: {{web: {{image: 'oci:image', volumes: {volumes}}}}}")
    for name, text in compiled.files.items():
        (project.root / name).write_text(text)

    def build():
        project.out("_build", "--layered", "shop-web")
        release = finished(compiled)
        return release, release.root_of(release.image_name)

    release, root = build()
    assert os.listdir(root / ".manor/mounts") == ["0"]
    times = {path: time for name in release.layers() for path, time in release.times_of(name).items()}
    assert times[b".manor/mounts/1/open.db"] == 1000
    (journal,) = check_shipped_files(release, compiled.native.sources, ReleaseSpec(), ())
    assert "conf/open.db is shipped without the changes" in str(journal)

    base, layers = base_digest(root), release.layers()
    project.write("site/1", "edited")
    edited, root = build()
    assert len(edited.layers().keys() - layers.keys()) == 1
    assert base_digest(root) == base
