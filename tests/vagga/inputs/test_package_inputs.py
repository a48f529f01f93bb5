"""Which project files the Python and Node steps depend on, and which they ignore."""

import json

import pytest

from manor.vagga.errors import ConfigurationError
from manor.vagga.inputs.file_digests import ProjectFiles
from manor.vagga.inputs.node_project import NodeProject
from manor.vagga.steps.node import NpmDependencies, NpmInstall
from manor.vagga.steps.python import PipConfig, Py3Install, Py3Requirements


def write(root, files):
    for name, content in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(content if isinstance(content, str) else json.dumps(content))


def depends_on(step, root, path):
    before = step.counts(ProjectFiles(root))
    write(root, {path: (root / path).read_text() + "\n" if path.endswith((".json", ".toml")) else "changed"})
    return step.counts(ProjectFiles(root)) != before


@pytest.mark.parametrize(
    "line",
    [
        "pkgs/lib", "pkgs/lib/", "pkgs/lib[a,b] ; python_version > '3'", "/work/pkgs/lib", "-e pkgs/lib", "-epkgs/lib",
        "--editable=file:pkgs/lib#egg=lib", "lib[a] @ file:///work/pkgs/l%69b", "lib@./pkgs/lib", '-e "./pkgs/lib"',
        "lib @ file://${PROJECT_ROOT}/pkgs/lib", "-e \\\r\n pkgs/lib", "\ufeffpkgs/lib  # comment", "-r more/r.txt",
        "-c more/r.txt", "./link", "./app", ".",
    ],
)  # fmt: skip
def test_a_local_python_package_counts_in_any_spelling_but_its_leftovers_do_not(tmp_path, line):
    app = '[tool.uv.sources]\nlib = { path = "../pkgs/lib" }'
    write(
        tmp_path, {"requirements.txt": line, "more/r.txt": "pkgs/lib", "pkgs/lib/a.py": "", "app/pyproject.toml": app}
    )
    (tmp_path / "link").symlink_to("pkgs/lib")
    for path in ("a.py", "lib/build/code.py"):
        assert depends_on(Py3Requirements(), tmp_path, f"pkgs/lib/{path}")
    for path in ("build/lib/a.py", "src/lib.egg-info/PKG-INFO", "__pycache__/a.pyc", "dist/a.whl", ".venv/x"):
        assert not depends_on(Py3Requirements(), tmp_path, f"pkgs/lib/{path}")


@pytest.mark.parametrize(
    "step",
    [Py3Install((line,)) for line in ("w/a.whl --hash=sha256:00", "--no-index -f w", "--find-links=file:///work/w")]
    + [PipConfig(find_links=("w",))],
)
def test_local_wheels_count(tmp_path, step):
    write(tmp_path, {"w/a.whl": ""})
    assert depends_on(step, tmp_path, "w/a.whl")


def test_constraints_are_apart_and_remote_requirements_keep_their_released_cache_key(tmp_path):
    lines = ["a==1 \\", "--hash=sha256:00", "b @ https://h/b.zip", "-e git+ssh://git@h/c#egg=c", "-i https://h/simple"]
    (tmp_path / "requirements.txt").write_text("\r\n".join(lines), encoding="utf-16")
    assert Py3Requirements().counts(ProjectFiles(tmp_path)) == {"lines": lines, "local": []}
    write(tmp_path, {"requirements.txt": "-c c.txt\na", "c.txt": "b<2"})
    assert Py3Requirements().counts(ProjectFiles(tmp_path)) == {"lines": ["a"], "constraints": ["b<2"], "local": []}


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("uv.lock", 'package = [{source = {directory = "copy"}}, {source = {editable = "live"}}]'),
        ("pylock.toml", 'packages = [{directory = {path = "copy"}}, {directory = {path = "live", editable = true}}]'),
        (
            "poetry.lock",
            'package = [{source = {type = "directory", url = "copy"}},\n'
            '{develop = true, source = {type = "directory", url = "live"}}]',
        ),
    ],
)
def test_code_of_a_locked_package_counts_unless_it_runs_from_the_project(tmp_path, name, text):
    write(tmp_path, {name: text, "pyproject.toml": "", "copy/setup.py": "", "live/setup.py": ""})
    step = Py3Requirements("pyproject.toml")
    paths = ("copy/a.py", "live/setup.py", "live/a.py", "main.py")
    assert [depends_on(step, tmp_path, path) for path in paths] == [True, True, False, False]
    assert depends_on(Py3Requirements(name, editable=False), tmp_path, "live/b.py")


def test_node_steps_depend_on_what_the_manifest_refers_to(tmp_path):
    top = {
        "workspaces": ["./pkgs/*", "!pkgs/old"],
        "dependencies": {"a": "file:vendor/a", "t": "./t.tgz", "remote": "user/repo"},
        "scripts": {"postinstall": "npm run setup", "setup": "node tools/setup.js", "start": "node main.js"},
    }
    inputs = {"vendor/a/package.json": {"dependencies": {"b": "file:../b"}}, "vendor/b/package.json": {}}
    inputs |= {"pkgs/w/package.json": {"bin": "cli.js"}}
    inputs |= dict.fromkeys(("vendor/b/x.js", "t.tgz", ".npmrc", "patches/p", "tools/util.js", "pkgs/w/cli.js"), "")
    others = dict.fromkeys(("main.js", "pkgs/w/x.js", "vendor/a/node_modules/x", "pkgs/old/package.json"), "")
    write(tmp_path, {"package.json": top, **inputs, **others})
    assert [path for path in inputs | others if depends_on(NpmDependencies(), tmp_path, path)] == list(inputs)
    assert depends_on(NpmInstall(("./vendor/a",)), tmp_path, "vendor/a/new.js")


@pytest.mark.parametrize(
    ("files", "package"),
    [
        ({"pnpm-lock.yaml": "lockfileVersion: '6.0'"}, "pnpm@8"),
        ({"yarn.lock": "# yarn lockfile v1"}, "yarn@1"),
        ({"yarn.lock": "__metadata:\r\n  version: 8"}, "@yarnpkg/cli-dist@4"),
        ({"package-lock.json": {}, "package.json": {"packageManager": "pnpm@9.1.0+sha512.ab"}}, "pnpm@9.1.0"),
    ],
)
def test_the_package_manager_follows_the_project(tmp_path, files, package):
    write(tmp_path, {"package.json": {}} | files)
    assert NodeProject(ProjectFiles(tmp_path), "package.json").manager.package == package


def test_syntax_errors_have_a_position(tmp_path):
    write(tmp_path, {"package.json": '{\n"a" 1}', "pyproject.toml": "\na = = 1\n"})
    for step, where in ((NpmDependencies(), "package.json:2:5"), (Py3Requirements("pyproject.toml"), "toml:2:5")):
        with pytest.raises(ConfigurationError, match=where):
            step.counts(ProjectFiles(tmp_path))
