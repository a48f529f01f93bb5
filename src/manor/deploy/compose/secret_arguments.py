"""Keep substituted variables out of images, releases, schedules and logs.

Each word of a command that a variable went into becomes a placeholder, and its text is encrypted under
`secret-arguments` in the service's container config. Which variables are secret is not known, so all count.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from typing import Any, Final

from msgspec.structs import replace

from manor.deploy.compose.container import extension_command
from manor.deploy.compose.mounts import volume_name
from manor.deploy.compose.parser.model import Data, Located, Project
from manor.deploy.compose.service import KeyPath, Service
from manor.lithos.instance.secret_arguments import placeholder
from manor.vagga.steps.image_overrides import ImageConfig

# Each option has this name in its placeholders.
BACKUP_COMMANDS: Final = {"command": "backup", "restore": "restore"}


class SecretArguments:
    """The hidden words of one service, including those of the backups that may run in it."""

    def __init__(self, service: Service) -> None:
        self._service = service
        self._values: dict[str, str] = {}
        mounted = {mount.source for mount in service.spec.volumes if mount.type == "volume"}
        for key in service.project.spec.volumes:
            named = _backup(service.project, key).get("service")
            if named == service.name or (not named and key in mounted):
                for option in BACKUP_COMMANDS:
                    self._values |= _hide_backup_command(service.project, key, option)[1]

    def encrypted(self) -> dict[str, str]:
        """Return the ciphertexts of the hidden words. lithos strips one trailing newline from each."""
        encrypt = self._service.target.encrypt
        hidden = {name: encrypt(placeholder(name), os.fsencode(f"{word}\n")) for name, word in self._values.items()}
        return dict(sorted(hidden.items()))

    def hide_in_overrides(self, overrides: ImageConfig) -> ImageConfig:
        """Return the options of `!ImageConfig` with placeholders."""
        entrypoint = overrides.entrypoint and self.hide("entrypoint", overrides.entrypoint)
        command = overrides.command and self.hide_command(("command",), overrides.command)
        check = overrides.health_check
        check = replace(check, test=self.hide("healthcheck", check.test, 2 if check.test[:1] == ("CMD",) else 1))
        return replace(overrides, entrypoint=entrypoint, command=command, health_check=check)

    def hide_command(self, path: KeyPath, words: Sequence[str], source: Any = None) -> tuple[str, ...]:
        """Hide what follows the entrypoint. `source` is the string that the words were split from."""
        entrypoint = self._service.spec.entrypoint
        may_be_program = not entrypoint and (entrypoint is not None or re.fullmatch(r"[\w./+][\w./+-]*", words[0]))
        if may_be_program and entrypoint is None and _is_substituted(words[0], _split_from(words, source)):
            remedy = "if it is a secret, set `entrypoint` too"
            cause = "the command starts with a variable, which is stored unencrypted because it may name the program"
            self._service.warn(path, f"{cause}; {remedy}")
        return self.hide(str(path[-1]), words, 1 if may_be_program else 0, source)

    def hide_word(self, name: str, word: str) -> str:
        """Return a placeholder for a word, even if no variable went into it."""
        self._values[name] = word
        return placeholder(name)

    def hide(self, name: str, words: Sequence[str], start: int = 1, source: Any = None) -> tuple[str, ...]:
        shown, values = _hide_words(name, words, start, source)
        self._values |= values
        return tuple(shown)


def hide_in_backups(project: Project, backups: Data) -> Data:
    """Return the role's `backups` with the placeholders that the services' configs define."""
    hidden = dict(backups)
    for key in project.spec.volumes:
        name = volume_name(project, key)
        if name not in backups:
            continue
        for option in BACKUP_COMMANDS:
            if words := _hide_backup_command(project, key, option)[0]:
                hidden[name] = hidden[name] | {option: words}
    return hidden


def _backup(project: Project, key: str) -> Data:
    match project.spec.volumes[key].extension:
        case {"backup": dict(backup)}:
            return backup
    return {}


def _hide_backup_command(project: Project, key: str, option: str) -> tuple[list[str], dict[str, str]]:
    command = _backup(project, key).get(option)
    try:
        return _hide_words(f"{BACKUP_COMMANDS[option]}.{key}", extension_command(command), 1, command)
    except ValueError:
        # There is no command, or `declare_backups` reports it.
        return [], {}


def _hide_words(name: str, words: Sequence[str], start: int, source: Any) -> tuple[list[str], dict[str, str]]:
    """Return the words to show, and the hidden ones by name. Those before `start` name the program, and stay."""
    shown = list(words)
    values = {}
    for index, word in enumerate(words):
        if index >= start and _is_substituted(word, _split_from(words, source)):
            values[f"{name}.{index}"] = str(word)
            shown[index] = placeholder(f"{name}.{index}")
    return shown, values


def _split_from(words: Sequence[str], source: Any) -> Any:
    """Return the string that the words were split from, or None.

    A string that needs a shell is not split: it is the last word, after the shell's own.
    """
    return None if words[-1] is source else source


def _is_substituted(word: str, source: Any) -> bool:
    """Return whether a variable went into the word. It is safe only if it stands in the Compose file as it is."""
    text = word if isinstance(word, Located) else source
    if not word or not isinstance(text, Located) or text.literal:
        return False
    return not re.search(rf"""(?<![^\s'"]){re.escape(word)}(?![^\s'"])""", text.written)
