"""Released names of `manor.compose` that manor no longer uses."""

from __future__ import annotations

from typing import Final

from manor.vagga.image_store.runtime_config import Healthcheck

CHECK_INTERVAL_MAX_S: Final = Healthcheck().start_interval_s
