"""A node reports the result of a run that `manor run` starts, and never starts it itself."""

import asyncio

import pytest
from msgspec.structs import replace

from manor.host.lithos_files.job_results import write_job_result
from manor.model.schedule import Envelope
from manor.verwalter.errors import Errors
from manor.verwalter.render import manual_runs
from manor.verwalter.render.deployer import Deployer
from manor.verwalter.settings import Identity, Options, Settings
from manor.verwalter.storage import Storage

RUN = "site.clean.1"


def new_deployer(directory, on_change, settings=None):
    master = directory / "master.yaml"
    master.write_text(f"runtime-dir: {directory}")
    identity = Identity(id="1", hostname="alpha", name="alpha", cluster="test", host="127.0.0.1", port=1)
    settings = replace(settings or Settings(), lithos=replace(Settings().lithos, master=str(master)))
    options = Options(
        identity=identity, settings=settings, settings_file=directory / "none", settings_must_exist=False,
        config_dir=directory, storage_dir=directory, log_dir=directory, cantal_url="",
    )  # fmt: skip
    return Deployer(options, Storage(directory), Errors(), on_change)


async def run_deployer(directory, until):
    """Run a new deployer until the run meets a condition, and return the run as stored."""
    reports = asyncio.Queue()
    deployer = new_deployer(directory, lambda: reports.put_nowait(None))
    job = {"id": RUN, "sandbox": "site", "command": "clean", "deadline": 1, "manual": True}
    deployer.want(Envelope(hash="a", timestamp=1, origin="1", epoch=1, data={"jobs": {"alpha": [job]}}))
    task = asyncio.create_task(deployer.run())
    async with asyncio.timeout(50):
        while RUN not in deployer.jobs or not until(deployer.jobs[RUN]):
            await reports.get()
        task.cancel()
        await asyncio.wait([task])
    return Storage(directory).read_jobs()[0][RUN]


@pytest.mark.parametrize(("exit_status", "status"), [(0, "done"), (3, "failed"), (None, "unknown")])
def test_the_result_is_found_after_a_restart_of_the_daemon(tmp_path, monkeypatch, exit_status, status):
    assert asyncio.run(run_deployer(tmp_path, until=lambda run: run.started)).status == "running"
    monkeypatch.setattr(manual_runs, "ABSENT_FOR_S", 0)
    if exit_status is not None:
        write_job_result(tmp_path / "job-results", RUN, exit_status)
    run = asyncio.run(run_deployer(tmp_path, until=lambda run: run.ended))
    assert (run.status, run.exit) == (status, exit_status)
