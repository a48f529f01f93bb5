"""The rsyslog configuration in the manual keeps forwarding after log rotation."""

import re
import socket
import subprocess

import pytest

from manor.lithos.instance.log_rotation import rotate_open
from tests.docs.pages import DOCS
from tests.lithos.desired_state import limits

pytestmark = pytest.mark.system


def test_lines_written_after_a_rotation_are_forwarded(tmp_path):
    log = tmp_path / "output/shop/web.0.log"
    log.parent.mkdir(parents=True)
    log.write_text("filler line\n" * 6000 + "before\n")
    config = re.search(r"(?s)```text\n(module.*?)```", (DOCS / "servers/monitoring.md").read_text())[1]
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(60)
        config, replaced = re.subn(
            r'target="\S+" port="\d+"', f'target="127.0.0.1" port="{server.getsockname()[1]}"', config
        )
        assert replaced == 1
        config = f'global(workDirectory="{tmp_path}")\n' + config.replace("/var/log/lithos", str(tmp_path))
        (tmp_path / "rsyslog.conf").write_text(config)
        with subprocess.Popen(["/usr/sbin/rsyslogd", "-n", "-iNONE", "-f", tmp_path / "rsyslog.conf"]) as rsyslog:
            try:
                with server.accept()[0] as connection, connection.makefile() as lines:
                    connection.settimeout(60)
                    assert any(line.endswith("before\n") for line in lines)
                    assert rotate_open(log, limits(output_size=65_536), lambda: True, lambda: None)
                    with log.open("a") as file:
                        file.write("after\n")
                    assert any(line.endswith("after\n") for line in lines)
            finally:
                rsyslog.kill()
