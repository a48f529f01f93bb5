"""Write web/src/api/types.ts from verwalter's response structs: `.venv/bin/python scripts/generate_api_types.py`."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from manor.model.responses import Kind
from manor.verwalter.api.openapi import build_schemas

TARGET = Path(__file__).parents[1] / "web/src/api/types.ts"


def typescript(schema: dict[str, Any]) -> str:
    """Translate the subset of JSON Schema that msgspec emits."""
    match schema:
        case {"$ref": str(reference)}:
            return reference.rpartition("/")[2]
        case {"anyOf": options}:
            return " | ".join(sorted(dict.fromkeys(map(typescript, options)), key=lambda name: name == "null"))
        case {"enum": values}:
            return " | ".join(map(json.dumps, values))
        case {"properties": fields, "required": required}:
            keys = {name: name if name.isidentifier() else json.dumps(name) for name in fields}
            lines = (f"  {keys[name]}{'' if name in required else '?'}: {typescript(fields[name])}" for name in fields)
            return "\n".join(["{", *lines, "}"])
        case {"type": "object"}:
            return f"Record<string, {typescript(schema.get('additionalProperties', {}))}>"
        case {"prefixItems": items}:
            return f"[{', '.join(map(typescript, items))}]"
        case {"type": "array"}:
            return f"Array<{typescript(schema.get('items', {}))}>"
        case {"type": str(name)}:
            return "number" if name == "integer" else name
    return "unknown"


def generate() -> str:
    responses, components = build_schemas()
    schemas = {
        "Responses": {"properties": responses, "required": responses},
        "Kind": {"enum": list(Kind)},
        **dict(sorted(components.items())),
    }
    header = "// Generated from src/manor/model/responses.py by scripts/generate_api_types.py. Do not edit.\n"
    return header + "".join(f"\nexport type {name} = {typescript(schema)}\n" for name, schema in schemas.items())


if __name__ == "__main__":
    TARGET.write_text(generate())
