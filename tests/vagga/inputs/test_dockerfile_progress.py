"""The builders' step headers become the lines of the user's Dockerfile."""

import pytest

from manor.vagga.inputs.dockerfile_progress import BuildahProgress, BuildKitProgress
from manor.vagga.inputs.dockerfile_syntax import BuildSetting, ParsedDockerfile, read_dockerfile

DOCKERFILE = """\
FROM node:22-slim AS deps
ARG TOKEN
RUN --mount=type=cache,target=/root/.npm \\
    # a comment
    npm ci --token="$TOKEN"
RUN make
RUN make
FROM scratch AS unused
RUN make
FROM deps
COPY --from=deps "/app" ${TARGET:-/srv}
RUN <<EOF
make
EOF
"""
NPM = 'Dockerfile:3 RUN --mount=type=cache,target=/root/.npm npm ci --token="$TOKEN"'


def rewritten(progress, *lines):
    return [shown for line in lines for shown in progress.rewrite(f"{line}\n".encode()).decode().splitlines()]


def buildkit(text=DOCKERFILE):
    return BuildKitProgress("web", "Dockerfile", read_dockerfile(text, "Dockerfile", None, {}, BuildSetting()))


def buildah():
    parsed = ParsedDockerfile(DOCKERFILE, "Dockerfile", None, {})
    return BuildahProgress("web", "Dockerfile", parsed, parsed.render_lines({}, prologue=["ARG OURS=1"]))


def test_buildahs_steps_are_the_users_lines_and_none_of_ours():
    assert rewritten(
        buildah(),
        "[1/2] STEP 1/6: FROM localhost/0-node AS stage0",
        "[1/2] STEP 2/7: RUN echo an ONBUILD of the base",
        "[1/2] STEP 3/7: ARG OURS=1",
        "[1/2] STEP 6/7: RUN make",
        "STEP 1/2: compiling",
        "COMMIT",
        "[1/2] STEP 7/7: RUN make",
        "[2/2] STEP 1/4: FROM 0123abcd AS stage2",
        "[2/2] STEP 2/4: ARG OURS=1",
        "[2/2] COMMIT localhost/result",
    ) == [
        "web: Dockerfile:1 FROM node:22-slim AS deps",
        "web: Dockerfile RUN",
        "web: Dockerfile:1 FROM node:22-slim AS deps",
        "web: Dockerfile:6 RUN make",
        "STEP 1/2: compiling",
        "COMMIT",
        "web: Dockerfile:7 RUN make",
        "web: Dockerfile:10 FROM deps",
        "web: saving the image",
    ]


@pytest.mark.parametrize(
    ("step", "cause"),
    [
        ("RUN echo '{\"a\": 1}' hunter2", "while running runtime: exit status 1"),
        ("RUN echo '{\"a\": 1}' hunter2", "exit status 1"),
        ("COPY a /", 'checking on sources under "/job": copier: stat: "/a": no such file'),
    ],
)
def test_buildahs_error_names_the_users_line(step, cause):
    lines = rewritten(buildah(), "[1/2] STEP 5/6: RUN make", f'Error: building at STEP "{step}": {cause}')
    assert lines[-1] == f"Error: Dockerfile:6 RUN make: {cause}"


@pytest.mark.parametrize(
    ("header", "step"),
    [
        ("[deps 1/4] FROM docker.io/library/node:22-slim@sha256:01", "Dockerfile:1 FROM node:22-slim AS deps"),
        ('[deps  2/14] RUN --mount=type=cache,target=/root/.npm     npm ci --token="hunter2"', NPM),
        ("[linux/amd64->arm64 deps 3/4] RUN make", "Dockerfile:6 RUN make"),
        ("[stage-2 1/2] COPY --from=deps /app /srv", 'Dockerfile:11 COPY --from=deps "/app" ${TARGET:-/srv}'),
        ("[stage-2 2/2] RUN <<EOF (make)", "Dockerfile:12 RUN <<EOF"),
        ("[deps 2/5] ONBUILD RUN login hunter2", "Dockerfile RUN"),
    ],
)
def test_buildkits_steps_lose_the_values_of_their_variables(header, step):
    assert rewritten(buildkit(), f"#5 {header}", f" > {header}:") == [f"web: {step}"]


def test_a_slow_step_stays_current_while_other_stages_run():
    lines = rewritten(
        buildkit(),
        "#5 [deps 3/4] RUN make",
        "#6 [stage-2 2/2] RUN <<EOF (make)",
        "#5 [deps 3/4] RUN make",
        "#5 DONE 3.1s",
        "#6 CACHED",
        "#7 exporting to image",
    )
    assert [line for line in lines if line[0] != "#"] == [
        "web: Dockerfile:6 RUN make",
        "web: Dockerfile:12 RUN <<EOF",
        "web: saving the image",
    ]


@pytest.mark.parametrize(
    ("line", "shown"),
    [
        ("RUN echo \x1b[2J", r"Dockerfile:2 RUN echo \x1b[2J"),
        ("RUN git clone https://me:hunter2@git.test/a", "Dockerfile:2 RUN git clone https://***@git.test/a"),
        (f"RUN {'a' * 200} end", f"Dockerfile:2 RUN {'a' * 46}…{'a' * 46} end"),
        ("RUN unreadable\nUNKNOWN", "Dockerfile RUN"),
    ],
)
def test_a_step_is_one_short_line_of_text(line, shown):
    header = line.partition("\n")[0].replace("me:hunter2", "***")  # output is masked before it is rewritten
    assert rewritten(buildkit(f"FROM scratch\n{line}"), f"#4 [1/1] {header}") == [f"web: {shown}"]
