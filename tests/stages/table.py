"""The stages of testing, each of which is a make target, and the tests that belong to each."""

from dataclasses import dataclass
from enum import Enum, auto


class Schedule(Enum):
    CI = auto()
    NIGHTLY = auto()
    ROTATION = auto()  # in what remains of a night, oldest result first


@dataclass(frozen=True)
class Stage:
    """A make target, which runs either the tests of one `kind` below `paths`, or the random search in `program`."""

    target: str
    schedule: Schedule
    kind: str | None = None
    paths: tuple[str, ...] = ("tests",)
    is_opt_in: bool = False  # plain `pytest` skips its tests, which need the target's preparation or an idle machine
    program: str | None = None
    minutes: int | None = None  # after which the program starts nothing new

    def has(self, path, markers):
        """Return whether a test in this file, with these markers, belongs to the stage."""
        if self.kind is None or not is_below(path, self.paths):
            return False
        return self.kind in markers if self.kind == "simulate" else self.kind == kind_of(path, markers)


_SMOKE = (
    "tests/deploy/compose/test_deploy.py",
    "tests/deploy/compose/reference/mounts/test_mounts.py",
    "tests/restores/test_trial.py",
    "tests/sequences/test_sequences.py",
    "tests/system/test_upgrade_compose.py",
    "tests/system/test_demo.py",
)
_CONTAINERS = ("tests/deploy/node_builds", "tests/host/container", "tests/lithos", "tests/vagga")
STAGES = (
    Stage("test", Schedule.CI, "fast"),
    Stage("test-containers", Schedule.CI, "containers", _CONTAINERS),
    Stage("test-smoke", Schedule.CI, "smoke", _SMOKE),
    Stage("test-slow", Schedule.NIGHTLY, "slow"),
    Stage("test-demo", Schedule.NIGHTLY, "serial", ("tests/system/test_demo.py",)),
    Stage("test-machines-quick", Schedule.NIGHTLY, "machines", ("tests/machines/test_quick.py",), is_opt_in=True),
    Stage("sequences", Schedule.NIGHTLY, program="tests/sequences/__main__.py", minutes=15),
    Stage("restores", Schedule.NIGHTLY, program="tests/restores/__main__.py", minutes=10),
    Stage("chaos", Schedule.NIGHTLY, program="tests/chaos/__main__.py", minutes=8),
    Stage("chaos-storage", Schedule.NIGHTLY, program="tests/data/storage/__main__.py", minutes=10),
    Stage("simulate-random", Schedule.NIGHTLY, "simulate", program="tests/stages/simulations.py", minutes=10),
    Stage("fuzz", Schedule.NIGHTLY, program="tests/fuzz/__main__.py"),
    Stage("test-chaos", Schedule.ROTATION, "chaos", ("tests/chaos", "tests/sequences"), is_opt_in=True),
    Stage(
        "test-backups",
        Schedule.ROTATION,
        "backups",
        ("tests/data/backup", "tests/host/databases", "tests/lithos/fingerprints"),
        is_opt_in=True,
    ),
    Stage("test-storage", Schedule.ROTATION, "storage", ("tests/data/storage/nightly",), is_opt_in=True),
    Stage("test-examples", Schedule.ROTATION, "example"),
    Stage("test-soaks", Schedule.ROTATION, "soak"),
    Stage("test-install", Schedule.ROTATION, "install", ("tests/deploy/packaging/test_install.py",), is_opt_in=True),
    Stage(
        "test-targets", Schedule.ROTATION, "targets", ("tests/deploy/packaging/targets", "tests/vagga"), is_opt_in=True
    ),
    Stage("test-future", Schedule.ROTATION, "future", ("tests/future",), is_opt_in=True),
    Stage("test-benchmarks", Schedule.ROTATION, "benchmark", ("tests/system/test_benchmarks.py",)),
    Stage("test-machines", Schedule.ROTATION, "machines", ("tests/machines",), is_opt_in=True),
    Stage("simulate", Schedule.ROTATION, "simulate"),
)
BY_TARGET = {stage.target: stage for stage in STAGES}

_KIND_OF_DIRECTORY = {
    "tests/future": "future",
    "tests/machines": "machines",
    "tests/deploy/packaging/targets": "targets",
    "tests/data/storage/nightly": "storage",
}
# The first of these markers that a test has is its kind.
_KINDS = ("backups", "chaos", "install", "targets", "benchmark", "example", "soak", "serial", "smoke", "slow")


def kind_of(path, markers):
    by_directory = [kind for directory, kind in _KIND_OF_DIRECTORY.items() if is_below(path, [directory])]
    by_marker = [kind for kind in _KINDS if kind in markers]
    starts_containers = "system" in markers and is_below(path, _CONTAINERS)
    return [*by_directory, *by_marker, "containers" if starts_containers else "fast"][0]


def home_of(path, markers):
    """Return the first stage that runs this test, or None. A simulation runs in others too, at a larger size."""
    return next((stage for stage in STAGES if stage.kind != "simulate" and stage.has(path, markers)), None)


def is_below(path, prefixes):
    """Return whether the path is one of these files, or is in one of these directories."""
    return any(path == prefix or path.startswith(f"{prefix}/") for prefix in prefixes)
