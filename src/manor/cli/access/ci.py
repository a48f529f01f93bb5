"""`manor ci`: give a CI system a login and a token for one project, and take them back."""

from __future__ import annotations

import argparse
import base64
import re

from msgspec.structs import replace

from manor.cli.access.ci_workflow import SYSTEMS, plan_job, write_workflow
from manor.cli.runner import Command, Context, Parser
from manor.config.errors import ManorError
from manor.deploy.client import changes
from manor.deploy.client.options import duration
from manor.deploy.client.tables import print_json
from manor.deploy.provision import administration
from manor.deploy.provision.ci_logins import create_login, remove_login
from manor.deploy.provision.ci_workflows import SECRETS
from manor.deploy.provision.members import refresh_members
from manor.http.agent_clock import cluster_time
from manor.http.trust.tokens import make_token


def _name(text: str) -> str:
    if not re.fullmatch(r"[a-z0-9][a-z0-9_-]{0,22}", text):  # with its prefix, it must fit the name of an account
        raise argparse.ArgumentTypeError("use at most 23 lowercase letters, digits, `_` and `-`")
    return text


def _name_argument(parser: Parser) -> None:
    parser.add_argument("name", metavar="NAME", type=_name, help="the deployer that `manor releases` shows, such as ci")


def _create_arguments(parser: Parser) -> None:
    _name_argument(parser)
    text = "time until the token expires, such as 365d (default: never)"
    parser.add_argument("--ttl", metavar="DURATION", type=duration, help=text)
    text = "write the workflow for this CI system (default: the one that the repository uses)"
    parser.add_argument("--workflow", choices=SYSTEMS, help=text)


def _create(context: Context) -> None:
    name = context.options.name
    cluster = context.cluster
    projects = tuple(context.project.roles or [context.project.name])
    job = plan_job(context)
    if any(token.name == name for token in administration.list_tokens(cluster, context.warn)):
        raise ManorError(f"a token named {name} exists; choose another name, or first run `manor ci revoke {name}`")
    host = next(host for host in cluster.file.hosts if host.login == (context.agent.login or host.login))
    login = create_login(cluster, host, name)
    changes.made("login", f"the login {login.destination} exists; repeat the command to get a key for it")
    token, entry = make_token(
        name, "deployer", context.options.ttl, roles_allowed=projects, now=cluster_time(), limit_reads=True
    )
    administration.add_token(cluster, entry, context.warn)
    # The key is encoded, because GitLab masks only values of one line.
    values = (login.destination, login.host_key, base64.b64encode(login.private_key).decode(), token)
    secrets = dict(zip(map(job.secret, SECRETS), values, strict=True))
    context.note(
        f"{name} may deploy {', '.join(projects)}. Store these secrets in your CI system; they are shown once:"
    )
    if context.options.json:
        print_json(secrets)
    else:
        print("\n".join(f"{variable}={value}" for variable, value in secrets.items()))
    write_workflow(context, replace(job, port=login.port))
    if login.obstacle is not None:
        context.warn(f"{login.obstacle}; run the job on a runner that reaches port {login.port} there directly")


def _revoke(context: Context) -> None:
    name = context.options.name
    cluster = context.cluster
    has_token = any(token.name == name for token in administration.list_tokens(cluster, context.warn))
    if has_token:
        administration.revoke_token(cluster, name, context.warn)
        print(f"revoked the token {name}")
    refresh_members(cluster)
    deleted: list[str] = []
    errors = remove_login(cluster, name, deleted.append)
    for line in deleted:
        print(line)
    if errors:
        raise ManorError(f"{'; '.join(errors)}; the login may still exist there, so repeat the command later")
    if not (has_token or deleted):
        raise ManorError(f"no token or login is named {name}; see `manor token list`")


main = Command(
    "ci",
    "Give a CI system access to this project, or take it back. Needs root on the nodes.",
    subcommands=[
        Command(
            "create",
            "create an SSH login and a deployer's token, print the secrets to store, and write the workflow",
            _create,
            _create_arguments,
            project=True,
            json="print them as JSON",
        ),
        Command("revoke", "revoke the token, and delete the login", _revoke, _name_argument),
    ],
)
