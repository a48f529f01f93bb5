"""The cause of a real program's failure is shown, whatever else it prints."""

import io
import os
import subprocess
import tarfile

import pytest

from manor.config.program_errors import first_errors, last_errors
from manor.data.backup.loader import first_error
from manor.deploy.provision.remote import THIS_MACHINE, Remote, RemoteFailed
from manor.host.shell import shell_script
from manor.image_delivery import rsync
from manor.vagga.errors import PreparationError
from manor.vagga.inputs.downloads import run_host


def errors_of(*command, **options):
    result = subprocess.run(command, capture_output=True, env=os.environ | {"LC_ALL": "C"}, **options)
    assert result.returncode != 0
    return result.stderr


@pytest.mark.parametrize("choose", [first_errors, last_errors])
def test_tars_warnings_and_summary_are_left_out(tmp_path, choose):
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as writer:
        for name in ("file", "file/below"):
            member = tarfile.TarInfo(name)
            member.pax_headers = {"LIBARCHIVE.xattr.com.apple.provenance": "AQ"}
            writer.addfile(member)
    errors = errors_of("tar", "-xf-", "-C", tmp_path, input=archive.getvalue())
    assert choose(errors) == "tar: file/below: Cannot open: Not a directory"


@pytest.mark.system
def test_a_remote_error_keeps_its_cause_after_a_long_path(tmp_path):
    missing = tmp_path / ("a" * 200) / ("b" * 200)
    with pytest.raises(RemoteFailed, match=r"….* No such file or directory \(2\) \(exit status 23\)$"):
        Remote(THIS_MACHINE).run('LC_ALL=C rsync "$1" "$2"', str(missing), str(tmp_path))


def test_a_warning_is_shown_if_there_is_nothing_else():
    assert last_errors("warning: low \x1bdisk\n\n") == r"warning: low \x1bdisk"


def test_data_that_quotes_a_harmless_error_does_not_hide_a_failed_load():
    harmless = 'role "app" already exists'
    assert first_error([f"ERROR:  {harmless}"]) is None
    assert "invalid input" in first_error([f'ERROR:  invalid input syntax for type integer: "{harmless}"'])


@pytest.mark.parametrize(
    ("log", "cause"),
    [
        (
            "dpkg: error processing archive a.deb (--unpack):\n No space left\nE: Sub-process returned an error\n",
            "dpkg: error processing archive a.deb (--unpack): No space left",
        ),
        ("W: old key\nE: Failed to fetch a.deb\nE: Unable to fetch some archives\n", "E: Failed to fetch a.deb"),
        ("Reading\nKilled\n", "Killed"),
    ],
)
def test_a_failed_installation_names_its_first_error(tmp_path, monkeypatch, log, cause):
    (tmp_path / "apt-get").write_text("#!/bin/sh\ncat\nexit 100\n")
    (tmp_path / "apt-get").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    script = shell_script("apt_install").replace("/var/cache/manor-setup", str(tmp_path))
    assert errors_of("sh", "-euc", script, input=log, text=True) == f"{cause}; see {tmp_path}/install.log\n"


def test_skopeos_warnings_are_left_out():
    log = 'time="now" level=warning msg="Failed, retrying"\ntime="now" level=fatal msg="manifest unknown"'
    with pytest.raises(PreparationError, match=r"failed: manifest unknown$"):
        run_host("sh", ["-c", 'echo "$0" >&2; exit 1', log])


@pytest.mark.system
def test_rsync_may_print_more_errors_than_a_pipe_holds(tmp_path):
    missing = [str(tmp_path / f"{number:0100}") for number in range(1000)]
    with pytest.raises(rsync.RsyncFailed, match="No such file"):
        rsync.run(["rsync", *missing, str(tmp_path)], on_percent=print)
