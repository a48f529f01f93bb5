"""Every request in the source names the type of its response, so that mypy checks the code that reads it.

`object` is the type of a response that is ignored, or passed on with its unknown fields.
"""

import ast
import re
from pathlib import Path

import pytest

import manor

SOURCE = Path(manor.__file__).parent
# The `cantal` command has a wrapper of its own, which returns `object`.
EXEMPT = ("cantal/command.py", "cantal/top.py")
CLIENT = re.compile(r"(agent|client|connection|reads|snapshot)$")
ROUTE = re.compile(r"f?'/v1/")
METHOD = re.compile(r"'(GET|POST|PUT|DELETE)'$|method$")


def is_untyped_request(call):
    if not (isinstance(call, ast.Call) and isinstance(call.func, ast.Attribute) and call.args):
        return False
    name = call.func.attr
    if name == "get" and (ROUTE.match(ast.unparse(call.args[0])) or CLIENT.search(ast.unparse(call.func.value))):
        types = call.args[1:]
    elif name in ("send", "decoded") and METHOD.match(ast.unparse(call.args[0])):
        types = call.args[3:]
    else:
        return False
    types += [keyword.value for keyword in call.keywords if keyword.arg == "into"]
    return not types or "Any" in ast.unparse(types[0])


def test_every_request_names_a_type():
    untyped = []
    for path in SOURCE.rglob("*.py"):
        name = path.relative_to(SOURCE).as_posix()
        text = path.read_text()
        if not name.startswith(EXEMPT) and re.search(r"/v1/|\bClient\b|manor\.deploy\.client", text):
            untyped += [f"{name}:{node.lineno}" for node in ast.walk(ast.parse(text)) if is_untyped_request(node)]
    assert untyped == []


@pytest.mark.parametrize(
    ("call", "is_untyped"),
    [
        ('cluster.agent(host).get(f"/v1/releases/{role}")', True),
        ("self._agent.get(path)", True),
        ("agent.get(path, dict[str, Any])", True),
        ('agent.send("POST", path, {})', True),
        ('agent.send("DELETE", path, into=object)', False),
        ('agent.get("/v1/status", Status)', False),
        ("sizes.get(path)", False),
    ],
)
def test_an_untyped_request_is_noticed(call, is_untyped):
    assert is_untyped_request(ast.parse(call, mode="eval").body) == is_untyped
