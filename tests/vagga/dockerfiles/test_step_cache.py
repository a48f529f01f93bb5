"""buildah reuses a step only if its result would be the same."""

import json

import pytest

from tests.vagga.oci_images import busybox_layer, layer, write_layout

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(900)]

STAMP = "cat /proc/sys/kernel/random/uuid"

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
    for edit, value in enumerate("121"):  # in the end, buildah has the image, but its tag names the other
        write_layout(project.root / "other", layers, Env=["PATH=/bin", f"A={value}"])
        assert (build(text=f"FROM oci:other\nRUN echo $A > /out\n# {edit}") / "out").read_text() == f"{value}\n"


def test_another_user_and_command_store_neither_a_step_nor_the_base_again(build, project):
    def stored_manifests(value):
        root = build(text=f'FROM oci:base\nADD one.txt /\nUSER {value}\nCMD ["{value}"]\nENTRYPOINT ["echo"]\n')
        config = json.loads((root.parent / "meta.json").read_text())["state"]["tools"]["image"]
        assert (config["User"], config["Entrypoint"], config["Cmd"]) == (value, ["echo"], [value])
        manifests = project.root.glob(".vagga/.cache/buildah/*/data/storage/overlay-images/*/manifest")
        return sorted((path.stat().st_mtime_ns, path) for path in manifests)

    base, *steps = stored_manifests("1")
    later_base, *later_steps = stored_manifests("2")
    assert later_base == base
    assert len(later_steps) == len(steps) == 2


@pytest.mark.parametrize(
    "start", ["FROM oci:base", pytest.param("FROM scratch\nCOPY --from=oci:base / /", marks=pytest.mark.targets)]
)
def test_a_forced_build_runs_its_steps_once_and_later_builds_reuse_them(build, project, start):
    def stamp(edit, **options):
        return (build(text=f"{start}\nRUN {STAMP} > /once\n# {edit}", **options) / "once").read_text()

    first = stamp(1)
    rebuilt = stamp(1, rebuild="now")
    assert stamp(2, rebuild="now") == stamp(3) == rebuilt != first
    project.out("_build", "--force", "c")
    forced = (project.image("c") / "once").read_text()
    assert stamp(4) == forced != rebuilt


def test_a_mounted_stage_counts_with_its_own_inputs(build, project):
    text = f"""\
        FROM oci:base AS wheels
        COPY one.txt /wheels/
        FROM oci:base
        RUN --mount=from=wheels,source=/wheels,target=/w --mount=from=oci:base,target=/b cp /w/* /; {STAMP} > /once
        ARG COMMIT
        COPY two.txt /
    """
    first = (build(text=text, args={"COMMIT": "1"}) / "once").read_text()
    project.write("app/two.txt", "edited")
    assert (build(text=text, args={"COMMIT": "2"}) / "once").read_text() == first
    for content in ("edited", "one.txt\n"):  # the second time, the stage itself is cached
        project.write("app/one.txt", content)
        assert (build(text=text) / "one.txt").read_text() == content


@pytest.mark.targets
def test_each_input_of_a_mounted_stage_reaches_the_result(build, project):
    stages = {
        "wildcard": ("scratch", "COPY val?e /v"),
        "symlink": ("scratch", "COPY pointer /v"),
        "variable": ("scratch", "ARG FILE=value\nCOPY $FILE /v"),
        "document": ("scratch", "COPY <<END /v\n@\nEND"),
        "child": ("wildcard", "COPY one.txt /"),
        "copied": ("scratch", "COPY --from=wildcard /v /v"),
        "context": ("scratch", "COPY --from=extra v /v"),
        "mounted": ("oci:base", "RUN --mount=source=value,target=/m cp /m /v"),
        "given": ("oci:base", "ARG GIVEN\nRUN echo $GIVEN > /v"),
        "global": ("oci:base", "ARG GLOBAL\nRUN echo $GLOBAL > /v"),
        "image": ("oci:moving", "COPY one.txt /"),
    }
    origins = [*stages, "extra", "oci:moving"]
    lines = ["ARG GLOBAL=@", *(f"FROM {base} AS {name}\n{steps}" for name, (base, steps) in stages.items())]
    for number, origin in enumerate(origins):
        lines += [f"FROM oci:base AS reader{number}", f"RUN --mount=from={origin},target=/m cp /m/v /{number}"]
    lines += ["FROM scratch", *(f"COPY --from=reader{number} /{number} /" for number in range(len(origins)))]
    (project.root / "app/pointer").symlink_to("value")
    for value in "12":
        project.write("app/value", value)
        project.write("extra/v", value)
        write_layout(project.root / "moving", [layer(("v", value.encode(), 0o644, 0))])
        root = build(text="\n".join(lines).replace("@", value), args={"GIVEN": value}, contexts={"extra": "extra"})
        found = {origin: (root / str(number)).read_text().strip() for number, origin in enumerate(origins)}
        assert found == dict.fromkeys(origins, value)


@pytest.mark.usefixtures("build")
def test_containers_that_share_a_dockerfile_keep_their_steps(project):
    project.write("app/Dockerfile", f"FROM oci:base\nARG NAME\nRUN {STAMP} > /once\n")

    def stamps(commit):
        config = "containers:\n"
        for name, options in {"a": "", "b": "", "uncached": f"context: app/tree, rebuild: r{commit}"}.items():
            step = f"path: app/Dockerfile, args: {{ NAME: {name}, COMMIT: c{commit} }}, {options}"
            config += f"  {name}: {{ setup: [!Dockerfile {{ {step} }}] }}\n"
        project.config(config)
        project.out("_build", "a", "b", "uncached")
        return [(project.image(name) / "once").read_text() for name in "ab"]

    first = stamps(1)
    project.out("_clean", "--unused")
    assert stamps(2) == first
