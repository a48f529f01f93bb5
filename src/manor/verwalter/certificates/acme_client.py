"""The steps of an ACME order (RFC 8555), on certbot's `acme` library. Each step can be repeated, on any node."""

from __future__ import annotations

import contextlib
import subprocess
import time
from collections.abc import Iterator
from email.utils import parsedate_to_datetime
from pathlib import Path
from typing import Any, Final

from acme import client, crypto_util, errors, messages
from josepy.b64 import b64encode
from josepy.errors import Error as JoseError
from josepy.jwa import ES256
from josepy.jwk import JWK

from manor import VERSION
from manor.config.errors import ManorError
from manor.config.files import decode_text
from manor.config.program_errors import last_errors
from manor.verwalter.certificates.pem import generate_key, parse_certificate
from manor.verwalter.certificates.policy import MINUTE, uses_dns
from manor.verwalter.certificates.state import Account, Certificate, Outcome, Step

POLL_S: Final = (0.25, 0.5, 1.0, 2.0, *[4.0] * 30)
HOOK_TIMEOUT_S: Final = 300.0
NONCE_ATTEMPTS: Final = 5


class DnsHookFailed(ManorError):
    """The user's program could not set a TXT record."""


def create_account() -> Account:
    key = generate_key()
    thumbprint = b64encode(JWK.load(key.encode()).thumbprint()).decode()
    return Account(created_at=int(time.time() * 1000), key=key, thumbprint=thumbprint)


class _Network(client.ClientNetwork):
    """Retries a rejected nonce more than the library's once."""

    def post(self, *args: Any, **kwargs: Any) -> Any:
        for _ in range(NONCE_ATTEMPTS):
            try:
                return super().post(*args, **kwargs)
            except messages.Error as error:
                if error.code != "badNonce":
                    raise
        raise errors.ClientError("the CA rejects every nonce")


class AcmeSession:
    """Performs one step for one domain."""

    def __init__(self, step: Step) -> None:
        assert step.account is not None
        self._step, self._settings = step, step.settings
        self._key = JWK.load(step.account.key.encode())
        # The value is passed on to `requests`, which also accepts a path.
        verify: Any = step.settings.ca or True
        timeout = max(1, round(step.settings.timeout))
        self._net = _Network(self._key, None, ES256, verify, f"manor/{VERSION}", timeout)
        self._net.session.hooks["response"].append(self._note_response)
        self._status, self._ca_time, self._retry_after_s = 0, time.time(), 0.0

    def run(self) -> Outcome:
        step = self._step
        try:
            directory = client.ClientV2.get_directory(str(self._settings.directory), self._net)
            self._client = client.ClientV2(directory, self._net)
            if step.action == "check_renewal":
                assert step.certificate is not None
                return Outcome(wait_ms=self._until_renewal_ms(step.certificate))
            self._register()
            return self._open_order() if step.action == "open_order" else self._complete_order()
        except messages.Error as error:
            text, wait_ms = _describe(error), int(self._retry_after_s * 1000)
            if error.code == "rateLimited":
                return Outcome(error=text, failure="rate_limited", wait_ms=wait_ms)
            is_temporary = self._status >= 500 or error.code in ("accountDoesNotExist", "orderNotReady")
            return Outcome(error=text, failure="temporary" if is_temporary else "refused", wait_ms=wait_ms)
        except (errors.Error, JoseError, OSError) as error:
            return Outcome(error=f"{self._settings.directory}: {_root_cause(error)}")

    def _note_response(self, response: Any, **_options: Any) -> None:
        """Record the response's status, date and `Retry-After`.

        Times are judged by the CA's clock: with a wrong one here, every check would renew.
        """
        self._status, self._retry_after_s = response.status_code, 0.0
        # Both headers are optional.
        with contextlib.suppress(ValueError):
            self._ca_time = parsedate_to_datetime(response.headers.get("Date", "")).timestamp()
        with contextlib.suppress(ValueError):
            text = response.headers.get("Retry-After", "")
            self._retry_after_s = (
                int(text) if text.isdecimal() else parsedate_to_datetime(text).timestamp() - self._ca_time
            )

    def _register(self) -> None:
        """Look up the account by its key. If the CA has none, or has lost it, this creates it."""
        settings, binding = self._settings, None
        if settings.eab_key_id is not None and settings.eab_key_file is not None:
            secret = decode_text(Path(settings.eab_key_file).read_bytes()).strip()
            binding = messages.ExternalAccountBinding.from_data(
                self._key.public_key(), settings.eab_key_id, secret, self._client.directory
            )
        registration = messages.NewRegistration.from_data(
            email=settings.email, external_account_binding=binding, terms_of_service_agreed=True
        )
        try:
            self._client.new_account(registration)
        except errors.ConflictError as existing:
            self._net.account = messages.RegistrationResource(uri=existing.location, body=messages.Registration())

    def _until_renewal_ms(self, certificate: Certificate) -> int:
        """Return the time until renewal.

        It is due after two thirds of the lifetime, or earlier if the CA asks for it (ARI, RFC 9773).
        """
        due = (certificate.not_before + 2 * certificate.not_after) // 3
        # The CA's advice is optional.
        with contextlib.suppress(errors.Error, JoseError):
            if (advised := self._client.renewal_time(certificate.chain.encode())[0]) is not None:
                due = min(due, int(advised.timestamp() * 1000))
        return due - int(self._ca_time * 1000)

    def _open_order(self) -> Outcome:
        key = generate_key()
        order = self._client.new_order(crypto_util.make_csr(key.encode(), [self._step.domain]))
        return Outcome(order_url=order.uri, order_key=key)

    def _complete_order(self) -> Outcome:
        """Continue from the state that the CA reports, which another node may have advanced."""
        url, key = str(self._step.order.url), str(self._step.order.key)
        try:
            order = messages.Order.from_json(self._fetch(url).json())
        except errors.Error:
            if self._status not in (401, 403, 404):
                raise
            return Outcome(error="the CA no longer knows the order", failure="order_lost")
        if order.status in (messages.STATUS_PENDING, messages.STATUS_INVALID):
            for authorization in order.authorizations:
                self._authorize(authorization)
            order = self._wait(url, messages.Order)
        if order.status == messages.STATUS_READY:
            csr = crypto_util.make_csr(key.encode(), [self._step.domain])
            self._client.begin_finalization(messages.OrderResource(body=order, uri=url, csr_pem=csr))
        order = self._wait(url, messages.Order)
        if order.status != messages.STATUS_VALID:
            raise order.error or messages.Error.from_json({"detail": f"the order is {order.status.name}"})
        certificate = parse_certificate(self._fetch(order.certificate).text, key)
        return Outcome(
            certificate=certificate, wait_ms=max(MINUTE, (certificate.not_after - certificate.not_before) // 3)
        )

    def _authorize(self, url: str) -> None:
        authorization = messages.Authorization.from_json(self._fetch(url).json())
        if authorization.status == messages.STATUS_PENDING:
            kind = "dns-01" if uses_dns(self._step.domain, self._settings) else "http-01"
            challenge = next((offered for offered in authorization.challenges if offered.chall.typ == kind), None)
            if challenge is None:
                raise messages.Error.from_json({"detail": f"no {kind} challenge is offered"})
            response, value = challenge.chall.response_and_validation(self._key)
            with self._txt_record(value) if kind == "dns-01" else contextlib.nullcontext():
                if challenge.status == messages.STATUS_PENDING:
                    try:
                        self._client.answer_challenge(challenge, response)
                    except messages.Error as error:
                        # The CA responds with `malformed` if the previous leader has just answered the challenge.
                        if error.code != "malformed":
                            raise
                authorization = self._wait(url, messages.Authorization)
        for challenge in authorization.challenges:
            if authorization.status != messages.STATUS_VALID and challenge.error is not None:
                raise challenge.error

    @contextlib.contextmanager
    def _txt_record(self, value: str) -> Iterator[None]:
        def call_hook(verb: str) -> None:
            command = [*self._settings.dns_hook, verb, f"_acme-challenge.{self._step.domain.removeprefix('*.')}", value]
            try:
                done = subprocess.run(command, capture_output=True, text=True, errors="replace", timeout=HOOK_TIMEOUT_S)
            except (OSError, subprocess.TimeoutExpired) as error:
                raise DnsHookFailed(f"DNS hook {command[0]}: {getattr(error, 'strerror', 'timed out')}") from error
            if done.returncode != 0:
                last_line = last_errors(done.stderr)
                raise DnsHookFailed(f"DNS hook {command[0]}: exit status {done.returncode}: {last_line}")

        call_hook("add")
        try:
            yield
        finally:
            # A leftover record is harmless.
            with contextlib.suppress(DnsHookFailed):
                call_hook("remove")

    def _fetch(self, url: str) -> Any:
        # ACME reads a resource with an empty POST, which it calls POST-as-GET.
        return self._net.post(url, None, new_nonce_url=self._client.directory["newNonce"])

    def _wait(self, url: str, kind: Any) -> Any:
        for pause_s in POLL_S:
            found = kind.from_json(self._fetch(url).json())
            if found.status not in (messages.STATUS_PENDING, messages.STATUS_PROCESSING):
                return found
            time.sleep(max(pause_s, min(self._retry_after_s, POLL_S[-1])))
        raise errors.ClientError("the CA is still processing the order")


def _describe(error: messages.Error) -> str:
    details = "; ".join(str(problem.detail or problem.description) for problem in (error, *(error.subproblems or ())))
    return f"the CA says: {details}{f' ({error.code})' if error.code else ''}"


def _root_cause(error: BaseException) -> str:
    while (cause := error.__cause__ or error.__context__) is not None:
        error = cause
    return str(error) or type(error).__name__
