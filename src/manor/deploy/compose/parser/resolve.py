"""Complete a merged project: read env files, fill in defaults, and check references between its parts."""

from __future__ import annotations

import graphlib
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from manor.deploy.compose.parser.dotenv import read_env_file
from manor.deploy.compose.parser.model import Data, Diagnostics, Project, UserMap, explain_unreadable
from manor.deploy.compose.parser.readers import Scope
from manor.deploy.compose.parser.variable_usage import ServiceFiles, Sources, with_source

RESOURCE_KINDS: Final = ("networks", "volumes", "secrets", "configs")

_NAME: Final = re.compile("[a-zA-Z0-9._-]+")
_SYNONYMS: Final = {
    "scale": "deploy.replicas",
    "cpus": "deploy.resources.limits.cpus",
    "mem_limit": "deploy.resources.limits.memory",
    "mem_reservation": "deploy.resources.reservations.memory",
    "pids_limit": "deploy.resources.limits.pids",
}


def shown_path(path: Path | str) -> str:
    """Return a path for messages: relative if it is below the working directory."""
    relative = os.path.relpath(path)
    return str(path) if relative.startswith("..") else relative


def lookup(data: Data, dotted: str) -> Any:
    """Return the value at `a.b.c`, or None."""
    value: Any = data
    for key in dotted.split("."):
        value = value.get(key) if value else None
    return value


def resolve_environment(service: Data, scope: Scope) -> None:
    """Fold `env_file` into `environment`, and take variables without a value from the caller's environment."""
    own = _filled(service.get("environment", {}), scope.variables)
    known = {name: value for name, value in own.items() if value is not None} | scope.variables
    from_files: dict[str, str] = {}
    sources: dict[str, Sources] = {}
    missing, files = [], []
    for entry in service.pop("env_file", ()):
        path = entry["path"]
        shown = shown_path(entry["path"])
        scope.env_files.append(Path(path))
        try:
            values = read_env_file(
                Path(path), shown, known, scope.diagnostics, earlier=from_files, raw="format" in entry,
                on_use=scope.use, budget=scope.budget, source=scope.file_source,
            )  # fmt: skip
        except OSError as error:
            if entry.get("required", True) or not isinstance(error, FileNotFoundError):
                cause = explain_unreadable(error, "create it, or set `required: false`")
                scope.diagnostics.error(path.at, f"cannot read the env file {shown}: {cause}")
            missing.append(Path(path))
        else:
            sources = with_source(sources, Path(path), values, from_files)
            from_files = values
            files.append(Path(path))
    sources = {name: paths for name, paths in sources.items() if name not in own}
    empty = frozenset(name for name in sources if not from_files[name])
    scope.usage.services.append(
        ServiceFiles(sources=sources, own=frozenset(own), missing=tuple(missing), files=tuple(files), empty=empty)
    )
    if own or from_files:
        service["environment"] = UserMap(from_files | own)
    build = service.get("build")
    if build is not None:
        build.setdefault("context", str(scope.directory))
        for name, source in build.get("additional_contexts", {}).items():
            if not re.match(r"[a-z-]+://|service:|target:|git@|github\.com/", source):
                build["additional_contexts"][name] = os.path.normpath(scope.directory / os.path.expanduser(source))


def resolve_labels(service: Data, scope: Scope) -> None:
    """Fold `label_file` into `labels`."""
    from_files: dict[str, str] = {}
    for path in service.pop("label_file", ()):
        shown = shown_path(path)
        try:
            from_files = read_env_file(
                Path(path), shown, scope.variables, scope.diagnostics, earlier=from_files, on_use=scope.use,
                budget=scope.budget,
            )  # fmt: skip
        except OSError as error:
            scope.diagnostics.error(path.at, f"cannot read the label file {shown}: {error.strerror}; create it")
    if from_files:
        service["labels"] = UserMap(from_files | service.get("labels", {}))


def variables_named(service: Data, project: Data) -> Iterator[str]:
    """Yield the variables that a service uses by name, without `$`. Call it before `resolve_environment`."""
    hooks = (*service.get("post_start", ()), *service.get("pre_stop", ()))
    environments = [part.get("environment") for part in (service, *hooks)]
    for values in filter(None, (*environments, lookup(service, "build.args"))):
        yield from (name for name, value in values.items() if value is None)
    for kind in ("secrets", "configs"):
        for _, name in _references(service, kind):
            if variable := lookup(project.get(kind, {}).get(name), "environment"):
                yield variable


def _filled(values: Data, variables: dict[str, str]) -> Data:
    return {name: variables.get(name) if value is None else value for name, value in values.items()}


def resolve(project: Project, disabled: set[str], diagnostics: Diagnostics) -> None:
    """Fill in defaults, drop unused resources and check consistency. `disabled`: services of inactive profiles."""
    services = project.data["services"]
    complete = not diagnostics.errors  # otherwise a value may be missing because it was invalid
    for name, service in services.items():
        _add_defaults(service)
        arguments = _filled(lookup(service, "build.args") or {}, project.variables)
        if arguments:
            service["build"]["args"] = UserMap(pair for pair in arguments.items() if pair[1] is not None)
        for key, text in _conflicts(service):
            diagnostics.error(project.at("services", name, key), text)
        if not _NAME.fullmatch(name):
            diagnostics.error(name.at, f"invalid service name `{name}`; use letters, digits, `.`, `_` and `-`")
        if complete and not any(map(service.get, ("image", "build", "provider"))):
            diagnostics.error(name.at, f"the service `{name}` has neither `image` nor `build`; add one")
        for awaited, dependency in service.get("depends_on", {}).items():
            if awaited not in services and (dependency["required"] or awaited not in disabled):
                why = "is in an inactive profile; pass `--profile`" if awaited in disabled else "is not defined; add it"
                at = project.at("services", name, "depends_on", awaited)
                diagnostics.error(at, f"`{name}` depends on the service `{awaited}`, which {why}")
    try:
        graphlib.TopologicalSorter(
            {name: service.get("depends_on", ()) for name, service in services.items()}
        ).prepare()
    except graphlib.CycleError as error:
        cycle = error.args[1][::-1]
        at = project.at("services", cycle[0], "depends_on")
        diagnostics.error(at, f"dependency cycle: {' -> '.join(cycle)}; remove one of these dependencies")
    project.data.setdefault("networks", UserMap()).setdefault("default", {})
    for kind in RESOURCE_KINDS:
        project.data[kind] = _used_resources(project, kind, diagnostics)


def _add_defaults(service: Data) -> None:
    if not service.get("networks") and not service.get("network_mode"):
        service["networks"] = UserMap(default=None)
    if "build" in service and "dockerfile_inline" not in service["build"]:
        service["build"].setdefault("dockerfile", "Dockerfile")
    for port in service.get("ports", ()):
        port.setdefault("mode", "ingress")
        port.setdefault("protocol", "tcp")
    for secret in service.get("secrets", ()):
        secret.setdefault("target", f"/run/secrets/{secret['source']}")
    for device in lookup(service, "deploy.resources.reservations.devices") or ():
        if "device_ids" not in device:
            device.setdefault("count", -1)
    if service.get("pull_policy") == "if_not_present":
        service["pull_policy"] = "missing"

    namespaces = [service.get(key) or "" for key in ("network_mode", "ipc", "pid", "uts", "cgroup")]
    implied = {
        source.partition(":")[0]: False for source in service.get("volumes_from", ()) if "container:" not in source
    }
    implied |= {link.partition(":")[0]: True for link in service.get("links", ())}
    implied |= {mode.removeprefix("service:"): True for mode in namespaces if mode.startswith("service:")}
    for awaited, restart in implied.items():
        dependencies = service.setdefault("depends_on", UserMap())
        dependencies.setdefault(awaited, {"condition": "service_started", "restart": restart})
    for dependency in service.get("depends_on", {}).values():
        dependency.setdefault("required", True)


def _conflicts(service: Data) -> Iterator[tuple[str, str]]:
    for key, synonym in _SYNONYMS.items():
        if key in service and lookup(service, synonym) not in (None, service[key]):
            yield key, f"`{key}` and `{synonym}` have different values; keep one of them"
    if service.get("network_mode") and service.get("networks"):
        yield "network_mode", "`network_mode` and `networks` exclude each other; keep one of them"
    if service.get("build", {}).keys() >= {"dockerfile", "dockerfile_inline"}:
        yield "build", "`dockerfile` and `dockerfile_inline` exclude each other; keep one of them"


def _references(service: Data, kind: str) -> Iterator[tuple[tuple[str | int, ...], str]]:
    """Yield the path and name of each resource of a kind that the service uses."""
    for index, use in enumerate(service.get(kind, ())):
        if kind == "networks":
            yield (kind, use), use
        elif use.get("source") and use.get("type", "volume") == "volume":
            yield (kind, index), use["source"]
    for index, use in enumerate(service.get("build", {}).get(kind, ())):
        yield ("build", kind, index), use["source"]


def _used_resources(project: Project, kind: str, diagnostics: Diagnostics) -> UserMap:
    declared = project.data.get(kind, {})
    used = set()
    for service_name, service in project.data["services"].items():
        for path, name in _references(service, kind):
            used.add(name)
            if name not in declared:
                text = f"the {kind[:-1]} `{name}` is not declared; add it under the top-level `{kind}`"
                diagnostics.error(project.at("services", service_name, *path), text)
    for name, resource in declared.items():
        if isinstance(resource.get("external"), dict):  # the old form, `external: {name: …}`
            resource.update(resource["external"], external=True)
        resource["name"] = resource.get("name") or (name if resource.get("external") else f"{project.name}_{name}")
        if kind != "networks" and not _NAME.fullmatch(name):
            diagnostics.error(name.at, f"invalid {kind[:-1]} name `{name}`; use letters, digits, `.`, `_` and `-`")
        sources = resource.keys() & {"file", "environment", "content"}
        if kind in ("secrets", "configs") and len(sources) != 1 and not resource.get("external"):
            diagnostics.error(name.at, f"the {kind[:-1]} `{name}` needs exactly one source; set `file`, for example")
    return UserMap((name, resource) for name, resource in declared.items() if name in used)
