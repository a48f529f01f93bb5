import pkgutil

from manor.compatibility import tables
from manor.compatibility.changes import changes_of

TABLES = [changes_of(module.name) for module in pkgutil.iter_modules(tables.__path__)]
