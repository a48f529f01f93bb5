"""A crash report shows the line with the cause, whatever follows it."""

from urllib.parse import parse_qsl, urlsplit

import pytest

from manor.deploy.deployment.execute.crash_excerpt import choose_lines
from manor.deploy.deployment.execute.last_lines import process_log_lines
from manor.model.output_page import OutputLine

STARTUP = [f"loading module {number}" for number in range(40)]
NPM = [f"npm error detail {number}" for number in range(12)]


def frames(*patterns, count=60):
    return [pattern.format(number) for number in range(count) for pattern in patterns]


def python_trace(cause):
    return ["Traceback (most recent call last):", *frames('  File "/app/m{}.py", line 3, in f', "    f()"), cause]


# The output, and the lines that must be shown.
CRASHES = {
    "python": (python_trace("KeyError: 'DATABASE_URL'"), ["KeyError: 'DATABASE_URL'", "m59.py"]),
    "gunicorn": (
        [
            *python_trace("django.core.exceptions.ImproperlyConfigured: SECRET_KEY is empty"),
            *frames("[INFO] Worker exiting (pid: {})", count=12),
            *python_trace("gunicorn.errors.HaltServer: <HaltServer 'Worker failed to boot.' 3>"),
        ],
        ["SECRET_KEY is empty", "HaltServer"],
    ),
    "node": (
        [
            *["node:internal/modules/cjs/loader:1148", "  throw err;", "  ^", ""],
            *["Error: Cannot find module 'express'", "Require stack:", "- /app/index.js"],
            *frames("    at load{0} (loader.js:{0}:1)"),
            *["  code: 'MODULE_NOT_FOUND',", "}", "", "Node.js v22.1.0", *NPM],
        ],
        ["Cannot find module 'express'", "load0"],
    ),
    "java": (
        [
            "org.springframework.beans.factory.BeanCreationException: Error creating bean",
            *frames("\tat org.spring.A.f(A.java:{})"),
            *frames("Caused by: org.spring.Wrapper{}Exception: cannot create it", "\tat B.f(B.java:1)", count=9),
            "Caused by: java.net.UnknownHostException: datbase",
            *frames("\tat java.net.Socket.f(Socket.java:{})"),
            "\t... 23 common frames omitted",
        ],
        ["BeanCreationException", "UnknownHostException: datbase", "Socket.java:0"],
    ),
    "go": (
        [
            "panic: runtime error: invalid memory address or nil pointer dereference",
            "[signal SIGSEGV: segmentation violation code=0x1 addr=0x0 pc=0x47e]",
            *frames("", "goroutine {} [running]:", "main.(*Server).run(0x0, {{0x1, 0x2}})", "\t/app/main.go:1{} +0x1d"),
        ],
        ["nil pointer dereference", "main.go:10 "],
    ),
    "ruby": (
        ["/app/db.rb:3:in 'connect': no such host (PG::ConnectionBad)", *frames("\tfrom /app/a.rb:{}:in 'f'")],
        ["no such host"],
    ),
    "rails": (
        ["Missing `secret_key_base` for production", *frames("/usr/local/bundle/gems/rails/a.rb:{}:in `f'")],
        ["secret_key_base"],
    ),
    "php": (
        [
            "PHP Fatal error:  Uncaught PDOException: could not find driver in /app/db.php:3",
            *["Stack trace:", *frames("#{} /app/index.php(7): connect()"), "  thrown in /app/db.php on line 3"],
        ],
        ["could not find driver"],
    ),
    "prefixed by a logger": (
        ["12:00 app | TypeError: x is undefined", *frames("12:00 app |     at f{0} (a.js:{0}:1)")],
        ["x is undefined"],
    ),
    "no trace": (["cannot open /etc/app.conf"], ["app.conf", "loading module 39"]),
}


@pytest.mark.parametrize("program", CRASHES)
def test_the_cause_is_shown(program):
    output, expected = CRASHES[program]
    lines = [*STARTUP, *output, "exited with status 1"]
    shown = [lines[index] for index in choose_lines(lines, 10)]
    assert len(shown) == 10 and shown[-1] == lines[-1]
    assert [text for text in expected if not any(text in line for line in shown)] == []


def test_a_report_has_one_replica_of_the_service_that_has_exited():
    crash = ["Error: no such module", *frames("    at f{0} (a.js:{0}:1)"), '----- Process "shop/web.0" exited -----']

    class Nodes:
        def get(self, path, into):
            lines = [OutputLine(1, "shop/web-b.0", text) for text in crash]
            lines += [OutputLine(2, "shop/proxy-a.0", text) for text in frames("GET /{}")]
            return into(lines[-int(dict(parse_qsl(urlsplit(path).query))["last"]) :], "")

    report = process_log_lines(Nodes(), "shop", "ab", [""]).splitlines()[1:]
    shown = [line.removeprefix("    b shop/web.0: ").strip() for line in report]
    assert shown[:3] == ["Error: no such module", "at f0 (a.js:0:1)", "…"]
    assert len(report) == 11 and report[-1].endswith("exited -----")
