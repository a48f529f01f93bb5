"""lithos_clean: image garbage collection. Lists or deletes unused images; the master never deletes any."""

from __future__ import annotations

import argparse
import json
import os
import sys
import time
from collections.abc import Iterator, Sequence
from datetime import datetime
from pathlib import Path
from typing import Final, NamedTuple

from manor.config.errors import ManorError
from manor.config.units import parse_duration
from manor.host.kernel.files import remove_tree, sync_directory
from manor.host.lithos_files.master_config import Places
from manor.host.lithos_files.sandbox import SandboxConfig
from manor.host.lithos_files.state import RecordStore
from manor.image_delivery.layers import lower_layers
from manor.lithos.commands.options import add_config, is_verbose, parser, run_reporting_errors
from manor.lithos.errors import LithosError
from manor.lithos.master.bootstrap import read_master_config
from manor.lithos.process_config import DELIVERED_OBJECTS, active_sandbox_names, read_processes, sandbox_of

PROGRAM = "lithos_clean"
UNLISTABLE, UNDELETABLE = 2, 3  # exit statuses beside those of all commands
DAY_S: Final = 86_400
DELETED: Final = ".deleted."  # prefix of an image that is being deleted


def main(argv: Sequence[str] | None = None) -> int:
    options = parse_options(argv)
    return run_reporting_errors(PROGRAM, lambda: run(options))


def parse_options(argv: Sequence[str] | None) -> argparse.Namespace:
    arguments = parser(PROGRAM, "Show or delete the images that no sandbox uses any more.")
    add_config(arguments, "-C", "--config")
    modes = arguments.add_mutually_exclusive_group()
    modes.add_argument("--used", action="store_true", help="list the images in use (the default)")
    modes.add_argument("--unused", action="store_true", help="list unused images")
    modes.add_argument("--delete-unused", action="store_true", help="delete unused images")
    arguments.add_argument(
        "-D", "--history-days", type=float, metavar="DAYS", help="keep images used in the last DAYS days"
    )
    arguments.add_argument(
        "--versions-min", type=int, default=0, metavar="NUM", help="keep the images of the last NUM processes files"
    )
    arguments.add_argument(
        "--versions-max",
        type=int,
        default=1000,
        metavar="NUM",
        help="consider only the last NUM processes files (default: 1000)",
    )
    arguments.add_argument(
        "--keep-recent",
        type=_seconds,
        default=0.0,
        metavar="DELTA",
        help="keep images changed within this time, such as 1h or 30min",
    )
    arguments.add_argument("-v", "--verbose", action="store_true", help="print each deleted image")
    return arguments.parse_args(argv)


def _seconds(text: str) -> float:
    try:
        return parse_duration(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


class Images(NamedTuple):
    """The images in use in one image directory. `problem` says why nothing there may be deleted."""

    levels: int
    used: set[Path]
    problem: str | None


def run(options: argparse.Namespace) -> int:
    _, places = read_master_config(options.config)
    directories = read_images(places, options, time.time())
    unused, leftovers = list[Path](), list[Path]()
    for directory, images in directories.items():
        if images.problem is not None:
            print(f"{PROGRAM}: {directory} is left alone: {images.problem}", file=sys.stderr)
        elif not options.used:
            try:
                found = sorted(_images_in(directory, images.levels))
                leftovers += _images_in(directory, images.levels, deleted=True)
            except OSError as error:
                print(f"{PROGRAM}: cannot list {error.filename}: {error.strerror}", file=sys.stderr)
                return UNLISTABLE
            # The default sandbox's image directories are inside the default `image-dir` of other sandboxes.
            found = [path for path in found if path not in directories and not os.path.isdir(path / DELIVERED_OBJECTS)]
            kept = _with_layers({path for path in found if _is_recent(path, options.keep_recent)}) | images.used
            unused += (path for path in found if path not in kept)
    failed = 1 if any(images.problem is not None for images in directories.values()) else 0
    if options.delete_unused:
        return _delete(unused, leftovers, verbose=options.verbose or is_verbose()) or failed
    used = sorted(path for images in directories.values() for path in images.used)
    for path in unused if options.unused else used:
        print(json.dumps(str(path), ensure_ascii=False))
    return failed


def _delete(images: Sequence[Path], leftovers: Sequence[Path], *, verbose: bool) -> int:
    """Delete images and leftovers, and return the exit status.

    Images are renamed first, because deliveries and containers take whatever has an image's name for complete.
    """
    hidden, errors = list(leftovers), dict[Path, OSError]()
    for path in images:
        if verbose:
            print(f"deleting {json.dumps(str(path), ensure_ascii=False)}")
        try:
            hidden.append(path.rename(path.with_name(f"{DELETED}{os.urandom(8).hex()}")))
        except FileNotFoundError:
            pass  # another run was faster
        except OSError as error:
            errors[path] = error
    for path in hidden:
        try:
            sync_directory(path.parent)
            remove_tree(path)
        except OSError as error:
            errors[path] = error
    for path, cause in errors.items():
        print(f"{PROGRAM}: cannot delete {path}: {cause.strerror}", file=sys.stderr)
    return UNDELETABLE if errors else 0


def _images_in(directory: Path, levels: int, *, deleted: bool = False) -> Iterator[Path]:
    """Yield the directories exactly `levels` below, without symlinks and hidden ones.

    With `deleted`, yield what an interrupted run has left instead.
    """
    for path in directory.iterdir():
        is_wanted = path.name.startswith(DELETED) if deleted and levels == 1 else not path.name.startswith(".")
        if is_wanted and path.is_dir() and not path.is_symlink():
            yield from [path] if levels == 1 else _images_in(path, levels - 1, deleted=deleted)


def _with_layers(images: set[Path]) -> set[Path]:
    return images.union(*map(lower_layers, images))


def _is_recent(path: Path, within_s: float) -> bool:
    found = path.stat()
    return within_s > 0 and max(found.st_mtime, found.st_ctime) > time.time() - within_s


# --- what is in use ---------------------------------------------------------------------------------------------------


def read_images(places: Places, options: argparse.Namespace, now: float) -> dict[Path, Images]:
    """Find the images in use, by image directory. Raises ManorError for an unreadable sandbox."""
    try:
        names = active_sandbox_names(places)
    except OSError as error:
        raise LithosError(f"cannot read {places.sandboxes}: {error.strerror}") from error
    sharing: dict[Path, dict[str, SandboxConfig]] = {}
    for name in names:
        limits = sandbox_of(places, name).value
        if not places.sandbox_file(name).exists():
            if not Path(limits.image_dir).exists():
                continue  # it has no images on this machine
            if not places.processes_file(name).exists() and _listed_at(limits) is None:
                continue  # a new role, whose first image is being delivered
        sharing.setdefault(Path(limits.image_dir), {})[name] = limits
    records, errors = RecordStore(places.records).read_all()
    if errors:
        raise LithosError(f"{errors[0]}; its image is unknown, so nothing can be deleted")
    found: dict[Path, Images] = {}
    for directory, sandboxes in sharing.items():
        levels = next(iter(sandboxes.values())).image_dir_levels
        for option in ("auto_clean", "image_dir_levels"):
            if len({getattr(limits, option) for limits in sandboxes.values()}) > 1:
                problem = f"its sandboxes {', '.join(sandboxes)} differ in `{option.replace('_', '-')}`"
                found[directory] = Images(levels, set(), problem)
        if directory in found or not next(iter(sandboxes.values())).auto_clean:
            continue
        used, problems = set(), []
        for name, limits in sandboxes.items():
            images, sandbox_problem = _used_by(places, name, limits, options, now)
            used |= {directory / image for image in images}
            problems += [sandbox_problem] if sandbox_problem else []
        bases = (directory, directory.resolve())  # records have the resolved path, and an image may be named by a link
        resolved = {*(Path(record.image) for record in records), *(path.resolve() for path in used)}
        used |= {directory / path.relative_to(base) for path in resolved for base in bases if path.is_relative_to(base)}
        found[directory] = Images(levels, _with_layers(used), "; ".join(problems) or None)
    return found


def _used_by(
    places: Places, name: str, limits: SandboxConfig, options: argparse.Namespace, now: float
) -> tuple[set[str], str | None]:
    """Return the images that a sandbox uses, and the reason if that set may be incomplete."""
    listed_at, used = _listed_at(limits), set()
    if listed_at is None or places.processes_file(name).exists():  # a node also gets images that it never runs
        try:
            used = {entry.image for entry in read_processes(places.processes_file(name)).value.values()}
        except ManorError as error:
            return set(), str(error).splitlines()[0]
    try:
        if listed_at is not None and not places.sandbox_file(name).exists():
            used |= _arrived_since(Path(limits.image_dir), limits.image_dir_levels, listed_at)
        if limits.used_images_list is not None:
            lines = Path(limits.used_images_list).read_text().splitlines()
            return used | {line.strip() for line in lines if line.strip()}, None
        versions = read_versions(places.config_log(name))
    except OSError as error:
        return (
            used,
            f"sandbox {name}: cannot read {error.filename}: {error.strerror}; cannot tell which images are in use",
        )
    except ValueError as error:
        return used, f"sandbox {name}: {error}"
    return used | used_versions(versions, options, now), None


def _listed_at(limits: SandboxConfig) -> float | None:
    """Return when the sandbox's list of used images was written; None if it has none."""
    try:
        return None if limits.used_images_list is None else os.stat(limits.used_images_list).st_mtime
    except OSError:
        return None


def _arrived_since(directory: Path, levels: int, moment: float) -> set[str]:
    """Return the images that were delivered after `moment`, too late for the list to name them."""
    return {str(path.relative_to(directory)) for path in _images_in(directory, levels) if path.stat().st_ctime > moment}


class Version(NamedTuple):
    """The images of one revision of a processes file. `since` is a Unix time."""

    since: float
    images: frozenset[str]


def read_versions(path: Path) -> list[Version]:
    """Parse the config log. Raises OSError, or ValueError for a malformed line."""
    found = []
    for number, line in enumerate(path.read_text().splitlines(), 1):
        stamp, _, document = line.partition(" ")
        try:
            since = datetime.fromisoformat(stamp.replace("Z", "+00:00")).timestamp()
            found.append(Version(since, frozenset(entry["image"] for entry in json.loads(document).values())))
        except (ValueError, AttributeError, KeyError, TypeError):
            raise ValueError(f"{path}:{number}:1: not a line of a config log") from None
    return found


def used_versions(versions: Sequence[Version], options: argparse.Namespace, now: float) -> set[str]:
    """Return the images of the revisions to retain. A revision was in use until the next one replaced it."""
    kept: set[str] = set()
    newest_first = list(reversed(versions))[: options.versions_max]
    for age, version in enumerate(newest_first):
        ended = newest_first[age - 1].since if age else now
        within = options.history_days is None or ended >= now - options.history_days * DAY_S
        if age < options.versions_min or within:
            kept |= version.images
    return kept


if __name__ == "__main__":
    sys.exit(main())
