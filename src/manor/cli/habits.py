"""What to type in place of the `docker compose` commands and options that manor does not have."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

_NO_REGISTRY: Final = "`manor deploy` sends images straight to the nodes, without a registry"
_NO_PAUSE: Final = "services cannot be paused; use `manor stop` and `manor start`"

COMMANDS: Final[Mapping[str, str]] = {
    "attach": "follow the output with `manor logs -f SERVICE`, or open a shell with `manor exec SERVICE`",
    "bridge": "manor deploys the Compose file itself; use `manor deploy`",
    "build": "`manor up` and `manor deploy` build what changed; `manor deploy --dry-run` builds without deploying",
    "commit": "containers cannot be saved as images; change the Dockerfile and run `manor deploy`",
    "convert": "use `manor config`",
    "create": "`manor deploy` creates and starts the services",
    "events": "use `manor status --watch`; `manor releases` lists past deployments",
    "export": "copy files with `manor cp`, or save a volume with `manor volumes save`",
    "images": "`manor config --images` lists the images, and `manor releases` what was deployed",
    "ls": "`manor status` lists all projects",
    "pause": _NO_PAUSE,
    "port": "`manor ps` lists published ports and domains, which every node serves",
    "publish": _NO_REGISTRY,
    "pull": "use `manor deploy --pull` or `manor up --pull`",
    "rm": "delete the service from the file and run `manor deploy --remove-orphans`; `manor down` removes the project",
    "stats": "the web UI shows CPU and memory for each service; open it with `manor pages`",
    "unpause": _NO_PAUSE,
    "watch": "mount the source as a volume in compose.override.yaml, and run `manor up`",
    **dict.fromkeys(("dashboard", "open", "ui", "web"), "`manor pages` prints a link to the web UI"),
}

# After `docker compose up -d`, these change the local containers. In manor they change the cluster's.
CLUSTER_ONLY: Final = ("cp", "exec", "kill", "restart", "run", "scale", "start", "stop", "tunnel", "wait")

PULL_POLICIES: Final = ("always", "missing", "never")  # after `--pull`, which takes no value in manor

_EVERY_COMMAND: Final = {
    "--project-directory": "run manor in that directory, or name its file with -f",
    "--ansi --progress": "output is plain in a pipe, and without colour if NO_COLOR is set",
    "--parallel --all-resources": "manor has no such setting; leave it out",
    "--dry-run": "only commands that change a deployed project, such as `manor deploy`, have a dry run",
}
_TIMEOUT: Final = {"-t --timeout": "set `stop_grace_period` in the file"}
_TIMEOUT_OR_KILL: Final = {"-t --timeout": "set `stop_grace_period` in the file; `manor kill` stops services at once"}
_OUTPUT: Final = "--attach --no-attach --attach-dependencies --no-log-prefix"
_ABORT: Final = "--abort-on-container-exit --abort-on-container-failure --exit-code-from"

# Command -> its missing options, separated by spaces -> advice.
_OPTIONS: Final[Mapping[str, Mapping[str, str]]] = {
    "up": {
        "--scale": "set `deploy.replicas`; on a cluster, use `manor scale SERVICE=COUNT`",
        "-w --watch": COMMANDS["watch"],
        "--no-deps": "dependencies always start; leave it out",
        "--no-build --no-recreate": "each `manor up` builds and restarts after a change; leave it out",
        "--no-start": "`manor deploy --dry-run` builds without starting anything",
        "-V --renew-anon-volumes": "`manor up --remove-volumes` deletes all of the project's local volumes",
        "--wait-timeout": "use `timeout SECONDS manor up --wait`",
        "--timestamps --menu": "manor has no such setting; leave it out",
        _OUTPUT: "use `manor up -d`, then `manor logs --local -f SERVICE...`",
        _ABORT: "`manor up` runs until all services have exited; on a cluster, use `manor run` or `manor wait`",
        **_TIMEOUT,
    },
    "deploy": {
        "-d --detach": "use --no-follow to return once the update has started",
        "--force-recreate --always-recreate-deps": "use `manor restart`; `manor scale SERVICE=0` discards its files",
        "--no-recreate": "changed services are always replaced; --dry-run lists them",
        "--no-start": "--dry-run builds without deploying",
        "--scale": "use `manor scale SERVICE=COUNT`",
        "--wait-timeout": "the limit follows from each `healthcheck`; `timeout SECONDS manor deploy` stops waiting",
        "-V --renew-anon-volumes": "volumes are kept; delete one with `manor volumes remove NAME`",
        "-w --watch": COMMANDS["watch"],
        f"{_OUTPUT} --timestamps": "services run in the background; use `manor logs -f`",
        _ABORT: "for a service's exit status, use `manor run` or `manor wait`",
        **_TIMEOUT,
    },
    "down": {"--rmi": "unused images are deleted automatically; leave it out", **_TIMEOUT_OR_KILL},
    "stop": _TIMEOUT_OR_KILL,
    "start": {"--wait-timeout": "use `timeout SECONDS manor start`"},
    "restart": _TIMEOUT,
    "scale": {},
    "kill": {"--remove-orphans": "use `manor deploy --remove-orphans`"},
    "top": {},
    "wait": {},
    "ps": {"--filter": "use --status STATE, or --json"},
    "logs": {"--index": "name the instance, as in `manor logs PROJECT/web.0`; `manor ps --instances` lists them"},
    "exec": {
        "-d --detach": "the program ends with the connection; for work in the background, use `manor run -d`",
        "--privileged": "containers never get more privileges than the file gives them",
    },
    "run": {
        "-v --volume": "add the volume to the service in the file, or pipe the data through standard input",
        "-P --publish --service-ports": "a one-off container publishes no ports; deploy it as a service",
        "--name -l --label --use-aliases": "a one-off container has no name that others can reach; leave it out",
        "--pull": "run `manor deploy --pull` first, or name another tag in the file and pass --build",
        "--cap-add --cap-drop": "set `cap_add` or `cap_drop` in the file",
        "--env-from-file": "pass each variable with -e, or set `env_file` in the file",
        "--remove-orphans": "use `manor deploy --remove-orphans`",
    },
    "cp": {"-a --archive -L --follow-link --all": "for other ways to copy, use `manor exec SERVICE tar ...`"},
    "config": {
        "--no-interpolate --no-normalize --no-path-resolution --no-env-resolution --no-consistency": (
            "it always prints the checked and resolved project; leave it out"
        ),
        "--environment --variables": "`manor config` shows the values in place, and warns of unset variables",
        "--hash": "`manor deploy --dry-run` lists the services that have changed",
        "--resolve-image-digests --lock-image-digests": "each release keeps its images, so `manor rollback` is exact",
        "--models": "manor does not run models",
    },
    "volumes": {"--format -q --quiet": "use --json"},
}

# Options that ask for what manor does anyway. They are accepted.
_NO_EFFECT: Final[Mapping[str, str]] = {
    "up": "--build --remove-orphans --no-color --quiet-build --quiet-pull -y --yes",
    "deploy": "--build --wait --no-deps --no-color --quiet-build --quiet-pull",
    "down": "--remove-orphans",
    "start": "--wait",
    "restart": "--no-deps",
    "scale": "--no-deps",
    "ps": "--no-trunc --orphans",
    "run": "-q --quiet --quiet-build --quiet-pull",
}


def missing_options(command: str) -> dict[str, str]:
    """Return the advice for each option of `docker compose` that a command lacks.

    The command's own options take precedence.
    """
    table = {**_EVERY_COMMAND, **_OPTIONS[command]} if command in _OPTIONS else {}
    return {flag: advice for flags, advice in table.items() for flag in flags.split()}


def accepted_options(command: str) -> list[str]:
    """Return the options of `docker compose` that one command of manor accepts, and that change nothing."""
    return ["--compatibility", *_NO_EFFECT.get(command, "").split()] if command in _OPTIONS else []
