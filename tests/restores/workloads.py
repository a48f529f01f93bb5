"""Choose the next operation on the database or the uploads. No I/O.

Each function takes the volume's state and a number that was never used. It returns a command, and its steps for
`Ledger.send`. Both states stay small.
"""

from tests.restores.oracle import SETTING

DIRECTORY = "directory"  # its value in a state; that of a file is its mode and content
# Changes stay in one top directory for a while. Otherwise every path would have changed again after any moment.
AREAS = tuple("abcdefgh")
_OPERATIONS_IN_AREA = 8
_ENTRIES_IN_AREA = 8
_ROWS, _TABLES = 20, 3
_NEW_MODE = 0o644
_MODES = (0o600, 0o640, 0o644, 0o755)
_DATABASE_MIX = {"insert": 45, "update": 15, "delete": 25, "ddl": 10, "work_mem": 1, "pg_hba": 1}
_DATABASE_MIX |= {"checkpoint": 0.3, "select pg_switch_wal()": 0.2}
_FILES_MIX = {"upload": 6, "overwrite": 2, "copy": 2, "rename": 3, "chmod": 2, "mkdir": 2, "delete": 1}


def change_database(rng, state, number):
    rows, tables = ([name.split()[1] for name in sorted(state) if name.startswith(kind)] for kind in ("row ", "table "))
    (kind,) = rng.choices(list(_DATABASE_MIX), _DATABASE_MIX.values())
    if kind == "work_mem":
        return f"alter system set work_mem = {4096 + number}", [{f"{SETTING}work_mem": str(4096 + number)}]
    if kind == "pg_hba":
        edit = f'busybox sed -i -e "1i local all user_{number} reject" -e /user_/d pg_hba.conf'
        return f"copy (select where false) to program '{edit}'", [{f"{SETTING}pg_hba": f"user_{number}"}]
    if kind in ("checkpoint", "select pg_switch_wal()"):  # together they let PostgreSQL delete a segment
        return kind, [{}]
    if kind == "ddl":
        created = {f"table t{number}": str(number)}
        if len(tables) < _TABLES:
            return f"create table t{number} as select {number}", [created]
        old = rng.choice(tables)
        if rng.random() < 0.5:
            return f"drop table {old}", [{f"table {old}": None}]
        renamed = {f"table {old}": None, f"table t{number}": state[f"table {old}"]}
        return f"alter table {old} rename to t{number}", [renamed]
    if not rows or (kind == "insert" and len(rows) < _ROWS):
        return f"insert into orders values ({number}, 0)", [{f"row {number}": "0"}]
    row = rng.choice(rows)
    if kind == "update":
        return f"update orders set amount = {number} where id = {row}", [{f"row {row}": str(number)}]
    return f"delete from orders where id = {row}", [{f"row {row}": None}]


def change_files(rng, state, number):
    area = AREAS[number // _OPERATIONS_IN_AREA % len(AREAS)]
    entries = [path for path in sorted(state) if path.startswith(f"{area}/")]
    files = [path for path in entries if state[path] != DIRECTORY]
    directories = [path for path in entries if state[path] == DIRECTORY]
    name = rng.choice(["n", "n", "caf\N{LATIN SMALL LETTER E WITH ACUTE}"]) + str(number)
    new = f"{rng.choice([area, *directories])}/{name}"
    (kind,) = rng.choices(list(_FILES_MIX), _FILES_MIX.values())
    if len(entries) >= _ENTRIES_IN_AREA and kind in ("upload", "mkdir", "copy"):
        kind = "delete"
    if kind == "mkdir":
        return f"busybox mkdir {area}/{name}", [{f"{area}/{name}": DIRECTORY}]
    if kind == "delete" and entries:
        path = _tree(state, rng.choice(entries))[-1]  # a file, or an empty directory
        return f"busybox rm -r {path}", [{path: None}]
    if kind == "upload" or not files:
        return f"echo {number} > {new}", [{new: (_NEW_MODE, "")}, {new: (_NEW_MODE, f"{number}\n")}]
    if kind == "rename" and directories and rng.random() < 0.4:
        return _rename(state, rng.choice(directories), f"{area}/{name}")
    path = rng.choice(files)
    mode, content = state[path]
    if kind == "overwrite":
        return f"echo {number} > {path}", [{path: (mode, "")}, {path: (mode, f"{number}\n")}]
    if kind == "chmod":
        mode = rng.choice([other for other in _MODES if other != mode])
        return f"busybox chmod {mode:o} {path}", [{path: (mode, content)}]
    target = rng.choice([new, *(other for other in files if state[other] != state[path])])
    if kind == "rename":
        return _rename(state, path, target)
    # busybox deletes the target, and creates it with the mode of the source.
    return f"busybox cp -p {path} {target}", [{target: None}, {target: (mode, "")}, {target: (mode, content)}]


def _tree(state, top):
    return [path for path in sorted(state) if path == top or path.startswith(f"{top}/")]


def _rename(state, old, new):
    paths = _tree(state, old)
    return f"busybox mv {old} {new}", [dict.fromkeys(paths) | {new + path[len(old) :]: state[path] for path in paths}]
