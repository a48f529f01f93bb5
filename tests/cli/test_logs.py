"""`manor logs` against the real request handler and real log files."""

import json
import random
import time
from types import SimpleNamespace
from urllib.parse import parse_qsl, urlsplit

import pytest

from manor.cli.services import logs
from manor.host.lithos_files.output import part, times_of
from manor.http.client import NoAnswer, Refused
from manor.http.errors import HttpProblem
from manor.ingress.access_log import AccessLog
from manor.model.output_page import OutputLine
from manor.verwalter.api import log_search
from manor.verwalter.api.logs import LogHandlers
from manor.verwalter.settings import Ingress
from tests.deploy.client.responses import decoding


class Node:
    """One node's log directory and handler."""

    def __init__(self, root):
        self.directory, self.sandbox = root / "output/shop", root / "sandboxes/shop.yaml"
        self.directory.mkdir(parents=True)
        self.sandbox.parent.mkdir()
        self.sandbox.write_text("output-count: 5\n")
        (root / "master.yaml").write_text(f"log-dir: {root}\n")
        self.schedule = {"roles": {"shop": {}}}
        self._node = SimpleNamespace(
            settings=SimpleNamespace(
                lithos=SimpleNamespace(master=root / "master.yaml"), ingress=Ingress(log_dir=str(root))
            ),
            transport=SimpleNamespace(stable=SimpleNamespace(data=self.schedule)),
        )
        self.access_log = AccessLog(root)
        self.restart()

    def restart(self):
        self._handlers = LogHandlers(self._node, None)

    def write(self, text, *, age_s=0, name="web-a.0", rotated=0):
        log = self.directory / f"{name}.log"
        with open(part(log, rotated), "ab") as file, open(part(times_of(log), rotated), "a") as times:
            file.write(text.encode() if isinstance(text, str) else text)
            times.write(f"{file.tell()} {int((time.time() - age_s) * 1000)}\n")

    def access(self, **query):
        if self.access_log is None:
            raise Refused("no such route", 404, {})
        return self._handlers.access(SimpleNamespace(parameters={"role": "shop"}, query=query))

    def page(self, **query):
        return self._handlers.output(SimpleNamespace(parameters={"role": "shop"}, query=query))


@pytest.fixture
def nodes(tmp_path):
    return {name: Node(tmp_path / name) for name in "ab"}


@pytest.fixture
def node(nodes):
    return nodes["a"]


@pytest.fixture
def run(nodes, monkeypatch, capsys):
    """Run the command; returns the texts of its lines, and its stderr."""

    @decoding
    def get(path):
        if path == "/v1/nodes":
            return {name: {} for name in nodes}
        if path == "/v1/schedule":
            return {"data": {"nodes": {"a": {"roles": {"shop": {"daemons": {"web-a": {"daemon": "web"}}}}}}}}
        query = dict(parse_qsl(urlsplit(path).query))
        node = nodes[query.pop("node")]
        page = node.access(**query) if path.startswith("/v1/logs/access/") else node.page(**query)
        return page

    def run(words, status=0):
        assert logs.logs([*words.split(), "--json"]) == status
        out, err = capsys.readouterr()
        return [json.loads(line)["text"] for line in out.splitlines()], err

    cluster = SimpleNamespace(any_agent=lambda: SimpleNamespace(get=get), another_agent=None)
    monkeypatch.setattr("manor.cli.project.choose_cluster", lambda _: cluster)
    return run


def numbered(*bounds):
    return "".join(f"{number}\n" for number in range(*bounds))


def test_grep_searches_the_whole_range_across_rotations(node, run):
    node.write("Traceback, too old\n", age_s=3600, rotated=2)
    node.write(f"Traceback one\n{numbered(30_000)}Trace", age_s=300, rotated=2)
    node.write("back ", age_s=250, rotated=1)
    node.write(f"two\n\x1b[31mTRACE\x1b[0mBACK\r\n{numbered(30_000)}", age_s=200)
    assert run("shop --since 10m --grep Traceback") == (["Traceback one", "Traceback two"], "")
    assert run("shop --grep Traceback --until 10m")[0] == ["Traceback, too old"]
    assert run("shop --grep traceback -i -n 1")[0] == ["\x1b[31mTRACE\x1b[0mBACK"]


@pytest.mark.parametrize(
    ("options", "found"),
    [
        ("Traceback|Error", ["Traceback (a|b)", "KeyError: 7"]),
        (r"Traceback\|Error", ["Traceback (a|b)", "KeyError: 7"]),
        ("^keyerror -i", ["KeyError: 7"]),
        (":[[:space:]][0-9]$", ["KeyError: 7"]),
        (r"\<a\>", ["Traceback (a|b)"]),
        ("a[|]b", ["Traceback (a|b)"]),
        ("(a| -F", ["Traceback (a|b)"]),
        ("(x+x+)+y", []),
    ],
)
def test_grep_takes_a_pattern(node, run, options, found):
    node.write(f"{numbered(3_000)}Traceback (a|b)\n{numbered(3_000)}KeyError: 7\r\n{'x' * 5_000}\n{numbered(3_000)}")
    assert run(f"shop --grep {options}") == (found, "")


@pytest.mark.parametrize("pattern", ["(a", r"(a)\1", "(a{1000}){1000}"])
def test_a_node_refuses_a_pattern_that_it_cannot_bound(node, pattern):
    with pytest.raises(HttpProblem, match=r"invalid pattern: .*add -F"):
        node.page(grep=pattern, regex="1")


def test_a_page_says_where_lines_between_the_contexts_are_left_out(node):
    node.write("0\n1\nhit\n2\n3\nhit\n4\n5\n6\nhit\n" + numbered(5_000) + "hit\n")
    lines = node.page(grep="hit", context="1", instance="web.0").lines
    assert [line.text for line in lines if line.follows_gap] == ["6", "4999"]


def test_a_compose_file_after_follow_is_no_service(capsys):
    with pytest.raises(SystemExit):
        logs.logs(["-f", "compose.yml"])
    assert "write `--file compose.yml`" in capsys.readouterr().err


def test_a_time_range_is_complete_and_ordered_across_pages_instances_and_nodes(nodes, run):
    for turn in range(8):
        text = numbered(turn * 4000, (turn + 1) * 4000)
        nodes["aab"[turn % 3]].write(text, age_s=8000 - turn * 1000, name=f"web-a.{turn % 2}")
    assert run("shop --since 7500s --until 1500s") == (numbered(4000, 28_000).split(), "")


@pytest.mark.parametrize("seed", range(10))
def test_context_equals_a_naive_search_wherever_blocks_and_pages_end(node, run, monkeypatch, seed):
    rng = random.Random(seed)
    monkeypatch.setattr("manor.host.lithos_files.output.BLOCK_BYTES", rng.randrange(30, 300))
    monkeypatch.setattr(log_search, "PAGE_WITHIN_S", 0)
    lines = [f"é{number}{'error' * (rng.random() < 0.03)}" for number in range(500)]
    data, context = "".join(f"{line}\n" for line in lines).encode(), seed % 4
    cut = rng.randrange(len(data))
    node.write(data[:cut], rotated=1)
    node.write(data[cut:])
    expected = [
        line for i, line in enumerate(lines) if "error" in "".join(lines[max(0, i - context) : i + context + 1])
    ]
    assert run(f"shop --grep error -C {context} -n 1000") == (expected, "")


def test_only_a_service_of_the_release_may_have_no_logs(node, run, monkeypatch):
    view = SimpleNamespace(services=lambda _: {"web": None, "job": None})
    monkeypatch.setattr(logs.Connection, "view", lambda _: view)
    node.write("started\n")
    assert run("shop/job") == ([], "warning: `job` has no logs; these have: shop/web.0\n")
    assert run("shop/wbe", status=1) == ([], "manor logs: `wbe` has no logs; these have: shop/web.0\n")


def test_every_omission_is_reported(nodes, node, run):
    node.write(numbered(100))
    assert run("shop") == (numbered(100).split(), "")
    node.write("100\n")
    lines, err = run("shop")
    assert lines == numbered(1, 101).split() and "only the last 100 lines of a;" in err
    node.write("oldest\n", age_s=3600, rotated=1)
    node.sandbox.write_text("output-count: 1\n")
    assert "log rotation has kept nothing older than" in run("shop --since 2h")[1]
    assert run("shop --since 30m")[1] == ""
    node.sandbox.write_text("output-to: journal\n")
    assert "use journalctl" in run("shop")[1]

    def time_out(**_):
        raise NoAnswer("timed out")

    nodes["b"].page = time_out
    assert "b: its output is missing: timed out" in run("shop")[1]


def test_tail_counts_for_each_container_and_lines_for_each_node(nodes, node, run):
    node.write(numbered(0, 5), age_s=300, name="db-a.0")
    node.write(numbered(10, 15), age_s=200)
    nodes["b"].write(numbered(20, 25), age_s=100)
    assert run("shop --tail 2") == (["3", "4", "13", "14", "23", "24"], "")
    assert run("shop --tail 1 --grep 3")[0] == ["3", "13", "23"]
    assert run("shop --tail 0") == ([], "")
    assert run("shop --lines 2")[0] == ["13", "14", "23", "24"]


def test_a_misspelt_name_gets_one_line(nodes, run, tmp_path, monkeypatch, capsys):
    def refuse(**_):
        raise Refused("no such role", 404, {})

    monkeypatch.chdir(tmp_path)
    (tmp_path / "compose.yaml").write_text("name: shop\nservices: {web: {image: a}}")
    nodes["a"].page = refuse
    assert run("web")[1] == "warning: a: its output is missing: no such role\n"
    nodes["b"].page = refuse
    assert logs.logs(["wbe"]) == 1
    (line,) = capsys.readouterr().err.splitlines()
    assert line.endswith("`wbe` is neither a deployed project nor a service of `shop`, which has web")
    (tmp_path / "compose.yaml").rename(tmp_path / "production.yml")
    assert logs.logs(["web"]) == 1
    assert capsys.readouterr().err.endswith("name its project too: `manor logs shop/web`\n")


def test_a_migration_needs_no_project_name(node, run, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "compose.yaml").write_text("name: shop\nservices: {web: {image: a}}")
    node.write(numbered(0, 1), age_s=20)
    node.write(numbered(1, 2), age_s=10, name="cmd.web-before-deploy")
    assert run("web-before-deploy") == (["1"], "")


def test_a_daemon_an_instance_or_a_job_is_selected(node, run):
    names = ["web-a.0", "web-a.1", "web-b.0", "webhook-a.0", "cmd.migrate"]
    for age, name in enumerate(reversed(names)):
        node.write(f"{name}\n", name=name, age_s=age * 1000)
    assert run("shop")[0] == names
    assert run("shop/web")[0] == names[:3]
    assert run("shop/web-a.1")[0] == ["web-a.1"]
    assert run("shop/migrate")[0] == ["cmd.migrate"]
    assert [line.text for line in node.page(instance="shop/web-b.0").lines] == ["web-b.0"]


def test_very_long_and_unfinished_lines_arrive_whole(node, run):
    text = "€" * 21_844 + "needle" + "€" * 700_000  # the needle spans the first two pieces
    node.write(f"{text}\nPassword: ")
    assert "".join(run("shop")[0]) == f"{text}Password: "
    assert "".join(run("shop --grep needle")[0]) == text


def test_following_loses_nothing_when_the_node_restarts(node):
    node.write("one\n", age_s=60)
    cursor = node.page().next
    node.write("two\n")
    node.restart()
    page = node.page(after=cursor)
    assert [line.text for line in page.lines] == ["two"] and "may repeat" in page.warnings[0]
    node.write("new instance\n", name="web-b.0")
    assert [line.text for line in node.page(after=page.next).lines] == ["new instance"]


@pytest.mark.parametrize("query", [{"until": "soon"}, {"since": "9" * 20}, {"context": "101"}, {"order": "up"}])
def test_a_bad_parameter_is_named(node, query):
    with pytest.raises(HttpProblem, match=next(iter(query))):
        node.page(**query)


@pytest.mark.parametrize(
    ("text", "plain", "coloured"),
    [
        ("\x1b[1;32mINFO\x1b[m up\r", "INFO up", "\x1b[1;32mINFO\x1b[m up\x1b[0m"),
        ("\x1b[2J\x1b]0;title\x07\x1b(Bok\a\t!", "ok\t!", "ok\t!"),
        ("a\x9bb\x00\x1b", "a�b��", "a�b��"),
        ("\r10%\r99%", "10%\na web | 99%", "99%"),
    ],
)
def test_only_colours_reach_the_terminal(text, plain, coloured):
    line = OutputLine(0, "web", text)
    assert logs.format_line("a", line) == f"a web | {plain}"
    assert logs.format_line("a", line, colour=True).endswith(f" | {coloured}")


def test_no_argument_means_the_whole_project_and_several_services_are_merged(node, run, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "compose.yaml").write_text("name: shop\nservices: {web: {image: a}, db: {image: a}, cron: {image: a}}")
    for age_s, name in enumerate(["web", "db", "cron", "web"]):
        node.write(f"{name}{age_s}\n", age_s=100 - age_s, name=f"{name}-a.0")
    assert run("")[0] == run("shop web")[0] == ["web0", "db1", "cron2", "web3"]
    assert run("web --tail all db")[0] == ["web0", "db1", "web3"]
    assert run("--tail 1 db web")[0] == ["db1", "web3"]


def test_access_logs_come_from_all_nodes(nodes, node, run):
    node.write("output\n")
    node.access_log.write({b"shop/web": [b"GET /1", b"GET /2"], b"shop/api": [b"GET /api"], b"blog/web": [b"other"]})
    nodes["b"].access_log.write({b"shop/web": [b"GET /3"]})
    assert sorted(run("--access shop --since 1h")[0]) == ["GET /1", "GET /2", "GET /3", "GET /api"]
    assert sorted(run("--access shop/web --tail 1")[0]) == ["GET /2", "GET /3"]


def test_long_line_is_printed_whole(node, run, capsys):
    text = json.dumps({"body": "x" * 1_200_000})
    node.write(f"{text}\n\nlast\n", age_s=10)
    assert logs.logs(["shop", "--no-log-prefix"]) == 0
    assert [len(row) for row in capsys.readouterr().out.splitlines()] == [len(text), 0, len("last")]


@pytest.mark.parametrize(
    ("writes", "rows"),
    [
        ([("a", "Setting up..."), ("a", " done\n")], [("a", "Setting up... done")]),
        ([("a", "one"), ("b", "two"), ("a", "\n"), ("b", "!\n")], [("a", "one"), ("b", "two!")]),
        ([("a", "1%"), ("a", "\r2%\r"), ("a", "3%")], [("a", "1%"), ("a", "2%"), ("a", "3%")]),
    ],
)
def test_follow_joins_the_pieces_of_a_line(nodes, run, capsys, monkeypatch, writes, rows):
    def follow(connection, sources, printer):
        for name, text in writes:
            nodes[name].write(text, age_s=10)
            logs._print_available(connection.agent, sources, printer)

    for node in nodes.values():
        node.write("")
    monkeypatch.setattr(log_search, "UNFINISHED_AFTER_S", 0)
    monkeypatch.setattr(logs, "_follow", follow)
    assert logs.logs(["shop", "-f"]) == 0
    assert capsys.readouterr().out == "".join(f"{name} shop/web.0 | {text}\n" for name, text in rows)


def test_a_service_may_have_the_name_of_its_project(node, run, tmp_path, monkeypatch):
    (tmp_path / "compose.yaml").write_text("name: shop\nservices: {shop: {image: a}, db: {image: b}}")
    monkeypatch.chdir(tmp_path)
    node.write("from shop\n", name="shop-a.0", age_s=20)
    node.write("from db\n", name="db-a.0", age_s=10)
    assert run("shop")[0] == run("-p shop shop")[0] == ["from shop"]
    assert run("")[0] == ["from shop", "from db"]


def test_a_service_may_have_the_name_of_anothers_entry(node, run):
    node.write("from web\n", name="web-a.0", age_s=20)
    assert run("shop/web-a")[0] == ["from web"]
    node.schedule["state"] = {
        "shop": {"slots": {"a": {"version": "v1", "daemons": {"web-a": {"image": "web.1", "config": "/web.yaml"}}}}}
    }
    node.write("from web-a\n", name="web-a-a.0", age_s=10)
    assert (run("shop/web")[0], run("shop/web-a")[0]) == (["from web"], ["from web-a"])


def test_the_printed_name_of_an_instance_selects_it_and_its_predecessor(node, run, tmp_path, monkeypatch):
    (tmp_path / "compose.yaml").write_text("name: shop\nservices: {web: {image: a}}")
    monkeypatch.chdir(tmp_path)
    node.write(numbered(0, 5), name="web-a.0", age_s=30)
    node.write(numbered(5, 10), name="web-b.0", age_s=20)
    node.write("replica\n", name="web-b.1", age_s=10)
    assert run("shop/web.0")[0] == run("web.0")[0] == numbered(0, 10).split()
    assert run("--tail 2 web")[0] == ["8", "9", "replica"]


@pytest.mark.parametrize(
    ("log", "instance", "shown"),
    [
        ("web-b.1", "web-b.1", "web.1"),
        ("web-a-3.0", "web-a-3.0", "web.3"),
        ("plan-b-a.0", "plan-b-a.0", "plan-b.0"),
        ("cmd.plan-b", "cmd.plan-b.4711", "plan-b"),
        ("native.2", "native.2", "native.2"),
    ],
)
def test_instances_are_named_after_their_service_but_output_is_untouched(node, run, capsys, log, instance, shown):
    node.write(f'----- Starting "shop/{instance}": "sh" -----\nI am "shop/{instance}"\n', name=log)
    assert logs.logs([f"shop/{shown}"]) == 0
    assert capsys.readouterr().out.splitlines() == [
        f'a shop/{shown} | ----- Starting "shop/{shown}": "sh" -----',
        f'a shop/{shown} | I am "shop/{instance}"',
    ]
