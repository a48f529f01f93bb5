"""A login whose /usr/lib/manor is a directory that looks like some release's, and runs this checkout's code."""

import sys

from manor.features import Feature
from manor.model.protocol import PROTOCOL
from manor.provision.remote import THIS_MACHINE, Remote

# Logs the module, and gives it the lithos config of this directory.
PYTHON = """#!{python}
import pathlib, runpy, sys
from manor.lithos import process_config
process_config.DEFAULT_MASTER_CONFIG = pathlib.Path("{home}/master.yaml")
del sys.argv[:2]
with open("{home}/started", "a") as log:
    print(sys.argv[0], file=log)
runpy.run_module(sys.argv[0], run_name="__main__")
"""


def installed_node(home, modules=None):
    """`modules` are the files of a release that lists no features."""
    (home / "bin").mkdir(parents=True)
    (home / "bin/python3").write_text(PYTHON.format(python=sys.executable, home=home))
    (home / "bin/python3").chmod(0o755)
    if modules is None:
        (home / "protocol").write_text(f"{PROTOCOL}\n")
        (home / "features").write_text("\n".join(Feature))
    for module in modules or ():
        file = home / "lib/python3.11/site-packages/manor" / module
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()

    class Node(Remote):
        def _shell(self, script, options=()):
            return ["sh", "-c", script.replace("/usr/lib/manor", str(home)).replace("echo sudo -n", "true")]

    return Node(THIS_MACHINE)
