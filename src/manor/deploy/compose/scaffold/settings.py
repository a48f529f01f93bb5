"""Choose values for an application's variables, and write them as an env file."""

from __future__ import annotations

import os
import re
import secrets
from collections.abc import Mapping
from typing import Final

from msgspec import Struct

from manor.deploy.compose.scaffold.application import Application
from manor.deploy.compose.scaffold.variables import Variable

# The application alone uses these, so any random value works. A name such as STRIPE_SECRET_KEY is not among them.
_OWN_SECRET: Final = re.compile(
    r"((DJANGO|FLASK|APP|JWT|SESSION|COOKIE|CSRF|AUTH|NEXTAUTH|BETTER|ACCESS|REFRESH|TOKEN)_)*SECRET(_KEY)?"
)
_FIRST_PASSWORD: Final = re.compile(r"(\w+_SUPERUSER|ADMIN)_PASSWORD")
_SECRET: Final = re.compile("SECRET|PASS|TOKEN|KEY|CREDENTIAL|DSN|UR[LI]")
_SET_ELSEWHERE: Final = re.compile(r"CI|HOME|PATH|PWD|USER|HOSTNAME|(VITE|REACT_APP|NEXT_PUBLIC)_\w+")
_FOR_DEVELOPMENT: Final = re.compile(r"(?i)localhost|127\.0\.0\.1|example|change|your|^dev|^local|^test|<")


class Settings(Struct):
    """An application's variables: `public` ones for the Compose file, and the others for its env file."""

    public: dict[str, str] = {}
    private: dict[str, str] = {}
    missing: list[Variable] = []
    optional: list[Variable] = []


def new_secret() -> str:
    return secrets.token_hex(32)


def choose_settings(application: Application, variables: Mapping[str, Variable], known: Mapping[str, str]) -> Settings:
    """Sort the variables. `known` has the values that lead to databases."""
    settings = Settings(public=dict(application.environment))
    for name, variable in variables.items():
        if name in known:
            (settings.private if _SECRET.search(name) or "@" in known[name] else settings.public)[name] = known[name]
        elif _OWN_SECRET.fullmatch(name) or (variable.is_required and _FIRST_PASSWORD.fullmatch(name)):
            settings.private[name] = new_secret()
        elif (value := _public_value(application, variable)) is not None:
            settings.public[name] = value
        elif variable.is_required:
            settings.missing.append(variable)
            application.note(f"could not tell the value of {name}, which is required", "set it in web.env", variable.at)
        elif not _SET_ELSEWHERE.fullmatch(name):
            settings.optional.append(variable)
    if names := ", ".join(variable.name for variable in settings.optional if not variable.default):
        application.note(f"could not tell whether production needs {names}", "set those that it does in web.env")
    return settings


def _public_value(application: Application, variable: Variable) -> str | None:
    name = variable.name
    fixed = {"PORT": str(application.port), "HOST": "0.0.0.0", "NODE_ENV": "production"}
    if name in fixed:
        return fixed[name]
    if name == "DJANGO_SETTINGS_MODULE":
        # manage.py often defaults to other settings than wsgi.py.
        production = (path for path in application.sources if re.search(r"settings/prod(uction)?\.py$", path))
        modules = (os.path.relpath(path, application.directory).removesuffix(".py") for path in production)
        return next((module.replace("/", ".") for module in modules), None)
    if name.endswith("ALLOWED_HOSTS") and variable.default != "*":
        application.note_unsettled("could not tell the site's domain", f"add it to {name} in compose.yaml", variable.at)
        return "localhost"
    if re.fullmatch(r"(\w+_)?DEBUG", name):
        # Some code takes any text for true, so the variable stays unset wherever that means off.
        if off := re.search(r"""!= *["']((?i:false)|0)["']""", variable.line):
            return off[1]
        if variable.default == "1" or variable.is_required:
            return "0"
        return "False" if variable.default.lower() == "true" else None
    is_usable = variable.example and not _SECRET.search(name) and not _FOR_DEVELOPMENT.search(variable.example)
    return variable.example if variable.is_required and is_usable else None


def format_env_file(settings: Settings) -> str:
    """Return an env file. A required value that is still missing stops a deployment, and names its line."""
    lines = [f"{name}={value}" for name, value in settings.private.items()]
    lines += [f"{one.name}=${{MISSING:?write the value of {one.name} here}}" for one in settings.missing]
    lines += [f"# {one.name}=" for one in settings.optional]
    return "".join(f"{line}\n" for line in lines)
