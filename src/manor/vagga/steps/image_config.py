"""Translate an OCI image's runtime config into a lithos container config, /config/image.yaml.

Defaults are Docker's, so that a published image runs as its authors tested it.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from manor.host.container.accounts import Account, UnknownAccount, find_account
from manor.host.kernel import rooted_paths
from manor.host.kernel.signal_numbers import LinuxSignal
from manor.vagga.errors import PreparationError
from manor.vagga.image_store.runtime_config import RuntimeConfig
from manor.vagga.steps.image_probes import StartRules, command_probes, port_probes
from manor.vagga.steps.search_path import PATH, find_program

IMAGE_CONFIG: Final = "/config/image.yaml"
GENERATED_MARK: Final = "# Generated from the image's config."
ALL_STOP_SIGNALS: Final = ("TERM", "INT", "QUIT", "HUP", "USR1", "USR2", "WINCH", "ABRT", "ALRM", "KILL", "PWR")
# This many replicas can get named volumes.
REPLICAS_MAX: Final = 100


class _Mount(msgspec.Struct, frozen=True):
    """Written as `!TAG {OPTIONS}`."""

    tag: str
    options: dict[str, Any]


class VolumePolicy(msgspec.Struct, frozen=True):
    """What an image's VOLUMEs become: anonymous volumes, unless they are `temporary` or get names with a `prefix`."""

    prefix: str | None = None
    temporary: bool = False
    # Each replica has a named volume of its own.
    replicas: int = 1

    def mount(self, path: str) -> _Mount:
        if self.temporary:
            return _Mount("RootDir", {})
        if self.prefix is None:
            return _Mount("Volume", {})
        options = {"name": image_volume_name(self.prefix, path), "adopts": True, "owned": True}
        if others := [image_volume_name(f"{self.prefix} {number + 1}", path) for number in range(1, self.replicas)]:
            options["replica-names"] = others
        return _Mount("Volume", options)


ANONYMOUS_VOLUMES: Final = VolumePolicy()


def image_volume_name(prefix: str, path: str) -> str:
    """The digest keeps the name apart from those of other paths, and from names that people choose."""
    words = "-".join(re.findall("[A-Za-z0-9]+", f"{prefix} {path}"))[:56] or "volume"
    return f"{words}-{hashlib.sha256(os.fsencode(f'{prefix}:{path}')).hexdigest()[:6]}"


def volume_mount_points(declared: Iterable[str]) -> list[str]:
    """Normalise an image's VOLUMEs, and leave out those that cannot be mounted."""
    return sorted({path for path in map(_absolute, declared) if path.split("/")[1] not in ("", "dev", "proc", "sys")})


def is_image_volume(volume: str, prefix: str) -> bool:
    """Whether the name is one that `image_volume_name` gives for this prefix."""
    start = image_volume_name(prefix, "/").rpartition("-")[0]
    return re.fullmatch(f"{start}-.+-[0-9a-f]{{6}}", volume) is not None


def resolve_user(root: Path, text: str | None) -> Account:
    """Resolve an image's `USER[:GROUP]`. Raises PreparationError."""
    try:
        return find_account(root, text)
    except UnknownAccount as error:
        raise PreparationError(str(error)) from error


def lithos_config(
    root: Path,
    config: RuntimeConfig,
    *,
    groups: Sequence[str] = (),
    ready_port: int | None = None,
    start_rules: StartRules | None = None,
    volume_policy: VolumePolicy = ANONYMOUS_VOLUMES,
    mounted: Sequence[str] = (),
) -> str:
    """Return the text of /config/image.yaml for the image unpacked at `root`.

    `groups` are added to the user's. Without a health check, an instance is ready once `ready_port` is open.
    A program may also come from a file or directory that will be `mounted`.
    """
    import yaml

    account = resolve_user(root, config.user)
    environ = {"PATH": PATH, "HOME": account.home, **config.variables}
    command = _absolute_command(root, config, config.command(), mounted)
    fields = {
        "kind": "CommandOrDaemon",
        "executable": command[0] if command else None,
        "arguments": command[1:],
        "environ": {name: _literal(value) for name, value in environ.items()},
        "workdir": _absolute(config.working_dir or "/"),
        "user-id": account.uid,
        "group-id": account.gid,
        "supplementary-groups": sorted({*account.groups, *(resolve_user(root, f":{name}").gid for name in groups)}),
        "writable-root": True,
        # s6 refuses to run unless it is PID 1.
        "pid-1": any(_exists(root, path) for path in ("/etc/s6-overlay", "/etc/s6")) or None,
        "stop-signal": _stop_signal(config.stop_signal or "TERM", is_compose=start_rules is not None),
        "kill-timeout": 10,
        "fileno-limit": 65536,
        **_probes(root, config, ready_port, start_rules, mounted),
        "expose": sorted(
            {port.removesuffix("/tcp") for port in map(str.lower, config.exposed_ports or ()) if _is_port(port)}
        ),
        "volumes": {path: volume_policy.mount(path) for path in volume_mount_points(config.volumes or ())},
        "_entrypoint": config.entrypoint,
        "_cmd": config.cmd,
    }

    class Dumper(yaml.SafeDumper):
        """Keeps the tag below out of PyYAML's global tables."""

    Dumper.add_representer(_Mount, lambda dumper, mount: dumper.represent_mapping(f"!{mount.tag}", mount.options))
    given = {key: value for key, value in fields.items() if value not in (None, [], {})}
    header = f"{GENERATED_MARK} Override it in a file with `extends: {IMAGE_CONFIG}`.\n"
    return header + yaml.dump(given, Dumper=Dumper, sort_keys=False, width=1 << 30)


def _probes(
    root: Path, config: RuntimeConfig, ready_port: int | None, rules: StartRules | None, mounted: Sequence[str]
) -> dict[str, Any]:
    if rules is not None and config.volumes:
        rules = replace(rules, patient=True)
    check = config.healthcheck
    if check is None or len(test := check.test or []) < 2 or test[0] not in ("CMD", "CMD-SHELL"):
        return port_probes(ready_port, rules) if ready_port else {}
    # Docker's health checks ignore the image's SHELL.
    own_shell = config.shell if rules is None else None
    shell = (own_shell or ["/bin/sh", "-c"]) if test[0] == "CMD-SHELL" else []
    return command_probes(_absolute_command(root, config, [*shell, *test[1:]], mounted), check, rules)


def _absolute_command(root: Path, config: RuntimeConfig, words: Sequence[str], mounted: Sequence[str]) -> list[str]:
    """lithos does not search PATH. A missing program is no error yet: a later step or a volume may provide it."""
    if not words:
        return []
    directory = _absolute(config.working_dir or "/")
    entries = [""] if "/" in words[0] else config.variables.get("PATH", PATH).split(":")
    places = [os.path.join(directory, entry, words[0]) for entry in entries]
    found = [place for place in places if _absolute(place) in mounted or find_program(root, place, "")]
    found += [place for place in places if any(map(Path(_absolute(place)).is_relative_to, mounted))]
    fallback = os.path.join(directory if "/" in words[0] else "/usr/bin", words[0])
    return [_absolute(found[0] if found else fallback), *map(_literal, words[1:])]


def find_signal(text: str, names: Sequence[str]) -> str | None:
    """Return which of the names a text such as `SIGINT`, `int` or `2` means."""
    wanted = text.upper().removeprefix("SIG")
    return next((name for name in names if wanted in (name, str(LinuxSignal[f"SIG{name}"].value))), None)


def _stop_signal(text: str, *, is_compose: bool) -> str | None:
    """Return lithos's name for a signal. One that it cannot send stays, so the config is refused until overridden.

    For a Compose service it is left out instead, because the deployment reports it as a hazard.
    """
    return find_signal(text, ALL_STOP_SIGNALS) or (None if is_compose else text)


def _is_port(text: str) -> bool:
    found = re.fullmatch("([0-9]{1,5})(/tcp|/udp)?", text)
    return found is not None and 0 < int(found[1]) < 65536


def _literal(text: str) -> str:
    """Escape what lithos would expand as a variable."""
    return text.replace("@{", "@{@}{")


def _absolute(path: str) -> str:
    return os.path.normpath("/" + path.lstrip("/"))


def _exists(root: Path, path: str) -> bool:
    with contextlib.suppress(OSError):
        return bool(rooted_paths.stat_inside(root, path))
    return False


def has_own_image_config(root: Path) -> bool:
    """Whether the image has a /config/image.yaml that vagga did not generate."""
    try:
        return not rooted_paths.read_inside(root, IMAGE_CONFIG, 1 << 20).startswith(GENERATED_MARK.encode())
    except OSError:
        return False
