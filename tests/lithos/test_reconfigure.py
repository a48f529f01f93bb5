"""A changed processes file takes effect in the running master, with the same result as in a new one."""

import signal

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from manor.host.lithos_files.state import Ending
from manor.lithos import events as e
from manor.lithos.validation.results import Broken
from tests.lithos.desired_state import entry, instance, wanted
from tests.lithos.machine import SLEEPER
from tests.lithos.test_supervisor import World, launches, signalled

NAMES = ("shop/a.0", "shop/b.0", "shop/c.0")
CONFIGS = st.dictionaries(st.sampled_from(NAMES), st.sampled_from(("one", "two", "broken", "job", "dependent")))


def desired(kinds):
    instances = (
        instance(
            name,
            of=entry(image=kind, after=("a",) * (kind == "dependent" and name != NAMES[0])),
            restart="on-failure" if kind == "job" else "always",
        )
        for name, kind in kinds.items()
        if kind != "broken"
    )
    broken = {name: Broken("x", "/x", "invalid") for name, kind in kinds.items() if kind == "broken"}
    return replace(wanted(*instances), broken=broken)


def records(world):
    return [slot.record for slot in world.core._slots.values() if slot.record is not None]


def settle(world):
    """Return what was stopped and started."""
    story = []
    for _ in range(4):
        actions = world.tick(5)
        story.append((sorted(signalled(actions)), sorted(launches(actions))))
        world.launch()
        for record in records(world):
            if record.term_sent_at is not None or "job" in record.config:
                world.end(record.name, Ending(code=0))
    return story, world.states(), world.core.final_exits.keys()


@given(st.lists(CONFIGS, min_size=2, max_size=5))
def test_it_does_what_a_reload_would(configs):
    world = World(desired({}))
    for aims in map(desired, configs):
        earlier = {status.name: status for status in world.core.statuses()}
        reloaded = World(aims, now=world.now, earlier=earlier, final_exits=world.core.final_exits)
        for record in records(world):
            reloaded.tell(e.Found(record, heard=True))
        assert world.core.can_reconfigure(aims)
        world.core.reconfigure(aims, world.now)
        assert settle(world) == settle(reloaded)


def test_a_start_in_progress_holds_up_only_changes_to_itself():
    world = World(desired({NAMES[0]: "one"}))
    world.tick()
    assert world.core.can_reconfigure(desired({NAMES[0]: "one", NAMES[1]: "one"}))
    assert not world.core.can_reconfigure(desired({NAMES[0]: "two"})) and not world.core.can_reconfigure(desired({}))


@pytest.mark.system
@pytest.mark.slow
def test_the_master_executes_itself_only_if_more_than_processes_have_changed(machine):
    def switch(name, reloads):
        assert machine.switch({"kept": web, name: web}).returncode == 0
        machine.restarted(reloads)
        machine.wait_states(kept_0="ready", **{f"{name}_0": "ready"})
        return machine.log().count('Adopted "shop/kept.0"')

    web = {"image": "first", "config": "/config/web.yaml"}
    machine.image(configs={"web": SLEEPER})
    machine.processes({"kept": web})
    machine.start()
    machine.wait_states(kept_0="ready")
    assert (switch("one", 2), switch("two", 3)) == (0, 0)
    machine.write_master(**{"drain-delay": 1})
    assert switch("three", 4) == 1
    machine.signal(signal.SIGHUP)
    machine.restarted(5)
    assert machine.log().count('Adopted "shop/kept.0"') == 2
