"""`manor completion`: print a shell's completion script. The Debian package installs the same ones."""

from __future__ import annotations

from manor.cli import SUBCOMMANDS
from manor.cli.runner import Command, Context, Parser
from manor.deploy.packaging.manuals import WRITERS, help_of, options_of


def _arguments(parser: Parser) -> None:
    parser.add_argument("shell", choices=WRITERS, help="the shell to print a script for")


def _run(context: Context) -> None:
    options = {name: options_of(help_of("manor.cli:main", "manor", name)) for name in SUBCOMMANDS}
    print(WRITERS[context.options.shell]("manor", ["--help", "--version"], options), end="")


main = Command(
    "completion",
    "Print a script that completes commands and options.",
    _run,
    _arguments,
    cluster=False,
    epilog='For bash, add `eval "$(manor completion bash)"` to ~/.bashrc. For zsh, save the output as '
    "`_manor` in a directory of $fpath; for fish, as ~/.config/fish/completions/manor.fish.",
)
