"""The child process that performs one `Step`: JSON in on stdin, an `Outcome` out on stdout."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
from asyncio.subprocess import PIPE
from typing import Final

import msgspec

from manor.config.errors import ManorError
from manor.verwalter.certificates.state import Outcome, Step, encode

TIMEOUT_S: Final = 900.0


async def run_in_worker(step: Step) -> Outcome:
    """Perform a step in a child process and return its outcome, also for a failure.

    Cancelling kills the worker and its DNS hook.
    """
    try:
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-P", "-m", __name__, stdin=PIPE, stdout=PIPE, stderr=PIPE, process_group=0
        )
    except OSError as error:
        return Outcome(error=f"cannot start the certificate worker: {error.strerror}")
    try:
        output, errors = await asyncio.wait_for(process.communicate(encode(step)), TIMEOUT_S)
    except TimeoutError:
        return Outcome(error=f"no result within {TIMEOUT_S:.0f} s")
    finally:
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            await process.wait()
    if process.returncode != 0:
        last_line = errors.decode(errors="replace").strip().rpartition("\n")[2]
        return Outcome(error=f"the certificate worker exited with status {process.returncode}: {last_line}")
    return msgspec.json.decode(output, type=Outcome)


def perform(step: Step) -> Outcome:
    from manor.verwalter.certificates.acme_client import AcmeSession, create_account
    from manor.verwalter.certificates.pem import InvalidCertificate, parse_certificate

    try:
        if step.action == "create_account":
            return Outcome(account=create_account())
        if step.action == "validate":
            assert step.certificate is not None
            return Outcome(certificate=parse_certificate(step.certificate.chain, step.certificate.key))
        return AcmeSession(step).run()
    except ManorError as error:
        return Outcome(error=str(error), failure="refused" if isinstance(error, InvalidCertificate) else "temporary")


if __name__ == "__main__":
    sys.stdout.buffer.write(encode(perform(msgspec.json.decode(sys.stdin.buffer.read(), type=Step))))
