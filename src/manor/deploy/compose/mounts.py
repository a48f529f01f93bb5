"""Translate `volumes`, `tmpfs`, `secrets` and `configs` into lithos volumes."""

from __future__ import annotations

import os
import posixpath
import re
import stat
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from manor.config.dialect import LITHOS
from manor.config.files import read_at_most
from manor.deploy.compose.bind_sources import BindSources
from manor.deploy.compose.binds import EMPTY_DIRECTORY, Binds
from manor.deploy.compose.generated import EncryptedFile, GeneratedVolume, NamedVolume, TmpfsMount, UnnamedVolume
from manor.deploy.compose.mounted_modes import find_private, read_entries
from manor.deploy.compose.network_mode import anchor_volume
from manor.deploy.compose.parser.model import PrivateFile, Project, explain_unreadable
from manor.deploy.compose.parser.resolve import shown_path
from manor.deploy.compose.parser.short_syntax import parse_boolean, parse_bytes
from manor.deploy.compose.service import KeyPath, Service
from manor.deploy.compose.source_trees import BUILD_OUTPUTS, is_source_tree
from manor.deploy.compose.spec import FILE_MODE, FileSpec, FileUse, Mount
from manor.deploy.compose.steps import EnsureDirStep, GeneratedStep, TextStep
from manor.host.lithos_files.container import DataVolume, ImagePath, RootDir
from manor.host.lithos_files.sandbox import OWN_IDS_COUNT
from manor.model.file_attributes import Attributes
from manor.vagga.steps.image_config import REPLICAS_MAX, VolumePolicy, volume_mount_points
from manor.vagga.steps.image_overrides import ImageConfig

SECRET_BYTES_MAX: Final = 256 * 1024
# This is Docker's default.
SHM_BYTES: Final = 64 * 2**20
TMPFS_BYTES: Final = 2**30
TMPFS_MODE: Final = 0o1777

KEEP_IMAGE_VOLUMES: Final = "keep-image-volumes"
GENERATED_FILES: Final = tuple(
    f"/config/{name}.yaml" for name in ("image", "service", "before-deploy-image", "before-deploy")
)


def volume_name(project: Project, key: str) -> str:
    """Return a volume's name on the cluster. It has no project prefix, because volumes belong to a role."""
    name = project.spec.volumes[key].name if key in project.spec.volumes else key
    return key if name == f"{project.name}_{key}" else name


def external_volumes(project: Project) -> list[str]:
    return sorted(volume_name(project, key) for key, volume in project.spec.volumes.items() if volume.external)


def is_switched_on(service: Service, key: str) -> bool:
    """Return the value of a switch in `x-manor` that is true by default."""
    try:
        return parse_boolean(str(service.extension.get(key, True)))
    except ValueError as error:
        service.error(("x-manor", key), str(error))
        return True


def keeps_image_volumes(service: Service) -> bool:
    return is_switched_on(service, KEEP_IMAGE_VOLUMES)


def file_uses(service: Service) -> Iterator[tuple[KeyPath, str, FileUse, FileSpec]]:
    """Yield each secret and config of a service: its key, its path in the container, its use and its declaration."""
    project = service.project.spec
    for kind, directory, uses, declarations in (
        ("secrets", "/run/secrets", service.spec.secrets, project.secrets),
        ("configs", "/", service.spec.configs, project.configs),
    ):
        for index, use in enumerate(uses):
            target = posixpath.join(directory, use.target or use.source)
            yield (kind, index), target, use, declarations.get(use.source, FileSpec())


class Mounts:
    """A service's `volumes` by mount point, and the build steps that copy project files into its image."""

    def __init__(self, service: Service, root: Path, sources: BindSources | None = None) -> None:
        self._service = service
        # These mount points are treated like the image's VOLUMEs.
        self._anonymous: list[str] = []
        self._encrypted_bytes = 0
        self.steps: list[GeneratedStep] = []
        self.volumes: dict[str, GeneratedVolume] = {"/dev/shm": _tmpfs(service.spec.shm_size or SHM_BYTES)}
        binds = Binds(service, root, self._encrypted_file, sources)
        own_targets = [mount.target for mount in service.spec.volumes]
        for index, mount in enumerate(service.spec.volumes):
            if mount.type != "bind":
                self._add(mount.target, self._mount(("volumes", index), mount))
                continue
            inner = [target for target in own_targets if Path(mount.target) in Path(target).parents]
            for target, volume in binds.translate(("volumes", index), mount):
                if not any(map(Path(target).is_relative_to, inner)):
                    self._add(target, volume)
        self.steps += binds.steps
        self.empty = binds.empty
        for index, text in enumerate(service.spec.tmpfs):
            self._add(text.partition(":")[0], _tmpfs(*tmpfs_options(service, index), _tmpfs_owner(service, index)))
        for key, target, use, declared in file_uses(service):
            self._add(target, self._file(key, self._as_private_as_its_file(use, declared), declared))
        self.steps += self._mount_points_in_source()

    @property
    def needs_stable_hostname(self) -> bool:
        """Whether its one instance may keep data in a shipped directory, which lithos does not count as state."""
        return self._is_single_daemon and any(one.ship and not one.read_only for one in self.named_volumes.values())

    @property
    def named_volumes(self) -> dict[str, DataVolume]:
        return {one.name: one for one in self.volumes.values() if isinstance(one, DataVolume) and one.name is not None}

    @property
    def possible_programs(self) -> tuple[str, ...]:
        """The mount points at or below which the service may find its command."""
        return tuple(sorted(path for path, one in self.volumes.items() if not isinstance(one, TmpfsMount | RootDir)))

    @property
    def image_options(self) -> ImageConfig:
        """The options of `!ImageConfig` that say what becomes of the VOLUMEs of the service's own process."""
        policy = self._policy
        replicas = None if self._is_single_daemon or policy.prefix is None else policy.replicas
        options = ImageConfig(volumes=tuple(self._anonymous), temporary_volumes=policy.temporary)
        return replace(options, volume_prefix=policy.prefix, volume_replicas=replicas)

    @property
    def before_deploy_options(self) -> ImageConfig:
        """The same for its `before-deploy` command, which must see the service's data.

        It cannot while the service has yet to adopt its anonymous volumes: the command would create empty ones first.
        """
        is_adopting = self._service.name in self._service.target.with_anonymous_volumes
        return ImageConfig() if self._policy.prefix is None or is_adopting else self.image_options

    def data_volumes(self, declared: Iterable[str]) -> dict[str, DataVolume]:
        """Return the `!Volume`s that the service will have, by mount point, if its image declares these VOLUMEs."""
        paths = () if self._policy.temporary else volume_mount_points([*declared, *self._anonymous])
        mounts = {**{path: self._unnamed(path) for path in paths}, **self.volumes, **anchor_volume(self._service)}
        return {path: mount for path, mount in mounts.items() if isinstance(mount, DataVolume)}

    def _unnamed(self, path: str) -> UnnamedVolume:
        """Return the volume that vagga makes of a VOLUME."""
        options = self._policy.mount(path).options
        return UnnamedVolume(**{key.replace("-", "_"): value for key, value in options.items()})

    @property
    def _is_single_daemon(self) -> bool:
        service = self._service
        spec = self._service.spec
        is_scaled = "autoscale" in service.extension or spec.deploy.mode == "global"
        return not (service.is_command or is_scaled) and spec.replicas in (None, 0, 1)

    @property
    def _policy(self) -> VolumePolicy:
        """What becomes of its anonymous volumes. They get names if the number of its instances on a node is known."""
        service = self._service
        if not keeps_image_volumes(service):
            return VolumePolicy(temporary=True)
        replicas = 1 if service.spec.deploy.mode == "global" else service.spec.replicas or 1
        if service.is_command or "autoscale" in service.extension or not 1 <= replicas <= REPLICAS_MAX:
            return VolumePolicy()
        return VolumePolicy(service.name, replicas=replicas)

    def _mount_points_in_source(self) -> Iterator[GeneratedStep]:
        """Yield the steps that add mount points to a directory of the image that is mounted read-only over itself."""
        sources = [Path(target) for target, volume in self.volumes.items() if volume == ImagePath(path=target)]
        binds = (mount for mount in self._service.spec.volumes if mount.type == "bind")
        files = {posixpath.normpath(mount.target) for mount in binds if os.path.isfile(mount.source)}
        for target in sorted({*self.volumes, *self._anonymous}):
            if any(source in Path(target).parents for source in sources):
                is_file = target in files or isinstance(self.volumes.get(target), EncryptedFile)
                yield TextStep({target: ""}) if is_file else EnsureDirStep(target)

    def _add(self, target: str, volume: GeneratedVolume | None) -> None:
        if volume is not None:
            self.volumes[posixpath.normpath(target)] = volume

    def _mount(self, path: KeyPath, mount: Mount) -> GeneratedVolume | None:
        service = self._service
        if mount.type == "tmpfs" and mount.read_only:
            self.steps.append(EnsureDirStep(EMPTY_DIRECTORY))
            return ImagePath(path=EMPTY_DIRECTORY)
        if mount.type == "tmpfs":
            return _tmpfs(mount.tmpfs.size, mount.tmpfs.mode)
        if mount.type != "volume":
            service.error(path, f"the mount type `{mount.type}` is not supported; use a named volume")
        subpath = posixpath.normpath(mount.volume.subpath or ".")
        target = posixpath.normpath(mount.target)
        if mount.source:
            volume: DataVolume = NamedVolume(name=volume_name(service.project, mount.source))
        elif self._uncovers_build_output(mount):
            return RootDir()
        elif mount.read_only or mount.volume.nocopy or subpath != ".":
            volume = self._unnamed(target)
        else:
            self._anonymous.append(target)
            return None
        volume = replace(volume, owned=True, read_only=mount.read_only, seed=not mount.volume.nocopy)
        return volume if subpath == "." else replace(volume, subpath=subpath)

    def _uncovers_build_output(self, mount: Mount) -> bool:
        spec = self._service.spec
        target = Path(mount.target)
        trees = (Path(other.target) for other in spec.volumes if is_source_tree(spec.build, other))
        return target.name in BUILD_OUTPUTS and any(tree in target.parents for tree in trees)

    def _encrypted_file(self, path: KeyPath, name: str, file: Path) -> GeneratedVolume | None:
        use = FileUse(source=name)
        if private := self._private(file):
            use = replace(use, mode=private.mode, uid=str(private.uid), gid=str(private.gid))
        return self._file(path, use, FileSpec(file=str(file)))

    def _as_private_as_its_file(self, use: FileUse, declared: FileSpec) -> FileUse:
        """Close a secret or config like its file. It is meant for the service, so the user's own becomes its user's."""
        private = None if declared.file is None or use.mode != FILE_MODE else self._private(Path(declared.file))
        if private is None:
            return use
        if private.uid != os.getuid():
            use = replace(use, uid=use.uid or str(private.uid))
        if private.gid != os.getgid():
            use = replace(use, gid=use.gid or str(private.gid))
        return replace(use, mode=private.mode)

    def _private(self, file: Path) -> Attributes | None:
        """Return the owner and the read-only mode of a file that not everyone may read."""
        project = self._service.project
        private = None if project.is_replaced(file) else find_private(project, file, read_entries(file)).get(".")
        return private and replace(private, mode=private.mode & ~0o222)

    def _file(self, path: KeyPath, use: FileUse, declared: FileSpec) -> GeneratedVolume | None:
        service = self._service
        name = use.source
        variable = declared.environment
        content = None
        if declared.external or declared.driver or declared.template_driver:
            service.error(path, f"`{name}` is external or has a driver; give it a `file` or `environment` instead")
        elif declared.file is not None:
            file = self._read(path, Path(declared.file))
            content = None if file is None else file.content
            if file is not None and use.mode == FILE_MODE and file.is_executable:
                use = replace(use, mode=FILE_MODE | 0o111)
        elif declared.content is not None:
            content = os.fsencode(declared.content)
        elif variable in service.project.variables:
            content = os.fsencode(service.project.variables[variable])
        elif variable:
            remedy = service.project.advise_setting(variable)
            service.error(path, f"`{name}` comes from the variable {variable}, which is not set; {remedy}")
        return self._encrypted(path, name, content, use)

    def _read(self, path: KeyPath, file: Path) -> PrivateFile | None:
        try:
            if (private := self._service.project.private_file(file)) is not None:
                return private
            return PrivateFile(read_at_most(file, SECRET_BYTES_MAX + 1), bool(os.stat(file).st_mode & stat.S_IXUSR))
        except OSError as error:
            cause = explain_unreadable(error, "create it, or fix the path")
            self._service.error(path, f"cannot read {shown_path(file)}: {cause}")
            return None

    def _encrypted(self, path: KeyPath, name: str, content: bytes | None, use: FileUse) -> GeneratedVolume | None:
        # Both cases have been reported.
        if content is None or self._encrypted_bytes > LITHOS.bytes_max:
            return None
        self._encrypted_bytes += len(content)
        if self._encrypted_bytes > LITHOS.bytes_max:
            self._service.error(path, "the secrets and configs up to here exceed 1 MiB; put large files in the image")
        if len(content) > SECRET_BYTES_MAX:
            self._service.error(path, f"`{name}` is larger than 256 KiB; put it in the image")
        # Docker ignores the mode of a `file`, so one that is closed to others belongs to the process's user.
        default = "0" if use.mode & stat.S_IROTH else None
        text = self._service.target.encrypt(name, content)
        return EncryptedFile(mode=f"0o{use.mode:o}", user=use.uid or default, group=use.gid or default, content=text)


def tmpfs_options(service: Service, index: int) -> tuple[int, int]:
    """Return the size and mode of an entry of the service's `tmpfs`."""
    options = _written_options(service, index)
    if ignored := sorted(options.keys() - {"size", "mode", "uid", "gid", "rw", "exec", "nosuid", "nodev"}):
        cause = f"`{','.join(ignored)}` is ignored, because a tmpfs takes only size, mode, uid and gid"
        if options.keys() & {"ro", "noexec"}:
            service.hazard(("tmpfs", index), cause, "remove it")
        else:
            service.warn(("tmpfs", index), f"{cause}; remove it")
    try:
        return parse_bytes(options.get("size", "0")) or TMPFS_BYTES, int(options.get("mode", "0"), 8) or TMPFS_MODE
    except ValueError:
        service.error(("tmpfs", index), "invalid tmpfs options; write for example `size=64m,mode=1777`")
        return TMPFS_BYTES, TMPFS_MODE


def _written_options(service: Service, index: int) -> dict[str, str]:
    text = service.spec.tmpfs[index].partition(":")[2]
    return dict(option.partition("=")[::2] for option in text.split(",") if option)


def _tmpfs_owner(service: Service, index: int) -> dict[str, int]:
    written = _written_options(service, index)
    owner = {}
    for option, native in (("uid", "user"), ("gid", "group")):
        text = written.get(option)
        if text is not None and re.fullmatch("[0-9]{1,5}", text) and int(text) < OWN_IDS_COUNT:
            owner[native] = int(text)
        elif text is not None:
            service.error(("tmpfs", index), f"invalid `{option}`; write a number below {OWN_IDS_COUNT}")
    return owner


def _tmpfs(size: int | None, mode: int | None = None, owner: dict[str, int] | None = None) -> TmpfsMount:
    """Return a `!Tmpfs` volume.

    A tmpfs that is closed to others and names no owner is the process's: no setuid helper could hand it over.
    """
    mode = mode or TMPFS_MODE
    default_owner = {} if mode & stat.S_IWOTH else {"user": None, "group": None}
    return TmpfsMount(size or TMPFS_BYTES, f"0o{mode:o}", **(owner or default_owner))
