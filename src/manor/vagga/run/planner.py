"""Turn a command and its image into a launch plan: mounts, user, environment variables and seccomp filter.

Missing volumes and mount points are created here. The image is never modified: mount points that it lacks are stored
in a separate layer, which is overlaid on it.
"""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import stat
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal

import msgspec

from manor.host.container.plan import USUAL_CAPABILITIES, Mount, Plan, Source
from manor.host.container.seccomp import NO_TYPING, filter_file
from manor.host.kernel import rooted_paths
from manor.vagga.build.cache_keys import digest
from manor.vagga.build.image_lookup import Images
from manor.vagga.build.user_namespace import run_in_user_namespace
from manor.vagga.errors import ConfigurationError, SetupError
from manor.vagga.id_ranges import Maps
from manor.vagga.image_store.build_state import BuildState
from manor.vagga.image_store.runtime_config import RuntimeConfig
from manor.vagga.image_store.store import LAST_USE, Image, in_cache, storage_problem
from manor.vagga.inputs.git_worktree import worktree_mounts
from manor.vagga.inputs.path_rules import normal
from manor.vagga.project.config import CMDLINE, IMAGE_COMMAND, Command
from manor.vagga.project.volumes import DEFAULTS, Persistent, Tmpfs, Volume
from manor.vagga.run.environ_file import decode_environ_file, parse_environ_file
from manor.vagga.settings import expanded
from manor.vagga.steps.build_root import HOST_FILES
from manor.vagga.steps.image_config import resolve_user
from manor.vagga.steps.search_path import PATH
from manor.vagga.warm_start.plan_cache import cache_directory, state
from manor.vagga.warm_start.runner import VIEW

if TYPE_CHECKING:
    from manor.vagga.warm_start.runner import CommandPlan

TEXT_BYTES_MAX: Final = 1 << 20
EMPTY: Final = "empty"  # the source of `!Empty` volumes


class Planner:
    """Plans one command in a built image, and resolves the sources of its volumes."""

    def __init__(
        self,
        images: Images,
        name: str,
        command: Command,
        lower: Sequence[Path] | None = None,
        image_config: RuntimeConfig | None = None,
        *,
        read_only: bool = False,
    ) -> None:
        """`lower` gives layers to use instead of the image, topmost first. `image_config` replaces the image's own.

        With `read_only`, the image's entrypoint does not get its usual writable root.
        """
        self._images = images
        self._store = images.store
        self._store.create()  # parts of it may have been deleted
        self._project = images.project
        self._name = name
        self._state = BuildState() if lower else _current_image(images, command.container).meta().state
        self._image_config = image_config or self._state.image_config
        self._runs_entrypoint = command.run[:1] == (IMAGE_COMMAND,) and not lower
        self._command = command = self._with_image_config(command, read_only) if self._runs_entrypoint else command
        self._container = images.project.containers[command.container]
        self._maps = images.maps(command.container)
        self._writable = command.write_mode == "transient-overlay" or lower is not None
        self._label = command.container
        if lower is None:
            image = _current_image(images, command.container)
            self._label, lower = image.directory.name, [image.root]
        self._roots = list(lower)
        self._overlays: list[tuple[str, str, list[Source]]] = []
        self._views = 0
        self._in_use = [str(root.parent / LAST_USE) for root in self._roots]
        self.volumes = {
            **({"/dev/shm": Tmpfs()} if self._runs_entrypoint else DEFAULTS),
            **{normal(path): volume for path, volume in self._container.volumes.items()},
            **{normal(path): volume for path, volume in command.volumes.items()},
        }

    def plan(self, words: Sequence[str] | None = None) -> CommandPlan:
        """Make the plan. `words` replaces the command's `run`."""
        command = self._command
        self._check_ids()
        mounts = self._mounts()
        container = Plan(
            overlays=self._overlays,
            mounts=mounts,
            argv=list(words) if words and not self._runs_entrypoint else self._words(),
            filters=[self._filter()],
            user=(command.user_id, command.group_id, *command.supplementary_gids),
            ids=self._nested_id_maps(),
            capabilities=USUAL_CAPABILITIES if command.user_id == 0 else 0,
            namespaces=("network",) if command.isolate_network else (),
            group="caller",
            wait_all=command.pid1mode == "wait-all-children",
        )
        work_dir = command.work_dir
        return {
            "name": self._name,
            "container": container,
            "ids": self._maps.texts,
            "takes_words": words is None and command.takes_arguments,
            "directory": None if work_dir is None else os.path.normpath(os.path.join("/work", work_dir)),
            "weakest": {"TERM": "dumb", "PATH": PATH, "HOME": self._home(), **self._image_config.variables},
            "fixed": {**self._environ_file(mounts), **self._container.environ, **command.environ},
            "patterns": list(self._project.settings.propagate_environ),
            "removed": [],
            "given": {"VAGGA_COMMAND": self._name} if words is None else {},
            "socket": None,
            "in_use": self._in_use,
            "views": [self._store.source(self._view(number)) for number in range(self._views)],
        }

    def _with_image_config(self, command: Command, read_only: bool) -> Command:
        """Resolve `run: [$image]` to the image's entrypoint, user and directory, as Docker does."""
        config = self._image_config
        if not (words := config.command(command.run[1:])):
            text = f"container `{command.container}` has no ENTRYPOINT or CMD for `{IMAGE_COMMAND}`"
            raise SetupError(f"{text}; name the program in `run`")
        user = resolve_user(_current_image(self._images, command.container).root, config.user)
        return msgspec.structs.replace(
            command,
            run=tuple(words),
            work_dir=command.work_dir or os.path.join("/", config.working_dir or ""),
            user_id=command.user_id or user.uid,
            group_id=command.group_id or user.gid,
            supplementary_gids=command.supplementary_gids or tuple(user.groups),
            write_mode="read-only" if read_only else "transient-overlay",
        )

    def _words(self) -> list[str]:
        """Return the argv. A string is run by the container's shell."""
        run = self._command.run
        if isinstance(run, str):
            return [run if word == CMDLINE else word for word in self._container.default_shell]
        return list(run)

    def _check_ids(self) -> None:
        """Check that the command's user and groups are mapped."""
        command, external = self._command, self._command.external_user_id
        users = [command.user_id if external is None else external]
        groups = [command.group_id, *command.supplementary_gids]
        for ids, ranges, option in ((users, self._maps.uids, "uids"), (groups, self._maps.gids, "gids")):
            for number in ids:
                if not any(part.inside <= number < part.inside + part.count for part in ranges):
                    raise SetupError(f"the id {number} is not mapped in the container; add it to `{option}`")

    def _nested_id_maps(self) -> tuple[str, str] | None:
        """Return the maps of the nested user namespace that implements `external-user-id`."""
        if self._command.external_user_id is None:
            return None
        groups = "".join(f"{part.inside} {part.inside} {part.count}\n" for part in self._maps.gids)
        return f"{self._command.user_id} {self._command.external_user_id} 1\n", groups

    @staticmethod
    def _filter() -> str:
        """Return the seccomp filter that blocks injecting input into the caller's terminal."""
        place = cache_directory()
        return filter_file(NO_TYPING, Path(place, "filters") if place else Path(tempfile.mkdtemp(prefix="vagga-")))

    # Mounts

    def _mounts(self) -> list[Mount]:
        places: dict[str, list[Mount]] = {"/sys": [("read-only", ("/sys", ""), "/sys", 0, 0)]}
        if not self._runs_entrypoint and "/work" not in self.volumes:
            places["/work"] = [("writable", (str(self._project.root), ""), "/work", 0, 0)]
            for path, directory in self._state.mounts.items():  # writable, since bundlers keep caches there
                if path not in self.volumes and self._is_directory_in_image(directory):
                    places[path] = [("device", self.snapshot(None, directory), path, 0, 0)]
            if isinstance(self.volumes["/run"], Tmpfs):
                places |= {mount[2]: [mount] for mount in worktree_mounts(self._project.root, self._store)}
        for path in HOST_FILES:
            if os.path.isfile(path):
                places[path] = [("read-only", (os.path.realpath(path), ""), path, 0, 0)]
        places |= {path: volume.mounts(path, self) for path, volume in self.volumes.items()}
        places = {path: self._store.guarded(mounts) for path, mounts in places.items()}
        ordered = dict(sorted(places.items(), key=lambda item: item[0].split("/")))
        in_image = self._provide_mount_points(ordered)
        directory = os.path.normpath(os.path.join("/work", self._command.work_dir or ""))
        if self._runs_entrypoint and self._is_directory_in_image(directory) is None:
            in_image[directory] = True  # as Docker creates it
        root = self._root_mount(in_image)
        return [root, *(mount for mounts in ordered.values() for mount in mounts)]

    def _provide_mount_points(self, places: dict[str, list[Mount]]) -> dict[str, bool]:
        """Create mount points inside other mounts. Returns those the image lacks, and whether each is a directory."""
        missing = {}
        for path, mounts in places.items():
            above = max((p for p in places if p != path and path.startswith(f"{p}/")), key=len, default=None)
            is_directory = self._is_directory(mounts[0])
            if above is None:
                if path.startswith(("/dev/", "/proc/")):
                    continue  # created for each container
                there = self._is_directory_in_image(path)
                if there is None:
                    missing[path] = is_directory
                elif there != is_directory:
                    kinds = ("a directory", "a file") if is_directory else ("a file", "a directory")
                    raise SetupError(
                        f"the mount point `{path}` has to be {kinds[0]} and is {kinds[1]}; change the image"
                    )
                continue
            kind, source, _, _, _ = places[above][0]
            inner = path[len(above) :].strip("/")
            outer = os.path.join(*source) if isinstance(source, tuple) else ""
            if kind == "tmpfs":
                parents = [inner[:at] for at in range(len(inner)) if inner[at] == "/"]
                made = [*parents, inner] if is_directory else parents
                known = {mount[2] for mount in places[above]}
                places[above] += [
                    ("directory", None, f"{above}/{name}", 0o755, 0) for name in made if f"{above}/{name}" not in known
                ]
            elif kind == "writable" and is_directory:
                with contextlib.suppress(OSError):  # mounting will report it
                    os.close(rooted_paths.make_directories_inside(outer, inner))
            elif kind == "read-only" and not os.path.lexists(f"{outer}/{inner}"):
                text = f"the mount point `{path}` is missing in `{above}`, which is read-only"
                raise SetupError(f"{text}; create it there")
        return missing

    def _is_directory(self, mount: Mount) -> bool:
        kind, source, _, _, _ = mount
        if not isinstance(source, tuple):
            return kind == "tmpfs"
        return any(place == source[0] for place, _, _ in self._overlays) or Path(*source).is_dir()

    def _is_directory_in_image(self, path: str) -> bool | None:
        """Whether a path in the image is a directory; None if it does not exist."""
        for root in self._roots:
            with contextlib.suppress(OSError):
                return stat.S_ISDIR(rooted_paths.stat_inside(root, path).st_mode)
        return None

    def _root_mount(self, missing: Mapping[str, bool]) -> Mount:
        """Mount the image read-only, or as an overlay if it must be writable or lacks mount points."""
        lower = [self._mount_point_layer(missing), *self._roots] if missing else self._roots
        if not self._writable and len(lower) == 1:
            if os.statvfs(lower[0]).f_flag & os.ST_NOEXEC:
                raise SetupError(str(storage_problem(self._store.base, "is mounted noexec, so no program can run")))
            return "read-only", self._store.source(lower[0]), "/", 0, 0
        return "device", self._overlay(lower, writable=self._writable), "/", 0, 0

    def _view(self, number: int) -> Path:
        return self._store.transient / f"{self._label}.{VIEW}{number}"

    def _overlay(self, lower: Sequence[Path], *, writable: bool) -> Source:
        place = self._store.stage / str(len(self._overlays))
        place.mkdir(parents=True, exist_ok=True)
        directories = list(lower)
        options = "userxattr,lowerdir=" + ":".join(f"{{{number}}}" for number in range(len(lower)))
        if writable:
            options += f",volatile,upperdir={{{len(lower)}}},workdir={{{len(lower) + 1}}}"
            directories += [self._view(self._views) / "diff", self._view(self._views) / "work"]
            self._views += 1
        self._overlays.append((str(place), options, [self._store.source(path) for path in directories]))
        return str(place), ""

    def _mount_point_layer(self, missing: Mapping[str, bool]) -> Path:
        """Return a layer with these mount points. Their parents have the image's owners and modes."""
        name = f"points-{digest([list(map(str, self._roots)), self._maps.texts, dict(missing)])[:16]}"
        directory = self._store.layers / name
        if not directory.exists():
            run_in_user_namespace(self._maps, lambda _: self._make_mount_point_layer(directory, missing))
        self._in_use.append(str(directory / LAST_USE))
        return directory / "diff"

    def _make_mount_point_layer(self, directory: Path, missing: Mapping[str, bool]) -> None:
        with self._store.unfinished(self._store.layers) as place:
            (place / "diff").mkdir()
            _copy_metadata(self._roots[-1], place / "diff")
            for path, is_directory in missing.items():
                words = path.strip("/").split("/")
                for length in range(1, len(words) + is_directory):
                    inner = "/".join(words[:length])
                    there = next((root / inner for root in self._roots if os.path.lexists(root / inner)), None)
                    if there is not None and there.is_symlink():
                        raise SetupError(
                            f"the mount point `{path}` is below the symlink `/{inner}`; add `!EnsureDir {path}`"
                        )
                    if not (place / "diff" / inner).exists():
                        (place / "diff" / inner).mkdir()
                        if there is not None and there.is_dir():
                            _copy_metadata(there, place / "diff" / inner)
                if not is_directory:
                    (place / "diff" / path.strip("/")).touch()
            with contextlib.suppress(OSError):  # another process created it first
                os.rename(place, directory)

    # Volume sources

    def bound(self, path: str) -> tuple[Literal["device", "writable", "read-only"], Source]:
        """`/work/…`: looked up without leaving the project; `/volumes/NAME/…`: what the settings allow."""
        words = path.strip("/").split("/")
        known = self._project.settings.external_volumes
        if words[0] == "work":
            source = self._in_project("/".join(words[1:]), path)
        elif words[0] == "volumes" and len(words) > 1:
            if words[1] not in known:
                raise SetupError(f"the settings name no volume `{words[1]}`; add it to `external-volumes`")
            source = (os.path.realpath(expanded(known[words[1]])), "/".join(words[2:]))
        else:
            raise SetupError(f"`{path}` cannot be bound; only paths below `/work` and `/volumes/NAME` can")
        place = Path(*source)
        if not os.path.exists(place):
            raise SetupError(f"the source of the volume, `{path}`, does not exist; create {place}")
        mode = os.stat(place).st_mode
        if stat.S_ISCHR(mode) or stat.S_ISBLK(mode):
            return "device", source
        return ("read-only" if place.is_relative_to(self._store.links) else "writable"), source

    def _in_project(self, inner: str, shown: str) -> Source:
        root = self._project.root
        try:
            fd = rooted_paths.open_beneath(root, inner or ".", os.O_PATH)
        except FileNotFoundError:
            raise SetupError(f"the source of the volume, `{shown}`, does not exist; create {root / inner}") from None
        except OSError as error:
            text = f"`{shown}` leads out of the project by a link; name what it leads to in `external-volumes`"
            raise SetupError(text if error.errno == errno.EXDEV else f"`{shown}`: {error.strerror}") from None
        try:
            return str(root), os.path.relpath(os.readlink(f"/proc/self/fd/{fd}"), root)
        finally:
            os.close(fd)

    def cache(self, name: str) -> Source:
        """Shared with `!CacheDirs` of builds."""
        return self._store.source(in_cache(self._store.cache, f"shared/{name}"))

    def persistent(self, volume: Persistent) -> Source:
        """Create the volume on first use. One with an init-command must already be initialised."""
        final = self._store.volumes / volume.name
        if not final.exists():
            if volume.init_command is not None:
                unfinished = self._store.volumes / f".init.{volume.name}"
                if volume.name not in self._images.filled_now:  # the directory may be left by a killed init-command
                    text = (
                        f"the volume `{volume.name}` is not initialised; run `vagga {volume.init_command}` by a command"
                    )
                    raise SetupError(f"{text} without --no-prerequisites")
                return self._store.source(unfinished)
            make_volume(self._images, final, volume, self._maps)
        return self._store.source(final)

    def image(self, container: str) -> Source:
        """Return another container's image."""
        image = _current_image(self._images, container)
        self._in_use.append(str(image.last_use))
        return self._store.source(image.root)

    def snapshot(self, container: str | None, path: str) -> Source:
        """Return a writable overlay of a directory in an image."""
        image = _current_image(self._images, container or self._command.container)
        self._in_use.append(str(image.last_use))
        try:
            fd = rooted_paths.open_inside(image.root, path, os.O_PATH | os.O_DIRECTORY)
        except OSError as error:
            text = f"`!Snapshot`: there is no directory `{path}` in the image of `{image.name}` ({error.strerror})"
            raise SetupError(f"{text}; add `!EnsureDir {path}`") from None
        try:
            # An overlay's top directory has the owner and mode of its upper layer, so overlay the whole image.
            inner = os.path.relpath(os.readlink(f"/proc/self/fd/{fd}"), image.root.resolve())
            return self._overlay([image.root], writable=True)[0], inner
        finally:
            os.close(fd)

    def nothing(self) -> Source:
        directory = self._store.stage / EMPTY
        directory.mkdir(parents=True, exist_ok=True)
        directory.chmod(0o555)
        return str(directory.parent), directory.name

    # Environment variables

    def _home(self) -> str:
        """Return the user's home directory from /etc/passwd, or `/`."""
        with contextlib.suppress(OSError, StopIteration):
            root = next(root for root in self._roots if (root / "etc/passwd").exists())
            text = rooted_paths.read_inside(root, "/etc/passwd", TEXT_BYTES_MAX).decode(errors="replace")
            for line in text.splitlines():
                fields = line.split(":")
                if len(fields) >= 6 and fields[2] == str(self._command.user_id):
                    return fields[5] or "/"
        return "/"

    def _environ_file(self, mounts: Sequence[Mount]) -> dict[str, str]:
        """Read the `environ-file` from the image, the project or a volume."""
        path = self._container.environ_file
        if path is None:
            return {}
        covering = [
            (at, os.path.join(*source)) for kind, source, at, _, _ in mounts[1:]
            if isinstance(source, tuple) and kind != "device" and (path == at or path.startswith(f"{at}/"))
        ]  # fmt: skip
        if self._runs_entrypoint and path.startswith("/work/"):
            covering.append(("/work", str(self._project.root)))
        at, root = max(covering, key=lambda pair: len(pair[0]), default=("", str(self._roots[0])))
        root, inner = os.path.split(root.rstrip("/")) if path == at else (root, path[len(at) :])
        try:
            content = rooted_paths.read_inside(root, inner, TEXT_BYTES_MAX)
        except OSError as error:
            raise SetupError(f"{path}:1:1: cannot read the environ-file: {error.strerror}; create it") from None
        host = os.path.normpath(f"{root}/{inner}")
        for place in (host, os.path.realpath(host)):
            self._project.watched[place] = state(place)
        return parse_environ_file(decode_environ_file(content, path), path)


def make_volume(images: Images, final: Path, volume: Persistent, maps: Maps) -> None:
    """Create an empty persistent volume with its owner."""

    def work(_: object) -> None:
        with images.store.unfinished(images.store.volumes) as place:
            made = place / "volume"
            made.mkdir(0o755)
            try:
                os.chown(made, volume.owner_uid, volume.owner_gid)
            except OSError:
                ids = f"{volume.owner_uid}:{volume.owner_gid}"
                raise SetupError(
                    f"the owner {ids} of volume `{volume.name}` is not mapped; add it to `uids`, `gids`"
                ) from None
            with contextlib.suppress(OSError):  # another process created it first
                os.rename(made, final)

    run_in_user_namespace(maps, work)


def _current_image(images: Images, name: str) -> Image:
    images.check_name(name)
    image = images.store.current(name)
    if image is None:
        raise ConfigurationError(f"the image of `{name}` was removed; run the command again")
    return image


def _copy_metadata(source: Path, target: Path) -> None:
    """Copy owner and mode."""
    status = source.stat()
    os.chown(target, status.st_uid, status.st_gid)
    shutil.copymode(source, target)


def needed_images(command: Command, volumes: Mapping[str, Volume]) -> list[str]:
    """The containers whose images a command uses."""
    others = [getattr(volume, "container", None) for volume in volumes.values()]
    return [command.container, *(other for other in others if other)]
