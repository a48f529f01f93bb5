"""Read a Dockerfile that the project already has, and keep only what is true of its image."""

from __future__ import annotations

import glob
import os
import re
from pathlib import Path
from typing import Final

from manor.deploy.compose.scaffold.application import DATA, PORT, TMP, Application, Client, read_text
from manor.deploy.compose.stored_files import DOTENV, Checkout
from manor.host.lithos_files.field_types import is_below
from manor.vagga.inputs.applications import DOCKERFILES
from manor.vagga.inputs.dockerfile_syntax import BuildSetting, StageLine, read_dockerfile

_CLIENTS: Final[dict[str, Client]] = {"python": "python", "node": "node", "alpine": "wget", "busybox": "wget"}
_WEB_SERVER: Final = r"(nginx|httpd|caddy)\b"
_MIGRATES: Final = r"\bmigrate\b|\b(db|alembic) upgrade\b"


def find_own_dockerfile(root: Path, directory: str) -> str | None:
    """Return the Dockerfile at the top of the project, or else the one beside the application."""
    for place in (".", directory):
        listed = os.listdir(root / place)
        if name := next((name for name in DOCKERFILES if name in listed and (root / place / name).is_file()), None):
            return os.path.normpath(f"{place}/{name}")
    return None


def use_own_dockerfile(root: Path, file: str, found: Application | None) -> Application:
    """Return the application that a Dockerfile builds. `found` is what the source alone has shown."""
    found = found or Application(description="project")
    application = Application(
        description=f"{found.description} with its own {file}",
        directory=found.directory,
        sources=found.sources,
        dependencies=found.dependencies,
        port=found.port,
        health_path=found.health_path,
        environment=found.environment,
        service=found.service,
        notes=found.notes,
        unsettled=found.unsettled,
    )
    parsed = read_dockerfile(read_text(root / file), file, None, {}, BuildSetting())
    if parsed.problem is not None:
        # Docker may know a syntax that manor does not.
        application.note(str(parsed.problem), "check the port in compose.yaml")
    lines = parsed.written_lines()
    final = _final_image(lines)
    context = _choose_context(application, root, file, lines)
    name = os.path.relpath(file, context)
    application.build = {"context": context} | ({} if name == "Dockerfile" else {"dockerfile": name})

    is_named = any(DOTENV in line.text for line in lines)
    if (root / DOTENV).is_file() and not is_named and Checkout(root).is_private(root / DOTENV):
        application.left_out = [DOTENV]

    exposed = re.findall(r"(?im)^\s*EXPOSE\s+([1-9][0-9]{0,4})\b(?!/udp)", final)
    exposed = exposed or re.findall(r"""(?i)(?:\bPORT[= ]+"?|--port[=", ]+|0\.0\.0\.0:)([1-9][0-9]{1,4})\b""", final)
    exposed = exposed or [str(PORT)] * bool(re.search(r"(?im)^CMD\W+(fastapi\W+run|uvicorn)\b[^$\n]*$", final))
    base = final.partition("\n")[0]
    if re.search(r"\b(python|node)\b", base) and not re.search(r"(?im)^(CMD|ENTRYPOINT)\b", final):
        application.note("could not tell what starts the server", "add `command` to `web` in compose.yaml", file)
    if not re.search(rf"(?i)^FROM +(--\S+ +)*(\S+/)?{_WEB_SERVER}", base):
        application.has_known_writes, application.scratch = False, []
    if exposed or re.search(rf"\b{_WEB_SERVER}", base):
        application.port = int(exposed[-1]) if exposed else 80
    else:
        message = f"could not tell the server's port, and chose {application.port}"
        application.note(message, "correct it in compose.yaml", file)

    # A wrong guess of the port would fail a health check for good, and a worker has no port.
    if exposed and found.sources and "distroless" not in base and not re.search(r"(?im)^\s*HEALTHCHECK", final):
        application.client = next(
            (client for word, client in _CLIENTS.items() if re.search(rf"\b{word}\b", base)), None
        )
    if application.client is None and not re.search(r"(?im)^\s*HEALTHCHECK", final):
        application.note("could not tell how to check this image's health", "add a `healthcheck` to compose.yaml", file)
    if found.migration:
        _keep_migration(application, found, root / context, file, final)
    for path in found.volumes.values():
        if not (is_below(path, DATA) or is_below(path, TMP)):
            message = f"could not tell where the image has the directory `{os.path.basename(path)}`"
            application.note_unsettled(message, "mount a volume there in compose.yaml", file)
    return application


def _final_image(lines: list[StageLine]) -> str:
    """Return the instructions of the last stage, after those of the stages that it continues."""
    stages: dict[str, str] = {}
    for stage, _, text in lines:
        if stage not in stages:
            base = next((word for word in text.split()[1:] if not word.startswith("--")), "")
            stages[stage] = stages.get(base.lower(), "")
        stages[stage] += f"{text.strip()}\n"
    return stages[lines[-1].stage]


def _choose_context(application: Application, root: Path, file: str, lines: list[StageLine]) -> str:
    """Return the Dockerfile's directory, or the project's if only that has the files that it copies."""
    copied = {
        source: line
        for _, line, text in lines
        if (copy := re.fullmatch(r"(?i)\s*COPY\s+(?:--(?!from)\S+\s+)*([\w./][\w./ @-]*) \S+\s*", text))
        for source in copy[1].split()
    }
    missing = {
        context: [source for source in copied if not glob.glob(source.lstrip("/") or ".", root_dir=root / context)]
        for context in (os.path.dirname(file) or ".", ".")
    }
    context = min(missing, key=lambda context: len(missing[context]))
    for source in missing[context][:1]:
        is_above = (root.parent / source.lstrip("/")).exists()
        remedy = "run `manor init` in the parent directory, which has it" if is_above else "create it before a build"
        application.note(f"could not find `{source}`", remedy, f"{file}:{copied[source]}")
    return context


def _keep_migration(application: Application, found: Application, context: Path, file: str, final: str) -> None:
    command = found.migration["command"]
    start = " ".join(re.findall(r"(?im)^(?:CMD|ENTRYPOINT)\b.*", final))
    scripts = [read_text(context / os.path.basename(name)) for name in re.findall(r"[\w./-]+\.sh\b", start)]
    if re.search(_MIGRATES, " ".join([start, *scripts]).replace('", "', " ")):
        remedy = "to get a restore point before each migration, run it in a service of its own"
        application.note("the image migrates when it starts", remedy, file)
    elif re.search(r"(?im)^COPY\s+(--(?!from)\S+\s+)*(\./?\s|.*(alembic\.ini|manage\.py))", final):
        # An entrypoint might ignore the command, and start the server.
        application.migration = {"entrypoint" if "ENTRYPOINT" in start.upper() else "command": command}
    else:
        message = f"could not tell whether the image can run `{' '.join(command)}`"
        application.note_unsettled(message, "if it can, add that to `web` as `x-manor.before-deploy`", file)
