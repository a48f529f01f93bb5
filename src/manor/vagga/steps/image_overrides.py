"""`!ImageConfig`: write the image's lithos config with overrides, like the options of `docker run`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, ClassVar, Final, Literal

import msgspec
from msgspec.structs import replace

from manor.config.units import Duration, Range
from manor.vagga.errors import PreparationError
from manor.vagga.image_store.runtime_config import Healthcheck, RuntimeConfig
from manor.vagga.inputs.path_rules import InsidePath
from manor.vagga.steps.image_config import IMAGE_CONFIG, REPLICAS_MAX, VolumePolicy, lithos_config
from manor.vagga.steps.image_probes import OTHER_PORTS_MAX, StartRules
from manor.vagga.steps.step import CacheInputs, Step

if TYPE_CHECKING:
    from manor.vagga.image_store.build_state import BuildState
    from manor.vagga.inputs.file_digests import ProjectFiles
    from manor.vagga.steps.build_root import BuildRoot

# lithos needs an executable. If such a container is started after all, its error shows this path.
_NO_COMMAND: Final = "/the-image-has-no-default-command"


class HealthCheckOverrides(msgspec.Struct, frozen=True, kw_only=True):
    """Docker's HEALTHCHECK. What is not set is inherited from the image."""

    test: tuple[str, ...] = ()
    interval: Duration = 0.0
    timeout: Duration = 0.0
    start_period: Duration = 0.0
    retries: Annotated[int, Range(0)] = 0
    start_interval: Duration = 0.0

    def applied_to(self, base: Healthcheck) -> Healthcheck:
        return Healthcheck(
            test=list(self.test) or base.test,
            interval=round(self.interval * 1e9) or base.interval,
            timeout=round(self.timeout * 1e9) or base.timeout,
            start_period=round(self.start_period * 1e9) or base.start_period,
            start_interval=round(self.start_interval * 1e9) or base.start_interval,
            retries=self.retries or base.retries,
        )


class ImageConfig(Step, frozen=True, kw_only=True):
    """Programs and user names are looked up in the image. As in Docker, a new entrypoint drops the image's command."""

    may_write_project: ClassVar[bool] = False

    path: InsidePath = IMAGE_CONFIG
    entrypoint: tuple[str, ...] | None = None
    command: tuple[str, ...] | None = None
    user: str | None = None
    groups: tuple[str, ...] = ()
    work_dir: str | None = None
    search_path: str | None = None
    unset_environ: tuple[str, ...] = ()
    stop_signal: str | None = None
    expose: tuple[str, ...] = ()
    health_check: HealthCheckOverrides = HealthCheckOverrides()
    ready_port: int | Literal["exposed"] | None = None
    volumes: tuple[InsidePath, ...] = ()
    volume_prefix: str | None = None
    volume_replicas: Annotated[int, Range(1, REPLICAS_MAX)] | None = None
    temporary_volumes: bool = False
    start_rules: StartRules | None = None
    mounted: tuple[str, ...] = ()
    optional_command: bool = False

    def counts(self, files: ProjectFiles) -> CacheInputs:
        """Later options count only when they are set, so that images of earlier releases keep their versions."""
        inputs = super().counts(files)
        if not self.health_check.start_interval:
            del inputs["health_check"]["start_interval"]
        if self.ready_port == "exposed" and self.start_rules is not None:
            # The value differs from that of earlier releases, which ignored an image with several ports.
            inputs["ready_port"] = "any exposed"
        later = (
            "volumes",
            "volume_prefix",
            "volume_replicas",
            "temporary_volumes",
            "start_rules",
            "mounted",
            "optional_command",
            "unset_environ",
        )
        return {name: value for name, value in inputs.items() if value or name not in later}

    def sources(self, files: ProjectFiles, counts: CacheInputs, result: BuildState) -> CacheInputs:
        """Leave out the options that have no effect on this image, so that a cluster keeps the build that it runs."""
        unused: list[str] = []
        if self.volume_replicas is not None and not (self.volumes or result.image_config.volumes):
            unused += ["volume_prefix", "volume_replicas"]
        if result.environ.keys().isdisjoint(self.unset_environ):
            unused.append("unset_environ")
        return {name: value for name, value in counts.items() if name not in unused}

    def build(self, guest: BuildRoot) -> None:
        config = self.applied_to(guest.state.image_config, guest.state.environ)
        if not config.command():
            if not self.optional_command:
                raise PreparationError("the image has no default command; set `command`")
            config = replace(config, cmd=[_NO_COMMAND])
        policy = VolumePolicy(self.volume_prefix, self.temporary_volumes, self.volume_replicas or 1)
        ready_port, start_rules = self.readiness(config)
        text = lithos_config(
            guest.root,
            config,
            groups=self.groups,
            ready_port=ready_port,
            start_rules=start_rules,
            volume_policy=policy,
            mounted=self.mounted,
        )
        guest.write(self.path, text.encode())

    def applied_to(self, base: RuntimeConfig, environ: dict[str, str]) -> RuntimeConfig:
        if self.entrypoint is not None:
            base = replace(base, entrypoint=list(self.entrypoint), cmd=None)
        environ = environ | ({"PATH": self.search_path} if self.search_path else {})
        return replace(
            base,
            cmd=base.cmd if self.command is None else list(self.command),
            env=[f"{name}={value}" for name, value in environ.items() if name not in self.unset_environ],
            user=self.user or base.user,
            working_dir=self.work_dir or base.working_dir,
            stop_signal=self.stop_signal or base.stop_signal,
            exposed_ports=(base.exposed_ports or {}) | dict.fromkeys(self.expose),
            volumes=(base.volumes or {}) | dict.fromkeys(self.volumes),
            healthcheck=self.health_check.applied_to(base.healthcheck or Healthcheck()),
        )

    def readiness(self, config: RuntimeConfig) -> tuple[int | None, StartRules | None]:
        """Return the port that signals readiness, and the rules with the ports that can stand in for it."""
        rules = self.start_rules
        if self.health_check.test == ("NONE",):
            return None, rules
        if self.ready_port != "exposed":
            return self.ready_port, rules
        numbers = (port.removesuffix("/tcp") for port in config.exposed_ports or ())
        ports = sorted({int(number) for number in numbers if number.isdecimal()})
        if len(ports) == 1:
            return ports[0], rules
        # Several ports are probed only with `port_wait`, because a wrong guess must not fail the start.
        if not ports or rules is None or rules.port_wait is None:
            return None, rules
        return ports[0], replace(rules, other_ports=tuple(ports[1 : 1 + OTHER_PORTS_MAX]))
