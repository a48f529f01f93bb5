"""What the operators may expect of the cluster, given the commands that they have run. No I/O."""

from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path

import msgspec

NODES = ("node1", "node2", "node3", "node4")
STORE = "node5"  # has the backup repository, and a second cluster
ADMINISTRATORS = ("ann", "bob")
CI = "ci"
PORTS = {"shop": (8001, 8002), "store": (8003, 8004)}  # of each project's db and web


class Invariant(Enum):
    DURABILITY = "every acknowledged write is served, or an explicit command gave it up"
    FRESHNESS = "no stale or empty data is served silently"
    LAST_COPY = "the last backup of a volume id is never deleted unasked"
    CREDENTIALS = "valid credentials work and revoked ones do not"
    RESULTS = "a command that reports success did what it said"
    RESTARTS = "no container restarts without need"
    UNDISTURBED = "no running service is signalled or handed a killed child"


class Violation(Exception):
    def __init__(self, *findings):
        """Each finding is an invariant and a message."""
        super().__init__("\n".join(f"violated: {invariant.value}: {message}" for invariant, message in findings))
        self.findings = findings


class Step(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """A command or a failure, as it is saved for a replay."""

    kind: str
    who: str | None = None
    node: str | None = None
    subject: str | None = None  # a project, a volume or a token's name
    kill_at: float | None = None  # a share of the time that the command took last


@dataclass
class Volume:
    home: str | None = None  # None until the scheduler has chosen
    rows: set = field(default_factory=set)  # acknowledged
    unconfirmed: set = field(default_factory=set)  # sent without a response, so stored or not
    is_destroyed: bool = False  # its home was reinstalled
    backup: Path | None = None
    saved_rows: set | None = None  # any newer backup of this content has them; None before an off-site one
    earlier_contents: list = field(default_factory=list)  # since then: the least and the most that a backup may have

    def may_be_newest_backup(self, rows):
        contents = [*self.earlier_contents, (self.saved_rows, self.rows | self.unconfirmed)]
        return any(least <= rows <= most for least, most in contents)

    def replace_content(self, home, rows):
        if self.saved_rows is not None:
            self.earlier_contents.append((self.saved_rows, self.rows | self.unconfirmed))
            self.saved_rows = set(rows)
        self.home, self.rows, self.unconfirmed, self.is_destroyed = home, set(rows), set(), False


@dataclass
class Project:
    name: str
    volume: str = "data"
    version: int = 0
    is_deployed: bool = False
    has_old_key: bool = False  # so its next deployment encrypts the secret again

    @property
    def key(self):
        return f"{self.name}/{self.volume}"


class Model:
    def __init__(self):
        self.members, self.running, self.drained = set(), set(), set()
        self.current = set()  # running members that have had the leader's schedule since they booted
        self.forgotten = set()  # machines that still have their keys
        self.reinstalled = set()  # members that are blank until the next setup
        self.projects = {name: Project(name) for name in PORTS}
        self.volumes = {}  # by PROJECT/NAME
        self.tokens = {}  # who -> the token that they use
        self.valid_tokens, self.revoked_tokens = [], []
        self.retired_keys = set()
        self.repository = None  # the arguments of `manor backup enable`
        self.backed_up_ids = set()
        self.has_second_cluster = False

    @property
    def up(self):
        return self.members & self.running

    @property
    def down(self):
        return self.members - self.running

    @property
    def active(self):
        return self.up - self.drained

    @property
    def has_majority(self):
        return 2 * len(self.up) > len(self.members)

    @property
    def deployed(self):
        return [project for project in self.projects.values() if project.is_deployed]

    def is_available(self, key):
        """Whether a service could run on this volume. A new one is created on demand."""
        volume = self.volumes.get(key, Volume())
        return volume.home is None or (volume.home in self.up and not volume.is_destroyed)

    def volumes_on(self, *nodes):
        return [key for key, volume in self.volumes.items() if volume.home in nodes]

    def volumes_of(self, project):
        return [key for key in self.volumes if key.startswith(f"{project}/")]

    def database_of(self, key):
        """The services that mount a volume."""
        return {f"{project.name}/db" for project in self.deployed if project.key == key}

    def revoke(self, name):
        revoked = [token for token in self.valid_tokens if token_name(token) == name]
        self.valid_tokens = [token for token in self.valid_tokens if token not in revoked]
        self.revoked_tokens += revoked

    def leave(self, node):
        for nodes in (self.members, self.drained, self.current, self.reinstalled):
            nodes.discard(node)


def token_name(token):
    return token.partition(".")[0]
