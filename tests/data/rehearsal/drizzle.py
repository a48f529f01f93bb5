"""The project in `forum/`, whose migrations drizzle-kit generates from changes to its schema."""

import contextlib
import shutil
import subprocess
from pathlib import Path

from tests.deploy.compose.applications.images import NODE, cached_npm_install, node_layers
from tests.deploy.compose.stand_in_images import PATH, files_layer, write_postgres
from tests.vagga.oci_images import write_layout

SOURCE = Path(__file__).with_name("forum")
ROWS = """
insert into users (email, name, role, karma, credit, seen)
select n % 90 || '@example.com', 'user number ' || n, 'moderator', n, n / 4.0, '2026-01-01 12:00'
from generate_series(1, 100) as n;
insert into posts (author, draft) select n, case when n <= 30 then 'text' end from generate_series(1, 200) as n;
insert into likes select generate_series(1, 7)
"""


class Forum:
    def __init__(self, directory):
        self.path = shutil.copytree(SOURCE, directory / "forum")
        packages = cached_npm_install(SOURCE, keeps="node_modules")
        write_postgres(self.path / "images/postgres")
        layers = [*node_layers(), files_layer(packages, "node_modules", into="app/")]
        write_layout(self.path / "images/node", layers, Env=[PATH])
        (directory / "node_modules").symlink_to(packages / "node_modules")
        self._drizzle_kit = packages / "node_modules/drizzle-kit/bin.cjs"
        self._generate_migration()

    @contextlib.contextmanager
    def changed(self, old, new):
        """Replace a text in the schema, and generate the migration for that. Both are undone after the block."""
        schema, migrations = self.path / "schema.js", self.path / "drizzle"
        text, kept = schema.read_text(), shutil.copytree(migrations, self.path.with_name("kept"))
        assert text.count(old) == 1
        try:
            schema.write_text(text.replace(old, new))
            self._generate_migration()
            assert len(list(migrations.glob("*.sql"))) == 2
            yield
        finally:
            schema.write_text(text)
            shutil.rmtree(migrations)
            kept.rename(migrations)

    def _generate_migration(self):
        command = [NODE / "bin/node", self._drizzle_kit, "generate"]
        subprocess.run(command, cwd=self.path, stdin=subprocess.DEVNULL, check=True)
