"""Which cluster, project and service a command acts on: from its options, manor.yaml and the Compose file."""

from __future__ import annotations

import argparse
import os
from collections.abc import Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from manor.cli.targets import ChosenTarget, Manifest, NoProject, find_manifest
from manor.config.errors import ConfigError, ManorError, NotFound
from manor.deploy.deployment.manifest import FILE, ProjectRole, Target
from manor.deploy.deployment.options import DeployOptions
from manor.deploy.provision.clusters import DEFAULT, Cluster, kept
from manor.deploy.provision.remote import THIS_MACHINE
from manor.model.responses import Status
from manor.model.schedule_parts import Schedule

if TYPE_CHECKING:
    from manor.deploy.compose.local.background import BackgroundRun
    from manor.deploy.compose.parser.loader import Selection
    from manor.deploy.compose.parser.model import Project as ComposeProject

OF_A_NODE: Final = Path("/run/verwalter")  # exists on machines that have the package


def choose_cluster(name: str | None) -> Cluster:
    """Open the cluster named by `--cluster`, else by manor.yaml, else `default`.

    The name is that of a saved cluster, or [USER@]HOST of any node. On a node, the default is its own cluster.
    """
    if name is None:
        manifest = find_manifest(Path.cwd())
        name = manifest[1].default_cluster if manifest is not None else DEFAULT
        if name == DEFAULT and name not in kept() and OF_A_NODE.is_dir():
            name = THIS_MACHINE
    elif name not in kept() and "@" not in name and "." not in name and (named := _default_if_named(name)):
        return named
    if name not in kept() and (name == THIS_MACHINE or "@" in name or "." in name):
        return Cluster.of_host(name)
    return Cluster.open(name)


def _default_if_named(name: str) -> Cluster | None:
    """Return the default cluster if it calls itself `name`, so that `--cluster NAME` works without `manor setup`."""
    try:
        cluster = choose_cluster(None)
        is_named = cluster.name not in kept() and cluster.any_agent().get("/v1/status", Status).cluster == name
    except ManorError:  # the caller reports the unknown name
        return None
    return cluster if is_named else None


def wanted_roles(project: Manifest, names: list[str]) -> Mapping[str, ProjectRole]:
    """Select the named roles, or all. Raises ManorError for an unknown name."""
    unknown = [name for name in names if name not in project.roles]
    if unknown:
        raise ManorError(f"{FILE} has no role `{unknown[0]}`; it has {', '.join(project.roles)}")
    return {name: role for name, role in project.roles.items() if not names or name in names}


class ProjectSelection(msgspec.Struct, frozen=True, kw_only=True, dict=True):
    """The options that select a project, applied to the working directory and the environment."""

    chosen_name: str | None = None
    files: Sequence[Path] = ()
    env_files: Sequence[Path] = ()
    profiles: Sequence[str] = ()
    # The override file is read too, as by `manor up`.
    with_override: bool = False
    # A target's project stands in for the Compose file's name.
    target_name: str | None = None
    targets: Sequence[Target] = ()
    # This is set unless `--target` is given, which alone makes a target apply on this machine.
    without_target: ProjectSelection | None = None

    @classmethod
    def from_options(cls, options: argparse.Namespace, chosen: ChosenTarget | None = None) -> ProjectSelection:
        given = cls(
            chosen_name=options.project_name,
            files=options.compose_files,
            env_files=options.env_files,
            profiles=options.profiles,
        )
        if chosen is None or chosen.target.project is None:
            return given
        return replace(
            given,
            files=given.files or list(map(Path, chosen.target.files)),
            env_files=given.env_files or list(map(Path, chosen.target.env_files)),
            profiles=given.profiles or chosen.target.profiles,
            target_name=chosen.target.project,
            targets=list(chosen.targets.values()),
            without_target=None if options.target_name else given,
        )

    @property
    def given_name(self) -> str | None:
        """The project's name, if it does not depend on the Compose files."""
        return self.chosen_name or self.target_name

    def for_deployment(self, options: DeployOptions) -> DeployOptions:
        """Return the options with this selection."""
        return replace(
            options,
            project_name=self.given_name,
            file=self.files,
            env_file=self.env_files,
            profile=self.profiles,
            targets=self.targets,
        )

    def for_loader(self, *, local: bool = False, scheduled: bool = True) -> Selection:
        """Return this selection in the form that `load_project` takes."""
        from manor.deploy.compose.parser.loader import Selection

        return Selection(
            files=self.files,
            env_files=self.env_files,
            profiles=self.profiles,
            name=self.given_name,
            local=local,
            scheduled=scheduled,
        )

    @cached_property
    def roles(self) -> list[str]:
        """The selected roles: one for a Compose project, those of manor.yaml, or none outside a project."""
        if self.given_name is not None:
            return [self.given_name]
        return self._native_roles or ([self.compose_name] if self.compose_name else [])

    @property
    def compose_name(self) -> str | None:
        """The selected project's name, unless it is a native one, whose sandbox may be named differently."""
        if self.given_name is not None or self._native_roles:
            return self.given_name
        return self.compose.name if self.compose else os.environ.get("COMPOSE_PROJECT_NAME") or None

    @property
    def switched_name(self) -> str | None:
        """The project that a variable or an option selects, if the Compose file alone would not."""
        from manor.deploy.compose.parser.loader import Selection, load_project
        from manor.deploy.compose.parser.model import Diagnostics

        name = self.compose_name
        if self.targets:
            return None if name == self.targets[0].project else name
        if name is None or self.files or os.environ.get("COMPOSE_PROJECT_NAME"):
            return name
        try:
            plain = load_project(Path.cwd(), {}, Selection(env_files=[Path(os.devnull)]), Diagnostics())
        except ManorError:
            return name
        return None if plain.name == name else name

    @property
    def narrowing_name(self) -> str | None:
        """Return the project to which an option or a variable narrows a command that otherwise covers all.

        The working directory alone does not, because scripts rely on `backup now` to cover everything.
        """
        try:
            return self.chosen_name or self.switched_name
        except ManorError:
            if self.files or self.env_files:
                raise
            return None  # a broken file that nobody has named must not prevent a backup

    @property
    def name(self) -> str:
        """The one selected project. Raises NoProject."""
        if not self.roles:
            raise NoProject("compose.yaml not found in this directory or its parents; name the project with -p")
        if len(self.roles) > 1:
            raise NoProject(f"manor.yaml has several roles; choose one with -p: {', '.join(self.roles)}")
        return self.roles[0]

    @cached_property
    def compose(self) -> ComposeProject | None:
        """The Compose project with the services of all profiles, or None if there is none.

        Errors in services are ignored, so that a broken file keeps nobody from reading logs. Errors that leave the
        project's name in doubt are raised, because a guess could select production.
        """
        from manor.deploy.compose.parser.loader import NoComposeFile, Selection, load_project
        from manor.deploy.compose.parser.model import Diagnostics

        if self._native_roles or (self.targets and not all(map(os.path.exists, self.files))):
            return None
        diagnostics = Diagnostics()
        selection = Selection(
            files=self.files, env_files=self.env_files, profiles=["*"], name=self.given_name, local=self.with_override
        )
        try:
            project = load_project(Path.cwd(), os.environ, selection, diagnostics)
        except NoComposeFile:
            if self.env_files:
                raise
            return None
        env_files = {path.resolve() for path in self.env_files or [project.directory / ".env"]}
        errors = [error for error in diagnostics.errors if Path(error.at.file).resolve() in env_files]
        if errors and self.target_name is None:
            raise ConfigError(errors)
        return project

    @cached_property
    def local(self) -> ProjectSelection:
        """The project as `manor up` reads it. Its override file may give it another name and other volumes."""
        return replace(self.without_target or self, with_override=True)

    def background_run(self) -> BackgroundRun | None:
        """Return what `manor up -d` has started for this project, also if it has ended since."""
        from manor.deploy.compose.local.background import BackgroundRun

        try:
            name = self.local.compose_name
            if name is None:
                return None
            run = BackgroundRun(name)
            return None if run.state() is None else run
        except (ManorError, OSError):  # the command reports it, if it needs the project
            return None

    @cached_property
    def _native_roles(self) -> list[str]:
        manifest = None if self.files else find_manifest(Path.cwd())
        return list(manifest[1].roles) if manifest else []

    def local_services(self) -> tuple[str, list[str]] | None:
        """Return the selected project and its Compose file's services, or None unless exactly one is selected."""
        try:
            return self.name, list(self.compose.data["services"]) if self.compose else []
        except (ManorError, OSError):
            return None

    def services(self, texts: Sequence[str]) -> tuple[str, list[str]]:
        """Resolve any number of `[PROJECT/]SERVICE`, which must be of one project."""
        resolved = [self.service(text) for text in texts]
        if len({project for project, _ in resolved}) > 1:
            raise NoProject("name services of one project only")
        project = resolved[0][0] if resolved else self.name
        return project, [service for _, service in resolved]

    def service(self, text: str, schedule: Schedule | None = None) -> tuple[str, str]:
        """Resolve `[PROJECT/]SERVICE` to project and service.

        With a schedule, the service must be in it, and outside a project a bare name only has to be unique.
        """
        role, _, service = text.rpartition("/")
        if role and self.chosen_name not in (None, role):
            raise NoProject(f"`{text}` is not in the project `{self.chosen_name}` that -p names")
        roles = [role] if role else self.roles
        if schedule is None:
            if len(roles) != 1:
                raise NoProject(f"cannot tell which project `{text}` belongs to; add -p PROJECT")
            return roles[0], service
        known = sorted({(placement.role, placement.daemon) for placement in schedule.placements})
        matches = [(owner, name) for owner, name in known if name == service and (not roles or owner in roles)]
        if len(matches) != 1:
            names = ", ".join(map("/".join, matches or known)) or "none"
            if len(roles) == 1:
                raise NotFound(f"no instance of `{roles[0]}/{service}` runs; these services run: {names}")
            if matches:
                raise ManorError(f"ambiguous service `{text}`; scheduled services: {names}")
            raise NotFound(f"unknown service `{text}`; scheduled services: {names}")
        return matches[0]
