"""The engine for `main.py`. Its modules are imported from an in-memory snapshot of the scheduler's directory."""

from __future__ import annotations

import contextlib
import importlib.abc
import importlib.machinery
import importlib.util
import random
import sys
import traceback
from collections.abc import Sequence
from types import ModuleType
from typing import Any

from manor.model.schedule import hash_of
from manor.verwalter.scheduler.engines import Log, Result, Run, SchedulerFailed, SchedulerLoadFailed, Sources, checked


class _FromMemory(importlib.abc.MetaPathFinder, importlib.abc.InspectLoader):
    """Finds `a.b` in `a/b.py` or `a/b/__init__.py`, before anything that is installed."""

    def __init__(self, sources: Sources) -> None:
        self._sources = sources

    def find_spec(
        self, name: str, _path: Sequence[str] | None, _target: ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        file = self._file(name)
        if file is None:
            return None
        spec = importlib.util.spec_from_loader(name, self, is_package=file.endswith("__init__.py"))
        if spec is not None:
            spec.origin, spec.has_location = f"{self._sources.directory}/{file}", True
        return spec

    def get_source(self, name: str) -> str:
        file = self._file(name)
        assert file is not None
        return importlib.util.decode_source(self._sources.files[file])

    def get_code(self, name: str) -> Any:
        return compile(self.get_source(name), f"{self._sources.directory}/{self._file(name)}", "exec")

    def is_package(self, name: str) -> bool:
        return (self._file(name) or "").endswith("__init__.py")

    def _file(self, name: str) -> str | None:
        path = name.replace(".", "/")
        return next((file for file in (f"{path}.py", f"{path}/__init__.py") if file in self._sources.files), None)


def load(sources: Sources) -> Run:
    sys.modules.pop("main", None)
    sys.meta_path.insert(0, _FromMemory(sources))
    random.seed(0)  # random numbers drawn while loading are the same on every node
    try:
        scheduler = getattr(importlib.import_module("main"), "scheduler", None)
    except BaseException as error:  # user code may raise anything
        raise SchedulerLoadFailed(f"cannot load {_format_error(error, sources)}") from error
    if not callable(scheduler):
        raise SchedulerLoadFailed(f"cannot load {sources.directory}/main.py: it defines no function `scheduler(input)`")

    def run(document: dict[str, Any], _explain: bool) -> Result:
        log = Log()
        random.seed(hash_of(document))
        try:
            with contextlib.redirect_stdout(log):  # as much of a file as `print` needs
                returned = scheduler(document)
        except MemoryError:
            raise
        except BaseException as error:
            raise SchedulerFailed(f"scheduler raised {_format_error(error, sources)}", str(log)) from error
        schedule, returned_log, answers = (
            (*returned, None, None)[:3] if isinstance(returned, tuple) else (returned, None, None)
        )
        return checked(schedule, f"{log}{returned_log or ''}", answers)

    return run


def _format_error(error: BaseException, sources: Sources) -> str:
    """Format an error as `scheduler/v1/main.py:12: KeyError: 'site'`, followed by its traceback."""
    frames = [
        frame for frame in traceback.extract_tb(error.__traceback__) if frame.filename.startswith(sources.directory)
    ]
    place = f"{frames[-1].filename}:{frames[-1].lineno}: " if frames else f"{sources.directory}/main.py: "
    if isinstance(error, SyntaxError):
        place = f"{error.filename}:{error.lineno}:{error.offset}: "
    lines = "".join(traceback.format_list(frames[:-1])).rstrip()
    return f"{place}{type(error).__name__}: {error}" + (f"\n{lines}" if lines else "")
