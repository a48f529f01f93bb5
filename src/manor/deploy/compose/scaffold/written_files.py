"""Find the files that an application writes, and keep them in volumes: a deployment deletes all others."""

from __future__ import annotations

import posixpath
import re
import shlex
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Final

from manor.deploy.compose.git_files import tracked_files
from manor.deploy.compose.scaffold.application import (
    DATA,
    MOVE_TO_DATA,
    TMP,
    Application,
    search,
    search_lines,
)
from manor.deploy.compose.scaffold.databases import SQLITE_SUFFIX, has_database_driver
from manor.host.lithos_files.field_types import is_below

# Only a literal that is used as it stands is certain to be the whole path.
PATH: Final = r"(?:\./)?(?P<path>/?\w[\w.-]*(?:/\w[\w.-]*)*)"
_DEFAULT_OF_VARIABLE: Final = r"""(?:process\.env\.\w+ *(?:\|\||\?\?) *|os\.(?:environ\.get|getenv)\(["']\w+["'], *)?"""
_LITERAL: Final = rf"""{_DEFAULT_OF_VARIABLE}(?:Path\()?["'`]{PATH}/?["'`](?= *(?:[,;)}}#]|//|$))"""
_UPLOAD_NAME: Final = r"(?P<name>\b\w*(?i:uploads?_?(?:dir(?:ectory)?|folder|path|root)))"
_UPLOAD_SETTING: Final = rf"""{_UPLOAD_NAME}["'\]]* *(?:: *\w+ *)?:?= *{_LITERAL}"""
_MULTER_DIRECTORY: Final = rf"\b(?:dest: *|destination\b(?:: *|[^;]{{0,200}}?\(null, *)){_LITERAL}"
_SQLITE_SETTING: Final = rf"""= *(?=["'`]/[\w./-]+\.{SQLITE_SUFFIX}["'`]){_LITERAL}"""
_SQLITE_FILE: Final = (
    rf"""(?:\bDatabase(?:Sync)?\(|sqlite3?\.(?:connect|Open)\(|\.Open\("sqlite3?", *)\s*["'`]{PATH}["'`]"""
)
_SQLITE_URL: Final = rf"""(?:[=:] *|create_(?:async_)?engine\(\s*)["']sqlite(?:\+\w+)?:///{PATH}["']"""
_TEMPORARY_PATH: Final = rf"""["'`](?:[\w+]+:/*)?(?P<path>{TMP}(?:/[\w.-]+)*)[/"'`]"""
_TEMPORARY_DIRECTORY: Final = r"\b(?:tmpdir|gettempdir|TempDir)\(\)"
_UPLOAD: Final = (
    r"\b(?:request\.files|UploadFile|diskStorage|formidable|busboy|express-fileupload|FormFile|SaveUploadedFile)\b"
    r"|\bmulter\([^)]*\bdest\b|\bmodels\.(?:File|Image)Field\("
)
_WRITE: Final = (
    r"\b(?:(?:write|append)File(?:Sync)?|createWriteStream|write_text|write_bytes|shelve\.open|TinyDB)\(|\b(?:low|ne)db\b"
    r"""|\bos\.(?:Create|WriteFile|OpenFile)\(|\bopen\(.*, *(?:mode *= *)?["'][wax][bt+]*["']"""
    r"|\b(?:b?bolt|badger|leveldb|pebble)\.Open"
    r"|\b(?:renameSync|copyFile(?:Sync)?|(?:fs\w*|promises)\.rename|os\.(?:[rR]ename|replace)|shutil\.(?:move|copy\w*))\("
)
_PLACES_MAX: Final = 10


def keep_written_files(application: Application, root: Path, workdir: str) -> list[str]:
    """Give uploads and SQLite files a volume, and return the instructions to run in the working directory."""
    tracked = tracked_files(root / application.directory)
    return [*_keep_uploads(application, tracked, workdir), *_keep_databases(application, tracked, workdir)]


def _keep_uploads(application: Application, tracked: Sequence[str], workdir: str) -> list[str]:
    patterns = [_UPLOAD_SETTING, *[_MULTER_DIRECTORY] * ("multer" in application.dependencies)]
    settings = {
        (posixpath.join(workdir, match["path"]), match.groupdict().get("name", "multer"))
        for pattern in patterns
        for _, match in search(application.sources, pattern)
    }
    # A volume around the code would keep its first version.
    settings = {(path, name) for path, name in settings if not is_below(workdir, path)}
    application.upload_settings |= {name for _, name in settings}
    uploads = sorted({path for path, _ in settings})
    for path in uploads:
        application.keep(path, "uploads")
    for file in tracked:
        if any(is_below(f"{workdir}/{file}", path) for path in uploads) and not posixpath.basename(file).startswith(
            "."
        ):
            message = "this is in the volume for uploads, so only the first deployment delivers it"
            application.note(message, "move committed files out of that directory", file)
            break
    return [f"RUN mkdir -p {shlex.join(uploads)} && chown 1000:1000 {shlex.join(uploads)}"] if uploads else []


def _keep_databases(application: Application, tracked: Sequence[str], workdir: str) -> list[str]:
    # Beside a server, such a URL is for development. Flask-SQLAlchemy's directory depends on its version.
    urls = [] if has_database_driver(application) else _find_paths(application, [_SQLITE_URL])
    is_uncertain = "flask-sqlalchemy" in application.dependencies and not all(map(posixpath.isabs, urls))
    paths = sorted({*_find_paths(application, [_SQLITE_FILE, _SQLITE_SETTING]), *urls})
    named = {posixpath.relpath(posixpath.join(workdir, path), workdir) for path in paths}
    committed = [
        file
        for file in tracked
        if (file in named or re.search(rf"\.{SQLITE_SUFFIX}$", file))
        and any(posixpath.basename(file) in text for text in application.sources.values())
    ]
    application.committed_databases = [posixpath.normpath(f"{application.directory}/{file}") for file in committed]
    return [] if is_uncertain or not named.isdisjoint(committed) else keep_sqlite_files(application, paths)


def _find_paths(application: Application, patterns: list[str]) -> list[str]:
    return sorted({match["path"] for pattern in patterns for _, match in search(application.sources, pattern)})


def keep_sqlite_files(application: Application, paths: Collection[str]) -> list[str]:
    """Put all of these databases or none into a volume, and return the instructions that lead their paths there."""
    # Each gets its own name in the volume, and that name is left out of the image wherever it is.
    if len({name for name in map(posixpath.basename, paths) if "." in name}) < len(paths):
        return []
    return [line for path in sorted(paths) for line in _keep_sqlite_file(application, path)]


def _keep_sqlite_file(application: Application, path: str) -> list[str]:
    directory, name = posixpath.split(path)
    application.left_out.append(f"**/{name}*")
    commands = [f"mkdir -p {directory} && chown 1000:1000 {directory}"] * (directory not in ("", "/", DATA, TMP))
    place = path if is_below(path, DATA) or is_below(path, TMP) else f"{DATA}/{name}"
    commands += [f"ln -s {place} {path}"] * (place != path)
    application.sqlite_files.append(place)
    top = Path(place).parts[1]
    application.keep(f"/{top}", top)
    return [f"RUN {' && '.join(commands)}"] if commands else []


def guard_other_writes(application: Application) -> None:
    """Make other writes fail instead of getting lost, since any library may do one. Name those in the source."""
    # Libraries need a writable /tmp, so a write there cannot be made to fail.
    named = _find_paths(application, [_TEMPORARY_PATH]) + [TMP] * any(search(application.sources, _TEMPORARY_DIRECTORY))
    if not all(map(application.is_kept, named)):
        application.keep(TMP, "tmp")
    if application.scratch is not None:
        temporary = [] if TMP in application.volumes.values() else [TMP]
        own = (f"{path}:uid=1000,gid=1000" for path in application.scratch)
        application.service |= {"read_only": True, "tmpfs": [*temporary, *own]}
    if not application.has_known_writes:
        message = "could not tell all the places in which this image stores files, and only those in a volume last"
        remedy = "keep data in directories without code, and mount a volume on each"
        if application.scratch is not None:
            remedy += "; the server is `read_only`, so add those of caches to `tmpfs`"
        application.note_unsettled(message, remedy, application.dockerfile_path)
    writes = search_lines(application.sources, _WRITE if application.upload_settings else f"{_WRITE}|{_UPLOAD}")
    places = [at for at, line in {at: line for at, _, line in writes}.items() if not _names_volume(application, line)]
    for at in places[:_PLACES_MAX]:
        message = "could not tell where this writes files, and only those in a volume last"
        application.note_unsettled(message, f"unless that place has a volume, {MOVE_TO_DATA}", at)


def _names_volume(application: Application, line: str) -> bool:
    paths = re.findall(rf"""["'`]{PATH}""", line)
    has_setting = not application.upload_settings.isdisjoint(re.findall(r"\w+", line))
    return has_setting or any(map(application.is_kept, paths))
