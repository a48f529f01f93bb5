"""Generate a compose.yaml for a project, and a vagga.yaml with a production image if it has no Dockerfile."""

from __future__ import annotations

import json
import os
import re
import shlex
from pathlib import Path
from typing import Final

from manor.config.errors import ManorError
from manor.config.files import decode_text
from manor.deploy.compose.parser.model import Data
from manor.deploy.compose.yaml_output import dump
from manor.vagga.cli.scaffold import Proposal, detect, render, source_files
from manor.vagga.inputs.python_project import LOCK_FILES

CONTAINER: Final = "web"
PORT: Final = 8000
NOT_SHIPPED: Final = (
    ".env*", "*.env", "*.sqlite3", ".venv/", "venv/", "node_modules/", "__pycache__/", ".*_cache/", "/compose*.yaml",
    "/manor.yaml", "/vagga*.yaml",
)  # fmt: skip
_RULES: Final = json.dumps(["/", *(f"!{rule}" for rule in NOT_SHIPPED)])
COPY_SOURCE: Final = f"!Copy\n      source: /work\n      path: /app\n      rules: {_RULES}"
HEADER: Final = "# `manor up` runs this on your machine, `manor deploy` on the cluster.\n"


def generate(directory: Path) -> tuple[str, dict[str, str]]:
    """Return a description of the project and the text of each new file. Raises ManorError for an unknown kind."""
    proposal = detect(directory)
    files = {}
    if proposal is not None and proposal.steps[0].startswith("!Dockerfile"):
        service = _dockerfile_service(directory / proposal.description)
    elif proposal is not None and (production := _production(proposal, directory)) is not None:
        steps, command, inner = production
        files["vagga.yaml"] = render(proposal, {CONTAINER: steps})
        service = {
            "image": f"vagga:{CONTAINER}",
            "working_dir": os.path.normpath(f"/app/{inner}").replace("$", "$$"),
            "command": shlex.join(command).replace("$", "$$"),
            "environment": {"PORT": str(PORT)},
            "ports": [f"{PORT}:{PORT}"],
        }
    else:
        raise ManorError("found no Django, Flask, FastAPI or Go program and no `start` script here; add a Dockerfile")
    return proposal.description, files | {"compose.yaml": HEADER + dump({"services": {"web": service}})}


def _dockerfile_service(file: Path) -> Data:
    exposed = re.findall(r"(?im)^[ \t]*EXPOSE\s+([0-9]{1,5})\b(?!/udp)", decode_text(file.read_bytes()))
    port = int(exposed[-1]) if exposed else PORT
    build = "." if file.name == "Dockerfile" else {"context": ".", "dockerfile": file.name}
    return {"build": build, "ports": [f"{port if port >= 1024 else PORT}:{port}"]}


def _production(proposal: Proposal, root: Path) -> tuple[list[str], list[str], str] | None:
    """Return the steps of a self-contained image, the server's command, and its directory in the project."""
    run = proposal.commands.get("start" if proposal.container == "node" else "run")
    if run is None:
        return None
    inner = run.directory or "."
    steps = [_self_contained(step) for step in proposal.steps if step != "!Py3Install [pytest]"]
    if proposal.container == "go":
        build = f"cd /app && go build -o /usr/local/bin/web {shlex.quote(run.run[-1])}"
        steps += [
            COPY_SOURCE,
            "!CacheDirs { /tmp/.cache/go-build: go-build }",
            f"!Sh {json.dumps(build)}",
            "!Remove /go",
        ]
        return [steps[0], "!Install [ca-certificates]", *steps[1:]], ["web"], inner
    if proposal.container == "node":
        script = proposal.commands.get("build")
        steps += [COPY_SOURCE, *([f"!Sh {json.dumps(f'cd /app; {script.run}', ensure_ascii=False)}"] if script else [])]
        is_plain = re.fullmatch(r"[\w./-]+( [\w./=:-]+)*", str(run.run))  # without a shell it gets the stop signal
        return steps, str(run.run).split() if is_plain else ["sh", "-c", str(run.run)], inner
    if proposal.container == "fastapi":
        return [*steps, COPY_SOURCE], ["uvicorn", run.run[3], "--host=0.0.0.0", f"--port={PORT}"], inner
    application = _wsgi_application(root / inner, str(run.run))
    if application is None:
        raise ManorError("cannot find the WSGI application; add a wsgi.py that defines `application`")
    steps.insert(-1, "!Py3Install [gunicorn]")  # before the project's requirements, which may pin it
    return [*steps, COPY_SOURCE], ["gunicorn", application, f"--bind=0.0.0.0:{PORT}"], inner


def _self_contained(step: str) -> str:
    """Turn a development step into one whose result needs neither /work nor development tools."""
    tag, _, value = step.partition(" ")
    if tag == "!Py3Requirements" and value.endswith(("pyproject.toml", *LOCK_FILES)):
        return f"{tag} {{ file: {value}, dev: false, editable: false }}"
    if tag == "!NpmDependencies":
        return f"{tag} {{ editable: false }}"
    return f"!BuildDeps {value}" if "golang-go" in value else step.replace("'-e .'", "'.'").replace(", pytest", "")


def _wsgi_application(directory: Path, development_command: str) -> str | None:
    modules = {
        ".".join(path.with_suffix("").parts).removesuffix(".__init__"): path for path in source_files(directory, ".py")
    }
    flask = re.findall(r"--app (\S+)", development_command)
    for module in [*(name for name in modules if name.rpartition(".")[2] == "wsgi"), *modules.keys() & flask]:
        text = decode_text((directory / modules[module]).read_bytes())
        if match := re.search(r"(?m)^(app|application|\w+(?= *= *(?:flask\.)?Flask\()) *[:=]", text):
            return f"{module}:{match[1]}"
        if match := re.search(r"(?m)^def (create_app|make_app)\(", text):
            return f"{module}:{match[1]}()"
    return None
