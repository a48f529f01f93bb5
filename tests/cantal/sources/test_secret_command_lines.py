"""The process list hides the command lines of a container that lithos gave secret arguments."""

from subprocess import PIPE, Popen

from manor.cantal.sources import processes
from manor.cantal.sources.containers import container_at
from manor.host.lithos_files.field_types import InstanceName
from manor.host.lithos_files.master_config import MasterConfig, Places
from manor.lithos.instance.secret_arguments import store_arguments
from tests.cantal.sources.manual_scanner import Scanned


def test_only_that_containers_command_lines_are_hidden(tmp_path, monkeypatch):
    assert str(Places.of(MasterConfig(), tmp_path / "master.yaml").records) == processes.LITHOS_CONTAINERS
    monkeypatch.setattr(processes, "LITHOS_CONTAINERS", str(tmp_path))
    database, web = InstanceName.parse("shop/db-a.0"), InstanceName.parse("shop/web-a.0")
    files = tmp_path / database.container_id(12.5)
    files.mkdir()
    store_arguments(files, {"password": "hunter2"})
    with Popen(["sh", "-c", "echo; read line", "hunter2"], stdin=PIPE, stdout=PIPE) as child:
        child.stdout.readline()
        source = Scanned().scan().scanner.processes
        (process,) = (one for one in source.table.processes if one.pid == child.pid)

        def command_line(instance):
            process.container = container_at(f"/lithos.slice/{instance.cgroup}")
            described = source.described(hide_command_lines=False)
            return next(one["cmdline"] for one in described if one["pid"] == child.pid)

        assert command_line(database) == ["sh"]
        assert command_line(web)[-1] == "hunter2"
