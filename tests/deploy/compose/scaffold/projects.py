"""Small projects of each kind that `manor init` knows. Each serves `hello` at `/`."""

import json
import textwrap

from tests.vagga.cli import test_scaffold as shapes

DJANGO = {
    "requirements.txt": "Django\nwhitenoise\n",
    "manage.py": """\
        import os
        from django.core.management import execute_from_command_line
        os.environ.setdefault("DJANGO_SETTINGS_MODULE", "shop.settings")
        execute_from_command_line()
    """,
    "shop/__init__.py": "",
    "shop/wsgi.py": """\
        import os, django.core.wsgi
        os.environ.setdefault("DJANGO_SETTINGS_MODULE", "shop.settings")
        application = django.core.wsgi.get_wsgi_application()
    """,
    "shop/settings.py": """\
        import os, pathlib
        BASE_DIR = pathlib.Path(__file__).parents[1]
        SECRET_KEY = os.environ["DJANGO_SECRET_KEY"]
        DEBUG = os.environ.get("DEBUG", "True") == "True"
        ALLOWED_HOSTS = ["*"]
        ROOT_URLCONF = "shop.urls"
        INSTALLED_APPS = ["django.contrib.contenttypes", "django.contrib.staticfiles"]
        MIDDLEWARE = ["whitenoise.middleware.WhiteNoiseMiddleware"]
        STATIC_URL = "static/"
        STATIC_ROOT = BASE_DIR / "staticfiles"
        MEDIA_ROOT = BASE_DIR / "uploads"
        DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": BASE_DIR / "db.sqlite3"}}
    """,
    "shop/urls.py": """\
        from django.conf import settings
        from django.contrib.contenttypes.models import ContentType
        from django.http import HttpResponse
        from django.urls import path
        def home(request):
            (settings.MEDIA_ROOT / "visited").touch()
            return HttpResponse("hello" if ContentType.objects.exists() and not settings.DEBUG else "no")
        urlpatterns = [path("", home), path("health/", lambda _: HttpResponse())]
    """,
}
FASTAPI = {
    "pyproject.toml": """\
        [project]
        name = "api"
        version = "1"
        requires-python = ">=3.11"
        dependencies = ["fastapi", "pydantic-settings", "alembic", "sqlalchemy", "pg8000", "words"]
        [tool.uv]
        workspace.members = ["libs/*"]
        sources.words.workspace = true
    """,
    "libs/words/pyproject.toml": shapes.FASTAPI["libs/words/pyproject.toml"],
    "libs/words/words.py": "WORD = 'hello'",
    "alembic.ini": "[alembic]\nscript_location = migrations\n",
    "migrations/env.py": """\
        from alembic import context
        from app.main import engine
        with engine.begin() as connection:
            context.configure(connection=connection)
            context.run_migrations()
    """,
    "migrations/versions/first.py": """\
        import alembic.op, words
        revision, down_revision = "first", None
        def upgrade(): alembic.op.execute(f"create table words as select '{words.WORD}' as word")
    """,
    "src/app/__init__.py": "",
    "src/app/main.py": """\
        import sqlalchemy
        from fastapi import FastAPI
        from pydantic_settings import BaseSettings
        class Settings(BaseSettings):
            database_url: str
            secret_key: str
            page_size: int = 20
        engine = sqlalchemy.create_engine(Settings().database_url)
        app = FastAPI()
        @app.get("/")
        def home():
            with engine.connect() as connection:
                return connection.scalar(sqlalchemy.text("select word from words"))
        @app.get("/api/health")
        def health(): return True
    """,
}
FLASK = shapes.MONOREPO
NODE = {
    "package.json": json.dumps({"scripts": {"start": "node main.js"}, "dependencies": {"semver": "7"}}),
    "main.js": """\
        new (require("node:sqlite").DatabaseSync)("/data/a.db").exec("create table if not exists t (id)")
        const { DatabaseSync } = require("node:sqlite")
        const uploadPath = "public/uploads";
        new DatabaseSync("./var/a.db").exec("select * from t")
        require("fs").writeFileSync(`${uploadPath}/a`, "")
        require("fs").writeFileSync("/tmp/notes.json", "")
        const word = require("semver").valid("1.0.0") && "hello"
        require("http").createServer((_, response) => response.end(word)).listen(process.env.PORT)
    """,
}
GO = shapes.GO | {
    "cmd/app/main.go": """\
        package main
        import ("net/http"; _ "github.com/google/uuid")
        func main() {
            http.HandleFunc("/", func(w http.ResponseWriter, _ *http.Request) { w.Write([]byte("hello")) })
            http.HandleFunc("GET /livez", func(http.ResponseWriter, *http.Request) {})
            http.ListenAndServe(":8080", nil)
        }
    """,
}
VITE = {
    "package.json": json.dumps({"scripts": {"build": "vite build"}, "devDependencies": {"vite": "8"}}),
    "index.html": 'hello<script type="module" src="/main.js"></script>',
    "main.js": "console.log(import.meta.env.VITE_API)",
}
STATIC = {"index.html": "hello"}
PROJECTS = {
    "django": DJANGO, "fastapi": FASTAPI, "flask": FLASK, "node": NODE, "go": GO, "vite": VITE, "static": STATIC,
}  # fmt: skip


def write_project(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(textwrap.dedent(text).encode())
