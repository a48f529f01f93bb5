"""Build a deployment's images by running vagga."""

from __future__ import annotations

import collections
import contextlib
import itertools
import re
import select
import subprocess
import sys
import threading
from collections.abc import Collection, Iterator, Mapping, Sequence
from importlib import import_module
from pathlib import Path
from typing import Final

from manor.config.findings import warning_line
from manor.deploy.compose.generated import GeneratedContainer
from manor.deploy.compose.steps import DockerfileStep, ImageStep
from manor.deploy.deployment.assemble.build_progress import BuildProgress
from manor.deploy.deployment.manifest import ProjectRole
from manor.deploy.deployment.options import DeployOptions
from manor.deploy.deployment.release import DeployFailed
from manor.host.kernel.startup import importing
from manor.image_delivery.progress import Display, QuietDisplay, show_row
from manor.vagga.activity import Activity
from manor.vagga.build_stamp import describe_request, use_stamp
from manor.vagga.builder_choice import LOCAL_BUILDERS, VARIABLE, BuilderKind, builds_on_node, requested_builder
from manor.vagga.errors import label_options
from manor.vagga.image_store.location import find_store
from manor.vagga.standby import run_in_standby

BUILD_TIMEOUT_S: Final = 3600.0
LAST_LINES: Final = 20
# If vagga takes longer, it is probably building.
UP_TO_DATE_WITHIN_S: Final = 0.5

_LATER_STEPS: Final = (
    "deployment.plan.planner",
    "deployment.plan.guarantees",
    "deployment.execute.upload",
    "deployment.execute.plan_steps",
    "deployment.execute.follow",
    "deployment.execute.verdict_wait",
    "client.failed_requests",
    "client.killed_servers",
)
# This matches the prefix of parallel builds.
_REPEATED_NAME: Final = re.compile(r"^\[([^\]]+)\] (?:vagga: )?(?=\1[ .:])")
_BUILDER: Final = re.compile(r"(?:vagga|manor): (?:building|pulling \S+) with (docker|buildah)$")
# buildah's layer ids, and the instructions that vagga adds to a Dockerfile or renames.
_BOOKKEEPING: Final = re.compile(r"(\[[^\]]+\] )*(--> (Using cache )?[0-9a-f]+$|STEP \d+/\d+: (ARG |FROM localhost/))")
_WARNING: Final = re.compile("(vagga|manor): warning: ")


class BuildOutput:
    """Shows the lines that vagga prints, here or on a node, and keeps those that would explain a failure."""

    def __init__(self, display: Display, lines_kept: int, labels: Collection[str] = ()) -> None:
        self.last_lines = collections.deque[str](maxlen=lines_kept)
        self.builders = set[str]()
        self.is_built = False
        self.progress = BuildProgress(display)
        self._display = display
        self._labels = labels
        self._prefixes = set[str]()
        self._last_prefix = ""

    def add(self, line: str) -> None:
        prefix = line.partition("]")[0]
        if _REPEATED_NAME.match(line):
            self._prefixes.add(prefix)
        # vagga ends with the output of the build that failed.
        if prefix in self._prefixes and prefix != self._last_prefix:
            self._last_prefix = prefix
            self.last_lines.clear()
        line = _REPEATED_NAME.sub("", line)
        builders = _BUILDER.findall(line)
        self.builders.update(builders)
        if isinstance(self._display, QuietDisplay) and (builders or _BOOKKEEPING.match(line)):
            return
        self.last_lines.append(line)
        # A warning may be why the release will not start.
        if warning := _WARNING.search(line):
            container = line[: warning.start()].strip("[] ")
            self._display.say(warning_line(line[warning.end() :], at=container or None))
        elif not self.is_built:
            self.progress.show(line, Activity.parse(line, self._labels))


def needs_node(containers: Mapping[str, GeneratedContainer], option: str | None = None) -> bool:
    """Return whether a node builds a Compose project's generated containers. `option` is `--builder`.

    Raises DeployFailed if the requested builder cannot work on this operating system.
    """
    builder = requested_builder(option)
    if builder in LOCAL_BUILDERS and sys.platform != "linux":
        setting = f"--builder {builder}" if option else f"{VARIABLE}={builder}"
        raise DeployFailed(f"`{setting}` works only on Linux; leave it out to build on a node")
    steps = {type(container.base) for container in containers.values()}
    programs: tuple[str, ...] = ()
    if DockerfileStep in steps:
        programs = ("buildah", "skopeo")
    elif ImageStep in steps:
        programs = ("skopeo",)
    return builds_on_node(builder, programs)


def build_role_images(
    options: DeployOptions,
    directory: Path,
    roles: Mapping[str, ProjectRole],
    display: Display,
    file: Path | None = None,
    labels: Mapping[str, str] = {},
) -> None:
    """Build the roles' images. A dry run does so too: only the result tells which services would change."""
    if command := build_command(options, file):
        build_containers(directory, images_of(roles), display, command, labels)
    else:
        from manor.vagga.image_store.copies import was_copied

        if was_copied(store := find_store(directory)):
            raise DeployFailed(f"{store} is a copy, which may have lost its files' owners; leave out --no-build")


def images_of(roles: Mapping[str, ProjectRole]) -> list[str]:
    return [image for role in roles.values() for image in (*role.images.values(), role.image)]


def build_command(options: DeployOptions, file: Path | None) -> list[str] | None:
    """Return vagga's arguments, or None with `--no-build`. Raises DeployFailed if only a node could build."""
    if sys.platform != "linux":
        raise DeployFailed("only a Compose project can be built on a node; deploy these roles from a Linux computer")
    if options.no_build:
        return None
    command = [*(["--file", str(file)] if file else []), "_build", "--layered"]
    builder = requested_builder(options.builder)
    if builder is BuilderKind.NODE:
        raise DeployFailed("these images cannot be built on a node; use `--builder docker` or `--builder buildah`")
    command += [f"--builder={builder}"] if builder else []
    return command + ["--refresh"] * options.pull + ["--force"] * options.no_cache


def build_containers(
    directory: Path, images: Sequence[str], display: Display, command: Sequence[str], labels: Mapping[str, str] = {}
) -> None:
    """Build the images with vagga, which skips those that are up to date. The output calls them by their `labels`."""
    with running_build(directory, images, display, command, labels) as is_building:
        if is_building:
            preload_steps()


@contextlib.contextmanager
def running_build(
    directory: Path, images: Sequence[str], display: Display, command: Sequence[str], labels: Mapping[str, str] = {}
) -> Iterator[bool]:
    """Start vagga, and wait for the images at the end of the block. Its cleanup continues in the background.

    Yields False if the first image is ready at once. vagga does not start if its stamp shows that all are.
    """
    containers = [image for image in dict.fromkeys(images) if "/" not in image]
    if not containers:
        yield False
        return
    output = BuildOutput(display, LAST_LINES, labels.values())
    arguments = [*command, *label_options(labels), *containers]
    request = describe_request(arguments)
    if use_stamp(directory, request):
        yield False
        _show_ready(display, output)
        return
    arguments.insert(arguments.index("_build") + 1, f"--stamp={request}")
    process = _start_vagga(directory, arguments)

    def relay() -> None:
        assert process.stderr is not None
        with process.stderr:
            for line in filter(None, map(str.strip, process.stderr)):
                output.add(line)
        process.wait(BUILD_TIMEOUT_S)

    relaying = threading.Thread(target=relay, name="vagga-output")
    # Python waits for it at exit.
    relaying.start()
    assert process.stdout is not None
    with process.stdout, output.progress.running():
        yield not select.select([process.stdout], [], [], UP_TO_DATE_WITHIN_S)[0]
        # vagga prints one line for each finished image.
        names = list(itertools.islice(process.stdout, len(containers)))
        if len(names) < len(containers):
            relaying.join()
            raise DeployFailed("\n    ".join(["the build failed:", *output.last_lines]))
    output.is_built = True
    _show_ready(display, output)


def _show_ready(display: Display, output: BuildOutput) -> None:
    builders = output.builders
    if output.last_lines or not isinstance(display, QuietDisplay):
        show_row(display, "build", f"ready, built with {' and '.join(sorted(builders))}" if builders else "ready")


def preload_steps() -> None:
    """Import what only a new release needs, while a build has to be waited for anyway."""
    with importing():
        for module in _LATER_STEPS:
            import_module(f"manor.deploy.{module}")


def is_up_to_date(directory: Path, file: Path, container: str) -> bool:
    command = [_vagga(), "--file", str(file), "_build", "--layered", "--explain", container]
    return subprocess.run(command, cwd=directory, stdin=subprocess.DEVNULL, capture_output=True).returncode == 0


def find_source_digests(directory: Path, file: Path, containers: Sequence[str]) -> dict[str, str]:
    """Return the `source_digest` that a build would give each container. Empty after an error; a build reports it."""
    arguments = ["--file", str(file), "_build", "--layered", "--source-digests", *containers]
    with _start_vagga(directory, arguments) as process:
        output, _ = process.communicate()
    return {} if process.returncode else dict(zip(containers, output.splitlines(), strict=True))


def _start_vagga(directory: Path, arguments: Sequence[str]) -> subprocess.Popen[str]:
    return run_in_standby(directory, arguments) or subprocess.Popen(
        [_vagga(), *arguments], cwd=directory, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
        stderr=subprocess.PIPE, text=True, errors="replace",
    )  # fmt: skip


def _vagga() -> str:
    beside = Path(sys.executable).with_name("vagga")
    return str(beside) if beside.exists() else "vagga"
