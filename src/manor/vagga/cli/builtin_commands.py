"""The built-in commands. To add one: write it here, a large one in a file of its own, and name it in `BUILT_IN`."""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final, NoReturn

from manor.vagga.errors import PreparationError, UsageError
from manor.vagga.session import Session

if TYPE_CHECKING:
    from manor.vagga.image_store.store import Image


class Options(argparse.ArgumentParser):
    """Raises UsageError where argparse would end the program with 2."""

    def __init__(self, name: str, description: str) -> None:
        super().__init__(prog=f"vagga {name}", description=description, allow_abbrev=False)

    def error(self, message: str) -> NoReturn:
        raise UsageError(f"{message}\n{self.format_usage()}".rstrip())


@dataclass(frozen=True, slots=True)
class BuiltIn:
    """One command: what it does in a few words, its options, and how it is done."""

    help: str
    run: Callable[[Session, argparse.Namespace], int]
    options: Callable[[Options], object] | None = lambda options: None  # None: all words as they are


def run_built_in(session: Session, name: str, words: Sequence[str]) -> int:
    """Exit status of `vagga _NAME …`."""
    command = BUILT_IN[name]
    if command.options is None:
        return command.run(session, argparse.Namespace(words=list(words)))
    options = Options(name, command.help)
    command.options(options)
    return command.run(session, options.parse_args(list(words)))


def _count(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"`{text}` is no number from 1 on")
    return int(text)


def _build_options(options: Options) -> None:
    options.add_argument("--force", action="store_true", help="run all steps, whatever layers are there")
    options.add_argument("--refresh", action="store_true", help="fetch downloads, bases, revisions and tags again")
    options.add_argument("--explain", action="store_true", help="say what would be built and why; 29 if anything would")
    options.add_argument("--json", action="store_true", help="with --explain: for scripts")
    options.add_argument("-j", dest="jobs", type=_count, default=0, metavar="N", help="containers at a time")
    options.add_argument(
        "--shell-on-failure", action="store_true", help="on a terminal, open a shell where a step failed"
    )
    options.add_argument("names", nargs="+", metavar="NAME")


def _build(session: Session, chosen: argparse.Namespace) -> int:
    images = session.images
    for name in chosen.names:
        images.check_name(name)
    from manor.vagga.build.build_order import BuildOptions, build

    if chosen.explain:
        from manor.vagga.build.explain import explain

        found = explain(images, chosen.names)
        if chosen.json:
            import msgspec

            print(msgspec.json.format(msgspec.json.encode(found)).decode())
        else:
            print("\n".join(map(str, found)))
        return 29 if any(one.rebuild for one in found) else 0
    how = BuildOptions(
        force=chosen.force,
        refresh_before=time.time() if chosen.refresh else 0.0,
        jobs=chosen.jobs,
        shell=chosen.shell_on_failure,
    )
    for image in build(images, chosen.names, how).values():
        print(image.directory.name)
    images.versions.files.save()
    return 0


def _run_options(options: Options) -> None:
    options.add_argument(
        "-W", dest="writable", action="store_true", help="writable root, whose changes are thrown away"
    )
    options.add_argument("--step", type=int, metavar="N", help="the root as it was after step N, writable likewise")
    options.add_argument("name", metavar="NAME")
    options.add_argument("words", nargs=argparse.REMAINDER, metavar="PROG [ARG...]")


def _run(session: Session, chosen: argparse.Namespace) -> int:
    from manor.vagga.build.build_order import require, root_after
    from manor.vagga.project.config import Command
    from manor.vagga.run.invocation import apply_flags
    from manor.vagga.run.planner import Planner, needed_images
    from manor.vagga.warm_start import runner

    images, project = session.images, session.project
    images.check_name(chosen.name)
    if not chosen.words:
        raise UsageError("a program is missing; write `vagga _run NAME PROG`")
    lower: list[Path] | None = None
    if chosen.step is not None:
        lower = root_after(images, chosen.name, chosen.step)
    command = Command(
        container=chosen.name,
        run=tuple(chosen.words),
        write_mode="transient-overlay" if chosen.writable else "read-only",
    )
    if lower is None:
        require(images, needed_images(command, project.containers[chosen.name].volumes), session.check)
    plan = Planner(images, "_run", command, lower).plan(chosen.words)
    apply_flags(plan, session.flags)
    runner.exec_runner([plan], (), project.inner)
    return 0


def _version_hash(session: Session, chosen: argparse.Namespace) -> int:
    from manor.vagga.image_store.store import SHORT

    session.images.check_name(chosen.name)
    version = session.images.versions.version(chosen.name)
    print(version[:SHORT] if chosen.short else version)
    session.images.versions.files.save()
    return 0


def _version_hash_options(options: Options) -> None:
    options.add_argument("-s", "--short", action="store_true", help="the first 8 digits")
    options.add_argument("name", metavar="NAME")


def _clean_options(options: Options) -> None:
    options.add_argument("--old", action="store_true", help="images that no link `.vagga/NAME` points to")
    options.add_argument(
        "--unused", action="store_true", help="images the configuration does not want, and old downloads"
    )
    options.add_argument("--unused-volumes", action="store_true", help="persistent volumes that nothing names")
    options.add_argument("--everything", action="store_true", help="the whole base directory")
    options.add_argument("--at-least", metavar="DURATION", help="keep what was used more recently")
    options.add_argument("-n", "--dry-run", action="store_true", help="say what would be removed")
    options.add_argument("--json", action="store_true", help="a list of path, size and reason")


def _clean(session: Session, chosen: argparse.Namespace) -> int:
    from manor.config.units import parse_duration
    from manor.vagga.build.garbage_collection import clean

    actions = [name for name in ("old", "unused", "unused_volumes", "everything") if getattr(chosen, name)]
    if not actions:
        raise UsageError("no action is given; choose from --old, --unused, --unused-volumes, --everything")
    try:
        at_least_s = parse_duration(chosen.at_least) if chosen.at_least else 0.0
    except ValueError as error:
        raise UsageError(f"--at-least: {error}") from None
    return clean(session.images, actions, at_least_s, dry_run=chosen.dry_run, as_json=chosen.json)


def _list_options(options: Options) -> None:
    options.add_argument("-A", "--all", action="store_true", help="also hidden and built-in ones")
    options.add_argument("-v", "--verbose", action="store_true", help="with the file each comes from")
    options.add_argument("--json", action="store_true", help="everything there is to say, containers too")


def _list(session: Session, chosen: argparse.Namespace) -> int:
    from manor.vagga.cli.listing import Entry, entries_of, plain

    project = session.project
    built_in = [Entry(name=name, description=command.help, kind="built-in") for name, command in BUILT_IN.items()]
    entries = entries_of(project) + (built_in if chosen.all else [])
    if chosen.json:
        import msgspec

        containers = [
            Entry(name=n, source=project.origins[f"containers.{n}"], kind="container") for n in project.containers
        ]
        print(msgspec.json.format(msgspec.json.encode([*entries, *containers])).decode())
    else:
        print(plain(entries, hidden=chosen.all, verbose=chosen.verbose or "verbose" in session.flags), end="")
    return 0


def _dump_config(session: Session, chosen: argparse.Namespace) -> int:
    import msgspec

    project = session.project
    data = {"containers": project.containers, "commands": project.commands, "sources": project.origins}
    print(msgspec.json.format(msgspec.json.encode(data)).decode())
    return 0


def _base_dir(session: Session, chosen: argparse.Namespace) -> int:
    print(session.project.root)
    return 0


def _relative_work_dir(session: Session, chosen: argparse.Namespace) -> int:
    print(session.project.inner)
    return 0


def _pack_options(options: Options) -> None:
    options.add_argument("-f", "--file", metavar="FILE", help="write to this file, not to standard output")
    options.add_argument("--format", default="tar", choices=("tar", "oci", "oci-archive"))
    compression = options.add_mutually_exclusive_group()
    for flags, name in ((("-z", "--gzip"), "gzip"), (("-J", "--xz"), "xz"), (("--zstd",), "zstd")):
        compression.add_argument(*flags, dest="compression", action="store_const", const=name, default="none")
    options.add_argument("name", metavar="NAME")


def _pack_image(session: Session, chosen: argparse.Namespace) -> int:
    from manor.vagga.build.export import pack_image

    if chosen.file is None and (chosen.format == "oci" or os.isatty(1)):
        raise UsageError("this is not written to a terminal or as a stream; redirect the output or use `-f FILE`")
    image = _required(session, chosen.name)
    pack_image(session.images, image, chosen.format, chosen.compression, chosen.file)
    return 0


def _push_options(options: Options) -> None:
    options.add_argument("--to", required=True, metavar="REF", help="`docker://…`, or any other place skopeo writes to")
    options.add_argument("name", metavar="NAME")


def _push_image(session: Session, chosen: argparse.Namespace) -> int:
    from manor.vagga.build.export import push_image

    push_image(session.images, _required(session, chosen.name), chosen.to)
    return 0


def _required(session: Session, name: str) -> Image:
    from manor.vagga.build.build_order import require

    return require(session.images, [name], session.check)[name]


def _doctor(session: Session, chosen: argparse.Namespace) -> int:
    from manor.vagga.cli.doctor import run_checks

    return run_checks(as_json=chosen.json)


def _new(session: Session, chosen: argparse.Namespace) -> int:
    from manor.vagga.cli.scaffold import propose

    path = Path.cwd() / "vagga.yaml"
    if path.exists() and not chosen.force:
        from manor.vagga.errors import ConfigurationError

        raise ConfigurationError(f"{path} exists already; with --force it is replaced")
    text, what = propose(Path.cwd())
    path.write_text(text)
    print(f"vagga: wrote {what}; `vagga` lists the commands", file=sys.stderr)
    return 0


def _compgen(session: Session, chosen: argparse.Namespace) -> int:
    from manor.vagga.cli.completion import candidates

    words = [*chosen.words, ""] if chosen.words[-1:] == ["--"] != chosen.words[-2:-1] else chosen.words
    before, current = (words[:-2], words[-1]) if words[-2:-1] == ["--"] else (words, "")
    print("".join(f"{word}\n" for word in candidates(session, before, current, BUILT_IN)), end="")
    return 0


def _network(session: Session, chosen: argparse.Namespace) -> int:
    raise PreparationError("`_network` works in bridge commands only; run it from a `!BridgeCommand`")


_JSON: Final = lambda options: options.add_argument("--json", action="store_true", help="for scripts")  # noqa: E731

BUILT_IN: Final[dict[str, BuiltIn]] = {
    "_build": BuiltIn("build containers and all they are built from", _build, _build_options),
    "_run": BuiltIn("run a program in a container", _run, _run_options),
    "_list": BuiltIn("list the commands", _list, _list_options),
    "_clean": BuiltIn("remove images, layers and volumes", _clean, _clean_options),
    "_new": BuiltIn(
        "propose a vagga.yaml for the project in this directory",
        _new,
        lambda options: options.add_argument("--force", action="store_true", help="replace one that is there"),
    ),
    "_doctor": BuiltIn("try everything that vagga needs of this machine", _doctor, _JSON),
    "_pack_image": BuiltIn("write an image as an archive", _pack_image, _pack_options),
    "_push_image": BuiltIn("copy an image to a registry", _push_image, _push_options),
    "_version_hash": BuiltIn(
        "print the version of a container; 29 if it is not known", _version_hash, _version_hash_options
    ),
    "_dump_config": BuiltIn("print the merged configuration as JSON", _dump_config),
    "_base_dir": BuiltIn("print the project's directory", _base_dir),
    "_relative_work_dir": BuiltIn("print the current directory relative to it", _relative_work_dir),
    "_compgen": BuiltIn("print what may come next on a command line", _compgen, None),
    "_network": BuiltIn("cut and mend the network, in a bridge command", _network, None),
}
