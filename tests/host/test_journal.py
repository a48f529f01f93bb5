"""The journal reads a line's priority from its prefix."""

import subprocess
import sys

PROGRAM = """
from manor.host.journal import log, log_to_journal, logging_errors
log_to_journal()
log.debug("hidden")
log.info("saved")
log.warning("%s is not backed up", "shop/data")
with logging_errors("upload"):
    raise OSError("refused\\n100% full")
"""


def test_each_line_has_the_priority_of_its_level():
    stderr = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True).stderr
    assert stderr == "<6>saved\n<4>shop/data is not backed up\n<3>upload: refused\n<3>100% full\n"
