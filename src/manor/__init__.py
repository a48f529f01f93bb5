"""manor: build, run, monitor and schedule services on machines you own.

Four tools, each useful alone: vagga builds images, lithos supervises containers, cantal collects metrics, verwalter
schedules. `docs/internals/architecture.md` describes the packages.

This module runs at every start of vagga, so it imports only what the interpreter has loaded already.
"""

import sys

if sys.platform == "win32":
    sys.exit("manor does not run on Windows itself; run `wsl --install`, and install manor in WSL")

import posix

VERSION = "2.0.0"

if sys.platform != "linux":
    from manor.host.kernel.platforms import exit_if_linux_only

    exit_if_linux_only(sys.argv)
elif not vars(posix).keys() >= {"memfd_create", "pidfd_open", "P_PIDFD"}:
    from manor.host.kernel.polyfills import install

    install()
