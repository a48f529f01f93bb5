"""The same as `manor package`, for scripts that call this file."""

import sys

from manor.cli.build_package import main

sys.exit(main())
