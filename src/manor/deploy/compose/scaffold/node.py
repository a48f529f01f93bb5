"""Node.js servers, and sites that Vite or Create React App builds."""

from __future__ import annotations

import re
import shlex
from typing import Final

from manor.deploy.compose.git_files import tracked_files
from manor.deploy.compose.parser.dotenv import parse_env
from manor.deploy.compose.parser.model import Diagnostics
from manor.deploy.compose.scaffold.application import (
    DATA,
    Application,
    copy_lines,
    find_port,
    install_line,
    json_form,
    read_sources,
    read_text,
    search,
)
from manor.deploy.compose.scaffold.sites import new_site, nginx_stage
from manor.deploy.compose.scaffold.written_files import keep_written_files
from manor.vagga.inputs.applications import choose_node_major
from manor.vagga.inputs.file_digests import ProjectFiles
from manor.vagga.inputs.manifests import table
from manor.vagga.inputs.node_project import NodeProject

VERSION: Final = 26
_SUFFIXES: Final = (".js", ".mjs", ".cjs", ".jsx", ".ts", ".mts", ".tsx", ".vue", ".svelte", ".prisma")
# Each package manager has these commands to install with and without a lock file.
_INSTALL: Final = {
    "npm": ("npm ci", "npm install"),
    "pnpm": ("pnpm install --frozen-lockfile", "pnpm install"),
    "yarn": ("yarn install --frozen-lockfile", "yarn install"),
    "berry": ("yarn install --immutable", "yarn install"),
}
_MIGRATION_SCRIPTS: Final = ("migrate:deploy", "db:deploy", "db:migrate", "migrate", "migration:run")
_DEVELOPMENT_SERVER: Final = (
    r"\b(vite|nodemon|react-scripts start|(ng|service) serve|(next|nuxt|astro) dev)\b|--watch\b"
)
_PRODUCTION_ENV: Final = ".env.production"
_PUBLIC_VARIABLE: Final = r"\benv\.((?:VITE|REACT_APP|NEXT_PUBLIC)_[A-Z0-9_]+)"
# The scripts' programs are found without a package manager, which would not pass the stop signal on.
_PATH: Final = "PATH=/app/node_modules/.bin:$PATH"


def detect_node(files: ProjectFiles) -> Application | None:
    if not files.exists("package.json"):
        return None
    project = NodeProject(files, "package.json")
    manifest = project.manifests["."]
    scripts = {name: str(script) for name, script in table(manifest, "scripts").items()}
    packages = {*table(manifest, "dependencies"), *table(manifest, "devDependencies")}
    sources = read_sources(files.root, ".", *_SUFFIXES)
    start = next((name for name in ("start:prod", "start") if scripts.get(name)), None)
    # The file that `node` starts may lack a suffix.
    started = re.findall(r"\bnode +(?:-\S+ +)*(?:\./)?(\w[\w/-]*)(?!\S)", scripts[start] if start else "")
    sources |= {path: text for path in started if (text := read_text(files.root / path))}
    has_server = start is not None and not re.search(r"\b(vite|react-scripts|serve)\b(?![.:-])", scripts[start])
    if not has_server and "vite" in packages and files.exists("index.html"):
        application = new_site("Vite site")
        config = {path: text for path, text in sources.items() if path.startswith("vite.config.")}
        named = search(config, r"""\boutDir: *["'](?:\./)?(\w[\w./-]*)["']""")
        output = next((match[1] for _, match in named), "dist")
        for at, _ in search(config, r"""\boutDir:(?! *["'](\./)?\w[\w./-]*["'])|^ *root:|\bbase: *["']/\w"""):
            remedy = "correct the last COPY of the Dockerfile"
            application.dockerfile_note("could not tell where the built site is, or under which path", remedy, at)
        scripts.setdefault("build", "vite build")
    elif not has_server and "react-scripts" in packages:
        application, output = new_site("React site"), "build"
    elif start is not None or files.exists("server.js"):
        application, output = Application(description="Node.js project", sources=sources, dependencies=packages), None
    else:
        return None

    version = _choose_version(files, str(table(manifest, "engines").get("node", "")))
    manager = project.manager
    program = "yarn" if manager.name == "berry" else manager.name
    tools = [] if program == "npm" else [f"RUN npm install --global --force {shlex.quote(manager.package)}"]
    tools += ["ENV YARN_NODE_LINKER=node-modules"] if manager.name == "berry" else []
    build = []
    if "build" in scripts:
        # A bundler writes these variables into the files that browsers get.
        used = {match[1] for _, match in search(sources, _PUBLIC_VARIABLE)}
        is_committed = _PRODUCTION_ENV in tracked_files(files.root)
        # A build argument would take the place of that file's value, and Compose fills it from development's `.env`.
        stated = (
            parse_env(read_text(files.root / _PRODUCTION_ENV), _PRODUCTION_ENV, {}, Diagnostics())
            if is_committed
            else {}
        )
        if public := sorted(used - stated.keys()):
            application.build |= {"args": public}
            remedy = (
                "the build takes it from your shell or .env, so write it under `build.args` if that is for development"
            )
            application.note(f"could not tell production's value of {', '.join(public)}", remedy)
        command = f"{program} run build" if "build" in table(manifest, "scripts") else scripts["build"]
        build = [*(f"ARG {name}" for name in public), f"RUN {command}"]
        application.left_out += [".next", ".nuxt", ".output"]
        application.left_out += [f"!{_PRODUCTION_ENV}"] if is_committed else []
    installation = [f"FROM node:{version} AS build", "WORKDIR /app", *tools, *_install(application, files, project)]
    if output is not None:
        site = nginx_stage(f"/app/{output}", fallback="/index.html", stage="build")
        application.dockerfile = [*installation, f"ENV {_PATH}", "COPY . .", *build, "", *site]
        return application

    script = " && ".join(scripts[key] for key in (f"pre{start}", start) if key in scripts) or "node server.js"
    if re.search(_DEVELOPMENT_SERVER, script):
        remedy = "write a command for production in the Dockerfile's CMD"
        application.dockerfile_note("`start` runs a development server", remedy, "package.json")
    if not packages & {"next", "nuxt", "@react-router/serve", "@remix-run/serve", "@sveltejs/adapter-node"}:
        find_port(
            application, r"(?:\.listen\((?:\{ *port: *)?|\b(?:port|PORT) *= *)(?P<port>[0-9]+)", r"\bPORT\b(?! *=)"
        )
    if schema := next((path for path in sources if path.endswith("schema.prisma")), None):
        # Prisma's config wants this variable, although `generate` connects to nothing.
        build.insert(0, f"RUN DATABASE_URL=unused prisma generate --schema {shlex.quote(f'./{schema}')}")
    application.client = "node"
    application.has_known_writes = "next" not in packages
    application.scratch = [] if application.has_known_writes else None
    application.migration = _find_migration(application, files, scripts, schema)
    # As PID 1, Node.js would ignore the stop signal.
    application.service = {"init": True}
    application.dockerfile = [
        "# The full image has the compilers that some packages need.",
        *installation,
        "",
        f"FROM node:{version}-slim",
        *install_line(["openssl"] if schema else []),
        *tools,
        f"RUN mkdir -p /app {DATA} && chown node /app {DATA}",
        f"ENV NODE_ENV=production HOST=0.0.0.0 PORT={application.port} {_PATH}",
        "WORKDIR /app",
        *keep_written_files(application, files.root, "/app"),
        "COPY --from=build --chown=1000:1000 /app /app",
        "COPY --chown=1000:1000 . .",
        "USER node",
        *build,
        f"EXPOSE {application.port}",
        f"CMD {json_form(_words(script))}",
    ]
    return application


def _choose_version(files: ProjectFiles, engines: str) -> int:
    for name in (".nvmrc", ".node-version"):
        if named := re.match(r"\s*v?([0-9]{1,3})\b", read_text(files.root / name)):
            return int(named[1])
    return choose_node_major(engines, VERSION)


def _install(application: Application, files: ProjectFiles, project: NodeProject) -> list[str]:
    """Return the instructions that install the dependencies. A config with a password is a build secret."""
    paths = {selected.place for selected in project.selected}
    mounts = ""
    for name, secret in ((".npmrc", "npmrc"), (".yarnrc.yml", "yarnrc")):
        text = read_text(files.root / name)
        if re.search(r"(?m)^[^#;\n]*(_auth|_password|npmAuth)", text):
            paths.discard(name)
            mounts += f"--mount=type=secret,id={secret},target=/app/{name} "
            application.left_out.append(name)
            application.build_secrets[secret] = name
        for variable in re.findall(r"\$\{(\w+)\}", text):
            remedy = "pass it to the Dockerfile's installation as a build secret"
            application.dockerfile_note(f"could not tell where the build gets {variable} from", remedy, name)
    if project.manager.lock is None:
        remedy = f"run `{_INSTALL[project.manager.name][1]}`, and add its lock file to the Dockerfile's first COPY"
        application.dockerfile_note("found no lock file of npm, pnpm or Yarn, so builds may differ", remedy)
    command = _INSTALL[project.manager.name][project.manager.lock is None]
    return [*copy_lines(paths, files.root), f"RUN {mounts}{command}"]


def _find_migration(
    application: Application, files: ProjectFiles, scripts: dict[str, str], schema: str | None
) -> dict[str, list[str]]:
    if schema and (files.root / schema).with_name("migrations").is_dir():
        return {"command": ["npx", "--no", "prisma", "migrate", "deploy", "--schema", f"./{schema}"]}
    for name in _MIGRATION_SCRIPTS:
        # These commands of Prisma and Drizzle may drop data to match the schema.
        if name in scripts and not re.search(r"\b(dev|push|reset)\b", scripts[name]):
            return {"command": ["npm", "run", name]}
    if "drizzle-kit" in application.dependencies and any(files.root.glob("drizzle/*")):
        return {"command": ["npx", "--no", "drizzle-kit", "migrate"]}
    if "knex" in application.dependencies and any(files.root.glob("knexfile.*")):
        return {"command": ["npx", "--no", "knex", "migrate:latest"]}
    return {}


def _words(script: str) -> list[str]:
    """Return a script as a command. A shell is replaced by the last program, which then gets the stop signal."""
    if re.fullmatch(r"[\w./-]+( [\w./=:-]+)*", script):
        return script.split()
    if re.search(r"""["'`(;|]""", script):
        return ["sh", "-c", script]
    before, separator, last = script.rpartition("&& ")
    return ["sh", "-c", f"{before}{separator}exec env {last}"]
