"""buildah reuses a step only if its result would be the same."""

import json

import pytest

from tests.vagga.oci_images import busybox_layer, write_layout

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(900)]

# Each has its own stage, because one step that runs again hides the stale keys of all later ones.
STAGES = {
    "default": "ARG A=@\nCOPY one.txt /out/$A/",
    "global": 'ARG GLOBAL\nADD ["one.txt", "/out/${GLOBAL}/"]',
    "given": "ARG GIVEN\nARG A=${UNSET:-$GIVEN}\nENV B $A\nCOPY --from=0 /out /out/$B",
    "workdir": "ARG A=@\nWORKDIR /out/$A\nCOPY one.txt .",
    "owner": "COPY --chown=@ tree/empty /data\nRUN mkdir -p /out/$(stat -c %u /data)",
    "proxy": "ARG no_proxy=@\nRUN mkdir -p /out/$no_proxy",
    "cache": "RUN --mount=type=cache,from=seed,source=/out,target=/c mkdir -p /out/$(ls /c | head -n 1)",
}


def test_changed_variables_and_flags_reach_the_files(build):
    lines = ["ARG GLOBAL=@", "FROM scratch", "COPY one.txt /out/", "FROM scratch AS seed", "COPY one.txt /out/@"]
    lines += [f"FROM oci:base AS {name}\n{steps}" for name, steps in STAGES.items()]
    lines += ["FROM scratch", *(f"COPY --from={name} /out /{name}" for name in STAGES)]
    for value in ("1", "2"):
        root = build(text="\n".join(lines).replace("@", value), args={"GIVEN": value})
        found = {name: [path.name for path in (root / name).iterdir()] for name in STAGES}
        assert found == {name: [value] for name in STAGES}


def test_a_changed_argument_reaches_the_config_and_rebuilds_no_earlier_step(build, project):
    text = """\
        FROM oci:base
        ARG DIRECTORY=/app
        COPY one.txt $DIRECTORY/
        RUN cat /proc/sys/kernel/random/uuid > /once; env > /environment
        ARG A B C D
        USER $A
        STOPSIGNAL $B
        LABEL "the commit"=$C
        ENV COMMIT=$D
    """
    arguments = {"A": "1", "B": "1", "C": "1", "D": "1"}
    first = (build(text=text, args=arguments) / "once").read_text()
    for name in arguments:
        arguments[name] = "2"
        root = build(text=text, args=arguments)
        config = json.loads((root.parent / "meta.json").read_text())["state"]["tools"]["image"]
        found = [config["User"], config["StopSignal"], config["Labels"]["the commit"]]
        assert found == [arguments["A"], arguments["B"], arguments["C"]]
        assert f"COMMIT={arguments['D']}" in config["Env"]
        assert (root / "once").read_text() == first
    assert "VAGGA" not in (root / "environment").read_text()
    (project.root / "app/one.txt").unlink()
    assert b'"COPY one.txt $DIRECTORY/"' in project.run("_build", "c").stderr.splitlines()[-1]


def test_a_base_image_with_the_same_layers_but_another_config_is_a_new_base(build, project):
    layers = [busybox_layer()]
    for value in ("1", "2"):
        write_layout(project.root / "other", layers, Env=["PATH=/bin", f"A={value}"])
        assert (build(text="FROM oci:other\nRUN echo $A > /out\n") / "out").read_text() == f"{value}\n"


def test_the_build_after_a_forced_one_reuses_its_steps(build):
    text = "FROM oci:base\nRUN cat /proc/sys/kernel/random/uuid > /once\n"
    first = (build(text=text) / "once").read_text()
    forced = (build(text=text, rebuild="now") / "once").read_text()
    assert (build(text=f"{text}COPY one.txt /\n") / "once").read_text() == forced != first
