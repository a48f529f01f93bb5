"""Loading and validating vagga.yaml, mixins and settings."""

from __future__ import annotations

import time

import pytest

from manor import VERSION
from manor.vagga.project.loader import read_project
from tests.vagga.projects import ProjectFolder


def test_the_root_is_found_from_below_and_the_way_to_it_told(project: ProjectFolder) -> None:
    project.config("commands: {}\n")
    (project.root / "a/b").mkdir(parents=True)
    assert project.out("_base_dir", at="a/b") == f"{project.root}\n"
    assert project.out("_relative_work_dir", at="a/b") == "a/b\n"
    assert project.out("_relative_work_dir") == "\n"


def test_without_a_project_the_start_is_named_and_the_version_still_told(project: ProjectFolder) -> None:
    (project.root / "deep").mkdir()
    result = project.run("x", at="deep")
    assert result.returncode == 126
    assert str(project.root / "deep") in result.stderr.decode()
    assert "vagga.yaml" in result.stderr.decode()
    assert project.out("--version") == f"vagga {VERSION}\n"
    assert "usage: vagga" in project.out("--help")


def test_every_mistake_is_told_with_its_own_place(project: ProjectFolder) -> None:
    project.config("""\
        containers:
          c:
            setup:
            - !Instal [a]
            - !Depends /absolute
            enviro: {}
            volumes:
              relative: !Tmpfs
        commands:
          a: !Command
            container: c
    """)
    result = project.run("_list")
    lines = result.stderr.decode().splitlines()
    assert result.returncode == 126
    assert any(line.startswith("vagga.yaml:4:7: unknown tag `!Instal`; did you mean `!Install`?") for line in lines)
    assert any(line.startswith("vagga.yaml:5:") and "absolute" in line for line in lines)
    assert any(line.startswith("vagga.yaml:6:5: unknown option `enviro`; did you mean `environ`?") for line in lines)
    assert any(line.startswith("vagga.yaml:8:7: ") and "relative" in line for line in lines)
    assert any(line.startswith("vagga.yaml:10:") and "`run` is required" in line for line in lines)


def test_a_tab_in_the_indentation_is_one_clear_line(project: ProjectFolder) -> None:
    project.config("containers:\n\tc: {}\n")
    result = project.run("_list")
    assert result.returncode == 126
    assert result.stderr.decode().startswith("vagga.yaml:2:1: ")
    assert result.stderr.count(b"\n") == 1


def test_integers_take_units_and_bases_and_modes_are_octal(project: ProjectFolder) -> None:
    project.config("""\
        containers:
          c:
            volumes:
              /a: !Tmpfs { size: 10 Mi, mode: 0o700 }
              /b: !Tmpfs { size: 0x10 }
              /c: !Tmpfs { size: 1_000 }
    """)
    dumped = "".join(project.out("_dump_config").split())
    for piece in ('"size":10485760,"mode":448', '"size":16,', '"size":1000,'):
        assert piece in dumped
    project.config("containers: { c: { volumes: { /a: !Tmpfs { mode: 0755 } } } }\n")
    assert '"mode":493' in "".join(project.out("_dump_config").split())


def test_merges_and_includes_make_one_document(project: ProjectFolder) -> None:
    project.write("inc/env.yaml", "C: included\nD: included\n")
    project.write("inc/steps/1.yaml", "!Sh one\n")
    project.write("inc/steps/2.yaml", "!Sh two\n")
    project.config("""\
        _anchors: { _a: &a { A: 1, C: first }, _b: &b { A: 2, B: 2 } }
        containers:
          c:
            environ: { <<: [*a, *b, !*Include inc/env.yaml], E: own }
            setup:
            - !Sh zero
            - !*Unpack [!*IncludeSeq "inc/steps/*.yaml"]
    """)
    dumped = "".join(project.out("_dump_config").split())
    for piece in ('"A":"1"', '"B":"2"', '"C":"first"', '"D":"included"', '"E":"own"'):
        assert piece in dumped
    assert dumped.index("zero") < dumped.index("one") < dumped.index("two")
    project.write("inc/steps/2.yaml", "\n!Shh two\n")
    result = project.run("_list")
    assert result.returncode == 126
    assert result.stderr.decode().startswith("inc/steps/2.yaml:2:1: unknown tag `!Shh`")


def test_a_bomb_of_aliases_and_an_endless_include_end_soon(project: ProjectFolder) -> None:
    levels = "\n".join(f"_l{n}: &l{n} [{', '.join([f'*l{n - 1}'] * 9)}]" for n in range(1, 12))
    project.write("vagga.yaml", f"_l0: &l0 [x]\n{levels}\ncontainers: {{}}\n")
    started = time.monotonic()
    assert project.run("_list").returncode == 126
    project.config("containers: !*Include vagga.yaml\n")
    assert project.run("_list").returncode == 126
    assert time.monotonic() - started < 60  # bounded; how fast is a benchmark's matter


def test_mixins_and_local_files_have_their_order(project: ProjectFolder) -> None:
    def command(text: str) -> str:
        return f"!Command {{ container: c, run: [true], description: {text} }}"

    project.config(f"""\
        mixins: [one.yaml, two.yaml]
        commands: {{ main: {command("main")}, local: {command("main")} }}
    """)
    project.write(
        "one.yaml", f"commands: {{ main: {command('one')}, both: {command('one')}, only1: {command('one')} }}\n"
    )
    project.write(
        "two.yaml", f"mixins: [sub/deep.yaml]\ncommands: {{ both: {command('two')}, over: {command('two')} }}\n"
    )
    project.write("sub/deep.yaml", f"mixins: [../no]\ncommands: {{ over: {command('deep')} }}\n")
    project.write("sub/deep.yaml", f"commands: {{ over: {command('deep')}, deep: {command('deep')} }}\n")
    project.write("vagga.local.yaml", f"commands: {{ local: {command('strong')} }}\n")
    result = project.run("_list", "-v")
    lines = {line.split()[0]: line.split()[1:] for line in result.stdout.decode().splitlines()}
    assert lines == {
        "main": ["main", "(vagga.yaml)"],
        "local": ["strong", "(vagga.local.yaml)"],
        "both": ["two", "(two.yaml)"],
        "only1": ["one", "(one.yaml)"],
        "over": ["two", "(two.yaml)"],
        "deep": ["deep", "(sub/deep.yaml)"],
    }


@pytest.mark.parametrize("mixin", ["broken.yaml", "missing.yaml"])
def test_a_mixin_that_cannot_be_read_is_an_error(project: ProjectFolder, mixin: str) -> None:
    project.config(f"mixins: [{mixin}]\n")
    project.write("broken.yaml", "commands: { x: !Nonsense }\n")
    result = project.run("_list")
    assert (result.returncode, result.stdout) == (126, b"")
    assert mixin in result.stderr.decode()


def test_a_newer_format_is_named_before_what_it_brings(project: ProjectFolder) -> None:
    text = "minimum-vagga: 9999.0.0\ncontainers: { c: { setup: [!FromTheFuture x] } }\n"
    project.write("vagga.yaml", text)
    result = project.run("_list")
    assert result.returncode == 126
    assert 'upgrade vagga to at least "9999.0.0"' in result.stderr.decode().splitlines()[0]
    assert "!FromTheFuture" in result.stderr.decode().splitlines()[1]
    project.write("mixin.yaml", text)
    project.write("vagga.yaml", "mixins: [mixin.yaml]\n")
    result = project.run("_list")
    assert result.returncode == 126
    assert "mixin.yaml:1:" in result.stderr.decode()


def test_rules_that_select_nothing_are_an_error(project: ProjectFolder) -> None:
    project.config("containers: { c: { setup: [!Copy { source: /work, path: /app, rules: ['!*.log'] }] } }")
    result = project.run("_list")
    assert result.returncode == 126
    assert "these rules only exclude" in result.stderr.decode()


def test_circles_and_missing_containers_are_named(project: ProjectFolder) -> None:
    project.config("""\
        containers:
          a: { setup: [!Container b] }
          b: { setup: [!Build { container: c, path: /x }] }
          c: { setup: [!Container a] }
    """)
    result = project.run("_list")
    assert result.returncode == 126
    assert "cyclic dependency: a -> b -> c -> a" in result.stderr.decode()
    project.config("containers:\n  a: { setup: [!Container nowhere] }\n")
    result = project.run("_list")
    assert result.returncode == 126
    assert "`a`" in result.stderr.decode() and "`nowhere`" in result.stderr.decode()


def test_of_several_settings_the_last_one_holds(project: ProjectFolder, monkeypatch: pytest.MonkeyPatch) -> None:
    project.config("containers: {}\n")
    user = project.home / ".config/vagga/settings.yaml"
    user.parent.mkdir(parents=True)
    monkeypatch.chdir(project.root)
    monkeypatch.setenv("HOME", str(project.home))
    for name in ("VAGGA_SETTINGS", "XDG_CONFIG_HOME"):
        monkeypatch.delenv(name, raising=False)
    assert read_project().settings.pypi_index is None
    user.write_text("pypi-index: https://one\nexternal-volumes: { a: /1, b: /1 }\n")
    assert read_project().settings.pypi_index == "https://one"
    monkeypatch.setenv("VAGGA_SETTINGS", "{ pypi-index: https://two, external-volumes: { b: /2 } }")
    assert read_project().settings.pypi_index == "https://two"
    assert read_project().settings.external_volumes == {"a": "/1", "b": "/2"}
    project.write(".vagga.settings.yaml", "pypi-index: https://three\n")
    assert read_project().settings.pypi_index == "https://three"
    project.write(".vagga.settings.yaml", "storage-dir: /tmp\n")
    result = project.run("_list")
    assert result.returncode == 126
    assert result.stderr.decode().startswith(".vagga.settings.yaml:1:")
    assert "storage-dir" in result.stderr.decode()


def test_a_file_by_another_name_is_pointed_out(project: ProjectFolder) -> None:
    project.write("vagga.yml", "{}")
    project.config("commands: { x: !Command { container: c, run: [true] } }\n")
    result = project.run("_list")
    assert result.stdout.split() == [b"x"]
    assert b"vagga.yml is not read" in result.stderr


def test_an_include_cannot_lead_out_of_the_project(project: ProjectFolder) -> None:
    (project.home / "secret.yaml").write_text("password")
    (project.root / "link.yaml").symlink_to(project.home / "secret.yaml")
    project.config("commands: { x: !Command { container: c, run: [true], description: !*Include link.yaml } }\n")
    result = project.run("_list")
    assert result.returncode == 126 and b"leads out of the project" in result.stderr
    assert b"password" not in result.stderr + result.stdout
