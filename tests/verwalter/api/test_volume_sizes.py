"""Volume sizes: measured by the real renderer, only for the volumes on this node, and not for every request."""

import asyncio
import os
from types import SimpleNamespace

import pytest

from manor.config.errors import ManorError
from manor.model.schedule_parts import Schedule
from manor.verwalter.api.volume_sizes import VolumeSizes
from manor.verwalter.render.deployer import Renderer
from manor.verwalter.render.protocol import RenderRequest

MIB = 1 << 20


def test_a_size_is_measured_once_and_a_failure_is_left_out():
    role = {"sandbox": "box", "volumes": {"broken": "a", "data": "a", "elsewhere": "b"}}
    measured = []

    def schedule() -> Schedule:
        return Schedule({"roles": {"shop": role}})

    async def measure(sandbox, volume):
        measured.append(f"{sandbox}/{volume}")
        if volume == "broken":
            raise ManorError("timed out")
        return 4096

    async def poll(*roles):
        sizes, responses = VolumeSizes("a", schedule, measure), []
        for role in roles:
            responses.append(sizes.of_role(SimpleNamespace(parameters={"role": role})))
            await asyncio.sleep(0)
        return responses

    assert asyncio.run(poll("shop", "shop", "shop", "absent")) == [{}, {"data": 4096}, {"data": 4096}, {}]
    assert measured == ["box/broken", "box/data"]


@pytest.mark.system
def test_the_renderer_measures_a_volume_and_nothing_outside_it(tmp_path):
    (tmp_path / "sandboxes").mkdir()
    (tmp_path / "master.yaml").write_text(f"runtime-dir: {tmp_path}/run\n")
    sandbox = f"image-dir: {tmp_path}/images\nallow-users: [1000]\nvolumes-dir: {tmp_path}/volumes\n"
    (tmp_path / "sandboxes/shop.yaml").write_text(sandbox)
    (tmp_path / "volumes/data").mkdir(parents=True)
    for path in (tmp_path / "volumes/data/inside", tmp_path / "outside"):
        path.write_bytes(os.urandom(MIB))
    (tmp_path / "volumes/data/link").symlink_to(tmp_path)

    async def measure(*volumes):
        renderer = Renderer(use_sudo=False)
        places = {"config_dir": str(tmp_path), "lithos_master": str(tmp_path / "master.yaml"), "sandbox": "shop"}
        try:
            with open(os.devnull, "wb") as output:
                orders = (RenderRequest(kind="measure", volume=volume, **places) for volume in volumes)
                return [await renderer.perform(order, output.fileno()) for order in orders]
        finally:
            await renderer.close()

    data, missing, parent = asyncio.run(measure("data", "missing", ".."))
    assert data.status == 0 and MIB <= data.size < 2 * MIB
    assert missing.status != 0 and "No such file" in missing.error
    assert parent.status != 0 and "cannot have a volume `..`" in parent.error
