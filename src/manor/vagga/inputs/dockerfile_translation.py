"""Rewrite instructions so that every supported buildah gives Docker's result, and refuse those for which none does."""

from __future__ import annotations

import copy
import json
import posixpath
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from manor.vagga.errors import ConfigurationError
from manor.vagga.image_store.platforms import without_variant
from manor.vagga.image_store.runtime_config import RuntimeConfig
from manor.vagga.inputs import dockerfile_words as words
from manor.vagga.inputs.buildah_keys import keyed_argument, with_cache_key
from manor.vagga.inputs.dockerfile_mounts import BadMount, mount_options
from manor.vagga.inputs.dockerfile_syntax import BaseImage, Instruction, ParsedDockerfile, heredoc_files
from manor.vagga.inputs.mount_guard import LINKS, TARGETS_KEPT_SINCE, link_script, redirect_mounts
from manor.vagga.inputs.mount_keys import Dependencies, MountKeys, id_placeholder, short_digest
from manor.vagga.inputs.staged_context import CannotStage, StagedContext

STAGED: Final = "vagga-staged"  # the name of the second context
SCRIPTS: Final = "/dev/pipes"  # where RUN finds that context; it sees the sandbox's /dev
CHECKSUM_SINCE: Final = (1, 33)
SECRET_VARIABLES_SINCE: Final = (1, 44)
PRIVATE_WRITES_SINCE: Final = (1, 39)  # before, writes to a bind mount change its source
ELSEWHERE: Final = "or build on a Linux computer with `--builder docker`"

_FLAGS: Final = {
    "ADD": ("chown", "chmod", "link", "checksum", "keep-git-dir"),
    "COPY": ("chown", "chmod", "link", "from", "parents", "exclude"),
    "RUN": ("mount", "network", "security"),
    "HEALTHCHECK": ("interval", "timeout", "start-period", "start-interval", "retries"),
}
_ROOT: Final = ("", "0", "root")
_PLATFORM_ARGUMENT: Final = re.compile("(BUILD|TARGET)(PLATFORM|OS|ARCH|VARIANT)")
_GIT_SOURCE: Final = re.compile(r"git@|(?:git|ssh)://|https?://.*\.git(?:[#?]|$)")
_PATTERN_VARIABLE: Final = r"\$\{\w+(?:[#%/]|[-+]|:?\?)(?:[^{}]|\{\w+\})*\}"

Flags = list[tuple[str, str]]


@dataclass(slots=True)
class _Scope:
    """What the instructions of a stage have set so far."""

    environment: dict[str, str]
    workdir: str
    user: str
    volumes: set[str]
    shell: list[str] | None = None
    arguments: dict[str, str] = field(default_factory=dict)
    shadowed: dict[str, str] = field(default_factory=dict)  # the image's values of variables that a later ARG hides
    is_workdir_pending: bool = False  # buildah has not created it yet
    has_shell: bool = False  # a RUN has relied on one
    dependencies: Dependencies = field(default_factory=Dependencies)

    @property
    def variables(self) -> dict[str, str]:
        return self.arguments | self.environment

    def absolute(self, path: str) -> str:
        return posixpath.normpath(posixpath.join(self.workdir, path))


class Translation:
    """Takes the stages of a Dockerfile in order. Raises ConfigurationError.

    VOLUME is left out, because older buildah discards what a later RUN writes there; see `volumes`.

    Attributes:
        built_first: the stages whose ids are to replace their placeholders, in this order.
    """

    def __init__(
        self,
        parsed: ParsedDockerfile,
        bases: Mapping[BaseImage, RuntimeConfig],
        staged: StagedContext,
        version: tuple[int, ...],
        mount_keys: MountKeys | None = None,
    ) -> None:
        self._mount_keys = mount_keys
        self._parsed, self._bases, self._staged, self._version = parsed, bases, staged, version
        self._scopes: dict[int, _Scope] = {}
        self._scope = _Scope({}, "/", "", set())
        self._line = 1  # of the instruction that is being rewritten
        self._written_stages: set[str] = set()
        self._cache_stages: set[str] = set()
        self.built_first: list[str] = []

    @property
    def volumes(self) -> set[str]:
        """Those of the last stage."""
        return self._scope.volumes

    @property
    def extra_variables(self) -> set[str]:
        """The names that buildah's image has in its environment only because they stand for arguments."""
        return set(filter(self._needs_env, self._scope.arguments)) - self._scope.environment.keys()

    def begin_stage(self, number: int, base: int | BaseImage) -> list[str]:
        if isinstance(base, int):
            self._scope = copy.deepcopy(self._scopes[base])
        else:
            config = self._bases.get(base, RuntimeConfig())
            self._scope = _Scope(
                config.variables, config.working_dir or "/", config.user or "", set(config.volumes or ()), config.shell
            )
            self._scope.dependencies.add(self._dependencies_of(base))
        self._scopes[number] = self._scope
        if isinstance(base, BaseImage) and base.name == "scratch":
            automatic = self._parsed.setting.automatic_args
            if (architecture := base.architecture or automatic["TARGETARCH"]) != automatic["BUILDARCH"]:
                # or buildah would reuse another architecture's steps
                return [f"ARG VAGGA_FOR_{without_variant(architecture)}=1"]
        # Docker passes them on to a stage that is built on another.
        inherited = [name for name in self._scope.arguments if not self._needs_env(name)]
        return [f"ARG {keyed_argument(self._argument(name))}" for name in inherited]

    def end_stage(self) -> list[Instruction]:
        restored, self._scope.shadowed = self._scope.shadowed, {}
        self._scope.environment |= restored
        steps = [*self._create_workdir(), *(_env(name, value) for name, value in restored.items())]
        return [with_cache_key(step, {}) for step in steps]

    def rewrite(self, one: Instruction) -> list[Instruction]:
        self._line = one.line
        variables = self._parsed.given_args | self._scope.variables  # buildah declares some arguments by itself
        named = [variables.get(name) for name in re.findall(r"\$\{?(\w+)", one.rest)]
        self._scope.dependencies.add(Dependencies(short_digest(one._replace(line=0), self._scope.variables, named)))
        try:
            return [with_cache_key(step, variables) for step in self._rewrite(one)]
        except (CannotStage, BadMount, words.MissingVariable) as error:
            raise self._parsed.error(one.line, str(error)) from None

    def _rewrite(self, one: Instruction) -> list[Instruction]:
        flags = [(name, value) for name, _, value in (flag[2:].partition("=") for flag in words.split(one.flags))]
        for name, _ in flags:
            if name not in _FLAGS.get(one.keyword, ()):
                raise self._refuse(one, f"`{one.keyword} --{name}`", "remove it")
        if one.keyword not in ("RUN", "CMD", "ENTRYPOINT", "HEALTHCHECK", "SHELL"):
            if self._parsed.escape == "`" and {"`", "\\"} & set(one.rest):
                raise self._refuse(one, "a backtick or backslash here after `# escape`", "remove that directive")
            literal = partial(self._literal, one)
            one = one._replace(rest=words.replace_variables(one.rest, _PATTERN_VARIABLE, literal, self._parsed.escape))
        arguments = words.split(one.rest, self._parsed.escape)
        match one.keyword:
            case "ARG":
                return [new for argument in arguments for new in self._declare(one._replace(rest=argument))]
            case "ENV":
                self._set_environment(one, arguments)
            case "USER":
                created = self._create_workdir()
                self._scope.user = self._expand(one.rest)
                return [*created, one]
            case "VOLUME":
                self._scope.volumes.update(map(self._expand, arguments))
                return []
            case "EXPOSE":
                ports = [port for argument in arguments for port in self._expand(argument).lower().split()]
                return [one._replace(rest=" ".join(map(_without_range, ports)))] if ports else []
            case "SHELL":
                self._scope.shell = arguments
            case "CMD" | "ENTRYPOINT" if self._scope.shell and words.json_form(one.rest) is None:
                return [one._replace(rest=json.dumps([*self._scope.shell, one.rest]))]
            case "WORKDIR":
                return self._change_directory(one)
            case "RUN":
                self._scope.is_workdir_pending = False
                return self._run(one, flags)
            case "COPY" | "ADD":
                return self._add_files(one, flags, arguments)
        return [one]

    def _declare(self, one: Instruction) -> list[Instruction]:
        """Takes a single variable, because older buildah reads only the first."""
        scope, (name, has_default, default) = self._scope, one.rest.partition("=")
        value = self._parsed.given_args.get(name)
        if value is None:
            value = self._expand(default) if has_default else self._parsed.global_args.get(name)
        if value is None:
            return [one]
        self._spend(len(value))
        scope.arguments[name] = value
        if scope.environment.get(name, value) != value:  # in BuildKit it wins over an earlier ENV, during the build
            scope.shadowed.setdefault(name, scope.environment[name])
            scope.environment[name] = value
            return [_env(name, value)]
        if self._needs_env(name):
            return [_env(name, value)]
        keeps_default = has_default and not _PLATFORM_ARGUMENT.fullmatch(name)
        return [one if keeps_default else one._replace(rest=self._argument(name))]

    def _needs_env(self, name: str) -> bool:
        """Whether an ARG cannot set this variable: newer buildah ignores or refuses a default for a platform's."""
        return name not in self._parsed.given_args and _PLATFORM_ARGUMENT.fullmatch(name) is not None

    def _argument(self, name: str) -> str:
        self._spend(len(self._scope.arguments[name]))
        return name if name in self._parsed.given_args else f'{name}="{_escaped(self._scope.arguments[name])}"'

    def _set_environment(self, one: Instruction, arguments: list[str]) -> None:
        if arguments and "=" not in arguments[0]:  # ENV NAME VALUE
            arguments = [f"{arguments[0]}={one.rest.removeprefix(arguments[0]).lstrip()}"]
        pairs = (argument.partition("=") for argument in arguments)
        for name, value in [(self._expand(name), self._expand(value)) for name, _, value in pairs]:
            self._scope.environment[name] = value
            self._scope.shadowed.pop(name, None)

    def _change_directory(self, one: Instruction) -> list[Instruction]:
        """Docker creates the directory at once, for the current user. For root, a later step usually does that."""
        steps = self._create_workdir()
        self._scope.workdir = self._scope.absolute(self._expand(one.rest))
        self._scope.is_workdir_pending = self._scope.workdir != "/"
        if self._scope.user not in _ROOT:
            steps += self._create_workdir(self._scope.user)
        return [*steps, one]

    def _create_workdir(self, owner: str = "0") -> list[Instruction]:
        if not self._scope.is_workdir_pending:
            return []
        self._scope.is_workdir_pending = False
        paths = _paths(f"{self._staged.documents({})}/", f"{self._scope.workdir}/")
        return [Instruction(0, "COPY", f"--from={STAGED} --chown={owner} ", paths, [])]

    def _run(self, one: Instruction, flags: Flags) -> list[Instruction]:
        shell = (self._scope.shell or ["sh"])[0]
        self._scope.has_shell |= shell.endswith("sh") and words.json_form(one.rest) is None
        mounts = []
        origins = []
        mounted = Dependencies()
        for name, value in flags:
            if name == "mount":
                options = mount_options(self._expand(value))
                if "from" in options:  # also a cache that starts with a stage's files
                    origins.append(options["from"])
                    mounted.add(self._dependencies_of(BaseImage(options["from"])))
                elif options["type"] == "bind":
                    mounted.add(Dependencies(sources={options.get("source") or "."}))
                mounts.append(self._mount(one, options))
            elif value not in ("default", "host", "sandbox"):
                raise self._refuse(one, f"`RUN --{name}={value}`", "remove it")
        if one.heredocs:  # a script with its own interpreter; others have become shell commands
            document = heredoc_files(one)[0]
            directory = self._staged.documents({document.name: document.text}, 0o755)
            one = one._replace(rest=f"{SCRIPTS}/{directory}/{document.name}", heredocs=[])
        elif one.script is not None and self._scope.shell:  # newer buildah would take `<<` for another document
            one = one._replace(rest=json.dumps([*self._scope.shell, f"{one.script}\n"]).replace("<", r"\u003c"))
        targets = redirect_mounts(mounts) if self._version < TARGETS_KEPT_SINCE else {}
        texts = (",".join(f"{name}={value}" if value else name for name, value in mount.items()) for mount in mounts)
        one = one._replace(flags=_written([("mount", text) for text in texts]))
        steps = self._create_links(targets) if targets else []
        self._scope.dependencies.add(mounted)
        if self._mount_keys and mounted != Dependencies():
            downloading = self._incomplete_stages(origins) if self._mount_keys.may_download else []
            self.built_first += [stage for stage in downloading if stage not in self.built_first]
            key = self._mount_keys.key(mounted) + "".join(map(id_placeholder, downloading))
            steps.append(Instruction(0, "ARG", "", f"VAGGA_MOUNTED={key}", []))
        return [*steps, one]

    def _incomplete_stages(self, origins: list[str]) -> list[str]:
        stages = (f"stage{number}" for number, scope in self._scopes.items() if not scope.dependencies.is_complete)
        return [stage for stage in stages if stage in origins]

    def _dependencies_of(self, origin: BaseImage) -> Dependencies:
        """Return the dependencies of a stage, an image or an additional context."""
        found = self._mount_keys.of_image(origin) if self._mount_keys else Dependencies(is_complete=False)
        stages = {f"stage{number}": scope.dependencies for number, scope in self._scopes.items()}
        return stages.get(origin.name, found)

    def _copied(self, instruction: Instruction, flags: Mapping[str, str], sources: list[str]) -> Dependencies:
        """Return the dependencies of the files that a COPY or ADD reads."""
        if "from" in flags:
            return self._dependencies_of(BaseImage(flags["from"]))
        is_download = instruction.keyword == "ADD" and any("://" in self._expand(source) for source in sources)
        return Dependencies(sources=set(sources), is_complete=not is_download or "checksum" in flags)

    def _create_links(self, targets: dict[str, str]) -> list[Instruction]:
        """See `mount_guard.py`. Without a shell to look, every target counts as existing."""
        if not self._scope.has_shell:
            return [Instruction(0, "COPY", f"--from={STAGED} ", _paths(self._staged.symlinks(targets), LINKS), [])]
        script = f"{SCRIPTS}/{self._staged.documents({'prepare-mounts': link_script(targets)})}/prepare-mounts"
        step = Instruction(0, "RUN", "", json.dumps(["/bin/sh", script]), [])
        if self._scope.user in _ROOT:
            return [step]
        return [Instruction(0, "USER", "", "0", []), step, Instruction(0, "USER", "", self._scope.user, [])]

    def _mount(self, one: Instruction, options: dict[str, str]) -> dict[str, str]:
        if "env" in options and self._version < SECRET_VARIABLES_SINCE:
            raise self._refuse(one, "a secret in `env=`", "read it from /run/secrets", SECRET_VARIABLES_SINCE)
        if "target" in options or options["type"] not in ("secret", "ssh"):
            options["target"] = self._scope.absolute(options.get("target", ""))
        if options["type"] != "cache":
            self._check_unwritten(one, options.get("from"))
        elif "from" in options and "ro" not in options:
            self._cache_stages.add(options["from"])
        if "rw" in options and self._version < PRIVATE_WRITES_SINCE:
            self._keep_writes_private(options)
        return options

    def _keep_writes_private(self, options: dict[str, str]) -> None:
        if "from" in options:
            self._written_stages.add(options["from"])
        else:
            source = options.get("source") or "."
            options |= {"from": STAGED, "source": self._staged.private_copy(source)}

    def _check_unwritten(self, one: Instruction, source: str | None) -> None:
        if source in self._cache_stages:
            raise self._refuse(one, "reading a stage after it was mounted as a cache", "give the cache its own stage")
        if source in self._written_stages:
            what = "reading a stage after it was mounted with `rw`"
            raise self._refuse(one, what, "copy its files instead of mounting them", PRIVATE_WRITES_SINCE)

    def _add_files(self, one: Instruction, flags: Flags, arguments: list[str]) -> list[Instruction]:
        if len(arguments) < 2:
            raise self._parsed.error(one.line, f"{one.keyword} needs a source and a destination; add them")
        *sources, destination = map(self._expand, arguments)
        self._scope.dependencies.add(self._copied(one, dict(flags), arguments[:-1]))
        names = dict(flags).keys()
        if names.isdisjoint(("from", "parents")) and all(map(self._staged.is_unmatched_wildcard, sources)):
            return []
        target = self._scope.absolute(destination) + "/" * (destination.endswith("/") or destination == ".")
        if names.isdisjoint(("chown", "chmod")) and target.startswith(f"{self._scope.workdir}/"):
            self._scope.is_workdir_pending = False
        return [*self._create_workdir(), self._copy(one, flags, sources, destination)]

    def _copy(self, one: Instruction, flags: Flags, sources: list[str], destination: str) -> Instruction:
        flags = [(name, self._expand(value)) for name, value in flags if name not in ("link", "keep-git-dir")]
        given = dict(flags)
        self._check_unwritten(one, given.get("from"))
        if "checksum" in given and self._version < CHECKSUM_SINCE:
            raise self._refuse(one, "`ADD --checksum`", "check the file with `RUN sha256sum -c`", CHECKSUM_SINCE)
        if one.keyword == "ADD" and any(map(_GIT_SOURCE.match, sources)):
            raise self._refuse(one, "ADD of a git repository", "use `RUN git clone`")
        sets_owner = one.keyword == "ADD" and "chown" in given and not one.heredocs
        if sets_owner and (unpacked := self._staged.unpacked(sources)):  # buildah would keep the archive's owners
            owned = _written([("from", STAGED), ("chown", given["chown"])])  # Docker ignores `--chmod` for an archive
            return Instruction(one.line, "COPY", owned, _paths(unpacked, f"{destination.rstrip('/')}/"), [])
        symbolic_mode = "" if given.get("chmod", "0").isdigit() else given["chmod"]
        parents = given.get("parents", "false") != "false"
        exclude = [value for name, value in flags if name == "exclude"]
        kept = [(name, value) for name, value in flags if name not in ("parents", "exclude")]
        if one.heredocs:
            source = self._documents(one, len(sources), symbolic_mode)
        elif not (symbolic_mode or parents or exclude):
            return one._replace(flags=_written(kept))
        elif "from" in given or one.keyword == "ADD":
            flag = f"--chmod={symbolic_mode}" if symbolic_mode else "--parents" if parents else "--exclude"
            what = f"`{flag}` with `{'--from' if 'from' in given else 'ADD'}`"
            raise self._refuse(one, what, "write the mode in octal" if symbolic_mode else "name the paths to copy")
        else:
            source = self._staged.copy(sources, parents=parents, exclude=exclude, symbolic_mode=symbolic_mode)
        kept = [(name, value) for name, value in kept if name != "from" and not (name == "chmod" and symbolic_mode)]
        return Instruction(one.line, "COPY", _written([("from", STAGED), *kept]), _paths(source, destination), [])

    def _documents(self, one: Instruction, source_count: int, symbolic_mode: str) -> str:
        documents = heredoc_files(one)
        if len(documents) != source_count:
            raise self._refuse(one, "a here-document beside other sources", "copy them separately")
        expand = partial(words.expand, is_document=True, is_strict=True, spend=self._spend)
        texts = {
            name: text if is_literal else expand(text, self._scope.variables) for name, text, is_literal in documents
        }
        directory = self._staged.documents(texts, symbolic_mode=symbolic_mode)
        return f"{directory}/{documents[0].name if len(documents) == 1 else ''}"

    def _expand(self, text: str) -> str:
        return words.expand(text, self._scope.variables, self._parsed.escape, is_strict=True, spend=self._spend)

    def _spend(self, characters: int) -> None:
        self._parsed.spend(self._line, characters)

    def _literal(self, one: Instruction, variable: str) -> str:
        """The value of a form of `${…}` that older buildah lacks."""
        if not re.fullmatch(r"[\w@%+=:,./~^-]*", value := self._expand(variable)):
            if required := re.match(r"\$\{(\w+):?\?", variable):
                return f"${{{required[1]}}}"
            raise self._refuse(one, f"`{variable}` with special characters in its value", "compute it in a RUN")
        return value

    def _refuse(self, one: Instruction, what: str, remedy: str, since: tuple[int, ...] = ()) -> ConfigurationError:
        cause = f"needs buildah {since[0]}.{since[1]}" if since else "is not supported by buildah"
        return self._parsed.error(one.line, f"{what} {cause}; {remedy}, {ELSEWHERE}")


def _escaped(text: str, also: str = "") -> str:
    return "".join(f"\\{character}" if character in f'$"\\{also}' else character for character in text)


def _paths(*paths: str) -> str:
    return json.dumps([_escaped(path, "'") for path in paths])


def _env(name: str, value: str) -> Instruction:
    return Instruction(0, "ENV", "", f'{name}="{_escaped(value)}"', [])


def _without_range(port: str) -> str:
    if (found := re.fullmatch(r"([0-9]{1,5})-([0-9]{1,5})(/\w+)?", port)) is None:
        return port
    return " ".join(f"{number}{found[3] or ''}" for number in range(int(found[1]), int(found[2]) + 1)) or port


def _written(flags: Flags) -> str:
    return "".join(f'--{name}="{value}" ' if " " in value else f"--{name}={value} " for name, value in flags)
