"""Builds and commands do not depend on the user's umask, file system, git setup or editor."""

import contextlib
import os
import signal
import subprocess
import tarfile
import zipfile

import pytest

from manor.host.kernel.process import descendants
from manor.vagga.errors import SetupError
from manor.vagga.inputs import archives
from manor.vagga.run.environ_file import parse_environ_file
from tests.vagga.projects import copy_programs, processes_in
from tests.waiting import wait_until

pytestmark = pytest.mark.system


def git(directory, *words):
    subprocess.run(["git", "-c", "user.name=t", "-c", "user.email=t@t", *words], cwd=directory, check=True)


def test_umask_volumes_proxies_and_a_windows_env_file(tiny):
    project = tiny(
        steps="- !Sh 'mkdir -m 700 /db; chown 1:2 /db; echo $https_proxy > /proxy'",
        options="environ-file: /work/env",
        rest="""\
        commands:
          go: !Command
            container: tiny
            user-id: 1
            write-mode: transient-overlay
            volumes: { /db: !Snapshot , /zero: !BindRW /volumes/zero, /one: !BindRO /volumes/one, /c: !CacheDir c }
            run: |
              set -e; touch /db/new; ls /c; stat -c %a:%u:%g /db; head -c3 /zero | wc -c; cat /one /proxy
              echo "$A.$B.$NO_PROXY"
        """,
    )
    project.settings = f"{{ external-volumes: {{ zero: /dev/zero, one: {project.write('one', 'file ')} }} }}"
    (project.root / "env").write_text('A=é\r\nexport B="b"\r\n', encoding="utf-16")
    project.before = ["sh", "-c", 'umask 077; exec "$@"', "sh"]
    output = project.out("go", environ={"HTTPS_PROXY": "proxy.invalid:3128", "no_proxy": "a:1"})
    assert output == "700:1:2\n3\nfile http://proxy.invalid:3128\né.b.a:1\n"


@pytest.mark.parametrize("line", ["hunter2", "=hunter2", "KEY: hunter2", "KEY=\0hunter2"])
def test_an_env_file_error_does_not_quote_the_line(line):
    with pytest.raises(SetupError, match=r"^/e:2:") as caught:
        parse_environ_file(f"A=1\r\n{line}\r\n", "/e")
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize("mount", ["-t tmpfs -o noexec", "-t overlay -o lowerdir=l,upperdir=u,workdir=w"])
def test_an_unsuitable_file_system_names_the_remedy(tiny, mount):
    project = tiny()
    project.before = ["unshare", "-m", "sh", "-ec", f'mkdir l u w .vagga; mount {mount} x .vagga; exec "$@"', "sh"]
    error = project.run("_run", "tiny", "true").stderr.decode().splitlines()[-1]
    assert f"the file system of {project.root}/.vagga" in error and "`storage-dir`" in error


def test_the_real_cause_is_named_when_a_program_cannot_run(tiny):
    project = tiny(containers="broken: { setup: [!Container tiny, !Sh ./crlf] }")
    project.write("crlf", "#!/bin/sh\r\ntrue\r\n", mode=0o755)
    project.write("script", "#!/usr/bin/ruby\n", mode=0o755)
    project.write("elf", "", mode=0o755).write_bytes(
        (project.root / "tiny/bin/true").read_bytes().replace(b"/ld-linux", b"/ld-other")
    )
    for words, status, cause in (
        (["_build", "broken"], 121, "`./crlf` has Windows (CRLF) line endings"),
        (["_run", "tiny", "./script"], 124, "needs the interpreter `/usr/bin/ruby`"),
        (["_run", "-W", "tiny", "sh", "-c", "true && ./elf"], 127, "`./elf` needs the dynamic loader"),
    ):
        result = project.run(*words)
        assert result.returncode == status and cause in result.stderr.decode()


def test_a_zip_file_made_on_windows(tmp_path):
    with zipfile.ZipFile(tmp_path / "a.zip", "w") as archive:
        for name in ("top\\empty\\", "top\\sub\\file"):
            archive.writestr(entry := zipfile.ZipInfo(name, (1980, 0, 0, 0, 0, 0)), "")
            entry.create_system, entry.external_attr = 0, 0x20
    archives.unpack(tmp_path / "a.zip", tmp_path, subdir="top")
    assert [(tmp_path / name).stat().st_mode for name in ("empty", "sub/file")] == [0o40755, 0o100644]


def test_sparse_files_stay_sparse(project):
    os.truncate(project.write("big", "start"), 16 << 20)
    subprocess.run(["tar", "--sparse", "-cf", "a.tar", "big"], cwd=project.root, check=True)
    project.config("""\
        containers:
          a:
            setup: [!Tar { url: ./a.tar }, !Copy { source: /work/big, path: /c }, !Download { url: ./big, path: /d }]
          b: { setup: [!Build { container: a, source: /c, path: /e }] }
    """)
    project.out("_build", "a", "b")
    for file in (*(project.image("a") / name for name in ("big", "c", "d")), project.image("b") / "e"):
        assert file.stat().st_blocks * 512 < 8 << 20 and file.read_bytes() == (project.root / "big").read_bytes()


def test_git_works_in_a_worktree_and_its_pointer_is_not_copied(project, tiny):
    git(project.home, "init", "-q")
    git(project.home, "commit", "-qm", "subject", "--allow-empty")
    git(project.home, "worktree", "add", "-q", project.root)
    tiny(steps="- !Sh git log --format=%s > /log\n- !Copy { source: /work, path: /app, rules: [/, '!/tiny'] }")
    copy_programs(project.root / "tiny", ["git"])
    assert (
        project.out("_run", "tiny", "sh", "-c", "cat /log; git log --format=%s; ls -A /app")
        == "subject\nsubject\nvagga.yaml\n"
    )
    (project.home / ".git/worktrees/project/gitdir").write_text("/another/project/.git\n")
    assert project.out("_run", "tiny", "ls", "/run") == "shm\n"


def test_git_uses_the_configured_ssh_command_and_ignores_the_callers_repository(project):
    project.write("repo/file", "line\n")
    for words in (["init", "-q"], ["add", "."], ["commit", "-qm", "x"]):
        git(project.root / "repo", *words)
    ssh = project.write("my-ssh", '#!/bin/sh\n[ "$1" = -G ] || exec sh -c "$(eval echo \\$$#)"\n', mode=0o755)
    (project.home / ".gitconfig").write_text(f"[core]\nsshCommand = {ssh}\nautocrlf = true\n")
    project.settings = "{}"
    project.config(
        f"containers: {{ c: {{ setup: [!Git {{ url: 'me@host.invalid:{project.root}/repo', path: /r }}] }} }}"
    )
    project.out("_build", "c", environ={"GIT_DIR": f"{project.home}/mine"})
    assert (project.image("c") / "r/file").read_bytes() == b"line\n" and not (project.home / "mine").exists()


@pytest.mark.slow
def test_equal_files_from_a_changed_step_give_no_warning_and_pass_on_the_new_state(tiny):
    for value, step in (("1", "true"), ("1", "true;"), ("2", "true;")):
        child = "child: { setup: [!Container tiny, !Sh 'echo $V > /v'] }"
        project = tiny(steps=f"- !Sh '{step}'\n- !Env {{ V: '{value}' }}", containers=child)
        assert b"warning" not in project.run("_build", "child").stderr
        assert (project.image("child") / "v").read_text() == f"{value}\n"


def test_clean_unused_removes_what_a_killed_build_left(tiny):
    project = tiny(steps="- !Sh 'touch /work/started; sleep 300'")
    project.settings = "{}"
    with project.start("_build", "tiny") as build:
        wait_until((project.root / "started").exists)
        for pid in descendants(build.pid):  # its forks die a moment after it, which can be enough to clean up
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                if os.path.samefile(f"/proc/{pid}/exe", f"/proc/{build.pid}/exe"):
                    os.kill(pid, signal.SIGSTOP)
        build.kill()
    wait_until(lambda: not processes_in(project.root))
    layers = project.root / ".vagga/.layers"
    assert len(os.listdir(layers)) == 3
    wait_until(
        lambda: "removed" in project.out("_clean", "--unused") and not os.listdir(layers) + project.roots, within_s=50
    )


def test_an_oci_archive_is_the_same_for_every_user(project, users_project):
    for place in (project, users_project):
        place.config("containers: { c: { setup: [!Text { /a: b }] } }")
        place.out("_pack_image", "--format", "oci-archive", "-f", "c.tar", "c")
    assert (project.root / "c.tar").read_bytes() == (users_project.root / "c.tar").read_bytes()
    with tarfile.open(project.root / "c.tar") as archive:
        assert "./index.json" in archive.getnames()


def test_the_ubuntu_mirror_and_keyring_reach_every_source(project):
    keyring = "/usr/share/keyrings/ubuntu-archive-keyring.gpg"
    stanza = "Types: deb\nURIs: {}\nSuites: noble\nSigned-By: " + keyring + "\n\n"
    project.write("base/etc/os-release", "ID=ubuntu\nVERSION_CODENAME=noble\n")
    official = "".join(stanza.format(f"http://{name}.ubuntu.com/ubuntu/") for name in ("archive", "security"))
    project.write("base/etc/apt/sources.list.d/ubuntu.sources", official)
    project.settings = "{ ubuntu-mirror: 'http://mirror.invalid/u' }"
    project.config("containers: { c: { setup: [!Copy { source: /work/base, path: / }, !Repo universe] } }")
    project.out("_build", "c")
    assert [file.read_text() for file in sorted((project.image("c") / "etc/apt/sources.list.d").iterdir())] == [
        stanza.format("http://mirror.invalid/u") * 2,
        f"deb [signed-by={keyring}] http://mirror.invalid/u noble universe\n",
    ]
