"""Steps that run programs (`!Sh`, `!Cmd`, `!RunAs`) and set their environment variables (`!Env`)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, ClassVar

from manor.config.units import Length, Range
from manor.vagga.inputs.path_rules import InsidePath
from manor.vagga.steps.step import Problems, Step

if TYPE_CHECKING:
    from manor.vagga.steps.build_root import BuildRoot

Id = Annotated[int, Range(0, 2**32 - 2)]


class Sh(Step, frozen=True):
    """Run a shell script, stopping at the first failing command."""

    content: ClassVar[str] = "script"

    script: str

    def build(self, guest: BuildRoot) -> None:
        guest.run(["/bin/sh", "-exc", self.script])


class Cmd(Step, frozen=True):
    """Run a program without a shell."""

    content: ClassVar[str] = "command"

    command: Annotated[tuple[str, ...], Length(1)]

    def build(self, guest: BuildRoot) -> None:
        guest.run(self.command)


class RunAs(Step, frozen=True, kw_only=True):
    """Run a shell script as another user."""

    script: str
    user_id: Id
    group_id: Id = 0
    supplementary_gids: tuple[Id, ...] = ()
    work_dir: InsidePath = "/work"
    isolate_network: bool = False

    def build(self, guest: BuildRoot) -> None:
        guest.run(
            ["/bin/sh", "-exc", self.script],
            user=(self.user_id, self.group_id, *self.supplementary_gids),
            directory=self.work_dir,
            isolated=self.isolate_network,
        )


class Env(Step, frozen=True):
    """Set environment variables for the following steps, also in derived containers. Commands do not see them."""

    content: ClassVar[str] = "variables"
    layer: ClassVar[bool] = False

    variables: dict[str, str]

    def __problems__(self) -> Problems:
        for name in self.variables:
            if not name or "=" in name:
                yield ("variables", name), f"`{name}` is not a variable name; it must not be empty or contain `=`"

    def build(self, guest: BuildRoot) -> None:
        guest.state.environ |= self.variables
