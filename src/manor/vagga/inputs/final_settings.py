"""Take USER and CMD off the end of a Dockerfile, to be written straight into the image's config.

They follow the copy of the code, so every edit runs them again. buildah commits an image for each instruction, and
after USER it starts four more processes for each to look up the account. A value that needs interpreting stays.
"""

from __future__ import annotations

import re
from typing import Final

from manor.vagga.inputs.dockerfile_words import json_form

# These instructions change no file, and their results do not depend on the user.
_CONFIG_ONLY: Final = ("ARG", "CMD", "ENTRYPOINT", "ENV", "EXPOSE", "HEALTHCHECK", "LABEL", "STOPSIGNAL", "USER")
_LITERAL_USER: Final = re.compile(r"\w[\w.:-]*")

FinalSettings = dict[str, str | list[str]]


def split_final_settings(translated: str) -> tuple[str, FinalSettings]:
    """Return what buildah has to build of a translated Dockerfile, and the config fields that replace the rest."""
    lines = translated.removesuffix("\n").split("\n")
    ending: list[str] = []
    settings: FinalSettings = {}
    overridden = set[str]()
    while lines[-1].partition(" ")[0] in _CONFIG_ONLY:
        line = lines.pop()
        keyword, _, value = line.partition(" ")
        if keyword not in overridden and (setting := _literal_setting(keyword, value)):
            settings |= setting
        else:
            ending.insert(0, line)
        overridden.add(keyword)
    if lines[-1].startswith("FROM "):  # buildah would commit nothing for an empty stage
        return translated, {}
    return "\n".join([*lines, *ending, ""]), settings


def _literal_setting(keyword: str, value: str) -> FinalSettings:
    if keyword == "USER" and _LITERAL_USER.fullmatch(value):
        return {"User": value}
    if keyword == "CMD" and (command := json_form(value)):
        return {"Cmd": command}
    return {}
