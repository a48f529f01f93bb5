"""Secrets are masked in build output, logs and errors."""

import pytest

from manor.vagga.redaction import LINE_BYTES_MAX, Redactor, read_secrets, redact_urls


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("get https://me:p@ss@host/x@1 now", "get https://***@host/x@1 now"),
        ("git+https://token@host/r.git@v1", "git+https://***@host/r.git@v1"),
        ("redis://:pw@host https://me:a/b@host/", "redis://***@host https://***@host/"),
        ("https://host/f?a=1&private_token=abc&b=2", "https://host/f?a=1&private_token=***&b=2"),
        ("ssh://git@host:22/r.git@v1 http://host:80/@scope/x", None),
        ("docker://python:3.12@sha256:abc", None),
    ],
)
def test_credentials_in_urls(text, expected):
    assert redact_urls(text) == (expected or text)


@pytest.mark.parametrize(
    "file",
    [
        "hunter2\r\n", "first line\nhunter2\n", "export TOKEN='hunter2'", '{"a": "hunter2", "b": 1}',
        "machine h login me password hunter2", "//host/:_authToken=hunter2", "index-url = https://me:hunter2@host/",
    ],
)  # fmt: skip
def test_a_secret_is_masked_wherever_the_output_is_split(file):
    output = b"+ T=hunter2\n\xff aHVudGVyMg== hunter2"
    for at in range(len(output)):
        assert b"".join(Redactor([file]).stream([output[:at], output[at:]])) == b"+ T=***\n\xff *** ***"


def test_an_endless_line_is_passed_on_without_splitting_a_secret():
    filler = b"." * 2 * LINE_BYTES_MAX
    blocks = list(Redactor(["hunter2"]).stream([filler + b"hun", b"ter2"]))
    assert len(blocks) == 2 and b"".join(blocks) == filler + b"***"


@pytest.mark.system
def test_no_secret_reaches_the_terminal_or_the_store(tiny):
    url = f"https://me:{'hunter3' * 40}@example.invalid/"
    steps = f'- !Sh \': {url}; T=$(cat /run/secrets/t); bash -xc "A=\\$0" "$T"; [ -e /work/ok ]\''
    project = tiny(steps=steps)
    (project.home / "t").write_text("it's hunter2\n")
    project.settings = f"{{ build-secrets: {{ t: {project.home}/t }} }}"
    failed = project.run("-q", "_build", "tiny")
    project.write("ok", "")
    built = project.run("_build", "tiny")
    explained = tiny(steps=steps.replace("ok", "other")).run("_build", "--explain", "tiny")
    assert (failed.returncode, built.returncode, explained.returncode) == (121, 0, 29)
    for output in (failed.stderr, built.stderr, explained.stdout):
        assert b"https://***@example.invalid" in output and b"hunter" not in output
    assert b"+ T=***" in built.stderr
    assert [f for f in (project.root / ".vagga").rglob("*") if f.is_file() and b"hunter" in f.read_bytes()] == []


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_secret_saved_on_windows_is_masked(tmp_path, encoding):
    (tmp_path / "token").write_text("hunter2\r\n", encoding=encoding)
    assert b"".join(Redactor(read_secrets([str(tmp_path)])).stream([b"T=hunter2"])) == b"T=***"
