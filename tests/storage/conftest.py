"""`make test-storage` sets MANOR_STORAGE. Without it, only one failover runs on real nodes."""

import os

collect_ignore_glob = [] if os.environ.get("MANOR_STORAGE") else ["nightly/*"]
