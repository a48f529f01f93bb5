"""The sandbox file: the administrator's limits for one application. Also defines the default sandbox."""

from collections.abc import Iterable
from typing import Annotated, Any, Final, Literal, Self

import msgspec

from manor.config.units import AbsolutePath, Pattern, Range, Size
from manor.host.container.plan import CAPABILITIES
from manor.host.lithos_files.field_types import (
    NO_LIMIT,
    Id,
    IdMapEntry,
    IdRanges,
    IpAddress,
    OptionPath,
    PlainAbsolute,
    PortRanges,
    id_map_problems,
)
from manor.model.allowances import Allowances

OUTPUT_BYTES_MIN: Final = 65_536
OWN_IDS_COUNT: Final = 65_536

ROLE_PLACEHOLDER: Final = "@{role}"
PER_ROLE_OPTIONS: Final = ("image_dir", "used_images_list", "volumes_dir")

DEFAULT_SANDBOX_KEY: Final = "/etc/lithos/keys/default-sandbox.key"
DEFAULT_SANDBOX_PUBLIC_KEY: Final = "/etc/lithos/default-sandbox.pub"
SET_ID_LINE: Final = "allow-set-id: true  # as in Docker, sudo and file capabilities work inside a container\n"
DEFAULT_SANDBOX_TEXT: Final = f"""\
# Applies to every role without a file in sandboxes/. To allow one role more, copy this to sandboxes/ROLE.yaml.
image-dir: /var/lib/lithos/containers/{ROLE_PLACEHOLDER}
used-images-list: /var/lib/verwalter/used-images/{ROLE_PLACEHOLDER}.txt
volumes-dir: /var/lib/manor/volumes/{ROLE_PLACEHOLDER}
own-ids: true
{SET_ID_LINE}network: routed
# Every port but those of SSH, WireGuard and manor's own traffic
allow-published-ports: [1-21, 23-51820, 51822-61000]
# As in Docker, published ports pass ufw, and a server sees its client's address
direct-ports: true
secrets-private-key: {DEFAULT_SANDBOX_KEY}
role-bound-secrets: true
# Limits of each instance
memory-limit: 4Gi
writable-root-size: 1Gi
pids-limit: 2048
output-size: 10Mi
"""


class SandboxConfig(msgspec.Struct, frozen=True, kw_only=True):
    """SANDBOXES_DIR/NAME.yaml"""

    image_dir: AbsolutePath = "/var/lib/lithos/containers"
    image_dir_levels: Annotated[int, Range(1, 16)] = 1
    used_images_list: AbsolutePath | None = None
    auto_clean: bool = True
    readonly_paths: dict[PlainAbsolute, PlainAbsolute] = {}
    writable_paths: dict[PlainAbsolute, PlainAbsolute] = {}
    volumes_dir: PlainAbsolute | None = None
    own_ids: bool = False
    allow_set_id: bool = False
    allow_users: IdRanges = ()
    default_user: Id | None = None
    allow_groups: IdRanges = ()
    default_group: Id | None = None
    uid_map: tuple[IdMapEntry, ...] = ()
    gid_map: tuple[IdMapEntry, ...] = ()
    allow_tcp_ports: PortRanges = ()
    network: Literal["host", "bridged", "routed"] = "host"
    allow_published_ports: PortRanges = ()
    direct_ports: bool = False
    allow_networks: tuple[str, ...] = ()
    allow_host_network: bool = False
    allow_host_ports: tuple[Annotated[int, Range(1, 65_535)], ...] = ()
    resolv_conf: AbsolutePath = "/etc/resolv.conf"
    hosts_file: AbsolutePath = "/etc/hosts"
    additional_hosts: dict[Annotated[str, Pattern(r"\S+", "write a host name without blanks")], IpAddress] = {}
    secrets_private_key: AbsolutePath | None = None
    role_bound_secrets: bool = False
    output_to: Literal["files", "journal"] = "files"
    output_size: Annotated[Size, Range(OUTPUT_BYTES_MIN, NO_LIMIT)] = 10 * 2**20
    output_count: Annotated[int, Range(0, 100)] = 5
    memory_limit: Annotated[Size, Range(1, NO_LIMIT)] | None = None
    writable_root_size: Annotated[Size, Range(2**20, NO_LIMIT)] = 2**30
    writable_root_disk_size: Annotated[Size, Range(2**20, NO_LIMIT)] = 16 * 2**30
    pids_limit: Annotated[int, Range(1, NO_LIMIT)] | None = 2048
    seccomp_profile: Annotated[
        str, Pattern(r"default|unconfined|/.+", "write default, unconfined or an absolute path")
    ] = "default"
    capabilities: Any = ()

    def __problems__(self) -> Iterable[tuple[OptionPath, str]]:
        yield from id_map_problems("uid_map", self.uid_map)
        yield from id_map_problems("gid_map", self.gid_map)
        if bool(self.uid_map) != bool(self.gid_map):
            given, missing = ("uid-map", "gid-map") if self.uid_map else ("gid-map", "uid-map")
            yield (given.replace("-", "_"),), f"`{given}` is set without `{missing}`; give both"
        if self.own_ids and self.uid_map:
            yield ("own_ids",), "`own-ids` creates its own id maps; remove `uid-map` and `gid-map`"
        if self.capabilities == "all":
            return
        names = self.capabilities if isinstance(self.capabilities, list | tuple) else [None]
        if not all(isinstance(name, str) for name in names):
            yield ("capabilities",), "capabilities are a list of names or `all`"
            return
        for index, name in enumerate(names):
            if _capability(str(name)) not in CAPABILITIES:
                yield ("capabilities", index), f"unknown capability `{name}`; see capabilities(7)"

    def for_role(self, role: str) -> Self:
        """Return a copy with `@{role}` replaced in the per-role paths."""
        paths = {option: path for option in PER_ROLE_OPTIONS if (path := getattr(self, option)) is not None}
        return msgspec.structs.replace(self, **{o: path.replace(ROLE_PLACEHOLDER, role) for o, path in paths.items()})

    @property
    def kept_capabilities(self) -> tuple[str, ...]:
        """The capabilities that containers keep, named without `CAP_` and sorted."""
        names = set(CAPABILITIES) if self.capabilities == "all" else {_capability(name) for name in self.capabilities}
        return tuple(sorted(names))

    @property
    def allowances(self) -> Allowances:
        return Allowances(
            ports=tuple((span.low, span.high) for span in self.allow_published_ports),
            capabilities=self.kept_capabilities,
            networks=self.allow_networks,
            readonly_paths=tuple(self.readonly_paths),
            writable_paths=tuple(self.writable_paths),
            memory=self.memory_limit,
            pids=self.pids_limit,
            host_ports=self.allow_host_ports,
            host_network=self.allow_host_network,
            direct_ports=self.direct_ports,
            set_id=self.allow_set_id,
        )


def default_sandbox_problems(config: SandboxConfig) -> Iterable[tuple[OptionPath, str]]:
    """Find settings that would let the roles in the default sandbox reach each other's data."""
    for option in PER_ROLE_OPTIONS:
        if (path := getattr(config, option)) is not None and ROLE_PLACEHOLDER not in path:
            yield (option,), f"all roles would share {path}; put `{ROLE_PLACEHOLDER}` in `{option.replace('_', '-')}`"
    if config.secrets_private_key is not None and not config.role_bound_secrets:
        yield ("secrets_private_key",), "all roles share this key; add `role-bound-secrets: true`"


def _capability(name: str) -> str:
    return name.upper().removeprefix("CAP_")
