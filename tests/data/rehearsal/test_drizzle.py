"""Drizzle's own migrations on a real node. Each of them passes on an empty database."""

import pytest

from tests.cli.demo.snapshot import installed_machines
from tests.data.rehearsal.drizzle import ROWS, Forum
from tests.deploy.compose.deployment import Deployer

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(1200)]

LIKES = 'export const likes = pg.pgTable("likes", { post: pg.integer() })'
TAGS = 'export const tags = pg.pgTable("tags", { name: pg.text() }, (tags) => [pg.index().on(tags.name)])'
FAILING = {
    "duplicates": ("text().notNull()", "text().notNull().unique()"),
    "NULLs": ("draft: pg.text()", "draft: pg.text().notNull()"),
    "no default": ("  karma:", "  country: pg.text().notNull(),\n  karma:"),
    "orphans": ("author: pg.integer()", "author: pg.integer().references(() => users.id)"),
    "long values": ("length: 50", "length: 5"),
    "a used enum value": ('"member", "moderator"', '"member"'),
}
DESTRUCTIVE = {
    "a column": ("  draft: pg.text(),\n", "", "`forum.posts`: the column `draft` is gone, with 30 values"),
    "a table": (LIKES, "", "the table `forum.likes` is gone, with 7 rows"),
    "cents": ("scale: 2", "scale: 1", "`forum.users`: 100 of 100 rows rewritten in `credit`"),
    "times": ("pg.timestamp()", "pg.date()", "`forum.users`: 100 of 100 rows rewritten in `seen`"),
}
HARMLESS = {
    "a default": ("  karma:", '  country: pg.text().notNull().default("NZ"),\n  karma:'),
    "a wider type": ("karma: pg.integer()", 'karma: pg.bigint({ mode: "number" })'),
    "a table": (LIKES, f"{LIKES}\n{TAGS}"),
}


@pytest.fixture(scope="module")
def rehearse(tmp_path_factory):
    """Yield a function that rehearses a change to the schema, and returns the output."""
    directory = tmp_path_factory.mktemp("drizzle")
    forum = Forum(directory)
    with installed_machines(1) as cluster:
        user = Deployer(cluster, directory / "home", None)
        user.manor(forum.path, "setup", *cluster.names)
        user.manor(forum.path, "deploy")
        user.manor(forum.path, "exec", "-T", "db", "psql", "-U", "forum", "-c", ROWS)

        def rehearse(old, new, *options, status):
            with forum.changed(old, new):
                done = user.complete(forum.path, "deploy", "--rehearse", *options, status=status)
            return done.stdout + done.stderr

        yield rehearse


@pytest.mark.parametrize(("old", "new"), FAILING.values(), ids=FAILING)
def test_a_migration_that_fails_on_the_rows_stops_the_deployment(rehearse, old, new):
    output = rehearse(old, new, "--yes", status=1)
    assert "because web-before-deploy failed in the rehearsal: exited with code 1" in output
    assert "it passes on an empty database" in output


@pytest.mark.parametrize(("old", "new", "loss"), DESTRUCTIVE.values(), ids=DESTRUCTIVE)
def test_a_migration_that_loses_data_needs_a_yes(rehearse, old, new, loss):
    output = rehearse(old, new, status=1)
    assert f"! db: {loss}\n" in output
    assert "hazard: forum: in the rehearsal, this release deleted or overwrote data of db" in output


@pytest.mark.parametrize(("old", "new"), HARMLESS.values(), ids=HARMLESS)
def test_a_harmless_migration_gets_no_warning(rehearse, old, new):
    output = rehearse(old, new, "--dry-run", status=0)
    assert "no table, column or row is gone or rewritten" in output
    assert "on the migrated data: db, web became healthy" in output
    assert "  ! " not in output
