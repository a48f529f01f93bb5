"""What a project's paths and volumes become on a cluster."""

import re
import subprocess
from types import SimpleNamespace

import pytest

from manor.config.errors import ConfigError
from manor.deploy.compose.local.volumes import LocalMounts
from manor.deploy.compose.orphans import volume_conflicts
from manor.deploy.compose.parser.loader import Selection, load_project
from manor.deploy.compose.parser.model import Diagnostics
from manor.deploy.compose.service import Service, Target
from manor.host.lithos_files.container import DataVolume, ImagePath, Persistent, RootDir, SecretFile
from manor.model.allowances import Allowances
from manor.model.release import ReleaseSpec
from manor.vagga.inputs.file_digests import ProjectFiles
from manor.vagga.steps.files import Copy
from tests.deploy.compose.test_compiler import Compiled, directory  # noqa: F401 (a fixture)


@pytest.fixture
def project(tmp_path):
    """Returns a function that writes files, and compiles services that are given by their mounts."""

    def compile_mounts(services, files=(), at=tmp_path, extension="{}", **target):
        for name in files:
            (at / name).parent.mkdir(parents=True, exist_ok=True)
            (at / name).write_text(files[name] if isinstance(files, dict) else "text")
        at.mkdir(parents=True, exist_ok=True)
        lines = (f"  {name}: {{image: x, volumes: {mounts}}}\n" for name, mounts in services.items())
        return Compiled(at, "services:\n" + "".join(lines) + f"x-manor: {extension}\n", **target)

    return compile_mounts


def after(compiled, is_written=True):
    """Return what the compiler knows about a cluster that runs this."""
    volumes = list(compiled.native.volumes)
    existing = [name for name in volumes if is_written or not compiled.native.volumes[name].ship]
    return {"volumes": existing, "mounted_volumes": volumes, "mounts": compiled.native.sources.records()}


def shipped(compiled, service):
    """The project's paths that the service's image gets."""
    steps = [step for step in compiled.containers[f"shop-{service}"].setup if isinstance(step, Copy)]
    files = ProjectFiles(compiled.native.root)
    return {one.place for step in steps for one in files.select(step.source.removeprefix("/work/"), step.selection)}


def test_a_path_with_content_is_a_shipped_volume_unless_nobody_writes_there(project, tmp_path):
    (tmp_path / "storage/empty").mkdir(parents=True)
    services = {"app": ["./storage:/s", "./conf:/c:ro", "./app.ini:/app.ini"], "web": ["./storage:/www:ro"]}
    compiled = project(services, ["storage/index.json", "conf/a", "app.ini"])
    app, web = compiled.config("app"), compiled.config("web")
    assert app.named_volumes == () and len(app.shipped_volumes) == 2
    assert isinstance(app.volumes["/c"], ImagePath) and app.volumes["/app.ini"].subpath == "app.ini"
    assert (web.volumes["/www"].name, web.volumes["/www"].read_only) == (app.volumes["/s"].name, True)
    assert shipped(compiled, "web") == {"storage", "storage/empty", "storage/index.json"}
    assert compiled.warnings == ""


@pytest.mark.parametrize(
    "file",
    [
        "PG_VERSION",
        "pgdata/PG_VERSION",
        "18/docker/PG_VERSION",
        "pgdata/PG_VERSION .DS_Store",
        "ibdata1",
        "dump.rdb",
        "mnesia/a",
        "node.lock _state/a",
        "member/wal/0.wal member/snap/db",
        "uuid store/a metadata/a",
    ],
)
def test_a_local_database_is_never_shipped(project, file):
    compiled = project({"db": ["./db:/data"]}, [f"db/{name}" for name in file.split()])
    assert (len(compiled.config("db").named_volumes), shipped(compiled, "db")) == (1, set())


@pytest.mark.parametrize(
    ("file", "is_reported"), [("first.js", True), ("a/b.js", True), (".gitkeep", False), ("pg/PG_VERSION", False)]
)
def test_a_file_added_to_a_directory_that_became_an_empty_volume_is_reported(project, file, is_reported):
    services = {"app": ["./plugins:/plugins"]}
    volumes = project(services).config("app").named_volumes
    hazards = project(services, [f"plugins/{file}"], volumes=volumes).hazards
    assert f"plugins/{file} are not shipped" in hazards if is_reported else hazards == ""


@pytest.mark.parametrize(
    "name",
    [
        ".DS_Store",
        "._a.sql",
        "__MACOSX/b/._c",
        ".Trashes/501/a",
        "Icon\r",
        "Thumbs.db",
        "desktop.ini",
        "a:Zone.Identifier",
    ],
)
def test_a_file_managers_own_files_change_nothing(project, tmp_path, name):
    def outcome(files):
        for file in files:
            (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / file).touch()
        subprocess.run(["git", "-C", tmp_path, "add", "--force", *files], check=True)
        compiled = project({"db": ["./init:/init", "./conf:/conf:ro", "./data:/data"]})
        inputs = [step.counts(ProjectFiles(tmp_path)) for step in compiled.containers["shop-db"].setup[1:]]
        return inputs, compiled.native.sources.records(), compiled.warnings

    subprocess.run(["git", "init", "-q", tmp_path], check=True)
    clean = outcome(["init/a.sql", "init/more/b.sql", "conf/a", "data/.gitkeep"])
    assert outcome([f"{parent}/{name}" for parent in ("init", "init/more", "conf", "data")]) == clean
    assert outcome(["conf/.htaccess"]) != clean


@pytest.mark.parametrize("mode", ["rw", "ro"])
def test_a_file_that_was_once_missing_is_shipped(project, mode):
    volumes = project({"web": ["./index.html:/index.html"]}).config("web").named_volumes
    compiled = project({"web": [f"./index.html:/index.html:{mode}"]}, ["index.html"], volumes=volumes)
    assert (compiled.config("web").named_volumes, shipped(compiled, "web")) == ((), {"index.html"})


@pytest.mark.parametrize("was_missing", [False, True])
def test_a_written_file_that_a_checkout_lacks_does_not_become_a_directory(project, tmp_path, was_missing):
    services = {"app": ["./app.db:/app.db"]}
    volumes = project(services).config("app").named_volumes if was_missing else ()
    volumes += project(services, ["app.db"]).config("app").shipped_volumes
    (tmp_path / "app.db").unlink()
    with pytest.raises(ConfigError, match=r"app\.db does not exist"):
        project(services, volumes=volumes)


@pytest.mark.parametrize(
    ("options", "remedy"),
    [
        ("{type: none, o: bind, device: /mnt/media}", "manor sandbox allow shop --write-path /mnt/media`"),
        ("{type: nfs, device: ':/export'}", "cannot write to NFS .* load shop/data .* --read-path PATH`"),
        ("{type: cifs, device: //nas/media}", "cannot write to NFS or CIFS"),
        ("{type: ext4, device: /dev/sdb}", "manor volumes load shop/data .* --write-path PATH`"),
        ("{type: tmpfs, device: tmpfs}", "the service's `tmpfs`"),
    ],
)
def test_a_volume_driver_is_refused_with_its_replacement(tmp_path, options, remedy):
    services = "services: {app: {image: x, volumes: ['data:/data']}}"
    with pytest.raises(ConfigError, match=remedy):
        Compiled(tmp_path, f"{services}\nvolumes: {{data: {{driver_opts: {options}}}}}")


def test_a_local_run_binds_the_device_of_a_volume_unless_it_has_stored_that_volume(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    (tmp_path / "compose.yaml").write_text("""
services: {app: {image: x, volumes: ["plain:/plain", {type: volume, source: data, target: /w, volume: {subpath: www}}]}}
volumes: {plain: {driver: local}, data: {driver_opts: {type: none, o: bind, device: /mnt/media}}}
""")
    diagnostics = Diagnostics()
    loaded = load_project(tmp_path, {}, Selection(name="shop"), diagnostics)
    service = Service(name="app", project=loaded, target=Target(), diagnostics=diagnostics)
    vagga = SimpleNamespace(root=tmp_path, settings=SimpleNamespace(external_volumes={"media": "/mnt/media"}))
    assert LocalMounts(service, vagga, tmp_path, {})._volumes["/w"].path == "/volumes/media/www"
    (tmp_path / "manor/volumes/shop/data").mkdir(parents=True)
    LocalMounts(service, vagga, tmp_path, {})
    (warning,) = diagnostics.warnings
    assert "mount `/mnt/media/www:/w` instead" in str(warning)


def test_the_journal_of_a_local_sqlite_database_is_not_shipped(project):
    compiled = project({"app": ["./app:/app"]}, ["app/main.py", "app/data/site.db", "app/data/site.db-wal"])
    assert shipped(compiled, "app") == {"app", "app/main.py", "app/data", "app/data/site.db"}


@pytest.mark.parametrize("change", ["rm -r data", "rm data/*; touch data/.gitkeep", "echo data > .gitignore"])
def test_a_written_volume_gets_no_more_updates_once_its_directory_is_local_data(project, change):
    services = {"db": ["./data:/data"]}
    deployed = project(services, ["data/table"])
    first = deployed.config("db").volumes["/data"]
    assert project(services, **after(deployed)).config("db").volumes["/data"] == first
    subprocess.run(["sh", "-ec", f"git init -q; {change}"], check=True)
    compiled = project(services, **after(deployed))
    volume = compiled.config("db").volumes["/data"]
    assert (volume.name, volume.ship, shipped(compiled, "db")) == (first.name, None, set())


@pytest.mark.parametrize(
    ("options", "is_stable"),
    [("volumes: [./mq:/mq]", True), ("volumes: ['./mq:/mq:ro']", False), ("volumes: [./mq:/mq], scale: 2", False)],
)
def test_a_service_that_may_write_to_a_shipped_directory_keeps_its_host_name(tmp_path, options, is_stable):
    """RabbitMQ finds its data by that name."""
    (tmp_path / "mq").mkdir()
    (tmp_path / "mq/README").touch()
    text = f"services: {{mq: {{image: x, {options}}}, writer: {{image: x, volumes: [./mq:/mq]}}}}"
    config = Compiled(tmp_path, text).config("mq")
    assert (config.hostname, config.unique_hostname) == ("mq", not is_stable)


def test_overlapping_data_paths_share_a_volume(project):
    services = {"app": ["./data:/data"], "files": ["./data/uploads:/srv"], "web": ["./data/uploads/a:/www:ro"]}
    compiled = project(services)
    whole, part, inner = (
        compiled.config(name).volumes[at] for name, at in zip(services, ("/data", "/srv", "/www"), strict=True)
    )
    assert [(one.name, one.subpath) for one in (part, inner)] == [(whole.name, "uploads"), (whole.name, "uploads/a")]
    assert project({"files": services["files"]}, volumes=[whole.name]).config("files").volumes["/srv"] == part


def test_an_inner_volume_that_exists_stays_and_is_mounted_in_the_outer_one(project):
    inner = project({"files": ["./data/uploads:/srv"]}).config("files").volumes["/srv"]
    compiled = project({"app": ["./data:/data"], "files": ["./data/uploads:/srv"]}, volumes=[inner.name])
    assert compiled.config("files").volumes["/srv"] == compiled.config("app").volumes["/data/uploads"] == inner


def test_local_data_and_secrets_inside_a_shipped_directory_do_not_travel_in_the_image(project, tmp_path):
    subprocess.run(["git", "init", "-q"], check=True)
    files = {".gitignore": "db[[]1]\n", "db[1]/table": "", ".env": "A=1", "index.php": "", "node_modules/x": ""}
    compiled = project({"app": [".:/app", "/app/node_modules"], "db": ["./db[1]:/db"]}, files)
    volumes = compiled.config("app").volumes
    assert volumes["/app/db[1]"] == compiled.config("db").volumes["/db"]
    assert isinstance(volumes["/app/.env"], SecretFile)
    steps = [step for step in compiled.containers["shop-app"].setup if isinstance(step, Copy)]
    found = {one.path for one in ProjectFiles(tmp_path).select(".", steps[0].selection)}
    assert found == {"", ".gitignore", "Dockerfile", "compose.yaml", "index.php"}


@pytest.mark.parametrize("path", ["/srv/notes/data", "../data", "~/notes", "/var/lib/mysql", "/var/log/shop"])
def test_a_data_path_outside_the_project_is_the_same_volume_from_any_checkout(project, tmp_path, path):
    volumes = [project({"a": [f"{path}:/d"]}, at=tmp_path / at).config("a").volumes["/d"] for at in ("a/b", "c/d/e")]
    assert volumes[0] == volumes[1] and isinstance(volumes[0], DataVolume) and volumes[0].name


@pytest.mark.parametrize(
    "mount",
    ["/:/d", "/etc/ssl:/d", "/var/log:/d", "/var/lib/docker/x:/d", "/home/a/.ssh:/d", "/srv/a.conf:/d", "/srv/a:/d:ro"],
)
def test_system_paths_files_and_paths_that_nobody_writes_are_refused(project, mount):
    with pytest.raises(ConfigError, match="the host path"):
        project({"a": [mount]})


@pytest.mark.parametrize("home", ["../meet", "/srv/meet"])
def test_a_read_only_directory_beside_the_projects_data_is_data_too(project, home):
    compiled = project({"a": [f"{home}/web:/web", f"{home}/transcripts:/transcripts:ro"]})
    later = project({"a": [f"{home}/transcripts:/transcripts"]}).config("a").volumes["/transcripts"]
    volume = compiled.config("a").volumes["/transcripts"]
    assert (volume.name, volume.read_only) == (later.name, True)
    assert re.search(r"--read-path \S+/transcripts`", compiled.hazards)


@pytest.mark.parametrize(
    ("parent", "name"),
    [("/srv", "b"), ("/home/a", "b"), ("/var/log", "b"), ("/srv/meet", "b.conf"), ("/srv/meet", ".ssh")],
)
def test_other_read_only_neighbours_of_data_are_refused(project, parent, name):
    with pytest.raises(ConfigError, match="the host path"):
        project({"a": [f"{parent}/a:/a", f"{parent}/{name}:/b:ro"]})


def test_a_host_path_that_the_sandbox_offers_stays_one(project):
    services = {"a": ["/srv/files/a:/a", "/srv/other:/b"]}
    volumes = (
        project(services, own_sandbox=True, allowances=Allowances(writable_paths=("/srv/files",))).config("a").volumes
    )
    assert (type(volumes["/a"]), type(volumes["/b"])) == (Persistent, DataVolume)
    assert isinstance(project(services, own_sandbox=True).config("a").volumes["/b"], Persistent)  # an older node


@pytest.mark.parametrize("allowed", ["/srv/shop/disk", "/srv/shop"])
def test_a_host_path_that_is_allowed_later_names_both_ways_out_of_its_volume(project, allowed):
    services = {"a": ["/srv/shop/disk:/a"]}
    deployed = after(project(services))
    (name,) = deployed["volumes"]
    assert project(services, **deployed).hazards == ""
    deployed |= {"own_sandbox": True, "allowances": Allowances(writable_paths=(allowed,))}
    later = project(services, **deployed)
    assert later.config("a").volumes["/a"].name == name
    assert f"stays on the volume `{name}`" in later.hazards and f"`manor volumes remove shop/{name}`" in later.hazards
    assert "`manor down -p shop`" in later.hazards, "a bare `down` may stop another environment"

    kept = project(services, extension=later.hazards.partition("`x-manor: ")[2].rstrip("`"), **deployed)
    assert (kept.config("a").volumes["/a"].name, kept.hazards) == (name, "")
    removed = project(services, **deployed | {"volumes": [], "mounted_volumes": []})
    assert (removed.config("a").volumes["/a"].path, removed.hazards) == ("/srv/shop/disk", "")


@pytest.mark.parametrize(
    ("dockerfile", "is_dropped"),
    [
        ("FROM a\nCOPY . /www/", True),
        ("FROM a\nENV HOME /www\nWORKDIR $HOME\nCOPY --chown=1 ./ ./", True),
        ('FROM a AS b\nWORKDIR /src/app\nADD [".", "."]\nFROM c\nCOPY --from=b /src/app /www', True),
        ("FROM a AS b\nCOPY . /www\nFROM b\nRUN make", True),
        ("FROM a\nWORKDIR /www", False),
        ("FROM a\nWORKDIR /www\nCOPY package.json .", False),
        ("FROM a\nCOPY . /opt", False),
        ("FROM a AS b\nCOPY . /www\nFROM c\nCOPY --from=b /www/dist /www", False),
    ],
)
def test_the_build_context_is_left_out_only_if_the_image_has_it(tmp_path, dockerfile, is_dropped):
    (tmp_path / "Dockerfile").write_text(dockerfile)
    compiled = Compiled(tmp_path, "services: {a: {build: ., volumes: ['.:/www', /www/node_modules, /www/uploads]}}")
    volumes = compiled.config("a").volumes
    assert ("/www" not in volumes) == is_dropped == ("the image has the source" in compiled.hazards)
    assert isinstance(volumes["/www/node_modules"], RootDir)
    assert compiled.containers["shop-a"].setup[-2].volumes == ("/www/uploads",)


@pytest.mark.parametrize(
    ("more", "prefix", "temporary"),
    [
        ("", "a", False),
        ("deploy: {mode: global}", "a", False),
        ("scale: 2", "a", False),
        ("x-manor: {autoscale: 1-3}", None, False),
        ("x-manor: {keep-image-volumes: false}", None, True),
    ],
)
def test_the_volumes_of_an_image_get_names_unless_its_instances_vary(tmp_path, more, prefix, temporary):
    step = Compiled(tmp_path, f"services: {{a: {{image: x, {more}}}}}").containers["shop-a"].setup[-2]
    assert (step.volume_prefix, step.temporary_volumes) == (prefix, temporary)


def test_a_subpath_stays_inside_its_volume(tmp_path):
    text = "services: {a: {image: x, volumes: [{type: volume, source: v, target: /d, volume: {subpath: %s}}]}}\n"
    text += "volumes: {v: }"
    assert Compiled(tmp_path, text % "./a/b/").config("a").volumes["/d"].subpath == "a/b"
    with pytest.raises(ConfigError, match="not a path inside the volume"):
        Compiled(tmp_path, text % "../other")


@pytest.mark.parametrize(
    ("options", "owner"),
    [("size=1m", (0, 0)), ("mode=1750,exec", (None, None)), ("mode=755,uid=7,gid=8", (7, 8)), ("gid=8", (0, 8))],
)
def test_a_tmpfs_has_an_owner_who_can_write_to_it(tmp_path, options, owner):
    compiled = Compiled(tmp_path, f"services: {{a: {{image: x, tmpfs: ['/run:{options}']}}}}")
    volume = compiled.config("a").volumes["/run"]
    assert (volume.user, volume.group, compiled.warnings) == (*owner, "")


@pytest.mark.parametrize("option", ["uid=app", "uid=-1", "gid=65536", "gid"])
def test_an_invalid_owner_of_a_tmpfs_is_refused(tmp_path, option):
    with pytest.raises(ConfigError, match=r"compose.yaml:1:\d+: invalid `.id`"):
        Compiled(tmp_path, f"services: {{a: {{image: x, tmpfs: ['/run:{option}']}}}}")


@pytest.mark.parametrize(("existing", "is_refused"), [(["data"], True), ([], False)])
def test_a_renamed_service_does_not_share_a_written_directory_with_its_former_self(existing, is_refused):
    current, release = (
        ReleaseSpec.read({"daemons": {name: {"shipped_volumes": ["data"]}}}) for name in ("db", "postgres")
    )
    assert any(volume_conflicts(release, current, {"db": "daemons"}, existing)) == is_refused


def local_mounts(root, volumes, diagnostics):
    (root / "compose.yaml").write_text(f"services: {{app: {{image: x, volumes: {volumes}}}}}\nvolumes: {{code: }}")
    loaded = load_project(root, {}, Selection(name="shop"), diagnostics)
    service = Service(name="app", project=loaded, target=Target(), diagnostics=diagnostics)
    return LocalMounts(service, SimpleNamespace(root=root, settings=SimpleNamespace(external_volumes={})), root, {})


def test_a_local_run_names_the_settings_file_that_it_reads(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", "/elsewhere")
    local_mounts(tmp_path, ["/mnt/media:/media"], diagnostics := Diagnostics())
    (error,) = diagnostics.errors
    assert "in /elsewhere/vagga/settings.yaml" in str(error)


@pytest.mark.parametrize("is_filled", [True, False])
def test_a_local_run_adds_mount_points_to_a_read_only_volume_unless_it_awaits_a_seed(tmp_path, monkeypatch, is_filled):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    monkeypatch.setattr("manor.deploy.compose.local.volumes.run_in_user_namespace", lambda _, work: work(None))
    (code := tmp_path / "manor/volumes/shop/code").mkdir(parents=True)
    if is_filled:
        (code / "index.php").touch()
    volumes = ["code:/www:ro", "/www/pub/static", "./media:/www/media", "./compose.yaml:/www/file"]
    local_mounts(tmp_path, volumes, Diagnostics()).prepare(tmp_path, (), None)
    found = {str(path.relative_to(code)) for path in code.rglob("*")}
    assert found == ({"index.php", "pub", "pub/static", "media"} if is_filled else set())


@pytest.mark.parametrize(("on_disk", "mode"), [(0o755, 0o555), (0o644, 0o444)])
def test_an_encrypted_script_stays_executable(tmp_path, on_disk, mode):
    (tmp_path / "env.sh").write_text("#!/bin/sh\n")
    (tmp_path / "env.sh").chmod(on_disk)
    compiled = Compiled(tmp_path, """
services:
  app:
    image: x
    volumes: [./env.sh:/alone.sh:ro, .:/app:ro]
    configs: [{source: script, target: /config.sh}, {source: script, target: /own.sh, mode: 0400}]
configs: {script: {file: env.sh}}
""")  # fmt: skip
    volumes = compiled.config("app").volumes
    modes = {path: volume.mode for path, volume in volumes.items() if isinstance(volume, SecretFile)}
    assert modes == {"/alone.sh": mode, "/app/env.sh": mode, "/config.sh": mode, "/own.sh": 0o400}


def test_a_config_is_not_encrypted_again_for_uses_beyond_the_limit(tmp_path):
    uses = [{"source": "large", "target": f"/{number}"} for number in range(100)]
    text = f"services: {{app: {{image: x, configs: {uses}}}}}\nconfigs: {{large: {{content: {'x' * 250_000}}}}}"
    names = []
    with pytest.raises(ConfigError, match="the secrets and configs up to here exceed 1 MiB"):
        Compiled(tmp_path, text, encrypt=lambda name, content: names.append(name) or "encrypted")
    assert names.count("large") == 5
