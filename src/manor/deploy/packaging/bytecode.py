"""Compile the package's Python files, without the docstrings that every daemon would hold in memory.

`python -OO` would also drop assertions, and the docstrings of classes, which the OpenAPI document quotes.
`-X no_debug_ranges` also leaves out the columns of tracebacks.

Only the target's version of Python can do it. If the building computer lacks that, the node runs
`python -m manor.deploy.packaging.bytecode DIRECTORY`. Without a directory, it compiles what it gets on standard input.
"""

from __future__ import annotations

import ast
import marshal
import pickle
import re
import struct
import sys
import warnings
from importlib.util import MAGIC_NUMBER
from pathlib import Path
from typing import Final

from manor.host.kernel.files import write_whole

# Other libraries may need their docstrings, as parser generators do.
_WITHOUT_DOCSTRINGS: Final = re.compile(r"/site-packages/(manor|aiohttp|attr|jinja2|msgspec|nacl)/")
# numpy makes assertions about its docstrings, so it is compiled as by `python -OO`.
_OPTIMIZED: Final = "/site-packages/numpy/"


def is_module(path: str) -> bool:
    return path.endswith(".py") and "/manor/share/" not in path


def bytecode_path(path: str) -> str:
    directory, _, module = path.removesuffix(".py").rpartition("/")
    return f"{directory}/__pycache__/{module}.{sys.implementation.cache_tag}.pyc"


def compile_module(path: str, source: bytes, mtime: int) -> bytes:
    """Return the .pyc file (PEP 552) of a module that is installed at `path`."""
    with warnings.catch_warnings(action="ignore"):
        module: bytes | ast.Module = source
        if _WITHOUT_DOCSTRINGS.search(path):
            module = ast.parse(source, path)
            _remove_docstrings(module)
        code = compile(module, path, "exec", dont_inherit=True, optimize=2 if _OPTIMIZED in path else 0)
    return MAGIC_NUMBER + struct.pack("<III", 0, mtime, len(source)) + marshal.dumps(code)


def _remove_docstrings(scope: ast.Module | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef) -> None:
    """Remove the docstrings of a module and its functions. One that is a whole body stays."""
    match scope.body:
        case [ast.Expr(ast.Constant(str())), _, *_] if not isinstance(scope, ast.ClassDef):
            del scope.body[0]
    for statement in scope.body:
        if isinstance(statement, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            _remove_docstrings(statement)


def compile_directory(directory: Path) -> None:
    """Compile every module again, because all versions of a dependency's files have the same modification time."""
    for file in directory.rglob("*.py"):
        if is_module(str(file)):
            compiled = Path(bytecode_path(str(file)))
            compiled.parent.mkdir(exist_ok=True)
            write_whole(compiled, compile_module(str(file), file.read_bytes(), int(file.stat().st_mtime)))


def _compile_input() -> None:
    sources, mtime = pickle.load(sys.stdin.buffer)
    compiled = {bytecode_path(name): compile_module(f"/{name}", source, mtime) for name, source in sources.items()}
    pickle.dump(compiled, sys.stdout.buffer)


if __name__ == "__main__":
    if len(sys.argv) > 1:
        compile_directory(Path(sys.argv[1]))
    else:
        _compile_input()
