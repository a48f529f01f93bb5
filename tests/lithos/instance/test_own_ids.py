"""Containers with their own ids: writable root, delivered owners, volumes, cgroup view and the default sandbox."""

import json
import os
import signal
import subprocess
from pathlib import Path

import pytest

from manor.host.kernel import mounts
from manor.host.kernel.files import closing_fd
from manor.host.lithos_files.field_types import Span
from manor.host.lithos_files.master_config import DEFAULT_ID_POOL
from manor.image_delivery.attributes import ATTRIBUTES_FILE
from manor.image_delivery.hard_links import LINKS_FILE
from manor.image_delivery.layers import LAYER_FILE, LayerFile
from manor.lithos.errors import StartRefused
from manor.lithos.instance import data_volumes
from manor.lithos.instance.own_ids import allocate_range
from manor.lithos.process_config import encrypt_secret
from manor.lithos.validation.results import HostPath
from tests.lithos.machine import BIN, PATIENCE_S, shell
from tests.waiting import wait_until

pytestmark = pytest.mark.system

WEB = {"web": {"image": "first", "config": "/config/web.yaml"}}


def config(script, more=""):
    return f"kind: CommandOrDaemon\nexecutable: /bin/sh\narguments: [-c, {json.dumps(script)}]\n{more}"


def run(machine, script, more=""):
    """Run a script as a command and return its output lines."""
    (machine.images / "shop/first/config/job.yaml").write_text(config(script, more))
    machine.processes({"job": {"kind": "Command", "image": "first", "config": "/config/job.yaml"}})
    done = machine.run("lithos_cmd", "--master", machine.config, "--tee", "shop", "job")
    assert done.returncode == 0, done.stdout + done.stderr
    return [" ".join(line.split()) for line in done.stdout.splitlines()]


@pytest.fixture
def image(machine):
    machine.default_sandbox()
    return machine.image("shop/first")


def test_root_is_unprivileged_outside_and_writes_a_limited_overlay(machine, image):
    for name in ("dev", "proc", "sys"):
        (image / name).rmdir()
    (image / "etc/hosts").symlink_to("/nowhere")
    (image / "etc/passwd").write_text("app:x:999:999::/:/bin/sh\n")
    script = """
    cat /proc/self/uid_map; id -G; pwd; grep -E 'Cap(Inh|Eff|Amb)' /proc/self/status
    echo new >> /etc/passwd && chown 999 /bin/guest /scratch && touch /dev/shm/x &&
        grep -q localhost /etc/hosts && echo ok
    su app -c 'grep CapEff /proc/self/status > /dev/stdout'
    cd /sys/fs/cgroup; limit=$(ls memory.max memory/memory.limit_in_bytes); cat $limit; echo 1G > $limit || echo fixed
    dd if=/dev/zero of=/big bs=1M count=5 2>&1 | grep -o 'No space'
    """
    options = """writable-root: true\nwritable-root-size: 2Mi\nmemory-limit: 64Mi\nworkdir: /new/dir
supplementary-groups: [7]\nvolumes: {/scratch: !Tmpfs {}}"""
    uid_map, *lines = run(machine, script, options)
    inside, outside, count = map(int, uid_map.split())
    assert (inside, count) == (0, 65_536) and outside in DEFAULT_ID_POOL
    none = "0" * 16
    assert lines == [
        "0 7", "/new/dir", f"CapInh: {none}", "CapEff: 00000000a00425fb", f"CapAmb: {none}",
        "ok", f"CapEff: {none}", str(64 * 2**20), "fixed", "No space",
    ]  # fmt: skip
    script = "cat /etc/passwd; stat -c %u /bin/guest; touch /x 2>&1; touch /data/x"
    assert run(machine, script, "volumes: {/data: !Volume {name: data}}") == [
        "app:x:999:999::/:/bin/sh", "0", "touch: /x: Read-only file system",
    ]  # fmt: skip


def test_root_can_add_a_log_socket_to_dev_but_change_nothing_there(machine, image):
    script = """syslogd -n -O /messages & until test -S /dev/log; do kill -0 $! || exit; sleep 0.1; done
    logger arrived; until grep -so arrived /messages; do sleep 0.1; done; cd /dev
    for change in 'rm null' 'chmod 0 null' 'mv pts x' 'rm ptmx' 'chmod 777 .' 'mknod x c 1 3' 'touch .manor-init'; do
        $change 2> /dev/null && echo $change
    done; true"""
    options = "writable-root: true\nnetworks: [default]"
    assert run(machine, script, options) == ["arrived"]
    assert run(machine, "test -e /dev/log || stat -c '%a %u:%g' /.dockerenv", options) == ["755 0:0"]


def test_a_tmpfs_belongs_to_root_or_to_the_user_that_it_names(machine, image):
    options = """user-id: 1000\ngroup-id: 50
volumes: {/a: !Tmpfs {}, /b: !Tmpfs {user: 7, group: 8}, /c: !Tmpfs {mode: 0o700, user: null, group: null}}"""
    assert run(machine, "stat -c %u:%g /a /b /c; touch /c/x", options) == ["0:0", "7:8", "1000:50"]


def test_delivered_owners_are_restored_and_seed_volumes_once(machine, image):
    (image / "data/file").write_text("seed\n")
    os.link(image / "data/file", image / "etc/same")  # delivery hard-links equal files
    (image / "data/link").symlink_to("/etc/same")
    (image / ATTRIBUTES_FILE).write_text("2750 999:998 data\n600 999:0 data/file\n777 5:5 data/link\n1777 0:0 tmp\n")
    subprocess.run(["chown", "-hR", "999:120", image], check=True)
    script = "stat -c '%a %u:%g' / /etc/same /tmp /data /data/file /data/link; cat /data/file; echo more >> /data/file"
    owners = ["755 0:0", "644 0:0", "1777 0:0", "2750 999:998", "600 999:0", "777 5:5"]
    volumes = "volumes: {/data: !Volume {name: data}, /data/a/b: !Volume {name: inner}}"
    assert run(machine, script, "writable-root: true") == [*owners, "seed"]
    assert run(machine, script, volumes) == [*owners, "seed"]
    assert run(machine, script, volumes) == [*owners, "seed", "more"]
    assert (machine.root / "volumes/shop/data/file").stat().st_uid == 999
    assert (machine.root / "volumes/shop").stat().st_mode & 0o777 == 0o744
    assert (image / "data/file").read_text() == "seed\n"


def test_a_list_of_hard_links_joins_only_equal_files_of_the_image(machine, image):
    for name in ("a", "b"):
        (image / name).write_text(f"{name}\n")
        os.link(image / name, image / f"{name}2")
    (image / "top").symlink_to("/")
    (image / LINKS_FILE).write_text("a b ../a2 /a2 top/a2 etc %00\n\nb b b2 b\n")
    assert run(machine, "stat -c %h a a2 b b2; cat a b b2") == [*"1122abb"]


def test_host_paths_need_a_private_parent(machine, image):
    sandbox = json.loads((machine.root / "default-sandbox.yaml").read_text())
    sandbox["writable-paths"] = {"/host": str(machine.host_dir / "shop")}
    sandbox["readonly-paths"] = {"/all": str(machine.host_dir)}
    (machine.root / "sandboxes/shop.yaml").write_text(json.dumps(sandbox))
    options = """user-id: 9\nvolumes: {/a: !Persistent {path: /host, mkdir: true, user: 9, mode: 0o700},
    /b: !Statedir {user: 9, mode: 0o700}, /c: !Readonly /all, /d: !Volume {name: d, read-only: true}}"""
    script = "touch /a/x /b/x && stat -c %u /c/shop/x; touch /c/y /d/y 2>&1 | grep -c Read-only"
    with pytest.raises(AssertionError, match="below a directory with mode 0700"):
        run(machine, script, options)
    machine.root.chmod(0o700)
    assert run(machine, script, options) == ["9", "2"]
    assert (machine.host_dir / "shop/x").stat().st_uid == 9


def test_mount_points_resolve_inside_the_container(machine, image):
    (image / "here").symlink_to("/tmp")
    (image / "system").symlink_to("/proc")
    name = f"{machine.root.name}-inside"
    assert run(machine, "ls /tmp", f"volumes: {{/here/{name}: !Tmpfs {{}}}}") == [name]
    assert not Path("/tmp", name).exists()
    with pytest.raises(AssertionError, match="`/system` is a symlink to `/proc`"):
        run(machine, "true", "volumes: {/system: !Tmpfs {}}")


def test_a_read_only_volume_gets_the_mount_points_that_it_lacks(machine, image):
    run(machine, "touch /www/index", "volumes: {/www: !Volume {name: code}}")
    volumes = "volumes: {/www: !Volume {name: code, read-only: true}, /www/pub/static: !Volume {name: static}}"
    script = "touch /www/pub/static/x /www/pub/x 2>&1; ls /www/pub/static"
    assert run(machine, script, volumes) == ["touch: /www/pub/x: Read-only file system", "x"]


def test_image_paths_are_mounted_read_only_even_from_under_a_volume(machine, image):
    (image / "data/site").mkdir()
    (image / "data/site/conf").write_text("text\n")
    options = """writable-root: true
volumes: {/data: !Volume {name: d, seed: false}, /data/a/file: !ImagePath /data/site/conf, /b: !ImagePath /data/site}"""
    script = "ls /data; cat /data/a/file /b/conf; touch /data/a/file /b/new 2>&1 | grep -c Read-only"
    assert run(machine, script, options) == ["a", "text", "text", "2"]


def test_only_root_may_symlink_an_image(machine, image):
    image.rename(machine.host_dir / "elsewhere")
    image.symlink_to(machine.host_dir / "elsewhere")
    assert run(machine, "echo runs") == ["runs"]
    os.lchown(image, 999, 999)
    with pytest.raises(AssertionError, match="is a symlink that root does not own"):
        run(machine, "echo runs")


def test_a_daemon_as_pid_1_is_adopted_and_keeps_its_anonymous_volume(machine, image):
    script = """trap 'exit 0' TERM; echo x >> /data/n; echo x >> /n
    echo pid $$ volume $(wc -l < /data/n) root $(wc -l < /n) > /proc/1/fd/1; touch /up; sleep 1000 & wait"""
    options = """pid-1: true\nwritable-root: true\nvolumes: {/data: !Volume {}}\nrestart-timeout: 0\nkill-timeout: 100
readiness: {exec: [/bin/sh, -c, 'test -e /up -a -e /proc/self/status'], interval: 0.05, timeout: 60}"""
    machine.image("shop/first", {"web": config(script, options)})
    (image / ATTRIBUTES_FILE).write_text("1777 0:0 tmp\n")
    switched = machine.switch(WEB)
    assert switched.returncode == 0 and "add `volumes: { /data: !Volume { name: data } }`" in switched.stderr
    machine.start()
    pid = machine.wait_states(web_0="ready")["shop/web.0"].pid
    machine.kill()
    machine.start()
    wait_until(lambda: f'Adopted "shop/web.0" (pid {pid})' in machine.log(), machine.describe)
    os.kill(pid, signal.SIGKILL)
    wait_until(lambda: machine.said("pid 1 volume 2 root 1"), machine.describe)
    assert machine.stop() == 0
    assert "exited with code 0" in machine.output().splitlines()[-1]
    assert machine.leftovers() == []


def test_a_config_sets_names_limits_and_secret_files_on_a_read_only_root(machine):
    secret = json.dumps(encrypt_secret(machine.default_sandbox(), "shop", b"hunter2\n"))
    machine.image("shop/first")
    options = f"""
extra-hosts: {{db: 192.0.2.1}}\ndns: [192.0.2.53]\ndns-search: [a.test, b.test]\npids-limit: 20
ulimits: {{core: 0, nofile: {{soft: 77, hard: -1}}}}
volumes: {{/run/secrets/db: !SecretFile {{content: {secret}, mode: 0o440, user: 7}}}}"""
    script = """head -1 /etc/hosts; grep -E '^(nameserver|search|domain)' /etc/resolv.conf; ulimit -Hc; ulimit -Sn
    cat $(find /sys/fs/cgroup -name pids.max) /run/secrets/db; stat -c '%a %u:%g' /run/secrets/db"""
    assert run(machine, script, options) == [
        "192.0.2.1 db", "nameserver 192.0.2.53", "search a.test b.test", "0", "77", "22", "hunter2", "440 7:0",
    ]  # fmt: skip


def test_an_executable_secret_file_runs_although_the_runtime_directory_is_noexec(machine):
    secret = json.dumps(encrypt_secret(machine.default_sandbox(), "shop", b"#!/bin/sh\necho ran\n"))
    machine.image("shop/first")
    mounts.mount("none", machine.run_dir, "none", mounts.MS_REMOUNT | mounts.MS_BIND | mounts.MS_NOEXEC)
    options = f"volumes: {{/env.sh: !SecretFile {{content: {secret}, mode: 0o555}}}}"
    assert run(machine, "/env.sh; touch /env.sh 2>&1 || true", options) == [
        "ran",
        "touch: /env.sh: Read-only file system",
    ]


def test_a_daemon_that_switches_user_and_environment_is_checked_entered_and_stopped(machine):
    web = shell(
        "grep CapPrm /proc/self/status; exec /bin/busybox env -i su app -c 'echo switched; exec sleep 1000'",
        secret_environ={"WORD": encrypt_secret(machine.default_sandbox(), "shop", b"hunter2")},
        environ={"WORD": "overridden by the secret"},
        drop_capabilities=["ALL"],
        add_capabilities=["setuid", "CAP_SETGID"],
        readiness={"exec": ["/bin/sh", "-c", "test $WORD = hunter2"], "with-secrets": True, "timeout": 60},
        kill_timeout=100,
    )
    (machine.image("shop/first", {"web": web}) / "etc/passwd").write_text("app:x:999:999::/:/bin/sh\n")
    machine.processes(WEB)
    machine.start()
    machine.wait_states(web_0="ready")
    wait_until(lambda: machine.said("switched"), machine.describe)
    assert machine.said("CapPrm:\t00000000000000c0")
    entered = machine.run("lithos_cmd", "--master", machine.config, "--in", "shop/web.0", "sh", "-c", "echo $WORD")
    assert entered.stdout == "hunter2\n"
    script = "id -u; id -g; grep CapEff /proc/self/status"
    as_app = machine.run(
        "lithos_cmd", "--master", machine.config, "--user=app", "--in", "shop/web.0", "sh", "-c", script
    )
    assert as_app.stdout.split() == ["999", "999", "CapEff:", "0" * 16], as_app.stderr
    assert machine.stop() == 0 and "killed by signal SIGTERM" in machine.output()


def test_checks_exec_and_commands_can_open_their_pipes_by_name(machine, image):
    script = "cat /dev/stdin > /dev/stdout && echo error > /dev/stderr"
    web = shell("sleep 1000", user_id=9, readiness={"exec": ["/bin/sh", "-c", script], "timeout": 60})
    machine.image("shop/first", {"web": web, "job": config(script, "interactive: true")})
    machine.processes(WEB | {"job": {"kind": "Command", "image": "first", "config": "/config/job.yaml"}})
    machine.start()
    machine.wait_states(web_0="ready")
    for words in (["--in", "shop/web.0", "sh", "-c", script], ["shop", "job"]):
        done = machine.run("lithos_cmd", "--master", machine.config, *words, input="text")
        assert (done.stdout, done.stderr) == ("text", "error\n")


def test_a_command_can_open_its_terminal_by_name_and_leaves_it_unchanged(machine, image):
    script = "echo text > /dev/stdout && ! chmod 666 /dev/console"
    machine.image("shop/first", {"job": config(script, "interactive: true")})
    machine.processes({"job": {"kind": "Command", "image": "first", "config": "/config/job.yaml"}})
    master, slave = os.openpty()
    with closing_fd(master), closing_fd(slave):
        before = os.fstat(slave)
        command = ["setsid", "--ctty", "--wait", BIN / "lithos_cmd", "--master", machine.config, "shop", "job"]
        subprocess.run(command, stdin=slave, stdout=slave, stderr=slave, check=True, timeout=PATIENCE_S)
        assert (os.fstat(slave).st_mode, os.fstat(slave).st_gid) == (before.st_mode, before.st_gid)


def test_a_role_cannot_use_another_roles_secrets(machine):
    secret = encrypt_secret(machine.default_sandbox(), "shop", b"hunter2")
    for role in ("shop", "sho"):
        web = shell("echo $PASSWORD; sleep 1000", **{"secret-environ": {"PASSWORD": secret}})
        machine.image(f"{role}/first", {"web": web})
        machine.processes(WEB, role)
    machine.start()
    reason = "secret `PASSWORD`: it was not encrypted for role `sho`"
    wait_until(lambda: machine.said("hunter2") and reason in machine.error("sho/web.0"), machine.describe)
    refused = machine.switch(WEB, "sho")
    assert refused.returncode == 1 and reason in refused.stderr
    assert "hunter2" not in machine.output("sho") + machine.log() + refused.stderr


def test_sandboxes_get_distinct_stable_ranges(tmp_path):
    pool = Span(65_536, 5 * 65_536 - 1)
    first = {name: allocate_range(tmp_path, pool, name) for name in "abcd"}
    assert sorted(first.values()) == [65_536 * n for n in (1, 2, 3, 4)]
    assert {name: allocate_range(tmp_path, pool, name) for name in "dcba"} == first
    with pytest.raises(StartRefused, match="all 4 ranges"):
        allocate_range(tmp_path, pool, "e")


@pytest.mark.parametrize("renames", range(4))
def test_interrupted_seeding_of_a_shared_empty_volume_is_finished(tmp_path, monkeypatch, renames):
    place, rename, allowed = (
        HostPath(base=str(tmp_path / "volumes"), beneath="static"),
        Path.rename,
        iter(range(renames)),
    )
    for name in "abc":
        (tmp_path / "seed" / name).mkdir(parents=True)
    data_volumes.ensure_volume(place, None, 0)
    inode = os.stat(place.path).st_ino

    def failing_rename(path, target):
        if next(allowed, None) is None:
            raise InterruptedError
        rename(path, target)

    monkeypatch.setattr(data_volumes, "sync_file_system", data_volumes.sync_directory)  # not other tests' writes
    with closing_fd(os.open(tmp_path / "seed", os.O_DIRECTORY)) as seed:
        with monkeypatch.context() as patched, pytest.raises(InterruptedError):
            patched.setattr(Path, "rename", failing_rename)
            data_volumes.ensure_volume(place, seed, 0)
        data_volumes.ensure_volume(place, seed, 0)
    assert (sorted(os.listdir(place.path)), os.stat(place.path).st_ino) == (["a", "b", "c"], inode)


def test_a_hidden_file_shows_the_one_that_it_covers_in_a_lower_layer(machine, image):
    base, middle = (machine.image(f"shop/{name}") for name in ("base", "middle"))
    for name in ("job", "deleted"):
        (base / f"config/{name}.yaml").write_text("the image's own\n")
    (base / ATTRIBUTES_FILE).write_text("640 5:6 config/job.yaml\n")
    (middle / LAYER_FILE).write_bytes(bytes(LayerFile(("base",), frozenset([b"config/deleted.yaml"]))))
    (image / LAYER_FILE).write_bytes(bytes(LayerFile(("base", "middle"))))
    script = "ls /config; stat -c '%a %u:%g' /config/job.yaml; cat /config/job.yaml"
    hidden = "hidden-files: [/config/job.yaml, /config/deleted.yaml]"
    assert run(machine, script, hidden) == ["job.yaml", "640 5:6", "the image's own"]


def test_discarded_output_reaches_an_attached_user_but_no_log(machine, image):
    assert run(machine, "echo $((6 * 7))00", "discard-output: true") == ["4200"]
    assert "Starting" in machine.output() and not machine.said("4200")
