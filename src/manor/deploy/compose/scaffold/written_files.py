"""Find the files that an application writes, and keep them in volumes: a deployment deletes all others."""

from __future__ import annotations

import posixpath
import shlex
from pathlib import Path
from typing import Final

from manor.deploy.compose.git_files import tracked_files
from manor.deploy.compose.scaffold.application import DATA, MOVE_TO_DATA, Application, search
from manor.deploy.compose.scaffold.databases import has_database_driver

# Only a literal that is used as it stands is certain to be relative to the working directory.
_RELATIVE: Final = r"(?:\./)?(?P<path>\w[\w.-]*(?:/\w[\w.-]*)*)"
_DEFAULT_OF_VARIABLE: Final = r"""(?:process\.env\.\w+ *(?:\|\||\?\?) *|os\.(?:environ\.get|getenv)\(["']\w+["'], *)?"""
_LITERAL: Final = rf"""{_DEFAULT_OF_VARIABLE}(?:Path\()?["'`]{_RELATIVE}/?["'`](?= *(?:[,;)}}#]|//|$))"""
_UPLOAD_SETTING: Final = rf"""(?i:uploads?_?(?:dir(?:ectory)?|folder|path|root))["'\]]* *(?:: *\w+ *)?:?= *{_LITERAL}"""
_MULTER_DIRECTORY: Final = rf"\b(?:dest: *|destination\b(?:: *|[^;]{{0,200}}?\(null, *)){_LITERAL}"
_SQLITE_FILE: Final = (
    rf"""(?:\bDatabase(?:Sync)?\(|sqlite3?\.(?:connect|Open)\(|\.Open\("sqlite3?", *)\s*["'`]{_RELATIVE}["'`]"""
)
_SQLITE_URL: Final = rf"""(?:= *|create_(?:async_)?engine\(\s*)["']sqlite(?:\+\w+)?:///{_RELATIVE}["']"""
_UPLOAD: Final = (
    r"\b(?:request\.files|UploadFile|diskStorage|formidable|busboy|express-fileupload|FormFile|SaveUploadedFile)\b"
    r"|\bmulter\([^)]*\bdest\b|\bmodels\.(?:File|Image)Field\("
)
_WRITE: Final = (
    r"\b(?:(?:write|append)File(?:Sync)?|createWriteStream|write_text|write_bytes|shelve\.open|TinyDB)\(|\b(?:low|ne)db\b"
    r"""|\bos\.(?:Create|WriteFile|OpenFile)\(|\bopen\(.*, *(?:mode *= *)?["'][wax][bt+]*["']"""
    r"|\b(?:b?bolt|badger|leveldb|pebble)\.Open"
)
_PLACES_MAX: Final = 10


def keep_written_files(application: Application, root: Path, workdir: str) -> list[str]:
    """Give uploads and an SQLite file a volume, and return the instructions to run in the working directory."""
    patterns = [_UPLOAD_SETTING, *[_MULTER_DIRECTORY] * ("multer" in application.dependencies)]
    uploads = _find_paths(application, patterns)
    for number, path in enumerate(uploads, 1):
        application.volumes[f"uploads{number if number > 1 else ''}"] = f"{workdir}/{path}"
    tracked = tracked_files(root / application.directory)
    for file in tracked:
        if file.startswith(tuple(f"{path}/" for path in uploads)) and not posixpath.basename(file).startswith("."):
            message = "this is in the volume for uploads, so only the first deployment delivers it"
            application.note(message, "move committed files out of that directory", file)
            break
    lines = [f"RUN mkdir -p {shlex.join(uploads)} && chown 1000:1000 {shlex.join(uploads)}"] if uploads else []

    # Beside a server, such a URL is for development. Flask-SQLAlchemy's directory depends on its version.
    is_url_certain = not has_database_driver(application) and "flask-sqlalchemy" not in application.dependencies
    patterns = [_SQLITE_FILE, *[_SQLITE_URL] * is_url_certain]
    databases = _find_paths(application, patterns)
    application.committed_databases = [
        posixpath.normpath(f"{application.directory}/{file}")
        for file in tracked
        if file.endswith((".db", ".sqlite", ".sqlite3"))
        and any(posixpath.basename(file) in text for text in application.sources.values())
    ]
    if len(databases) == 1 and "." in databases[0] and databases[0] not in tracked:
        lines.append(link_sqlite_file(application, databases[0]))
    return lines


def _find_paths(application: Application, patterns: list[str]) -> list[str]:
    return sorted({match["path"] for pattern in patterns for _, match in search(application.sources, pattern)})


def link_sqlite_file(application: Application, path: str) -> str:
    """Return the instruction that links a file of the working directory into the volume at DATA."""
    directory, name = posixpath.split(path)
    application.sqlite_file = name
    application.volumes["data"] = DATA
    application.left_out.append(f"**/{name}*")
    prepare = f"mkdir -p {directory} && chown 1000:1000 {directory} && " if directory else ""
    return f"RUN {prepare}ln -s {DATA}/{name} {path}"


def guard_other_writes(application: Application) -> None:
    """Make other writes fail instead of getting lost, since any library may do one. Name those in the source."""
    if application.scratch is not None:
        own = (f"{path}:uid=1000,gid=1000" for path in application.scratch)
        application.service |= {"read_only": True, "tmpfs": ["/tmp", *own]}
    has_uploads = bool(application.volumes.keys() - {"data"})
    places = dict.fromkeys(
        at for at, _ in search(application.sources, _WRITE if has_uploads else f"{_WRITE}|{_UPLOAD}")
    )
    for at in list(places)[:_PLACES_MAX]:
        message = "could not tell where this writes files, and only those in a volume last"
        application.note(message, f"unless that place has a volume, {MOVE_TO_DATA}", at)
