"""Compose projects compile to native files that the tools accept, and nothing is dropped silently."""

import re
import subprocess

import msgspec
import pyrage
import pytest

from manor.config.dialect import LITHOS, VAGGA, VERWALTER
from manor.config.errors import ConfigError
from manor.config.loader import load
from manor.deploy.compose import keys, support
from manor.deploy.compose.compiler import compile_release, explain_finding
from manor.deploy.compose.encryption import Encryptor
from manor.deploy.compose.orphans import describe_orphans, find_orphans, volume_conflicts, with_orphans
from manor.deploy.compose.parser.loader import Selection, load_project
from manor.deploy.compose.parser.model import Diagnostics
from manor.deploy.compose.service import Target
from manor.deploy.compose.spec import Build, ServiceSpec
from manor.deploy.compose.yaml_output import dump
from manor.lithos.process_config import ContainerConfig, InstanceName, ProcessEntry, SandboxConfig, is_process_name
from manor.lithos.validation.resolve import resolve_instance
from manor.model.declaration import Role
from manor.model.ingress.routes import declared_routes, grant
from manor.model.release import ReleaseSpec
from manor.vagga.project.loader import Config
from tests.docs.pages import DOCS


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "Dockerfile").write_text("FROM scratch\n")
    return tmp_path


class Compiled:
    def __init__(self, directory, text, **target):
        (directory / "compose.yaml").write_text(text)
        diagnostics = Diagnostics()
        project = load_project(directory, {"KEY": "hunter2"}, Selection(name="shop", scheduled=True), diagnostics)
        self.project = project
        self.native = compile_release(project, Target(**target), diagnostics)
        self.warnings = "\n".join(map(str, diagnostics.warnings))
        self.hazards = "\n".join(map(str, diagnostics.hazards))
        self.files = self.native.files("default")
        self.containers = load(self.files["vagga.yaml"].encode(), "vagga.yaml", Config, VAGGA).value.containers
        self.role = self.native.spec.document["role"]

    def config(self, service):
        text = self.containers[f"shop-{service}"].setup[-1].files["/config/service.yaml"]
        return load(f"{text}executable: /x".encode(), service, ContainerConfig, LITHOS).value


def test_a_typical_project(directory):
    compiled = Compiled(directory, """
services:
  web:
    build: .
    ports: ["8080:8000"]
    depends_on: {db: {condition: service_healthy}, seed: {condition: service_completed_successfully}}
    deploy:
      replicas: 3
      resources: {limits: {memory: 64m, cpus: "0.5"}}
      placement: {constraints: [node.labels.disk == ssd, node.hostname != old]}
    x-manor: {domains: [Shop.example], before-deploy: migrate && warm}
  seed: {build: ., depends_on: [db]}
  nightly: {build: ., profiles: [manual], volumes: ["cache:/cache"],
            environment: {TZ: Asia/Tokyo}, x-manor: {schedule: "1 2 * * *"}}
  db: {image: "postgres:17@sha256:abc", container_name: pg, volumes: ["data:/data"]}
volumes:
  data: {x-manor: {backup: {schedule: "3 4 * * *", service: db, command: pg_dumpall -U shop}}}
  cache: {x-manor: {backup: false}}
""")  # fmt: skip
    assert compiled.role["daemons"] == {
        "db": {"aliases": ["pg"], "networks": ["shop_default"]},
        "web": {
            "instances": 3,
            "after": ["db"],
            "placement": {"require": ["disk=ssd", "!host=old"]},
            "networks": ["shop_default"],
            "publish": ["8080:8000"],
            "domains": ["shop.example:8000"],
        },
    }
    assert compiled.role["commands"]["nightly"] == {"schedule": "1 2 * * *", "timezone": "Asia/Tokyo"}
    assert compiled.role["update"]["steps"] == [{"run": "seed"}, {"run": "web-before-deploy"}]
    assert compiled.role["no-backup"] == ["cache"]
    assert compiled.role["backups"]["data"]["command"] == ["pg_dumpall", "-U", "shop"]
    assert [name for name in compiled.containers if name.endswith("-base")] == ["shop-db-base", "shop-nightly-base"]
    assert compiled.containers["shop-db-base"].setup[0].reference == "docker://postgres@sha256:abc"
    assert compiled.containers["shop-web"].setup[1].command == ("/bin/sh", "-ec", "migrate && warm")
    assert (compiled.config("web").memory_limit, compiled.config("web").cpu_quota) == (64 * 2**20, 0.5)
    assert compiled.config("db").named_volumes == ("data",)
    assert compiled.warnings == ""


def test_everything_unsupported_is_refused_at_once_with_its_line(directory):
    with pytest.raises(ConfigError) as caught:
        Compiled(directory, """services:
  proxy:
    image: traefik
    privileged: true
    volumes:
      - /var/run/docker.sock:/var/run/docker.sock
      - /etc/files:/files
    cap_add: [SYS_PTRACE]
    runtime: nvidia
    x-manor: {domains: ["a.example; return 200:80"]}
  job: {image: x, x-manor: {schedule: nightly}}
  typo: {image: x, prots: []}
""")  # fmt: skip
    expected = {
        4: "`privileged` is not supported",
        6: "x-manor: { domains:",
        7: "`manor sandbox allow shop --write-path /etc/files`",
        8: "`manor sandbox allow shop --capability SYS_PTRACE`",
        9: "`runtime` is not supported",
        10: "a.example; return",
        11: "nightly",
        12: "did you mean `ports`?",
    }
    assert [problem.at.line for problem in caught.value.problems] == list(expected)
    assert [problem for problem in caught.value.problems if expected[problem.at.line] not in problem.text] == []


def test_project_paths_are_content_data_or_source(directory):
    subprocess.run(["git", "init", "-q"], check=True)
    for name in ("public/index.html", "pgdata/PG_VERSION", "dist/app.js", ".gitignore", "tls.key"):
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_text("pgdata\ndist\n")
    (directory / "Dockerfile").write_text("FROM scratch\nCOPY . /app\n")
    text = """services:
  a:
    build: .
    volumes: [.:/app, /app/node_modules, ./public:/www, ./dist:/js:ro, ./pgdata:/pg, ./new:/new, ./tls.key:/k]
"""
    compiled = Compiled(directory, text)
    config = compiled.config("a")
    assert {path: volume.__struct_config__.tag for path, volume in config.volumes.items()} == {
        "/dev/shm": "Tmpfs", "/www": "Volume", "/js": "ImagePath", "/pg": "Volume", "/new": "Volume",
        "/k": "SecretFile", "/app/node_modules": "RootDir",
    }  # fmt: skip
    assert "the image has the source" in compiled.hazards
    (directory / "new/upload").mkdir(parents=True)  # a volume that the cluster has never turns into content
    assert Compiled(directory, text, volumes=config.named_volumes).config("a") == config


def test_values_are_encrypted_and_unchanged_ones_keep_their_ciphertext(directory):
    identity = pyrage.x25519.Identity.generate()
    text = "services: {a: {image: x, environment: [KEY], secrets: [s]}, b: {image: x, environment: [N=%s]}}\n"
    text += "secrets: {s: {environment: KEY}}"
    one = Encryptor(role="shop", public_key=str(identity.to_public()), fingerprint_key="k")
    first = Compiled(directory, text % 1, encrypt=one.encrypt)
    other = Encryptor(role="shop", public_key=one.public_key, fingerprint_key="k", known=one.used)
    second = Compiled(directory, text % 2, encrypt=other.encrypt)
    assert "hunter2" not in str(first.files)
    assert pyrage.decrypt(first.config("a").secret_environ["KEY"].encode(), [identity]) == b"role=shop\nhunter2\n"
    assert [first.config(name) == second.config(name) for name in "ab"] == [True, False]


def test_a_dotenv_that_would_be_copied_into_the_image_is_reported(directory):
    (directory / "Dockerfile").write_text("FROM scratch\nCOPY --chown=1 . /app\n")
    (directory / ".env").write_text("KEY=1\n")
    assert "list it in .dockerignore" in Compiled(directory, "services: {a: {build: .}}").warnings
    (directory / ".dockerignore").write_text(".env*\n")
    assert Compiled(directory, "services: {a: {build: .}}").warnings == ""


def test_what_the_sandbox_finds_is_reported_in_terms_of_the_compose_file(directory):
    text = "services:\n  db:\n    image: x\n    mem_limit: 8g\n    x-manor: {autoscale: 1-3}\n"
    compiled = Compiled(directory, text + "    volumes: [{type: volume, target: /data, volume: {nocopy: true}}]\n")
    sandbox = SandboxConfig(own_ids=True, volumes_dir="/volumes", memory_limit=2**30)
    name, entry = InstanceName.parse("shop/db.0"), ProcessEntry(image="x", config="/c")
    _, findings = resolve_instance(name, entry, sandbox, compiled.config("db"), directory)
    text = "\n".join(explain_finding(compiled.project, "db", finding) for finding in findings)
    assert "compose.yaml:4:5: db: " in text and "add `db-data:/data` to `volumes`" in text


@pytest.mark.parametrize(("other", "batch"), [(0, "100%"), (2, 2)])
def test_a_parallelism_of_zero_means_all_at_once(directory, other, batch):
    service = "{image: x, deploy: {update_config: {parallelism: %d}}}"
    assert Compiled(directory, f"services: {{a: {service % 0}, b: {service % other}}}").role["update"]["batch"] == batch


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("expose: [80]", True),
        ("healthcheck: {test: check}", True),
        ("expose: [53/udp]", False),
        ("expose: [80], healthcheck: {test: [NONE]}", False),
        ("expose: [80], deploy: {update_config: {delay: 3s}}", False),
    ],
)
def test_batches_follow_without_a_delay_only_if_readiness_is_checked(directory, options, expected):
    release = Compiled(directory, f"services: {{a: {{image: x, scale: 3, {options}}}}}").native.spec.document
    assert release["daemons"]["a"].get("min_age_once", False) is expected
    assert release["daemons"]["a"].get("start_ahead", False) is expected


def test_parallelism_limits_the_extra_instances(directory):
    text = "services: {a: {image: x, scale: 3, expose: [80], deploy: {update_config: {parallelism: 1}}}}"
    assert "start_ahead" not in Compiled(directory, text).native.spec.document["daemons"]["a"]


def test_taken_ports_and_domains_are_reported_with_their_lines_and_all_other_errors(directory):
    held = declared_routes("blog/web", {"domains": ["a.test:80"], "publish": ["8080:80"]})
    text = """services:
  a:
    image: x
    ports: ["9000:80", "8080:80"]
    x-manor: {domains: [b.test, a.test]}
  b: {image: x, ports: ["9000:80"], privileged: true}
"""
    with pytest.raises(ConfigError) as raised:
        Compiled(directory, text, check_routes=lambda routes: grant([*held, *routes], held)[1])
    expected = ("4:24: port 8080 is taken: blog/", "5:33: domain a.test is taken", "6:25: port 9000", "`privileged`")
    for part, problem in zip(expected, raised.value.problems, strict=True):
        assert part in str(problem)


@pytest.mark.parametrize(("options", "limit"), [("", 62), (", x-manor: {before-deploy: migrate}", 48)])
def test_a_service_name_may_be_as_long_as_lithos_allows(directory, options, limit):
    role = Compiled(directory, f"services: {{{'s' * limit}: {{image: x{options}}}}}").role
    assert list(role["daemons"]) == ["s" * limit]
    assert all(is_process_name(f"{name}-a") for name in (*role["daemons"], *role["commands"]))
    with pytest.raises(ConfigError, match=f"the name exceeds {limit} characters"):
        Compiled(directory, f"services: {{{'s' * (limit + 1)}: {{image: x{options}}}}}")


def test_arguments_stay_text(directory):
    text = r'services: {a: {image: x, command: ["null", "", "a\nb: !Sh c", " \u2028", "010", "<<"], entrypoint: []}}'
    step = Compiled(directory, text).containers["shop-a"].setup[1]
    assert (step.entrypoint, step.command) == ((), ("null", "", "a\nb: !Sh c", " \u2028", "010", "<<"))


def test_a_removed_service_stays_and_keeps_its_volume_to_itself():
    old = {"image": "db.1", "named_volumes": ["data"], "of_a_newer_manor": 1}
    current = {"daemons": {"db": old}, "commands": {"once": {}}, "role": {"commands": {"once": {}}}}
    release = {"daemons": {"pg": old | {"image": "pg.1"}}, "commands": {}, "role": {"daemons": {}}}
    release, current = ReleaseSpec.read(release), ReleaseSpec.read(current)
    orphans = find_orphans(release, current)
    release = with_orphans(release, current, orphans)
    assert (orphans, release.document["daemons"]["db"]) == ({"db": "daemons"}, old)
    assert "share the volume `data`" in next(volume_conflicts(release, current, orphans))


@pytest.mark.parametrize(
    "option, is_warned",
    [
        ("security_opt: [label=disable, 'apparmor:unconfined', 'no-new-privileges:false']", False),
        ("ipc: shareable", False),
        ("runtime: runc", False),
        ("security_opt: ['seccomp:unconfined']", True),
        ("cpuset: 0-1", True),
        ("userns_mode: host", True),
    ],
)
def test_options_that_cannot_harm_the_node_change_nothing(directory, option, is_warned):
    compiled = Compiled(directory, f"services:\n  a:\n    image: a\n    {option}\n")
    assert compiled.files == Compiled(directory, "services: {a: {image: a}}").files
    assert (f"`{option.partition(':')[0]}` is ignored" in compiled.warnings) == is_warned


def spec_fields(struct, above=""):
    for field in msgspec.structs.fields(struct):
        inner = Build if field.name == "build" else type(field.default)
        yield above + field.name
        if issubclass(inner, msgspec.Struct):
            yield from spec_fields(inner, f"{above}{field.name}.")


def test_every_supported_key_has_a_field_and_one_row():
    assert support.SUPPORTED - set(spec_fields(ServiceSpec)) == {"env_file"}  # the parser folds it into `environment`
    assert sum(len(row.keys.split()) for row in keys.ROWS) == len(keys.KEYS)


def test_the_spec_keeps_what_was_written(directory):
    spec = Compiled(directory, """
services:
  a:
    image: a
    deploy:
    environment: {WRITTEN: x, FILLED: "${KEY}", UNSET: }
    healthcheck: {start_interval: 250ms}
    cpu_quota: 25000
    mem_limit: 0
    ulimits: {nofile: {soft: 1, hard: 2}}
""").project.spec.services["a"]  # fmt: skip
    assert {name: value.literal for name, value in spec.variables.items()} == {"WRITTEN": True, "FILLED": False}
    assert (spec.healthcheck.start_interval, spec.ulimits["nofile"].hard) == (0.25, 2)
    assert (spec.limits.cpus, spec.limits.memory) == (0.25, None)


def test_the_reference_lists_every_extension():
    page = (DOCS / "compose/files.md").read_text()
    assert [key for key in support.EXTENSIONS if f"`{key}`" not in page] == []


def test_booleans_and_numbers_of_the_extension_can_come_from_variables(directory):
    text = """
services:
  web:
    build: .
    x-manor:
      keep-image-volumes: <false>
      autoscale: {min: <2>, max: <10>, target: <0.5>, tolerance: <0.2>, decline-delay: <60>}
      routes:
        - {domain: a.example.com, path: /api, port: <80>, strip-path: <true>, timeout: <30>, max-body-size: <1000>}
        - {domain: b.example.com, redirect: a.example.com, redirect-status: <302>, strip-path: <false>}
  db: {build: ., volumes: [cache:/cache, files:/files, rows:/rows]}
volumes:
  cache: {x-manor: {backup: <false>}}
  files: {x-manor: {backup: <true>}}
  rows: {x-manor: {backup: {schedule: every 1h, keep: <3>}}}
"""

    def meaning(replacement):
        compiled = Compiled(directory, re.sub("<(.*?)>", replacement, text))
        return load(dump(compiled.role).encode(), "role", Role, VERWALTER).value, compiled.config("web")

    role, config = meaning(r'"${UNSET:-\1}"')
    assert (role, config) == meaning(r"\1")
    assert (role.no_backup, role.backups["rows"].keep) == (("cache",), 3)
    with pytest.raises(ConfigError, match=r"compose.yaml:13:\d+: `` is not a boolean"):
        meaning('"${UNSET}"')


def test_a_dependency_with_a_hook_is_awaited_until_it_is_ready(directory):
    hooked = "{build: ., post_start: [{command: seed}]}"
    text = f"services: {{db: {hooked}, cache: {{build: .}}, web: {{build: ., depends_on: [db, cache]}}}}"
    assert Compiled(directory, text).native.spec.document["daemons"]["web"]["after_started"] == ["cache"]


def test_a_service_of_another_profile_is_still_in_the_file(directory):
    project = Compiled(directory, "services: {web: {image: web}, extra: {image: web, profiles: [extra]}}").project
    assert list(describe_orphans(project, ["extra", "old"])) == [
        "no longer in compose.yaml: old",
        "in no profile that --profile selects: extra",
    ]


def test_no_replicas_do_not_silently_leave_a_job_scheduled(directory):
    compiled = Compiled(directory, "services: {job: {build: ., deploy: {replicas: 0}, x-manor: {schedule: '@daily'}}}")
    assert "`job` is a job, which runs once whatever its count is" in compiled.hazards


@pytest.mark.parametrize(
    ("keys", "expected"),
    [("", True), ("restart: unless-stopped", False), ("restart: 'no'", False), ("ports: [80]", False)],
)
def test_only_a_service_without_a_policy_or_ports_is_marked_to_stop_on_an_error(directory, keys, expected):
    release = Compiled(directory, f"services: {{a: {{build: ., {keys}}}}}").native.spec
    assert release.daemons["a"].stops_on_error is expected


def test_an_alias_that_other_projects_cannot_resolve_is_a_hazard(directory):
    networks = "{default: {aliases: [own.example]}, edge: {aliases: [api, api.example]}}"
    text = f"services:\n  web: {{build: ., networks: {networks}}}\nnetworks:\n  edge: {{external: true}}\n"
    (warning,) = Compiled(directory, text, own_sandbox=True).hazards.splitlines()
    assert "other projects cannot resolve `api.example`" in warning
    assert warning.endswith("use an alias without a dot, or `web.shop`")


OPTIONAL_JOB = """
services:
  seed: {image: busybox}
  web:
    image: busybox
    depends_on:
      seed: {condition: service_completed_successfully, required: false}
"""


def test_an_optional_job_warns_that_it_can_fail_a_deployment(directory):
    assert re.search(r"compose.yaml:7:\d+: .* despite `required: false`", Compiled(directory, OPTIONAL_JOB).warnings)
    assert not Compiled(directory, OPTIONAL_JOB.replace("false", "true")).warnings
