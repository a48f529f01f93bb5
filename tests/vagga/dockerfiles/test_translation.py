"""Rewriting and refusing instructions, without buildah."""

import random
import re
import tarfile
import zipfile

import pytest

from manor.config import expansion
from manor.config.errors import ConfigError
from manor.vagga.errors import ConfigurationError
from manor.vagga.image_store.runtime_config import RuntimeConfig
from manor.vagga.inputs.buildah_keys import KEY_VARIABLE
from manor.vagga.inputs.dockerfile_syntax import BaseImage, BuildSetting, ParsedDockerfile, read_dockerfile
from manor.vagga.inputs.dockerfile_translation import Translation
from manor.vagga.inputs.dockerfile_words import expand
from manor.vagga.inputs.staged_context import StagedContext

BASE = RuntimeConfig(env=["APP=/srv/app"], working_dir="/srv", volumes={"/var/lib/db": {}})


@pytest.fixture
def translate(tmp_path):
    for name in ("context", "staged"):
        (tmp_path / name).mkdir()
    (tmp_path / "context/file").touch()
    with tarfile.open(tmp_path / "context/packed", "w:xz") as archive:
        archive.add(tmp_path / "context/file", "inner/file")
    with zipfile.ZipFile(tmp_path / "context/zipped", "w") as archive:
        archive.writestr("file", "")
    (tmp_path / "context/outside").symlink_to(tmp_path)

    def translate(text, version=(1, 28)):
        parsed = ParsedDockerfile(f"FROM base AS first\nFROM first\n{text}", "Dockerfile", None, {})
        staged = StagedContext(tmp_path / "context", tmp_path / "staged")
        translation = Translation(parsed, {BaseImage("base"): BASE}, staged, version)
        last_line = parsed.render({}, str, rewriter=translation).splitlines()[-1]
        return KEY_VARIABLE.sub(b"", last_line.encode()).decode(), translation.volumes

    return translate


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("RUN --network=none true", "3:1: `RUN --network=none` is not supported by buildah; remove it"),
        ("RUN --security=insecure true", "3:1: `RUN --security=insecure`"),
        ("RUN --device=gpu true", "3:1: `RUN --device`"),
        ("RUN --mount=type=secret,id=a,env=A true", "3:1: a secret in `env=` needs buildah 1.44"),
        ("ADD --checksum=sha256:0 https://example.org/a /", "3:1: `ADD --checksum` needs buildah 1.33"),
        ("ADD https://example.org/a.git#main /a", "3:1: ADD of a git repository"),
        ("COPY --from=first --parents a /", "3:1: `--parents` with `--from`"),
        ("COPY --parents missing /", "3:1: `missing` is not in the build context"),
        ("COPY --exclude=a outside /", "3:1: the symlink `outside` leads to no file of the build context"),
        ("COPY --parents outside/staged /", "3:1: the symlink `outside/staged`"),
        ("COPY --chmod=rwx file /", "3:1: `--chmod=rwx` is not a mode"),
        ("ENV A=${B:?why}", "3:1: `B` needs a value (why)"),
        ("RUN --mount=type=disk true", "3:1: `disk` is not a type of mount"),
        ("RUN --mount=type=secret true", "3:1: the mount names no secret"),
        ("ONBUILD FROM base", "3:1: `ONBUILD FROM` is not allowed"),
        ("COPY --from=late a b\nFROM base AS late\nFROM 1", "3:1: the stage `late` is defined later"),
        ("RUN --mount=type=cache,from=first,target=/a true\nCOPY --from=first /a /a", "4:1: reading a stage after"),
        ("ADD --unpack=false file /", "3:1: `ADD --unpack`"),
        ("ADD --exclude=a file /", "3:1: `ADD --exclude`"),
        ("ADD --chown=1 file packed /", "3:1: `ADD --chown` has an archive beside other sources"),
        ("COPY file", "3:1: COPY needs a source and a destination"),
        ("RUN --mount=from=first,target=/a,rw true\nCOPY --from=first /a /a", "4:1: reading a stage after"),
    ],
)
def test_what_would_differ_from_docker_is_refused_with_its_line(translate, text, message):
    with pytest.raises(ConfigurationError) as raised:
        translate(text)
    assert str(raised.value).startswith(f"Dockerfile:{message}")


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("ENV A=$A$A\n" * 9, 9),
        ("ENV" + " B=x$A" * 200, 4),
        ("ENV B=${A//x/$A}", 4),
        ("COPY <<END /file\n" + "$A\n" * 200 + "END", 4),
        ("ENV B=$APP\n" + "ENV B=$B$B\n" * 20, 17),  # only the base image has it
    ],
    ids=["doubled", "one line", "replaced", "here-document", "from the base"],
)
def test_variables_cannot_grow_without_limit(translate, monkeypatch, text, line):
    monkeypatch.setattr(expansion, "CHARACTERS_MAX", 100_000)
    with pytest.raises(ConfigError, match=f"^Dockerfile:{line}:1: the values up to here"):
        translate(f"ENV A={'x' * 1000}\n{text}")


def test_the_limit_holds_before_any_builder_runs(monkeypatch):
    monkeypatch.setattr(expansion, "CHARACTERS_MAX", 100_000)
    doubling = "ARG A=x\n" + "ARG A=$A$A\n" * 20
    with pytest.raises(ConfigError, match=r"^Dockerfile:17:1: "):
        read_dockerfile(f"{doubling}FROM scratch", "Dockerfile", None, {}, BuildSetting())
    for query in (ParsedDockerfile.volumes, ParsedDockerfile.context_copies):
        with pytest.raises(ConfigError, match=r"^Dockerfile:18:1: "):
            query(ParsedDockerfile(f"FROM scratch\n{doubling}", "Dockerfile", None, {}))


def test_a_newer_buildah_gets_what_it_supports(translate):
    line = "RUN --mount=type=secret,id=a,env=A true"
    assert translate(line, (1, 44))[0] == line


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (r"ENV PS1='\u ${APP##*/} \$ '", r"ENV PS1='\u ${APP##*/} \$ '"),
        (r"""ENV A="it's '${APP##*/}' \${APP#/}" B=${APP%/*}""", r"""ENV A="it's 'app' \${APP#/}" B=/srv"""),
        ("USER root\nEXPOSE $UNSET", "USER root"),
        ('RUN echo "' + r" \n" * 100, 'RUN echo "' + r" \n" * 100),
    ],
    ids=["single-quotes", "double-quotes", "no-port", "open-quote"],
)
def test_quoted_text_stays_and_an_empty_instruction_goes(translate, text, expected):
    assert translate(text)[0] == expected


@pytest.mark.parametrize(
    ("text", "ending"),
    [
        ("WORKDIR new", '"/srv/new/"]'),
        ("WORKDIR new\nCOPY file .", "COPY file ."),
        ("ARG APP=/other\nRUN true", 'ENV APP="/srv/app"'),
        ("EXPOSE 53/UDP\nCOPY absent* /", "EXPOSE 53/udp"),
        ("RUN --mount=Type=tmpfs,dst='a b',size=1m true", '"type=tmpfs,target=/srv/a b,tmpfs-size=1m" true'),
        ("RUN --mount=type=secret,dst=/a/b,required true", "type=secret,target=/a/b,required=true,id=b true"),
        ("ONBUILD RUN --mount=target=a,readonly true\nFROM 1", "RUN --mount=type=bind,target=/srv/a true"),
        ('SHELL ["python", "-c"]\nRUN <<"1"\npass\n1', r'RUN ["python", "-c", "pass\n"]'),
    ],
)
def test_what_buildah_would_misread_is_rewritten(translate, text, ending):
    assert translate(text, (1, 33))[0].endswith(ending)


def test_the_base_image_gives_the_directory_variables_and_volumes(translate):
    line, volumes = translate("VOLUME $APP/media\nRUN --mount=type=cache,target=.cache true", (1, 33))
    assert (line, volumes) == ("RUN --mount=type=cache,target=/srv/.cache true", {"/var/lib/db", "/srv/app/media"})


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (r"""$A"$A \" \n"'$A'\$A""", r'a/b.ca/b.c " \n$A$A'),
        ("${EMPTY:-${A}x} ${EMPTY-x} ${EMPTY:+x}${EMPTY+y}", "a/b.cx  y"),
        (r"${A#*/} ${A%\.?} ${A%\*} ${A//./-}", "b.c a/b a/b.c a/b-c"),
        ("$ ${ 'open", "$ ${ open"),
    ],
)
def test_variables_and_quotes(text, expected):
    assert expand(text, {"A": "a/b.c", "EMPTY": ""}) == expected


def test_patterns_match_as_with_backtracking():
    chance = random.Random(1)
    for _ in range(1000):
        value = "".join(chance.choices("ab", k=chance.randrange(8)))
        pattern = "".join(chance.choices("ab?**", k=chance.randrange(1, 7)))
        greedy = pattern.replace("?", ".").replace("*", ".*")
        for operator, expression in {"##": f"^{greedy}", "#": f"^{greedy.replace('*', '*?')}", "/": greedy}.items():
            assert expand(f"${{A{operator}{pattern}}}", {"A": value}) == re.sub(expression, "", value, count=1)


@pytest.mark.parametrize("operator", ["#", "##", "%", "%%", "/", "//"])
def test_many_stars_do_not_take_exponential_time(operator):
    assert expand(f"${{A{operator}{'*x' * 20}y{'x*' * 20}}}", {"A": "x" * 100}) == "x" * 100


def test_deeply_nested_variables_are_refused():
    with pytest.raises(ConfigurationError, match="nests too many variables"):
        expand("${A:-" * 5000, {})


def test_a_long_chain_of_stages_inherits_from_its_first():
    first = "FROM --platform=linux/s390x base AS s0\nHEALTHCHECK --start-interval=2s CMD true\n"
    chain = "".join(f"FROM s{number} AS s{number + 1}\n" for number in range(1200))
    parsed = ParsedDockerfile(first + chain, "Dockerfile", None, {})
    assert parsed.start_interval_s == 2
    assert parsed.render({}).endswith("FROM --platform=linux/s390x stage1199 AS stage1200\n")


def test_an_archive_with_an_owner_is_unpacked_and_copied(translate, tmp_path):
    line, _ = translate("ADD --chown=app --chmod=600 pack* /opt")
    assert line == 'COPY --from=vagga-staged --chown=app ["1/", "/opt/"]'
    assert (tmp_path / "staged/1/inner/file").is_file()


@pytest.mark.parametrize("source", ["file", "zipped", "outside", ".", "https://example.org/a.tar"])
def test_what_add_does_not_unpack_is_left_to_buildah(translate, source):
    assert translate(f"ADD --chown=app {source} /opt")[0].startswith("ADD --chown=app ")


@pytest.mark.parametrize(
    ("args", "line", "extra"),
    [
        ({}, 'ENV TARGETPLATFORM="linux/riscv64"', {"TARGETPLATFORM"}),
        ({"TARGETPLATFORM": "linux/s390x"}, "ARG TARGETPLATFORM", set()),
    ],
)
def test_buildah_gets_no_default_for_an_argument_of_the_platform(tmp_path, args, line, extra):
    parsed = ParsedDockerfile("FROM scratch\nARG TARGETPLATFORM=linux/riscv64", "Dockerfile", None, args)
    translation = Translation(parsed, {}, StagedContext(tmp_path, tmp_path), (1, 39))
    assert parsed.render({}, rewriter=translation).splitlines()[1:] == [line]
    assert translation.extra_variables == extra
