"""What to type in place of the `docker compose` commands and options that manor does not have."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

_NO_REGISTRY: Final = "`manor deploy` sends images straight to the nodes, without a registry"
_NO_PAUSE: Final = "services cannot be paused; use `manor stop` and `manor start`"

COMMANDS: Final[Mapping[str, str]] = {
    "attach": "follow the output with `manor logs -f SERVICE`, or open a shell with `manor exec SERVICE`",
    "build": "`manor up` and `manor deploy` build what changed; `manor deploy --dry-run` builds without deploying",
    "commit": "containers cannot be saved as images; change the Dockerfile and run `manor deploy`",
    "convert": "use `manor config`",
    "create": "`manor deploy` creates and starts the services",
    "events": "use `manor status --watch`; `manor releases` lists past deployments",
    "export": "copy files with `manor cp`, or save a volume with `manor volumes save`",
    "images": "`manor config --images` lists the images, and `manor releases` what was deployed",
    "kill": "use `manor stop SERVICE` or `manor restart SERVICE`; for a signal, `manor exec SERVICE kill -HUP 1`",
    "ls": "`manor status` lists all projects",
    "pause": _NO_PAUSE,
    "port": "`manor ps` lists published ports and domains, which every node serves",
    "publish": _NO_REGISTRY,
    "pull": "use `manor deploy --pull` or `manor up --pull`",
    "rm": "delete the service from the file and run `manor deploy --remove-orphans`; `manor down` removes the project",
    "stats": "the web UI shows CPU and memory for each service; open it with `manor pages`",
    "top": "use `manor exec SERVICE ps`",
    "unpause": _NO_PAUSE,
    "wait": "`manor deploy` and `manor run` wait by themselves, and exit with the result",
    "watch": "mount the source as a volume in compose.override.yaml, and run `manor up`",
}

_EVERY_COMMAND: Final = {
    "--project-directory": "run manor in that directory, or name its file with -f",
    "--ansi --progress": "output is plain in a pipe, and without colour if NO_COLOR is set",
}
_TIMEOUT: Final = {"-t --timeout": "set `stop_grace_period` in the file"}
_ALWAYS_BUILDS: Final = {"--build": "changed images are always built; leave it out"}

# Command -> its missing options, separated by spaces -> advice.
_OPTIONS: Final[Mapping[str, Mapping[str, str]]] = {
    "up": {
        "-d --detach --wait": "`manor up` stays in the foreground on this machine; `manor deploy` runs it on a cluster",
        "--force-recreate --remove-orphans": "each `manor up` starts new containers, and leaves none; leave it out",
        "--scale": "set `deploy.replicas`; on a cluster, use `manor scale SERVICE=COUNT`",
        "-w --watch": COMMANDS["watch"],
        "--no-deps": "dependencies always start; leave it out",
        "--abort-on-container-exit --exit-code-from": "for a command's exit status, use `manor run` on a cluster",
        **_ALWAYS_BUILDS,
        **_TIMEOUT,
    },
    "deploy": {
        "-d --detach": "use --no-follow to return once the update has started",
        "--wait": "it always waits until the services are ready; leave it out",
        "--force-recreate": "use `manor restart`",
        "--scale": "use `manor scale SERVICE=COUNT`",
        "--no-deps": "only changed services restart; leave it out",
        **_ALWAYS_BUILDS,
    },
    "down": {
        "-v --volumes": "volumes are never deleted with a project; afterwards, run `manor volumes remove NAME`",
        "--rmi": "the nodes delete unused images by themselves; leave it out",
        "--remove-orphans": "all of the project's services are removed; leave it out",
        **_TIMEOUT,
    },
    "stop": _TIMEOUT,
    "restart": {"--no-deps": "only the named services restart; leave it out", **_TIMEOUT},
    "ps": {"--format --filter --status -q --quiet": "use --json, or --services for the names"},
    "logs": {"--index": "name the instance, as in `manor logs PROJECT/web-a.0`; `manor ps --instances` lists them"},
    "exec": {
        "-d --detach": "the program ends with the connection; for work in the background, use `x-manor.schedule`",
        "--privileged": "containers never get more privileges than the file gives them",
    },
    "run": {
        "-d --detach": "a one-off container stays in the foreground; for a job, use `x-manor.schedule`",
        "-v --volume": "add the volume to the service in the file, or pipe the data through standard input",
        "-P --publish --service-ports": "a one-off container publishes no ports; deploy it as a service",
        "--name -l --label --use-aliases": "a one-off container has no name that others can reach; leave it out",
        "--build": "it runs the deployed image; run `manor deploy` first",
    },
    "cp": {"-a --archive -L --follow-link --all": "for other ways to copy, use `manor exec SERVICE tar ...`"},
    "config": {"-o --output": "redirect the output: `manor config > FILE`"},
}


def missing_options(command: str) -> dict[str, str]:
    """Option -> advice, for one command of manor."""
    table = {**_EVERY_COMMAND, **_OPTIONS[command]} if command in _OPTIONS else {}
    return {flag: advice for flags, advice in table.items() for flag in flags.split()}
