"""What `manor init` finds, writes and says. `test_runs.py` builds and runs the result."""

import json
import os
import re
import subprocess
from pathlib import Path

import pytest

from manor.cli.develop import init
from manor.deploy.compose.parser.loader import Selection, load_project
from manor.deploy.compose.parser.model import Diagnostics
from manor.vagga.inputs.dockerfile_syntax import ParsedDockerfile
from manor.vagga.inputs.dockerignore import DockerIgnore
from manor.vagga.steps.dockerfile_copies import find_final_copies
from tests.deploy.compose.scaffold.projects import DJANGO, FASTAPI, FLASK, GO, NODE, PROJECTS, VITE, write_project


@pytest.fixture
def run(tmp_path, monkeypatch, capsys):
    """Write files into a new repository, and run `manor init` there. Returns its output."""
    monkeypatch.chdir(tmp_path)
    git("init", "-q")

    def run(files, *options, status=0):
        write_project(Path.cwd(), files)
        assert init.main(list(options)) == status
        return "".join(capsys.readouterr())

    return run


def git(*words):
    return subprocess.run(["git", *words], check=True, capture_output=True, text=True).stdout


def load():
    diagnostics = Diagnostics()
    project = load_project(Path.cwd(), {}, Selection(name="shop"), diagnostics)
    diagnostics.raise_errors()
    assert not diagnostics.hazards
    return project.spec.services


def settle():
    """Delete the line that stops a deployment, and return the places that it was about."""
    text = Path("compose.yaml").read_text()
    places = re.findall(r"(?m)^# warning: (?:(\S+): )?", text)
    if places:
        with pytest.raises(Exception, match=r"compose\.yaml:\d+:.*settle the warnings above"):
            load()
        Path("compose.yaml").write_text(re.sub(r"(?m)^x-unsettled: .*\n", "", text))
    return places


def snapshot():
    return {path: path.read_bytes() for path in Path().rglob("*") if path.is_file() and ".git" not in path.parts}


def is_shipped(path):
    return DockerIgnore(Path(".dockerignore").read_text()).takes(path, is_directory=False)


def package(*dependencies, **scripts):
    scripts = {"start": "node main.js"} | {name.replace("_", ":"): script for name, script in scripts.items()}
    return {"package.json": json.dumps({"scripts": scripts, "dependencies": dict.fromkeys(dependencies, "*")})}


def flask(requirements, source):
    return {"requirements.txt": f"flask\n{requirements}", "app.py": f"import os\napp = Flask(__name__)\n{source}"}


@pytest.mark.parametrize(
    ("kind", "base", "health", "migration"),
    [
        ("django", "python:3.15", "'/health/'", ["python", "manage.py", "migrate", "--noinput"]),
        ("fastapi", "python:3.15", "'/api/health'", ["alembic", "upgrade", "head"]),
        ("flask", "python:3.15", "'/healthz'", None),
        ("node", "node:26", ":8000/healthz", None),
        ("go", "golang:1.27-alpine", ":8080/livez", None),
        ("vite", "node:26", ":80/ ", None),
        ("static", "nginx:stable-alpine", ":80/ ", None),
    ],
)
def test_each_kind_gets_its_image_check_and_migration(run, kind, base, health, migration):
    run(PROJECTS[kind])
    services, text = load(), Path("Dockerfile").read_text()
    assert f"FROM {base}" in text and health in services["web"].healthcheck.test[-1]
    assert (list(services["migrate"].command) if "migrate" in services else None) == migration
    assert ("migrate" in services["web"].depends_on) == bool(migration)
    assert find_final_copies(ParsedDockerfile(text, "Dockerfile", None, {}))


@pytest.mark.parametrize("kind", PROJECTS)
def test_crlf_and_a_byte_order_mark_change_nothing(run, kind, monkeypatch):
    monkeypatch.setattr("secrets.token_hex", lambda _: "random")
    plain = run(PROJECTS[kind], "--show")
    for path, content in snapshot().items():
        path.write_bytes(b"\xef\xbb\xbf" + content.replace(b"\n", b"\r\n"))
    assert run({}, "--show") == plain


LOCK = """\
    requires-python = ">=3.11"
    [[package]]
    name = "compiled"
    wheels = [{ url = "c-1-cp312-cp312-manylinux_2_17_x86_64.whl" }, { url = "c-1-cp313-cp313-manylinux.whl" }]
"""


@pytest.mark.parametrize(
    ("files", "line"),
    [
        (FLASK | {".python-version": "3.12.4\n"}, "FROM python:3.12-slim"),
        (FLASK | {"runtime.txt": "python-3.11.9"}, "FROM python:3.11-slim"),
        (FLASK | {"pyproject.toml": '[project]\nrequires-python = ">=3.10,<3.14"'}, "FROM python:3.13-slim"),
        (FASTAPI | {"uv.lock": LOCK}, "FROM python:3.13-slim"),
        (FASTAPI, "COPY libs/words libs/words/"),
        (FLASK, "WORKDIR /app/services/web"),
        ({f"my $app/{name}": text for name, text in flask("", "").items()}, r'WORKDIR "/app/my \$app"'),
        (NODE | {".nvmrc": "v22.3.0"}, "FROM node:22-slim"),
        (NODE | {"pnpm-lock.yaml": "lockfileVersion: '9.0'"}, "RUN pnpm install --frozen-lockfile"),
        (package(start="a && B=c d"), 'CMD ["sh", "-c", "a && exec env B=c d"]'),
        (package(build="tsc"), "RUN npm run build"),
        (VITE, "ARG VITE_API"),
        (GO | {"go.mod": "module a\ngo 1.24\ntoolchain go1.25.3"}, "FROM golang:1.25-alpine AS build"),
        ({"public/index.html": ""}, "COPY --chown=101:101 public /srv/site"),
    ],
)
def test_the_dockerfile_follows_the_project(run, files, line):
    run(files)
    assert line in Path("Dockerfile").read_text().splitlines()


GO_MYSQL = {
    "go.mod": "module a\nrequire github.com/go-sql-driver/mysql v1.9.0\n",
    "main.go": 'func main() { os.Getenv("DB_DSN") }',
}
PRISMA = {"prisma/schema.prisma": 'datasource db {\n provider = "mysql"\n url = env("DATABASE_URL")\n}'}


@pytest.mark.parametrize(
    ("files", "image", "expected"),
    [
        (FASTAPI, "postgres:18", {"DATABASE_URL": "postgresql+pg8000://app:{}@db:5432/app"}),
        (
            flask("psycopg[binary]", "os.environ['DB_HOST'], os.getenv('DB_PASS'), os.getenv('TEST_DB_URL')"),
            "postgres:18",
            {"DB_HOST": "db", "DB_PASS": "{}"},
        ),
        (GO_MYSQL, "mysql:8.4", {"DB_DSN": "app:{}@tcp(db:3306)/app?parseTime=true"}),
        (package("@prisma/client") | PRISMA, "mysql:8.4", {"DATABASE_URL": "mysql://app:{}@db:3306/app"}),
        (
            package("mongoose", "ioredis") | {"main.js": "const { MONGO_URI, REDIS_URL } = process.env"},
            "mongo:8",
            {"MONGO_URI": "mongodb://app:{}@db:27017/app?authSource=admin", "REDIS_URL": "redis://redis:6379/0"},
        ),
    ],
)
def test_the_variables_lead_to_the_database(run, files, image, expected):
    run(files)
    services = load()
    password = Path("db.env").read_text().split()[0].partition("=")[2]
    unrelated = ("SECRET_KEY", "FORWARDED_ALLOW_IPS")
    given = {name: value for name, value in services["web"].environment.items() if name not in unrelated}
    assert (services["db"].image, given) == (image, {name: value.format(password) for name, value in expected.items()})
    assert len(password) == 64 and password in services["db"].environment.values()


def test_sqlite_and_uploads_get_volumes(run):
    run(DJANGO | {"db.sqlite3": "development"})
    services = load()
    for name in ("web", "migrate"):
        assert {mount.target for mount in services[name].volumes} == {"/data", "/app/uploads"}
    assert services["web"].environment["DEBUG"] == "False" and not is_shipped("db.sqlite3")


WITHOUT_MEDIA = DJANGO | {"shop/settings.py": DJANGO["shop/settings.py"].replace("MEDIA_ROOT", "OTHER")}


def django_with(name):
    more = f"        DATABASES |= {{'audit': {{'ENGINE': 'django.db.backends.sqlite3', 'NAME': {name}}}}}\n"
    return DJANGO | {"shop/settings.py": DJANGO["shop/settings.py"].rstrip(" ") + more}


def server(source, *dependencies):
    return package(*dependencies) | {"main.js": source}


@pytest.mark.parametrize(
    ("files", "targets", "link"),
    [
        (server("new DatabaseSync('./var/a.db')"), {"/data"}, "ln -s /data/a.db var/a.db"),
        (server("require('node:sqlite'); new DatabaseSync(process.env.DB_PATH || 'a.db')"), {"/data"}, ""),
        (server("multer({ dest: 'uploads/' })", "multer"), {"/app/uploads"}, ""),
        (server("destination: (q, f, cb) => {\r\n cb(null, './up')\r\n}", "multer"), {"/app/up"}, ""),
        (server("const uploadDir = process.env.DIR || 'files';"), {"/app/files"}, ""),
        (flask("", "app.config['UPLOAD_FOLDER'] = 'static/up'"), {"/app/static/up"}, ""),
        (flask("", "URL = 'sqlite:///./a.db'"), {"/data"}, "ln -s /data/a.db a.db"),
        (flask("", "sqlite3.connect('a.db')"), {"/data"}, "ln -s /data/a.db a.db"),
        (flask("psycopg2", "DEFAULT = 'sqlite:///a.db'; os.environ['DATABASE_URL']"), set(), ""),
        (flask("", "UPLOAD_URL = 'api/upload'"), set(), ""),
        (flask("", "UPLOAD_DIR = '/app'"), set(), ""),
        (flask("", "UPLOAD_DIR = '/srv/up'"), {"/srv/up"}, "chown 1000:1000 /srv/up"),
        (flask("", "UPLOAD_DIR = '/tmp/up'"), {"/tmp/up"}, "chown 1000:1000 /tmp/up"),
        (flask("", "UPLOAD_DIR = '/data/up'\nsqlite3.connect('/data/a.db')"), {"/data"}, ""),
        (flask("flask-sqlalchemy", "URI = 'sqlite:////tmp/a.db'"), {"/tmp"}, ""),
        (flask("", "sqlite3.connect('/var/lib/a/a.db')"), {"/data"}, "ln -s /data/a.db /var/lib/a/a.db"),
        (flask("", "URL = 'sqlite:///a.db'\nBINDS = {'b': 'sqlite:///b.db'}"), {"/data"}, "ln -s /data/b.db b.db"),
        (server("new Store({ filename: `/tmp/${name}.json` })"), {"/tmp"}, ""),
        (server("get('/tmpl')"), set(), ""),
        (server("new Store(os.tmpdir())"), {"/tmp"}, ""),
        (server("const uploadDir = 'up'\nfs.writeFileSync(join(uploadDir, name), a)"), {"/app/up"}, ""),
        (flask("", "FILE = '/var/a/a.db'\nsqlite3.connect(FILE)"), {"/data"}, "ln -s /data/a.db /var/a/a.db"),
        (django_with("BASE_DIR / 'audit.db'"), {"/data", "/app/uploads"}, "ln -s /data/audit.db audit.db"),
        (DJANGO | {"shop/prod.py": "MEDIA_ROOT = '/srv/a/up/'\n"}, {"/data", "/app/uploads", "/srv/a/up"}, ""),
    ],
)
def test_what_the_source_writes_gets_a_volume(run, files, targets, link):
    assert "volume" not in run(files)
    assert {mount.target for mount in load()["web"].volumes} == targets
    assert ("- /tmp\n" in Path("compose.yaml").read_text()) == ("/tmp" not in targets)
    assert link in Path("Dockerfile").read_text()


@pytest.mark.parametrize(
    ("files", "places", "is_read_only"),
    [
        (server("require('formidable')\nfs.writeFileSync(a, b)"), ["main.js:1", "main.js:2"], True),
        (server("multer({ dest: 'up' })\nfs.writeFileSync(a, b)", "multer"), ["main.js:2"], True),
        (server("const multer = require('multer')\nmulter({ dest })\nmulter()", "multer"), ["main.js:2"], True),
        (server("require('multer').diskStorage(options)", "multer"), ["main.js:1"], True),
        (server("new Store({ filename })"), [], True),
        (WITHOUT_MEDIA | {"shop/models.py": "a = models.FileField()"}, ["shop/models.py:1"], True),
        (server("multer({ dest: 'tmp/' })\nfs.renameSync(a, join(root, 'up'))", "multer"), ["main.js:2"], True),
        (server("require('node:sqlite')\nnew DatabaseSync(file)"), ["main.js:1"], True),
        (server("\nnew Database('a/x.db')\nnew Database('b/x.db')", "sqlite3"), ["main.js:2", "main.js:3"], True),
        (server("new Database('a.db')\nnew Database(join(root, 'b.db'))", "sqlite3"), ["main.js:2"], True),
        (django_with("ROOT / 'audit.db'"), ["shop/settings.py:13"], True),
        (flask("", "UPLOAD_DIR = 'up'") | {"Dockerfile": "FROM python\nCMD a"}, ["Dockerfile"] * 2, True),
        (server("fs.writeFileSync(a, b)", "next"), ["Dockerfile", "main.js:1"], False),
        (flask("", "NAME = 'a.db'\npeewee.SqliteDatabase(NAME)"), ["app.py:3"], True),
        ({"Dockerfile": "FROM php:8-apache\nCOPY . /var/www"}, ["Dockerfile"], True),
        (flask("", "N = 'a.db'") | {"alembic.ini": "url = sqlite:///./a.db\n"}, ["alembic.ini:1", "app.py:3"], True),
        ({"Dockerfile": "FROM nginx:1\nCOPY . /var/www"}, [], False),
    ],
)
def test_a_write_without_a_known_place_stops_a_deployment_or_fails(run, files, places, is_read_only):
    output = run(files)
    assert settle() == places and all(f"{place}: could not tell" in output for place in places)
    assert bool(load()["web"].read_only) == is_read_only


@pytest.mark.parametrize(
    ("files", "name", "in_volume"),
    [
        (server("new Database(join(root, 'db.sqlite'))", "better-sqlite3"), "db.sqlite", "db.sqlite"),
        (server("open(process.env.DB_PATH || 'db.db')", "better-sqlite3"), "db.db", "app.db"),
        (DJANGO, "db.sqlite3", "db.sqlite3"),
    ],
)
def test_a_committed_database_can_fill_the_new_volume(run, files, name, in_volume):
    write_project(Path.cwd(), {name: "rows", "unused.db": "rows"})
    git("add", ".")
    assert re.findall("`(COPY .*)`", run(files)) == [f'COPY --chown=1000:1000 ["first-db.db", "/data/{in_volume}"]']
    assert is_shipped("first-db.db") and name in settle()


def test_a_place_below_tmp_lasts_with_an_own_dockerfile_too(run):
    run(flask("", "UPLOAD_DIR = '/tmp/up'") | {"Dockerfile": "FROM python\nCOPY . .\nCMD flask run\n"})
    settle()
    assert [mount.target for mount in load()["web"].volumes] == ["/tmp"]


@pytest.mark.parametrize(
    ("files", "place"),
    [
        (DJANGO | {"shop/more.py": "DEBUG = True"}, "shop/more.py:1"),
        (DJANGO | {"shop/more.py": "ALLOWED_HOSTS = []"}, "shop/more.py:1"),
        (DJANGO | {"shop/more.py": "env.list('ALLOWED_HOSTS', default=[])"}, "shop/more.py:1"),
        (server("app.listen(3000, 'localhost')"), "main.js:1"),
        (DJANGO | {"shop/settings.py": ""}, ""),  # nothing would create its tables
    ],
)
def test_a_site_that_would_leak_or_refuse_its_visitors_is_not_deployed(run, files, place):
    run(files)
    assert settle() == [place]


def test_a_site_that_accepts_every_domain_keeps_doing_so(run):
    run(DJANGO | {"shop/more.py": "env.list('ALLOWED_HOSTS', default=['*'])"})
    assert "ALLOWED_HOSTS" not in load()["web"].environment


def test_djangos_other_databases_are_named(run):
    assert "settings.py:13: nothing migrates the database `audit`" in run(django_with("BASE_DIR / 'audit.db'"))


def test_the_server_of_the_express_generator_is_read(run):
    run(package(start="node ./bin/www") | {"bin/www": "server.listen(3005)"})
    assert "EXPOSE 3005" in Path("Dockerfile").read_text()


def test_a_python_server_believes_the_ingress_about_https(run):
    run(DJANGO)
    assert load()["web"].environment["FORWARDED_ALLOW_IPS"] == "*"


def test_secrets_reach_neither_git_nor_the_image(run):
    private = {".env": "SECRET_KEY=development\n", "keys/[a].json": "", "keys/public": ""}
    run(FASTAPI | private | {".gitignore": "/.env\r\nkeys/*.json", ".dockerignore": "mine"})
    secrets = [line.partition("=")[2] for line in Path("db.env").read_text().split()]
    secrets.append(load()["web"].environment["SECRET_KEY"])
    git("add", "--all")
    committed = git("ls-files").split()
    assert "compose.yaml" in committed
    assert not [name for name in committed for secret in secrets if secret in Path(name).read_text()]
    assert [name for name in (*private, "web.env", "db.env", "mine") if is_shipped(name)] == ["keys/public"]
    assert Path(".gitignore").read_bytes() == b"/.env\r\nkeys/*.json\r\n/db.env\r\n/web.env\r\n"
    assert Path(".env").read_text() == private[".env"] and os.stat("web.env").st_mode & 0o077 == 0


def test_an_ignored_lock_file_still_reaches_the_build(run):
    run(NODE | {".gitignore": "package-lock.json\ndump.sql", "package-lock.json": "{}", "dump.sql": ""})
    assert is_shipped("package-lock.json") and not is_shipped("dump.sql")


def test_a_token_for_npm_is_a_build_secret(run):
    run(NODE | {".npmrc": "//npm.example.invalid/:_authToken=token"})
    assert [secret.source for secret in load()["web"].build.secrets] == ["npmrc"] and not is_shipped(".npmrc")
    assert "COPY package.json ./" in Path("Dockerfile").read_text()


def test_a_required_value_that_is_unknown_stops_a_deployment(run):
    source = "os.environ['STRIPE_SECRET_KEY'], os.environ['TITLE']\nif a: os.environ['RARE']"
    output = run(flask("", source) | {".env.example": "TITLE='5$ shop'\nSTRIPE_SECRET_KEY=sk_1"})
    assert "app.py:3: could not tell the value of STRIPE_SECRET_KEY" in output and "production needs RARE;" in output
    with pytest.raises(Exception, match=r"web\.env:1:.*write the value of STRIPE_SECRET_KEY here"):
        load()
    Path("web.env").write_text("STRIPE_SECRET_KEY=mine")
    assert load()["web"].environment == {"TITLE": "5$ shop", "STRIPE_SECRET_KEY": "mine", "FORWARDED_ALLOW_IPS": "*"}


@pytest.mark.parametrize(
    ("files", "words"),
    [
        (flask("psycopg2", ""), "found a driver for PostgreSQL, but no variable with its address"),
        (flask("flask-sqlalchemy", "URI = 'sqlite:///a.db'"), "app.py:3: could not tell how to put the SQLite file"),
        (flask("", "UPLOAD_DIR = BASE / 'up'\nrequest.files"), "app.py:4: could not tell where this writes files"),
        (server("fs.writeFileSync(path, text)"), "main.js:1: could not tell where this writes files"),
        (server("new DatabaseSync(join(__dirname, 'a.sqlite'))"), "could not tell how to put the SQLite file"),
        (flask("", "@router.get('/health')\ndef a(): ..."), "app.py:3: could not tell this route's full path"),
        (flask("", "app.config.from_mapping(SECRET_KEY='dev')"), "app.py:3: the secret key is in the source"),
        (flask("celery", ""), "could not tell how to start a worker of celery"),
        (flask("", "env = ("), "app.py: could not parse this file"),
        (DJANGO | {"shop/settings.py": "DEBUG = True"}, "shop/settings.py:1: DEBUG is on"),
        (DJANGO | {"shop/settings.py": ""}, "could not tell which database `python manage.py migrate --noinput`"),
        ({"Dockerfile": "RUN a"}, "Dockerfile:1:1: RUN comes before the first FROM"),
        (package(), "could not tell the server's port"),
        (package() | {"main.js": "app.listen(3000, 'localhost')"}, "main.js:1: no request reaches"),
        (package("pg", migrate="prisma migrate dev") | {"main.js": "process.env.PGHOST"}, "no command that migrates"),
    ],
)
def test_it_says_what_it_could_not_tell(run, files, words):
    assert words in run(files)
    settle()
    assert "migrate" not in load()


def test_an_own_dockerfile_is_used_as_it_is(run):
    dockerfile = "FROM python:3 AS a\r\nexpose 80/tcp\r\nFROM b AS c\r\nEXPOSE 1\r\nFROM a\r\nCOPY . .\r\nENTRYPOINT x"
    run(FASTAPI | {"Containerfile": dockerfile, ".env": ""})
    assert settle() == ["Containerfile"]
    services = load()
    assert [(port.published, port.target) for port in services["web"].ports] == [("8000", 80)]
    assert services["web"].build.dockerfile == "Containerfile" and not os.path.exists("Dockerfile")
    assert list(services["migrate"].entrypoint) == ["alembic", "upgrade", "head"]
    assert Path(".dockerignore").read_text() == "db.env\nweb.env\n.env\n"


def test_a_second_run_keeps_the_passwords_and_the_volumes(run):
    run(DJANGO | {"docker-compose.yml": "mine"}, "--force")
    before = snapshot()
    assert "compose.yaml already exists" in run({}, status=1)
    run({}, "--force")
    assert snapshot() == before and before[Path("docker-compose.yml")] == b"mine"


@pytest.mark.parametrize(
    ("files", "words"),
    [
        ({"notes.txt": ""}, "add a Dockerfile"),
        ({"index.html": "", "config.php": ""}, "add a Dockerfile"),
        ({"package.json": "{"}, "package.json:1:2: "),
        (FASTAPI | {"db.env": ""}, "git tracks db.env"),
        (FASTAPI | {"Dockerfile/a": ""}, "Dockerfile exists, but is not a file"),
        (FASTAPI | {".gitignore": "mine", ".dockerignore/a": ""}, ".dockerignore"),
    ],
)
def test_a_failure_leaves_no_trace(run, files, words):
    write_project(Path.cwd(), files)
    git("add", "--all")
    before = snapshot()
    assert words in run({}, status=1)
    assert snapshot() == before


def test_a_committed_env_production_is_not_overridden_by_a_build_argument(run):
    Path(".env.production").write_text("VITE_API=https://api.shop.test\n")
    git("add", ".env.production")
    main = "console.log(import.meta.env.VITE_API, import.meta.env.VITE_KEY)"
    output = run(VITE | {"main.js": main, ".env": "VITE_API=http://localhost:3000\nVITE_KEY=development\n"})
    assert list(load()["web"].build.args) == ["VITE_KEY"] and "VITE_API" not in Path("Dockerfile").read_text()
    assert is_shipped(".env.production") and "could not tell production's value of VITE_KEY" in output
