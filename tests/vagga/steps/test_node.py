"""Node steps with the real npm, pnpm and yarn. The base image holds the Node of the development environment."""

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.vagga.git_remote import private_repository
from tests.vagga.projects import copy_programs, own_project

pytestmark = [pytest.mark.system, pytest.mark.timeout(900)]

NODE = Path(shutil.which("node")).resolve().parents[1]
CONFIG = """\
containers:
  base: { setup: [!Copy { source: /work/base, path: / }] }
  c: { setup: [!Container base, %s] }
"""


@pytest.fixture(scope="module")
def node():
    with own_project() as project:
        base = project.root / "base"
        copy_programs(base, ["sh", "git", str(NODE / "bin/node")])
        copy_programs(base / "usr", ["env"])
        shutil.copytree(NODE / "lib/node_modules/npm", base / "npm")
        project.write("base/bin/npm", '#!/bin/sh\nexec node /npm/bin/npm-cli.js "$@"\n', mode=0o755)
        project.write("base/bin/git-submodule", "#!/bin/sh\n", mode=0o755)  # npm clones recursively; there are none
        project.write("base/etc/passwd", "root:x:0:0::/tmp:/bin/sh\n")
        project.write("base/usr/bin/hello", "#!/bin/sh\necho the distribution\n", mode=0o755)
        yield project


def package(project, directory, code="", **manifest):
    project.write(
        f"{directory}/package.json", json.dumps({"name": Path(directory).name, "version": "1.0.0"} | manifest)
    )
    project.write(f"{directory}/index.js", f"#!/usr/bin/env node\n{code}", mode=0o755)


@pytest.mark.slow
def test_modules_of_every_origin_are_found_by_import_and_require(node):
    files = {"package.json": '{"name": "private", "version": "1.0.0"}', "index.js": "module.exports = 'ssh'"}
    url, user = private_repository(node.home, files)
    package(node, "local", "module.exports = 'file'")
    package(node, "hello", "console.log('global')", bin="index.js")
    package(node, "site/pkgs/shared", "module.exports = 'old'")
    package(node, "site", workspaces=["pkgs/*"], dependencies={"local": "file:../local", "private": f"git+{url}"})
    node.write("site/main.mjs", "import a from 'local'; import b from 'private'; console.log(a, b)")
    node.config(CONFIG % "!NpmInstall [./hello], !NpmDependencies { file: site/package.json }")
    node.out("_build", "c", environ=user)
    node.write("site/pkgs/shared/index.js", "module.exports = 'live'")
    script = "node site/main.mjs; node -p \"require('shared')\"; hello"
    assert node.out("--no-build", "_run", "c", "sh", "-c", script) == "file ssh\nlive\nglobal\n"
    assert sorted(os.listdir(node.root / "site")) == ["index.js", "main.mjs", "package.json", "pkgs"]
    assert (node.image("c") / "node_modules/local/index.js").exists()  # also without /work


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "tool", "lock"),
    [
        ("npm", None, "npm install --package-lock-only"),
        ("pnpm", "pnpm@10.15.0", "pnpm install --lockfile-only"),
        ("yarn", "yarn@1.22.22", "yarn install"),
        ("berry", "@yarnpkg/cli-dist@4.9.2", "yarn install --mode=update-lockfile"),
    ],
    ids=["npm", "pnpm", "yarn", "berry"],
)
def test_each_workspace_gets_the_version_in_the_lock_file(node, name, tool, lock):
    pinned = {"packageManager": f"{lock.split()[0]}@{tool.rpartition('@')[2]}"} if tool else {}
    package(node, name, private=True, workspaces=["p/*"], dependencies={"semver": "6.3.1"}, **pinned)
    node.write(f"{name}/pnpm-workspace.yaml", "packages: [p/*]")
    version = "require('semver/package.json').version"
    package(node, f"{name}/p/my-lib", f"module.exports = {version}", dependencies={"semver": "6.3.1"})
    needs = {"semver": "7.6.0", "my-lib": "workspace:*" if name == "pnpm" else "1.0.0"}
    package(node, f"{name}/p/app", f"console.log(require('my-lib'), {version})", dependencies=needs)
    npm = f"node {NODE}/lib/node_modules/npm/bin/npm-cli.js"
    environ = {**os.environ, "PATH": f"{NODE}/bin:/usr/bin:/bin", "HOME": str(node.home), "CI": "false"}
    command = f"{npm} exec --yes --package={tool} -- {lock}" if tool else lock.replace("npm", npm)
    subprocess.run(
        f"{command} && rm -rf node_modules p/*/node_modules", shell=True, cwd=node.root / name, env=environ, check=True
    )
    node.config(CONFIG % f"!NpmDependencies {{ file: {name}/package.json }}, !Sh node {name}/p/app > /built")
    output = node.out("_run", "c", "sh", "-c", f"node {name}/p/app; semver 1.2.3")
    assert (output, (node.image("c") / "built").read_text()) == ("6.3.1 7.6.0\n1.2.3\n", "6.3.1 7.6.0\n")
    package(node, name, private=True, workspaces=["p/*"], dependencies={"semver": "5.7.2"}, **pinned)
    stale = node.run("_build", "c")
    assert stale.returncode == 121 and b"lock" in stale.stderr
