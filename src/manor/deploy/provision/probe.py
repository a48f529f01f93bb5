"""Send datagrams between machines that may have nothing installed, and observe where they arrive.

The receiver reports each one over its own SSH session, so another machine with the same address cannot stand in for
it. It binds no port, because a member's daemons hold them. It listens before its packet filter and behind it, which
tells a datagram that the machine dropped from one that never came.

One machine, the hub, exchanges datagrams with each of the others, so the cost is linear.
"""

from __future__ import annotations

import contextlib
import secrets
import shlex
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from manor.config.program_errors import last_errors
from manor.deploy.provision.joining import in_parallel
from manor.deploy.provision.remote import Remote, RemoteFailed

QUICK_ROUNDS: Final = 2
PATIENT_ROUNDS: Final = 15  # outlasts a lost ARP request

# Perl, because perl-base is an essential package and Python is not. Sends a round every 0.1 s after it has read a
# line of targets, and prints what it has received when its input ends.
_PROGRAM: Final = r"""
use strict;
use Socket;
my ($nonce, $own_number, $source, $port, $rounds) = @ARGV;
my ($AF_PACKET, $ETH_P_IP, $UDP, $SO_ATTACH_FILTER, $HEADERS) = (17, unpack("S", "\x08\x00"), 17, 26, 28);
$| = 1;
alarm 300;
socket(my $before, $AF_PACKET, SOCK_DGRAM, $ETH_P_IP) or die "no packet socket: $^E\n";
socket(my $behind, AF_INET, SOCK_RAW, $UDP) or die "no raw socket: $^E\n";
my %sockets = (arrived => $before, accepted => $behind);
my $starts_with_nonce = pack("(SCCL)*", 32, 0, 0, $HEADERS, 21, 0, 1, unpack("N", $nonce), 6, 0, 0, 200, 6, 0, 0, 0);
my $watched = "\x01";
for my $socket (values %sockets) {
    setsockopt($socket, SOL_SOCKET, $SO_ATTACH_FILTER, pack("S x![P] P", 4, $starts_with_nonce)) or die "$^E\n";
    vec($watched, fileno $socket, 1) = 1;
}
print "ready\n";
my @targets = split " ", <STDIN>;
unless (fork // die "cannot fork: $^E\n") {
    for (1 .. $rounds) {
        for my $target (@targets) {
            socket(my $socket, AF_INET, SOCK_DGRAM, 0) or next;
            bind($socket, pack_sockaddr_in(0, inet_aton($source))) or next;
            send($socket, "$nonce $own_number $target.", 0, pack_sockaddr_in($port, inet_aton($target)));
        }
        select(undef, undef, undef, 0.1);
    }
    print "sent\n";
    exit;
}
my (%seen, $readable);
until (vec($readable, 0, 1)) {
    select($readable = $watched, undef, undef, undef);
    for my $stage (keys %sockets) {
        while (defined recv($sockets{$stage}, my $packet, 200, MSG_DONTWAIT)) {
            my ($text) = substr($packet, $HEADERS) =~ /^$nonce (\d+ [\d.]+)\./ or next;
            $seen{join " ", $stage, $text, map { inet_ntoa($_) } unpack("x12 a4 a4", $packet)} = 1;
        }
    }
}
wait;
print "$_\n" for sort(keys %seen), "done";
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Party:
    """A machine in a probe."""

    login: str
    candidates: Sequence[str]  # the IPv4 addresses at which to try it, best first
    own_addresses: frozenset[str]
    source: str = "0.0.0.0"  # by default its routes choose
    opens_filter: bool = False  # setup is going to add rules to its firewall


@dataclass(frozen=True, slots=True, kw_only=True)
class Arrival:
    """A datagram as its receiver saw it."""

    source: str
    is_accepted: bool


Arrivals = Mapping[tuple[str, str, str], Arrival]  # by the sender's login, the receiver's, and the address it went to


def probe(remote: Callable[[str], Remote], parties: Sequence[Party], port: int, rounds: int) -> Arrivals:
    """Try all candidates between the first party and each other one. Changes nothing. Raises SetupFailed."""
    nonce = secrets.token_hex(16)
    sessions: dict[int, _Session] = {}

    def listen(number: int) -> None:
        party = parties[number]
        arguments = [nonce, str(number), party.source, str(port), str(rounds)]
        sessions[number] = stack.enter_context(_session(remote(party.login), arguments))
        sessions[number].read_until("ready")

    def send(number: int) -> None:
        receivers = parties[:1] if number else parties[1:]
        sessions[number].send([address for party in receivers for address in party.candidates])

    with contextlib.ExitStack() as stack:
        in_parallel(listen, range(len(parties)))
        in_parallel(send, sessions)
        reports = in_parallel(lambda number: sessions[number].finish(), range(len(parties)))

    logins = {str(number): party.login for number, party in enumerate(parties)}
    arrivals: dict[tuple[str, str, str], Arrival] = {}
    for receiver, lines in zip(parties, reports, strict=True):
        for stage, sender, target, source, destination in map(str.split, lines):  # the accepted ones come first
            if sender in logins and destination in receiver.own_addresses:  # a router also sees what it forwards
                arrival = Arrival(source=source, is_accepted=stage == "accepted" or receiver.opens_filter)
                arrivals.setdefault((logins[sender], receiver.login, target), arrival)
    return arrivals


@contextlib.contextmanager
def _session(remote: Remote, arguments: Sequence[str]) -> Iterator[_Session]:
    command = remote.command(shlex.join(["env", "LC_ALL=C", "perl", "-e", _PROGRAM, *arguments]))
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, bufsize=0) as process:
        yield _Session(remote.login, process)


@dataclass(frozen=True, slots=True)
class _Session:
    login: str
    process: subprocess.Popen[bytes]

    def send(self, targets: Sequence[str]) -> None:
        assert self.process.stdin is not None
        with contextlib.suppress(BrokenPipeError):  # reading reports it
            self.process.stdin.write(f"{' '.join(targets)}\n".encode())
        self.read_until("sent")

    def finish(self) -> list[str]:
        assert self.process.stdin is not None
        self.process.stdin.close()
        return self.read_until("done")

    def read_until(self, last: str) -> list[str]:
        assert self.process.stdout is not None and self.process.stderr is not None
        lines: list[str] = []
        for raw in self.process.stdout:
            if (line := raw.decode(errors="replace").strip()) == last:
                return lines
            lines.append(line)
        reason = last_errors(self.process.stderr.read())
        raise RemoteFailed(f"{self.login}: cannot try its addresses: {reason or 'the connection ended'}")
