"""The members of the released classes that `manor.findings.Finding` has replaced."""

from manor.compatibility.changes import Changes

_MEMBERS = [
    "what",
    "verdict",
    "label",
    "text",
    "is_warning",
    "refusal",
    "yields_to_consent",
    "needs_consent",
    "__dataclass_fields__",
]

CHANGES = Changes(
    members={f"findings:Finding.{name}": f"compatibility.retired.findings:{name.strip('_')}" for name in _MEMBERS},
)
