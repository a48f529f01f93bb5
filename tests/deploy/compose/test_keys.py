"""Every key that the parser accepts changes what is deployed, is reported, or is listed as having no effect."""

import functools
import inspect
import json
import re
from contextlib import suppress

import pytest

from manor.config.errors import ConfigError
from manor.deploy.compose.compiler import compile_release
from manor.deploy.compose.keys import KEYS, Treatment
from manor.deploy.compose.parser import schema
from manor.deploy.compose.parser.loader import Selection, load_project
from manor.deploy.compose.parser.model import Diagnostics
from manor.deploy.compose.pull_policy import tag_period
from manor.deploy.compose.service import Service, Target

ITEM = 0  # in a path: the item of a list
NAME = "NAME"  # in a path: a key that the user chooses
GUESSES = ("text", True, 7, "7s", "64m", ["text"], {"some": "text"})  # the first that parses is tried
FILES = {
    "Dockerfile": "FROM scratch\n",
    "variables": "QUOTED='${SET}'\n",
    "other-variables": "OTHER=1\n",
    "included.yaml": "services: {included: {build: ., hostname: 'x${QUOTED:+y}'}}",
    "below/Dockerfile": "FROM scratch\n",
    "below/base.yaml": "services: {NAME: {image: base}}",
    "below/other.yaml": "services: {another: {image: base}}",
}
# What a section needs to be valid. The service under test is `web`, and `NAME` is another.
LEAST = {
    "include": {"path": "included.yaml"},
    "build": {"context": "."},
    "ports": {"target": 81, "published": 82},
    "volumes": {"type": "volume", "source": NAME, "target": "/data"},
    "depends_on": {"condition": "service_started"},
    "env_file": {"path": "variables"},
    "extends": {"service": NAME},
    "devices": {"source": "/dev/null"},
    **{key: {"source": NAME} for key in ("secrets", "configs", "build.secrets")},
    **{key: {"command": "true"} for key in ("post_start", "pre_stop")},
    **{key: {"soft": 1, "hard": 9} for key in ("ulimits", "build.ulimits")},
}
BIND = {"type": "bind", "source": "./below"}
TMPFS = {"type": "tmpfs", "source": ""}
# Where no guess asks for something real: a value that does.
VALUES = {
    "include.path": "below/other.yaml",
    "include.env_file": "variables",
    "include.project_directory": "below",
    "extends.service": "inactive",
    "extends.file": "below/base.yaml",
    "env_file.path": "other-variables",
    "label_file": "other-variables",
    "env_file.required": False,
    "depends_on.required": False,
    "env_file.format": "raw",
    "build.context": "below",
    "build.dockerfile": "below/Dockerfile",
    "restart": "on-failure",
    "stop_signal": "SIGINT",
    "pull_policy": "always",
    "pull_refresh_after": "1h",
    "cpu_quota": 50_000,
    "cpu_period": 200_000,
    "cap_add": ["SYS_NICE"],
    "cap_drop": ["ALL"],
    "links": [f"{NAME}:alias"],
    "volumes_from": [NAME],
    "expose": [80],
    "dns": "192.0.2.1",
    "extra_hosts": ["name=192.0.2.1"],
    "tmpfs": "/tmp",
    "sysctls": ["net.core.somaxconn=7"],
    "deploy.mode": "global",
    "deploy.update_config.order": "stop-first",
    "deploy.update_config.failure_action": "pause",
    "deploy.rollback_config.order": "stop-first",
    "deploy.restart_policy.condition": "on-failure",
    "deploy.placement.constraints": ["node.hostname == a"],
    "depends_on.condition": "service_completed_successfully",
    "ports.published": 7,
    "ports.mode": "host",
    "ports.protocol": "udp",
    "ports.host_ip": "127.0.0.1",
    "volumes.type": "tmpfs",
    "volumes.source": "second",
    "volumes.target": "/other",
    "volumes.bind.propagation": "rshared",
    "volumes.bind.recursive": "disabled",
    "volumes.bind.create_host_path": False,
    "networks.NAME.enable_ipv4": False,
    **{f"{section}.source": "second" for section in ("secrets", "configs", "build.secrets")},
    **{f"{section}.{key}": "7" for section in ("secrets", "configs") for key in ("uid", "gid")},
    **{f"{section}.NAME.environment": "SET" for section in ("secrets", "configs")},
    **{f"{section}.NAME.file": "Dockerfile" for section in ("secrets", "configs")},
    **{f"{section}.working_dir": "/other" for section in ("post_start", "pre_stop")},
    **{key: ["A=b"] for key in ("environment", "build.args", "post_start.environment", "pre_stop.environment")},
}
CHOSEN_NAMES = {"ulimits.soft": "nofile", "ulimits.hard": "nofile", "depends_on.required": "inactive"}
REFUSAL = re.compile("not supported|does not allow|has a driver|missing does not exist")  # and not a bad guess
# What a key needs beside it, in its list item or else in its section.
BESIDE = {
    "pull_refresh_after": {"pull_policy": "refresh"},
    "cpu_period": {"cpu_quota": 50_000},
    "deploy.restart_policy.max_attempts": {"condition": "on-failure"},
    "volumes.bind.propagation": BIND,
    "volumes.bind.recursive": BIND,
    "volumes.bind.create_host_path": BIND | {"source": "./missing", "read_only": True},
    "volumes.tmpfs.size": TMPFS,
    "volumes.tmpfs.mode": TMPFS,
    "volumes.image.subpath": {"type": "image"},
    "env_file.required": {"path": "missing"},
}


def key_paths(reader, above=()):
    """Yield the path of each key below a reader, by following the readers that it is made of."""
    found = inspect.getclosurevars(reader)
    inner = found.nonlocals | {name: value for name, value in found.globals.items() if name.isupper()}
    if reader.__name__ == "read_fields":
        for name, value in inner["known"].items():
            yield from list(key_paths(value, (*above, name))) or [(*above, name)]
        return
    step = {"read_list": (ITEM,), "read_mapping": (NAME,)}.get(reader.__name__, ())
    for value in filter(inspect.isfunction, inner.values()):
        yield from key_paths(value, (*above, *step))


def key_of(path):
    """Return a path as `keys.py` writes it."""
    if path[0] == "services":
        return ".".join(word for word in path[2:] if word not in (ITEM, NAME))
    return ".".join(word for word in path if word != ITEM)


PATHS = {key_of(path): path for path in sorted(key_paths(schema.FILE), key=len)}  # of two forms, the one in a list


def project_with(path, *value):
    """Return a project that has the sections on the path, and its last key if there is a value."""
    key = key_of(path)
    web = {"image": "web"}
    if path[0] in ("networks", "secrets", "configs", "volumes"):
        web[path[0]] = [f"{NAME}:/data" if path[0] == "volumes" else NAME]
    project = {
        "services": {"web": web, NAME: {"image": "other", "user": "7"}, "inactive": {"image": "a", "profiles": ["b"]}},
        **{kind: {NAME: {}, "second": {}} for kind in ("networks", "volumes")},
        **{kind: {NAME: {"file": "variables"}, "second": {"file": "Dockerfile"}} for kind in ("secrets", "configs")},
    }
    section, start = (web, 2) if path[0] == "services" else (project, 0)
    item = None
    for depth in range(start, len(path) - 1):
        least = {} if path[depth + 1] == NAME else dict(LEAST.get(key_of(path[: depth + 1]), {}))
        if path[depth] == ITEM:
            section.append(least)
            section = item = least
        else:
            name = CHOSEN_NAMES.get(key, NAME) if path[depth] == NAME else path[depth]
            section = section.setdefault(name, [] if path[depth + 1] == ITEM else least)
    (item or section).update(BESIDE.get(key, {}))
    if value and key.endswith(("NAME.environment", "NAME.content")):  # in place of the other source
        del section["file"]
    if value:
        section[path[-1]] = value[0]
    return project


def outcome(directory, project):
    """Return what the project deploys, or None if it is refused, and the messages. None if it does not parse."""
    return outcome_of_text(directory, json.dumps(project))


@functools.cache  # most keys are compared with the same project
def outcome_of_text(directory, text):
    (directory / "compose.yaml").write_text(text)
    diagnostics = Diagnostics()
    try:
        parsed = load_project(directory, {"SET": "1"}, Selection(), diagnostics)
        diagnostics.raise_errors()
    except ConfigError:
        return None
    deployed = None
    with suppress(ConfigError):
        files = compile_release(parsed, Target(encrypt=lambda _, value: value.hex()), diagnostics).files("default")
        deployed = files, [tag_period(Service(name, parsed, diagnostics)) for name in parsed.spec.services]
    return deployed, [*(error.text for error in diagnostics.errors), *(one.message for one in diagnostics.findings)]


def treatment_of(key):
    covering = (key.rsplit(".", depth)[0] for depth in range(key.count(".") + 1))
    return next((KEYS[above].treatment for above in covering if above in KEYS), None)


def fault(directory, key):
    values = [VALUES[key]] if key in VALUES else GUESSES
    with_key = next(filter(None, (outcome(directory, project_with(PATHS[key], value)) for value in values)), None)
    if with_key is None:
        return "no value parses; add one to VALUES"
    deployed, messages = with_key
    treatment = treatment_of(key)
    if treatment in (Treatment.WARNED, Treatment.HAZARD, Treatment.REFUSED):
        is_reported = messages and (deployed is None) == (treatment is Treatment.REFUSED)
        return None if is_reported else "it is not reported as keys.py says"
    if deployed is None:
        return None if REFUSAL.search(messages[0]) else f"it needs a better value: {messages[0]}"
    has_effect = with_key != outcome(directory, project_with(PATHS[key]))
    if treatment is Treatment.HARMLESS:
        return "keys.py says that it has no effect" if has_effect else None
    return None if has_effect else "it is dropped silently; use it, report it, or list it in keys.py"


@pytest.fixture
def directory(tmp_path):
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    return tmp_path


def test_no_key_is_dropped_silently(directory):
    assert PATHS.keys() >= {*VALUES, *BESIDE, "volumes.bind.selinux", "deploy.placement.preferences.spread"}
    assert [f"{key}: {text}" for key in PATHS if (text := fault(directory, key))] == []


def test_an_invalid_env_file_in_the_long_form_is_an_error(directory):
    assert outcome(directory, {"services": {"web": {"image": "web", "env_file": {"path": []}}}}) is None
