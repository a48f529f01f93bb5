"""`alerts.yaml`: where notifications go, and how they are batched."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated

import msgspec

from manor.cantal.alerting.rules import LabelName, builtin_groups
from manor.cantal.integrations.integration import Credentials, url_problem
from manor.config.units import Check, Duration, Length, Range


def _http_url_problem(url: str) -> str | None:
    """Do not quote the URL: it may hold a secret, and problems are shown in the status."""
    return url_problem(url) and "invalid URL; expected `http[s]://HOST[:PORT]/PATH`, with credentials in `basic-auth`"


def _apprise_url_problem(url: str) -> str | None:
    return None if re.match(r"\w+://", url) else "invalid Apprise URL; expected one like `mailtos://USER:PASSWORD@HOST`"


def _builtin_rule_problem(name: str) -> str | None:
    known = [rule.name for group in builtin_groups() for rule in group.rules]
    return None if name in known else f"unknown built-in rule `{name}`; choose from {', '.join(known)}"


HttpUrl = Annotated[str, Check(_http_url_problem)]


class Receiver(Credentials, frozen=True, kw_only=True):
    """One destination of notifications."""

    alertmanager: HttpUrl | None = None
    webhook: HttpUrl | None = None
    apprise: Annotated[str, Check(_apprise_url_problem)] | None = None
    send_resolved: bool = True

    def __problems__(self) -> Iterable[tuple[tuple[str, ...], str]]:
        if [self.alertmanager, self.webhook, self.apprise].count(None) != 2:
            yield (), "a receiver needs exactly one of `alertmanager`, `webhook` and `apprise`"
        elif self.apprise and (self.basic_auth or self.bearer_token_file or self.tls):
            yield (), "HTTP options do not apply to `apprise`; put credentials into its URL"

    @property
    def url(self) -> str:
        if self.alertmanager:
            return self.alertmanager.rstrip("/").removesuffix("/api/v2/alerts") + "/api/v2/alerts"
        return self.webhook or self.apprise or ""

    @property
    def key(self) -> str:
        """Identifies the receiver across agents and reloads."""
        return hashlib.sha256(msgspec.json.encode(self)).hexdigest()[:16]

    @property
    def name(self) -> str:
        """A description without secrets, for logs and metrics."""
        scheme, _, host, *_ = re.split("[/?]", self.url)
        return f"apprise:{scheme[:-1]}" if self.apprise else f"{'webhook' if self.webhook else 'alertmanager'}:{host}"


class AlertsConfig(msgspec.Struct, frozen=True, kw_only=True):
    """`alerts.yaml`."""

    receivers: Annotated[tuple[Receiver, ...], Length(0, 20)] = ()
    external_url: HttpUrl | None = None
    external_labels: dict[LabelName, str] = {}
    group_wait: Annotated[Duration, Range(0, 3600)] = 7.0
    repeat_interval: Annotated[Duration, Range(10)] = 4 * 3600.0
    disable_rules: tuple[Annotated[str, Check(_builtin_rule_problem)], ...] = ()


def read_added_receivers(file: Path) -> dict[str, Receiver]:
    """The receivers of `manor alerts add`, by id. Raises OSError, ValueError."""
    try:
        receivers = msgspec.json.decode(file.read_bytes(), type=dict[str, Receiver])
    except FileNotFoundError:
        return {}
    except msgspec.MsgspecError as error:
        raise ValueError(str(error)) from error
    if not all("://" in receiver.url for receiver in receivers.values()):
        raise ValueError("a receiver has no URL")
    return receivers


class _Subscription(msgspec.Struct):
    """Not a field of `Receiver`: the keys of stored logs would change, and every alert be sent again."""

    deployments: bool = False


def read_announced_receivers(file: Path) -> set[str]:
    """The ids of those that were added with `--deployments`. Raises OSError, ValueError."""
    try:
        subscriptions = msgspec.json.decode(file.read_bytes(), type=dict[str, _Subscription])
    except FileNotFoundError:
        return set()
    except msgspec.MsgspecError as error:
        raise ValueError(str(error)) from error
    return {id for id, subscription in subscriptions.items() if subscription.deployments}
