"""`manor completion`: print a shell's completion script. The Debian package installs the same ones."""

from __future__ import annotations

from manor.cli.runner import Command, Context, Parser
from manor.deploy.packaging.manuals import SHELLS, completion_script, parser_of


def _arguments(parser: Parser) -> None:
    parser.add_argument("shell", choices=SHELLS, help="the shell to print a script for")


def _run(context: Context) -> None:
    print(completion_script(parser_of("manor.cli:main", "manor"), context.options.shell))


main = Command(
    "completion",
    "Print a script that completes commands and options.",
    _run,
    _arguments,
    cluster=False,
    epilog='For bash, add `eval "$(manor completion bash)"` to ~/.bashrc. For zsh, save the output as '
    "`_manor` in a directory of $fpath; for fish, as ~/.config/fish/completions/manor.fish.",
)
