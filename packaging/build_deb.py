"""The same as `manor package`, for scripts that call this file."""

import sys

from manor.cli.nodes.build_package import main

sys.exit(main())
