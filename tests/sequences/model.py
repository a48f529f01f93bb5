"""What the operators may expect of the cluster, given the commands that they have run. No I/O."""

from collections import Counter
from dataclasses import dataclass, field, replace
from enum import Enum
from pathlib import Path

import msgspec

NODES = ("node1", "node2", "node3", "node4")
STORE = "node5"  # has the backup repository, and a second cluster
ADMINISTRATORS = ("ann", "bob")
CI, OPERATOR = "ci", "olga"  # they have only a token
ROLES = {CI: "deployer", OPERATOR: "operator"}
IMAGE_VOLUME = "VOLUME"  # as a source: the file mounts nothing, and the image declares a volume
SERVICES = ("db", "backend")  # the names that a project's database takes in turn
MIGRATION = "migrate"  # the service of a release that has one
LOCAL_ROWS = frozenset({"row-local1", "row-local2"})  # left in a checkout by a local run, so a release may bring them


class Engine(Enum):
    POSTGRES = "postgres"
    WRAPPED_POSTGRES = "wrapped-postgres"
    SQLITE = "sqlite"
    UPLOADS = "uploads"
    REDIS = "redis"


@dataclass(frozen=True)
class Application:
    repository: str
    engine: Engine
    sources: tuple  # the names that its mount takes in turn
    db_port: int
    web_port: int

    @property
    def mounts_directory(self):
        return self.sources[0].startswith("./")


APPLICATIONS = {
    "shop": Application("shop", Engine.POSTGRES, ("data", "files"), 8001, 8002),
    "store": Application("shop", Engine.POSTGRES, ("data", "files"), 8003, 8004),
    "wiki": Application("wiki", Engine.WRAPPED_POSTGRES, (IMAGE_VOLUME,), 8005, 8006),
    "notes": Application("notes", Engine.SQLITE, ("./data", "./state"), 8007, 8008),
    "photos": Application("photos", Engine.UPLOADS, ("./uploads", "./media"), 8009, 8010),
    "cache": Application("cache", Engine.REDIS, ("data",), 8011, 8012),
}


class Invariant(Enum):
    DURABILITY = "every acknowledged write is served, or an explicit command gave it up"
    FRESHNESS = "no stale or empty data is served silently"
    DELETIONS = "a file that a service deleted stays deleted"
    ONE_SERVER = "two database servers never run on one directory"
    BOOT = "a booting node starts only what it may"
    FENCING = "a node acknowledges no write to a volume that was given to another, or that is reported"
    DEAD_CLIENTS = "a client on a dead node holds no lock"
    MIGRATIONS = "a restore names the migration that its data lacks, and only the next deployment runs it"
    SERVING = "a service responds as soon as the command that starts it exits with 0"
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
    number: int | None = None  # of a release in the project's history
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
        return any(least <= rows <= most | LOCAL_ROWS for least, most in contents)

    def replace_content(self, home, rows):
        if self.saved_rows is not None:
            self.earlier_contents.append((self.saved_rows, self.rows | self.unconfirmed))
            self.saved_rows = rows - self.unconfirmed
        self.home = home
        self.rows = rows - self.unconfirmed  # a row may be in the files without its commit
        self.is_destroyed = False


@dataclass(frozen=True)
class Release:
    source: str
    service: str = SERVICES[0]
    starts_first: bool = False
    revision: int = 0  # of the database's settings
    version: int = 0  # of `web`
    checkout: int = 0  # see `Model.checkouts`
    has_banner: bool = True  # `.env` has a variable of `web` that nothing needs
    migration: str | None = None  # the row that its job adds

    @property
    def of_web(self):
        """What replaces the instances of `web` when it changes."""
        return self.version, self.checkout, self.has_banner, self.migration

    @property
    def of_database(self):
        return self.source, self.service, self.starts_first, self.revision, self.checkout

    @property
    def mount(self):
        """What identifies the data to the operator. An image's volume belongs to its service."""
        return f"{IMAGE_VOLUME} of {self.service}" if self.source == IMAGE_VOLUME else self.source


@dataclass
class Project:
    """A stateless service and a database, which here is also the service that stores uploads."""

    name: str
    release: Release
    is_deployed: bool = False
    count: int = 1  # of the database's instances
    has_old_key: bool = False  # so its next deployment encrypts the variables again
    keys: dict = field(default_factory=dict)  # mount -> the volume that it was seen to use
    history: dict = field(default_factory=dict)  # manor's version -> Release, of those that the nodes keep
    lost_volume: Volume | None = None  # what it used in a lost cluster, until it is recovered

    @property
    def application(self):
        return APPLICATIONS[self.name]

    @property
    def key(self):
        return self.keys.get(self.release.mount)

    @property
    def database(self):
        return f"{self.name}/{self.release.service}"

    @property
    def web(self):
        return f"{self.name}/web"

    def with_other_source(self):
        (source,) = set(self.application.sources) - {self.release.source}
        return replace(self.release, source=source)

    def with_other_service(self):
        (service,) = set(SERVICES) - {self.release.service}
        return replace(self.release, service=service)


class Model:
    def __init__(self):
        self.members, self.running, self.drained = set(), set(), set()
        self.current = set()  # running members that have had the leader's schedule since they booted
        self.forgotten = set()  # machines that still have their keys
        self.reinstalled = set()  # members that are blank until the next setup
        self.projects = {name: Project(name, Release(APPLICATIONS[name].sources[0])) for name in APPLICATIONS}
        self.checkouts = Counter()  # repository -> how often its untracked files have changed
        self.volumes = {}  # by PROJECT/NAME
        self.tokens = {}  # who -> the token that they use
        self.valid_tokens, self.revoked_tokens = [], []
        self.retired_keys = set()
        self.repository = None  # the arguments of `manor backup enable`
        self.backed_up_ids = set()
        self.has_second_cluster = False
        self.lost_clusters = []  # their ids

    def after_disaster(self, cluster_id):
        """Return the model of what outlasts the cluster: the projects' files and the backup repository."""
        model = Model()
        model.checkouts = self.checkouts
        model.repository = self.repository
        model.backed_up_ids = self.backed_up_ids
        model.has_second_cluster = self.has_second_cluster
        model.lost_clusters = [*self.lost_clusters, cluster_id]
        for name, project in self.projects.items():
            lost_volume = self.volumes.get(project.key)
            model.projects[name] = Project(name, project.release, keys=project.keys, lost_volume=lost_volume)
        return model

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

    def running_twin(self, project):
        """Return the project that is deployed from the same repository, if there is one."""
        repository = project.application.repository
        return next((other for other in self.deployed if other.application.repository == repository), None)

    def discard(self, project):
        """Forget a project's deployment and volumes, and return their keys."""
        self.projects[project.name] = Project(project.name, project.release, keys=project.keys)
        keys = self.volumes_of(project.name)
        for key in keys:
            del self.volumes[key]
        return keys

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
        return {project.database for project in self.deployed if project.key == key}

    def unwanted_on(self, node):
        """The services that have no reason to run on a node."""
        local = [project for project in self.deployed if project.count and project.key in self.volumes_on(node)]
        wanted = {project.database for project in local} | {project.web for project in self.deployed}
        return {f"{name}/{service}" for name in self.projects for service in (*SERVICES, "web")} - wanted

    def revoke(self, name):
        revoked = [token for token in self.valid_tokens if token_name(token) == name]
        self.valid_tokens = [token for token in self.valid_tokens if token not in revoked]
        self.revoked_tokens += revoked

    def leave(self, node):
        for nodes in (self.members, self.drained, self.current, self.reinstalled):
            nodes.discard(node)


def project_name(key):
    return key.partition("/")[0]


def is_in_memory(key):
    """Whether a volume has its latest rows only once its server has stopped."""
    return APPLICATIONS[project_name(key)].engine is Engine.REDIS


def token_name(token):
    return token.partition(".")[0]
