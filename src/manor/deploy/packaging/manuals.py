"""Generate man pages and shell completions from the `--help` of each command."""

from __future__ import annotations

import contextlib
import gzip
import io
import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pkgutil import resolve_name
from typing import Final

from manor.deploy.packaging import sources
from manor.deploy.packaging.targets import BuildFailed
from manor.host.kernel.platforms import is_linux_only

OPTION: Final = re.compile(r"(?<![\w-])(--[a-z][a-z-]+)")
SUBCOMMAND: Final = re.compile(r"(?m)^ {2,4}([a-z][a-z_-]+)(?:, [a-z]+)? {2,}\S")
WITH_SUBCOMMANDS: Final = ("manor", "verwalter-ctl", "cantal")
SHELLS: Final = {
    "bash": "usr/share/bash-completion/completions/{name}",
    "zsh": "usr/share/zsh/vendor-completions/_{name}",
    "fish": "usr/share/fish/vendor_completions.d/{name}.fish",
}


def generate() -> dict[str, bytes]:
    """Return the files by their path in the package. Raises BuildFailed."""
    # One process for all commands: importing them is most of the work.
    environment = os.environ | {"COLUMNS": "100", "TERM": "dumb", "NO_COLOR": "1"}
    done = subprocess.run([sys.executable, "-m", __name__], capture_output=True, text=True, env=environment, cwd="/")
    if done.returncode != 0:
        raise BuildFailed(f"cannot generate the man pages:\n{done.stderr.strip()}")
    day = time.strftime("%Y-%m-%d", time.gmtime(sources.commit_time()))
    files = {}
    for name, (text, subcommands) in json.loads(done.stdout).items():
        pages = {name: text} | {f"{name}-{word}": page for word, page in subcommands.items()}
        for title, page in pages.items():
            files[f"usr/share/man/man1/{title}.1.gz"] = gzip.compress(manual(title, page, day).encode(), mtime=0)
        options = {word: options_of(page) for word, page in subcommands.items()}
        for shell, path in SHELLS.items():
            files[path.format(name=name)] = WRITERS[shell](name, options_of(text), options).encode()
    return files


def collect_help() -> dict[str, tuple[str, dict[str, str]]]:
    """Map each command to its help and that of its subcommands."""
    found = {}
    for name, entry in sources.entry_points().items():
        if not _can_run(name):
            continue
        text = help_of(entry, name)
        words = SUBCOMMAND.findall(text) if name in WITH_SUBCOMMANDS else []
        found[name] = text, {word: help_of(entry, name, word) for word in words if _can_run(f"{name} {word}")}
    return found


def _can_run(command: str) -> bool:
    """Linux-only commands cannot be imported elsewhere, so a package that is built there lacks their man pages."""
    return sys.platform == "linux" or not is_linux_only(command)


def help_of(entry: str, *words: str) -> str:
    sys.argv = [*words, "--help"]
    output = io.TextIOWrapper(io.BytesIO(), encoding="utf-8")
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output), contextlib.suppress(SystemExit):
        resolve_name(entry)()
    output.seek(0)
    return output.read().strip()


def options_of(text: str) -> list[str]:
    return sorted(set(OPTION.findall(text)))


def manual(name: str, text: str, day: str) -> str:
    """Put a help text under the standard headings of man(7)."""
    usage, _, rest = text.partition("\n\n")
    described = rest.strip().splitlines()
    what = described[0].strip().rstrip(".") if described else name
    escaped = "\n".join("\\&" + line.replace("\\", "\\e").replace("-", "\\-") for line in rest.splitlines())
    synopsis = "\n".join("\\&" + line.replace("\\", "\\e").replace("-", "\\-") for line in usage.splitlines())
    return (
        f'.TH "{name.upper()}" 1 "{day}" "manor"\n.SH NAME\n{name} \\- {what}\n'
        f".SH SYNOPSIS\n.nf\n{synopsis}\n.fi\n.SH DESCRIPTION\n.nf\n{escaped}\n.fi\n"
    )


def bash(name: str, options: Sequence[str], subcommands: Mapping[str, Sequence[str]]) -> str:
    function = "_" + name.replace("-", "_")
    cases = "".join(f'        {word}) words="{" ".join(found)}" ;;\n' for word, found in subcommands.items())
    first = " ".join([*subcommands, *options])
    return f"""# bash completion for {name}
{function}() {{
    local words="{first}"
    case "${{COMP_WORDS[1]}}" in
{cases}        *) ;;
    esac
    [ "$COMP_CWORD" -gt 1 ] || words="{first}"
    COMPREPLY=($(compgen -W "$words" -- "${{COMP_WORDS[COMP_CWORD]}}"))
    [ ${{#COMPREPLY[@]}} -gt 0 ] || COMPREPLY=($(compgen -f -- "${{COMP_WORDS[COMP_CWORD]}}"))
}}
complete -F {function} {name}
"""


def zsh(name: str, options: Sequence[str], subcommands: Mapping[str, Sequence[str]]) -> str:
    cases = "".join(f"    {word}) compadd -- {' '.join(found)} ;;\n" for word, found in subcommands.items())
    return f"""#compdef {name}
if (( CURRENT == 2 )); then
  compadd -- {" ".join([*subcommands, *options])}
else
  case "$words[2]" in
{cases}    *) compadd -- {" ".join(options)} ;;
  esac
  _files
fi
"""


def fish(name: str, options: Sequence[str], subcommands: Mapping[str, Sequence[str]]) -> str:
    lines = [f"complete -c {name} -n __fish_use_subcommand -f -a '{' '.join(subcommands)}'"] if subcommands else []
    lines += [f"complete -c {name} -l {option[2:]}" for option in options]
    for word, found in subcommands.items():
        lines += [f"complete -c {name} -n '__fish_seen_subcommand_from {word}' -l {option[2:]}" for option in found]
    return "\n".join([*lines, ""])


WRITERS: Final = {"bash": bash, "zsh": zsh, "fish": fish}

if __name__ == "__main__":
    print(json.dumps(collect_help()))
