"""`make test-future` sets MANOR_FUTURE_CLIENT to the `manor` that it has installed on the newest Python."""

import os

collect_ignore_glob = [] if os.environ.get("MANOR_FUTURE_CLIENT") else ["test_*"]
