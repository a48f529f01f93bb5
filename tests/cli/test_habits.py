"""Every command and option of `docker compose` works, or gets one line that says what to type."""

import pytest

from manor import cli
from manor.cli.habits import COMMANDS

# The long options of each command, and the short ones that they have, from Docker Compose's command reference.
UP = (
    "--abort-on-container-exit --abort-on-container-failure --always-recreate-deps --attach --attach-dependencies "
    "--build -d --detach --exit-code-from --force-recreate --no-attach --no-build --no-color --no-deps --no-log-prefix "
    "--no-recreate --no-start --pull --quiet-build --quiet-pull --remove-orphans -V --renew-anon-volumes --scale -t "
    "--timeout --timestamps --wait --wait-timeout -w --watch -y --yes"
)
OPTIONS = {
    "config": "--environment --format --hash --images --lock-image-digests --models --networks --no-consistency "
    "--no-env-resolution --no-interpolate --no-normalize --no-path-resolution -o --output --profiles -q --quiet "
    "--resolve-image-digests --services --variables --volumes",
    "cp": "--all -a --archive -L --follow-link --index",
    "deploy": UP,
    "down": "--remove-orphans --rmi -t --timeout -v --volumes",
    "exec": "-d --detach -e --env --index -T --no-tty --privileged -u --user -w --workdir",
    "kill": "--remove-orphans -s --signal",
    "logs": "-f --follow --index --no-color --no-log-prefix --since -n --tail -t --timestamps --until",
    "ps": "-a --all --filter --format --no-trunc --orphans -q --quiet --services --status",
    "restart": "--no-deps -t --timeout",
    "run": "--build --cap-add --cap-drop -d --detach --entrypoint -e --env --env-from-file -i --interactive -l --label "
    "--name --no-deps -T --no-tty --publish --pull -q --quiet --quiet-build --quiet-pull --remove-orphans --rm -P "
    "--service-ports --use-aliases -u --user -v --volume -w --workdir",
    "scale": "--no-deps",
    "start": "--wait --wait-timeout",
    "stop": "-t --timeout",
    "top": "",
    "up": f"{UP} --menu",
    "volumes": "--format -q --quiet",
    "wait": "--down-project",
}
COMMON = (
    "--all-resources --ansi --compatibility --dry-run --env-file --file --parallel --profile --progress "
    "--project-directory -p --project-name"
)
OTHERS = "attach bridge build commit create events export images ls pause port publish pull rm stats unpause watch"


@pytest.mark.parametrize("name", OPTIONS)
def test_no_option_is_unknown(name):
    module, _, function = cli.SUBCOMMANDS[name][0].partition(":")
    parser = getattr(cli.import_module(module), function).parser()
    assert set(f"{OPTIONS[name]} {COMMON}".split()) - parser._option_string_actions.keys() == set()


def test_the_other_commands_have_advice():
    assert set(OTHERS.split()) <= COMMANDS.keys() and not COMMANDS.keys() & cli.SUBCOMMANDS.keys()


@pytest.mark.parametrize(
    ("words", "advice"),
    [
        ("--dry-run ps", "such as `manor deploy`"),
        ("--project-directory app ps", "name its file with -f"),
        ("stop -t 0", "`manor kill`"),
        ("run -p 8080:80 web", "publish ports with `ports`"),
        ("kill -s NOPE", "not a signal"),
    ],
)
def test_advice_is_the_last_line(words, advice, capsys):
    with pytest.raises(SystemExit, match="2"):
        cli.main(words.split())
    assert advice in capsys.readouterr().err.splitlines()[-1]


def test_a_guess_at_the_web_ui_names_its_command(capsys):
    assert cli.main(["dashboard"]) == 2
    assert "`manor pages`" in capsys.readouterr().err
