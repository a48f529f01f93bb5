"""What verwalter tells lithos after a boot: which sandboxes follow a schedule of this boot."""

import asyncio

import pytest

from manor.host.kernel.process import boot_id
from manor.host.lithos_files import applied_schedule as applied_format
from manor.lithos.process_config import (
    AppliedSchedule,
    ProcessEntry,
    ScheduledDaemon,
    parse_processes,
    read_applied_schedule,
)
from manor.model.schedule import Envelope
from manor.model.schedule_parts import Schedule
from manor.verwalter.errors import Errors
from manor.verwalter.render import applied_schedule, file_writer
from manor.verwalter.render.applied_schedule import AppliedScheduleWriter
from manor.verwalter.render.deployer import Deployer, Renderer, RoleWork, variables_of_node
from manor.verwalter.render.protocol import BUILT_IN, RenderResult
from manor.verwalter.render.templates import ScheduleLookups, Templates
from manor.verwalter.settings import Identity, Options, Settings
from manor.verwalter.storage import Deployed, Storage
from tests.verwalter.scheduler.simulated_cluster import after
from tests.verwalter.scheduler.test_new_volumes import Cluster, service
from tests.waiting import wait_until

RUNNING = {"template": "lithos", "daemons": {"db": {"instances": 1}}}
STOPPED = {"template": "lithos", "daemons": {}}
BEFORE_BOOT = Deployed(inputs="old", ok=True, boot="an earlier one", variables=RUNNING, template="lithos")
INTERRUPTED = Deployed(inputs="", ok=True, boot=boot_id(), variables=RUNNING, template="lithos")


def options_in(directory):
    identity = Identity(id="1", hostname="alpha", name="alpha", cluster="test", host="127.0.0.1", port=1)
    return Options(
        identity=identity, settings=Settings(), settings_file=directory / "none", settings_must_exist=False,
        config_dir=directory, storage_dir=directory, log_dir=directory, cantal_url="",
    )  # fmt: skip


def progress(directory, monkeypatch, before, wanted, status):
    """Return the applied and pending sandboxes before and after a render that ends with this status."""
    options = options_in(directory)
    storage = Storage(directory)
    storage.write_deployed({"shop": before})

    async def render(*_):
        return RenderResult(number=1, status=status, text="new")

    async def run():
        steps = asyncio.Queue()
        deployer = Deployer(options, storage, Errors(), lambda: None)
        deployer.on_progress = lambda *sandboxes: steps.put_nowait(sandboxes)
        data = {"nodes": {"alpha": {"roles": {"shop": wanted}}}}
        deployer.want(Envelope(hash="a", timestamp=1, origin="1", epoch=1, data=data))
        running = asyncio.create_task(deployer.run())
        found = [await asyncio.wait_for(steps.get(), 60) for _ in range(2)]
        running.cancel()
        await asyncio.wait([running])
        return found

    monkeypatch.setattr(Renderer, "perform", render)
    return asyncio.run(run())


@pytest.mark.parametrize(
    ("before", "wanted", "status", "is_applied"),
    [
        (BEFORE_BOOT, STOPPED, 0, True),
        (BEFORE_BOOT, STOPPED, 1, False),
        (BEFORE_BOOT, RUNNING, 1, True),  # as on a full disk
        (INTERRUPTED, RUNNING, 1, False),
    ],
)
def test_a_sandbox_is_pending_until_it_has_the_schedules_daemons(
    tmp_path, monkeypatch, before, wanted, status, is_applied
):
    pending, applied = (set(), {"shop"}), ({"shop"}, set())
    assert progress(tmp_path, monkeypatch, before, wanted, status) == [pending, applied if is_applied else pending]


def write(directory, expected, act, nodes=lambda: 3):
    """Start a daemon's writer, and wait until lithos would read what is expected."""

    async def run():
        writer = AppliedScheduleWriter(directory, Errors(), nodes)
        act(writer)
        running = asyncio.create_task(writer.run())
        await asyncio.to_thread(wait_until, lambda: read_applied_schedule(directory / "applied.json") == expected)
        running.cancel()

    asyncio.run(run())


def test_a_sandbox_stays_applied_across_a_restart_but_not_across_a_boot(tmp_path, monkeypatch):
    expected = AppliedSchedule(boot_id=boot_id(), nodes=3, applied=("shop",), pending=("shared",))
    write(tmp_path, expected, lambda writer: writer.note_progress({"shop", "shared"}, {"shared"}))
    expected = AppliedSchedule(boot_id=boot_id(), nodes=3, applied=("shop",))
    write(tmp_path, expected, lambda writer: writer.note_progress(set(), {"shop"}))
    monkeypatch.setattr(applied_schedule, "boot_id", lambda: "next")
    expected = AppliedSchedule(boot_id="next", nodes=3, pending=("shop",))
    write(tmp_path, expected, lambda writer: writer.note_progress(set(), {"shop"}))


def test_new_members_are_counted_without_a_new_schedule(tmp_path):
    members = ["alpha"]

    def grow(writer):
        writer.note_progress(set(), set())
        members.extend(["beta", "gamma"])
        writer.note_members()

    write(tmp_path, AppliedSchedule(boot_id=boot_id(), nodes=3), grow, lambda: len(members))


def test_a_disk_that_cannot_be_written_holds_up_no_service(tmp_path, monkeypatch):
    for module in (file_writer, applied_format):
        monkeypatch.setattr(module, "standby_path", lambda path: tmp_path / path.name)
    expected = AppliedSchedule(boot_id=boot_id(), nodes=3, applied=("shop",))
    write(tmp_path / "missing", expected, lambda writer: writer.note_progress({"shop"}, set()))


@pytest.mark.parametrize("has_own_template", [False, True])
def test_lithos_learns_the_daemons_and_volumes_of_a_role_that_is_not_rendered(tmp_path, has_own_template):
    if has_own_template:
        (tmp_path / "templates/lithos").mkdir(parents=True)
    db = {"image": "db.1", "config": "/db.yaml", "instances": 1, "slot": "a", "variables": {"peer": "@{shop/web}"}}
    work = RoleWork("shop", {"daemons": {"db-a": db}}, "lithos")
    pins = {"shop/data": {"host": "alpha", "ts": 5}, "shop/files": {"host": "beta", "ts": 6}}
    data = {"addresses": {"shop/web": "10.0.0.2"}, "state": {"_cluster": {"volumes": pins}}}
    envelope = Envelope(hash="a", timestamp=1, origin="1", epoch=1, data=data)

    def take_schedule(writer):
        writer.note_schedule(options_in(tmp_path), envelope, [work])
        writer.note_progress(set(), {"shop"})

    entry = ProcessEntry(image="db.1", config="/db.yaml", variables={"peer": "10.0.0.2"})
    daemons = {} if has_own_template else {"shop": {"db-a": ScheduledDaemon.of(entry)}}
    expected = AppliedSchedule(
        boot_id=boot_id(), nodes=3, pending=("shop",), daemons=daemons, generations={"shop/data": 5}
    )
    write(tmp_path, expected, take_schedule)


def test_a_returning_nodes_database_matches_the_file_that_it_rendered_before(tmp_path):
    cluster = Cluster("shop")
    cluster.deploy(db=service("rows"), web=service(instances=3))
    node = cluster.settle()["rows"]
    generation = Schedule(cluster.play.schedule).pins["shop/rows"].generation
    variables = variables_of_node(cluster.play.schedule, node)["shop"]
    text = Templates(BUILT_IN / "lithos", BUILT_IN).render(
        "processes.yaml.j2", variables, ScheduleLookups({}, {}, None)
    )
    entry = parse_processes(text.encode(), "shop.yaml").value["db-a"]

    machine = cluster.play.machines[node]
    machine.off_since = cluster.play.now
    machine.instances.clear()
    after(cluster.play, 2)
    machine.off_since = None
    after(cluster.play, 1)

    envelope = Envelope(hash="a", timestamp=1, origin="1", epoch=1, data=cluster.play.schedule)
    work = RoleWork("shop", variables_of_node(envelope.data, node)["shop"], "lithos")
    assert applied_schedule._scheduled_daemons(work, envelope, tmp_path)["db-a"] == ScheduledDaemon.of(entry)
    assert applied_schedule._own_generations(envelope, node) == {"shop/rows": generation}


def test_a_database_is_not_confirmed_while_a_render_that_would_stop_it_is_in_progress(tmp_path, monkeypatch):
    options = options_in(tmp_path)
    running = {"template": "lithos", "daemons": {"db": {"image": "db.1", "config": "/db.yaml"}}}

    async def take_schedules(writer):
        may_finish = asyncio.Event()

        async def render(*_):
            await may_finish.wait()
            return RenderResult(number=1, status=0, text="new")

        monkeypatch.setattr(Renderer, "perform", render)
        steps = asyncio.Queue()
        deployer = Deployer(options, Storage(tmp_path), Errors(), lambda: None)
        deployer.on_schedule = lambda *schedule: steps.put_nowait(schedule)
        task = asyncio.create_task(deployer.run())
        for number, wanted in enumerate([STOPPED, running]):
            data = {"nodes": {"alpha": {"roles": {"shop": wanted}}}}
            deployer.want(Envelope(hash=str(number), timestamp=number, origin="1", epoch=1, data=data))
            writer.note_schedule(options, *await asyncio.wait_for(steps.get(), 60))
        writer.note_progress(set(), {"shop"})
        writing = asyncio.create_task(writer.run())
        applied = await asyncio.to_thread(wait_until, lambda: read_applied_schedule(tmp_path / "applied.json"))
        may_finish.set()
        task.cancel()
        writing.cancel()
        await asyncio.wait([task, writing])
        return applied

    applied = asyncio.run(take_schedules(AppliedScheduleWriter(tmp_path, Errors(), lambda: 3)))
    assert (applied.pending, applied.daemons) == (("shop",), {})
