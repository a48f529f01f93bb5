"""Tell lithos and the backup daemon which volumes this node has; see `manor.host.volumes.presence`."""

from __future__ import annotations

from pathlib import Path

import msgspec

from manor.host.volumes.presence import OWN_VOLUMES_FILE, AgentAddress, Label, OwnVolumes
from manor.model.schedule import Envelope
from manor.model.volumes.pin import State, VolumePin
from manor.model.volumes.policy.copies import is_refilled_since_leaving, left_at
from manor.model.volumes.policy.unsaved import must_save
from manor.model.volumes.replication import Assignment
from manor.verwalter.decoded_schedule import decode_schedule
from manor.verwalter.errors import Errors
from manor.verwalter.render.file_writer import FileWriter
from manor.verwalter.settings import Options


def agent_address(options: Options) -> AgentAddress:
    tls = options.settings.tls
    has_tls = tls.cert is not None
    host: str | None = options.identity.host
    if host in ("127.0.0.1", "0.0.0.0", "localhost"):
        host = "127.0.0.1" if has_tls else None
    elif options.bind_localhost:
        host = None
    return AgentAddress(host=host, port=options.identity.port, tls=has_tls, ca=tls.ca)


class OwnVolumesWriter(FileWriter):
    """Keeps STORAGE_DIR/volumes.json current. The file must survive a power loss, so it is flushed."""

    def __init__(self, storage_dir: Path, hostname: str, errors: Errors, agent: AgentAddress | None = None) -> None:
        super().__init__(storage_dir / OWN_VOLUMES_FILE, errors, "volumes")
        self._agent = agent or AgentAddress()
        self._hostname = hostname

    def want_pins(self, envelope: Envelope) -> None:
        """Take the pins of the schedule that is now in force."""
        pins = decode_schedule(envelope).pins_or_empty
        replicated = {key: pin.host for key, pin in pins.items() if self._is_off_this_disk(pin)}
        departures = {key: left_at(pin, self._hostname) for key, pin in pins.items() if not pin.is_movable}
        # lithos compares these with file times, and a generation may be ahead of the clock.
        stale_since = {key: min(left, pins[key].began_at) for key, left in departures.items() if left is not None}
        refilled = sorted(key for key in stale_since if is_refilled_since_leaving(pins[key], self._hostname))
        copied = sorted(key for key, pin in pins.items() if must_save(pin, self._hostname))
        pins = {key: pin for key, pin in pins.items() if pin.host == self._hostname}
        wanted = OwnVolumes(
            node=self._hostname,
            existing=sorted(key for key, pin in pins.items() if pin.has_existed or pin.state is State.AWAITING_DUMP),
            labels={key: Label(id=pin.id, generation=pin.generation) for key, pin in pins.items()},
            oldest_copies={key: pin.oldest_copy for key, pin in pins.items()},
            replicated=replicated,
            left_at=stale_since,
            refilled=refilled,
            must_save=copied,
            agent=self._agent,
            assignments=[
                Assignment(
                    replication=pin.replication,
                    generation=pin.generation,
                    has_existed=pin.has_existed,
                    swap=pin.abandoned_swap,
                )
                for pin in pins.values()
                if pin.replication is not None
            ],
        )
        self._set_text(msgspec.json.encode(wanted))

    def _is_off_this_disk(self, pin: VolumePin) -> bool:
        """Return whether the volume's data is on replicated storage instead of this node's disk.

        If a node dies during a switch, the others must be able to restore the volume to their own disks.
        """
        if pin.replication is None:
            return False
        return pin.is_movable or (pin.host == self._hostname and not pin.replication.is_local)
