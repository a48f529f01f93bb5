"""Every page reads whole as Markdown, and its generated parts are current."""

import re
import runpy

import pytest

from manor.cli import SUBCOMMANDS
from tests.docs.pages import DOCS, write_files

PAGES = sorted(DOCS.rglob("*.md"))
OPTIONS = """<!-- generated: defaults manor.deploy.deployment.manifest:ProjectRole -->

| Option | Default | Description |
|---|---|---|
| `images`, `release` | `outdated` | two at once |
| `image`, `sandbox` | *by hand* | stays |

<!-- end -->
"""


@pytest.fixture(scope="module")
def generate():
    return runpy.run_path(str(DOCS.parent / "scripts/generate_docs.py"))["generate"]


@pytest.mark.parametrize("columns", ["40", "200"])
def test_the_generated_text_is_current_on_any_terminal(generate, monkeypatch, columns):
    monkeypatch.setenv("COLUMNS", columns)
    outdated = [str(page) for page in PAGES if generate(page) != page.read_text()]
    assert outdated == [], "run `make docs-generate`"


def test_no_page_needs_sphinx():
    assert [page for page in PAGES if re.search(r"(?m)^ *(```|:::)\{", page.read_text())] == []


def test_the_reference_has_every_command():
    listed = re.findall(r"(?m)^### `manor (\S+)`$", (DOCS / "reference/manor.md").read_text())
    assert sorted(listed) == sorted(SUBCOMMANDS)


def test_only_the_defaults_of_a_table_are_replaced(generate, tmp_path):
    (tmp_path / "page.md").write_text(OPTIONS)
    assert generate(tmp_path / "page.md") == OPTIONS.replace("`outdated`", "none")


@pytest.mark.parametrize(("names", "error"), [("", "no row describes release"), (", `typo`", "has no option typo")])
def test_a_table_must_have_exactly_the_options_of_its_struct(generate, tmp_path, names, error):
    (tmp_path / "page.md").write_text(OPTIONS.replace(", `release`", names))
    with pytest.raises(ValueError, match=error):
        generate(tmp_path / "page.md")


def test_a_table_of_some_options_may_leave_out_others(generate, tmp_path):
    text = OPTIONS.replace(", `release`", "").replace("ProjectRole", "ProjectRole some")
    (tmp_path / "page.md").write_text(text)
    assert generate(tmp_path / "page.md") == text.replace("`outdated`", "none")


@pytest.mark.parametrize(
    ("page", "names"),
    [
        ("getting-started.md", "Dockerfile compose.yaml index.cgi"),
        ("../examples/custom-scheduler/README.md", "roles.yaml verwalter.yaml"),
        ("teams/staging.md", "compose.yaml"),
    ],
)
def test_the_files_that_system_tests_take_from_a_page_are_found(tmp_path, page, names):
    write_files((DOCS / page).read_text(), tmp_path)
    assert sorted(path.name for path in tmp_path.rglob("*") if path.is_file()) == names.split()
