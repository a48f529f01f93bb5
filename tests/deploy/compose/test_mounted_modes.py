"""A mounted file that not everyone may read keeps its mode and owner, unless the checkout's umask explains that."""

import os
import stat
import subprocess
from pathlib import Path

import pytest

from manor.vagga.inputs.file_digests import ProjectFiles
from manor.vagga.steps.files import Copy
from tests.deploy.compose.test_compiler import Compiled, directory  # noqa: F401 (a fixture)

SITE = "mkdir -p site/a; touch compose.yaml site/index.html site/a/b site/env.js"
COMPOSE = "services: {web: {image: x, volumes: ['%s']}}"


def checkout(script, mount="./site:/www:ro"):
    subprocess.run(["sh", "-ec", script], check=True)
    return Compiled(Path.cwd(), COMPOSE % mount)


def closed_entries(compiled):
    """Return the modes that the image gets, where others cannot read."""
    (step,) = (step for step in compiled.containers["shop-web"].setup if isinstance(step, Copy))
    files = step.counts(ProjectFiles(compiled.native.root))["files"]
    closed = [(path, mode, (uid, gid)) for path, mode, uid, gid, _ in files if not mode & stat.S_IROTH]
    assert all(owner == (os.getuid(), os.getgid()) for _, _, owner in closed)
    return {path: mode for path, mode, _ in closed}


@pytest.mark.parametrize("access", ["ro", "rw"])
@pytest.mark.parametrize(
    ("umask", "then", "closed"),
    [
        ("022", "true", {}),
        ("002", "chmod 444 site/a/b", {}),
        ("022", "chmod 600 site/a/b; chmod 750 site/a", {"a": 0o750, "a/b": 0o600}),
        ("022", "chmod 700 site", {"": 0o700}),
        ("022", "chmod 600 compose.yaml site/a/b", {"a/b": 0o600}),
        ("022", "umask 077; touch 'site/é b%'", {"é b%": 0o600}),
        ("027", "chmod 600 site/a/b; chmod g+s site/a", {"a/b": 0o600}),
        ("077", "true", {}),
        ("077", "touch site/built.js site/tls.key", {"tls.key": 0o600}),
    ],
)
def test_private_entries_of_a_directory(umask, then, closed, access):
    script = f"umask {umask}; {SITE}; git init -q; git add site; {then}"
    assert closed_entries(checkout(script, f"./site:/www:{access}")) == closed


as_root = pytest.mark.skipif(os.getuid() != 0, reason="only root can give a file away")


@pytest.mark.parametrize(
    ("umask", "then", "opened"),
    [
        ("022", "chmod 777 site/a; chmod 666 site/a/b", {"a": "777 {own}", "a/b": "666 {own}"}),
        ("022", "chmod 775 site/a", {}),
        ("000", "chmod 777 .", {}),
        pytest.param("022", "chown 33:33 site/a", {"a": "755 33:33"}, marks=as_root),
        pytest.param("022", "chgrp 33 site/a site/env.js; chmod 775 site/a", {"a": "775 0:33"}, marks=as_root),
        pytest.param("022", "chown 1000:1000 . site site/*", {}, marks=as_root),
    ],
)
def test_a_writable_entry_that_is_opened_for_another_user_stays_so(umask, then, opened):
    def attributes(access):
        compiled = Compiled(Path.cwd(), COMPOSE % f"./site:/www:{access}")
        return next(step.attributes or {} for step in compiled.containers["shop-web"].setup if isinstance(step, Copy))

    checkout(f"umask {umask}; {SITE}; {then}")
    assert attributes("rw") == {path: text.format(own=f"{os.getuid()}:{os.getgid()}") for path, text in opened.items()}
    assert not attributes("ro")


def test_the_volume_of_an_opened_data_directory_starts_with_its_mode_whichever_checkout_deploys_next():
    first = checkout("mkdir -m 777 uploads", "./uploads:/uploads")
    volume = first.config("web").volumes["/uploads"]
    assert (volume.attributes, first.native.spec.container_format) == (f"777 {os.getuid()}:{os.getgid()}", 5)
    Path("uploads").rmdir()
    known = {"mounts": first.native.spec.mounts, "volumes": [volume.name]}
    assert Compiled(Path.cwd(), COMPOSE % "./uploads:/uploads", **known).config("web").volumes["/uploads"] == volume


def test_a_private_file_that_is_mounted_by_itself():
    assert closed_entries(checkout(f"umask 022; {SITE}; chmod 640 site/a/b", "./site/a/b:/b:ro")) == {"": 0o640}


@pytest.mark.parametrize("mount", ["./tls.key:/www/tls.key:ro", ".:/www:ro"])
@pytest.mark.parametrize(("on_disk", "mode"), [("600", 0o400), ("750", 0o550)])
def test_a_private_file_that_is_encrypted(mount, on_disk, mode):
    file = checkout(f"umask 022; touch tls.key; chmod {on_disk} tls.key", mount).config("web").volumes["/www/tls.key"]
    assert (file.mode, file.user, file.group) == (mode, os.getuid(), os.getgid())


@pytest.mark.parametrize(
    ("on_disk", "options", "expected"),
    [
        (0o644, "", (0o444, 0)),
        (0o600, "", (0o400, None)),
        (0o600, "uid: '7'", (0o400, 7)),
        (0o600, "mode: 0o404", (0o404, 0)),
    ],
)
@pytest.mark.parametrize("kind", ["secrets", "configs"])
def test_a_private_secret_is_only_for_the_services_user(kind, on_disk, options, expected):
    subprocess.run(["sh", "-ec", f"umask 022; touch compose.yaml password; chmod {on_disk:o} password"], check=True)
    text = f"services: {{web: {{image: x, {kind}: [{{source: a, target: /a, {options}}}]}}}}\n"
    file = Compiled(Path.cwd(), f"{text}{kind}: {{a: {{file: password}}}}").config("web").volumes["/a"]
    assert (file.mode, file.user) == expected
