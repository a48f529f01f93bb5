"""When the deployer wakes up by itself to retry a role."""

import asyncio

from manor.model.schedule import Envelope
from manor.verwalter.errors import Errors
from manor.verwalter.render.deployer import Deployer
from manor.verwalter.settings import Identity, Options, Settings
from manor.verwalter.storage import Deployed, Storage


def test_a_failed_role_that_left_the_schedule_is_not_polled(tmp_path):
    identity = Identity(id="1", hostname="alpha", name="alpha", cluster="test", host="127.0.0.1", port=1)
    options = Options(
        identity=identity, settings=Settings(), settings_file=tmp_path / "none", settings_must_exist=False,
        config_dir=tmp_path, storage_dir=tmp_path, log_dir=tmp_path, cantal_url="",
    )  # fmt: skip
    storage = Storage(tmp_path)
    storage.write_deployed({"gone": Deployed(inputs="x", failures=1, template="gone/v1")})

    async def count_reports():
        reports = asyncio.Queue()
        deployer = Deployer(options, storage, Errors(), lambda: reports.put_nowait(None))
        deployer.want(Envelope(hash="a", timestamp=1, origin="1", epoch=1, data={}))
        running = asyncio.create_task(deployer.run())
        await asyncio.wait_for(reports.get(), 60)
        await asyncio.sleep(0.3)
        running.cancel()
        await asyncio.wait([running])
        return deployer.orphaned, reports.qsize()

    assert asyncio.run(count_reports()) == (("gone",), 0)
