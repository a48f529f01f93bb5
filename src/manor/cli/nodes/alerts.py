"""`manor alerts`: choose where the cluster sends its alerts. No output quotes a URL, which is a credential."""

from __future__ import annotations

import re
import secrets
import sys
from typing import Final

import msgspec

from manor.cli.runner import FAILED, Command, Context, Parser
from manor.config.errors import ManorError
from manor.config.ports import CANTAL_PORT
from manor.deploy.provision.receivers import ClusterReceivers, list_receivers, send_test
from manor.deploy.provision.record import AlertReceiver
from manor.http.client import Client
from manor.model.delivery_errors import BadUsage

IN_FILE: Final = "(alerts.yaml)"
NO_RECEIVERS: Final = "nobody receives alerts; run `manor alerts add URL`"


def parse_receiver(url: str, kind: str | None) -> tuple[str, AlertReceiver]:
    """Return the name of the URL's service, and its receiver. Raises BadUsage."""
    if not url.isprintable() or not re.fullmatch(r"\w+://.{1,4000}", url):
        raise BadUsage("not a URL; write one such as `ntfys://HOST/TOPIC` or `mailtos://USER:PASSWORD@HOST`")
    if kind in (None, "apprise"):
        import apprise  # deferred: it is slow to import

        url = re.sub(r"^https://(?:ptb|canary)\.(?=discord(?:app)?\.com/)", "https://", url)  # from its beta clients
        service = apprise.Apprise.instantiate(url)
        if service is not None:
            return re.sub("[^a-z0-9]", "", str(service.service_name).lower()), AlertReceiver("apprise", url)
        if kind or not url.startswith(("http://", "https://")):
            raise BadUsage("Apprise does not accept this URL; check it against Apprise's list of services")
    if not re.fullmatch(r"https?://[^/@\s]+(/\S*)?", url):
        raise BadUsage("invalid URL; write `http[s]://HOST[:PORT]/PATH`, or use `basic-auth` in alerts.yaml to log in")
    kind = kind or "webhook"
    return kind, AlertReceiver(kind, url)


def _add_arguments(parser: Parser) -> None:
    add = parser.add_argument
    add("url", metavar="URL", help="an Apprise URL for mail or chat, or a webhook; `-` reads it from standard input")
    add(
        "--type",
        choices=("apprise", "webhook", "alertmanager"),
        help="default: apprise if it knows the URL, or webhook",
    )
    add("--deployments", action="store_true", help="also announce each deployment and rollback there")
    add("--no-test", action="store_true", help="add it without sending a test message")


def _add(context: Context) -> None:
    options = context.options
    url = sys.stdin.readline() if options.url == "-" else options.url
    service, receiver = parse_receiver(url.strip(), options.type)
    if options.type is None and service == "webhook" and re.match(r"\s*https?://ntfy\.", url):
        context.warn("this URL gets Alertmanager's JSON; for an ntfy server, write `ntfys://HOST/TOPIC`")
    receivers = ClusterReceivers(context.cluster, context.warn)
    known_id = receivers.find(receiver)
    id = known_id or f"{service}-{secrets.token_hex(3)}"
    receivers.add(id, msgspec.structs.replace(receiver, deployments=options.deployments))
    if not options.no_test and (error := _try_delivery(next(iter(receivers.agents.values())), id)):
        if known_id:
            raise ManorError(f"{id} exists already, but the test message failed: {error}")
        receivers.remove(id)
        raise ManorError(f"nothing was added, because the test message failed: {error}; --no-test adds it anyway")
    result = f"{id} exists already" if known_id else f"added {id}"
    if options.deployments:
        result += "; it gets deployments and rollbacks too"
    print(result if options.no_test else f"{result}; it accepted a test message")


def _try_delivery(agent: Client, id: str) -> str | None:
    try:
        return send_test(agent, id)[0].error
    except ManorError as error:
        return str(error)


def _list(context: Context) -> None:
    receivers = list_receivers(context.cluster.any_agent(CANTAL_PORT))
    if not receivers and not context.options.json:
        print(NO_RECEIVERS)
        return
    rows = [(info.id or IN_FILE, info.receiver + " (also deployments)" * info.deployments) for info in receivers]
    context.print_listing(msgspec.to_builtins(receivers), ("ID", "RECEIVER"), rows)


def _test_arguments(parser: Parser) -> None:
    parser.add_argument("id", metavar="ID", nargs="?", help="as in `manor alerts list` (default: all)")


def _test(context: Context) -> int:
    agent = context.cluster.any_agent(CANTAL_PORT)
    known = [info.id for info in list_receivers(agent)]
    if not known:
        raise ManorError(NO_RECEIVERS)
    if context.options.id not in (None, *known):
        raise ManorError("no receiver has that id; see `manor alerts list`")
    deliveries = send_test(agent, context.options.id)
    rows = [(delivery.id or IN_FILE, delivery.receiver, delivery.error or "sent") for delivery in deliveries]
    context.print_listing(msgspec.to_builtins(deliveries), ("ID", "RECEIVER", "RESULT"), rows)
    return FAILED if any(delivery.error for delivery in deliveries) else 0


def _remove_arguments(parser: Parser) -> None:
    parser.add_argument("id", metavar="ID", help="as in `manor alerts list`")


def _remove(context: Context) -> None:
    ClusterReceivers(context.cluster, context.warn).remove(context.options.id)
    print(f"removed {context.options.id}")


main = Command(
    "alerts",
    "Choose where the cluster sends its alerts. Adding and removing need root on the nodes.",
    subcommands=[
        Command("add", "add a receiver, if it accepts a test message", _add, _add_arguments),
        Command("list", "list the receivers", _list, json="print JSON instead of a table", aliases=["ls"]),
        Command("test", "send a test message", _test, _test_arguments, json="print JSON instead of a table"),
        Command("remove", "remove a receiver", _remove, _remove_arguments, aliases=["rm"]),
    ],
)
