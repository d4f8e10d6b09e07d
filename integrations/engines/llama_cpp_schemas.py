"""Turns a JSON schema into a grammar.

llama-cpp-python's converter fails on forms that pydantic and zod write, loops forever on some patterns, and copies an
item's text for each repetition. A schema is therefore first rewritten in the forms that it handles.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Any, Final

import llama_cpp
from llama_cpp.llama_grammar import JSON_GBNF

from ...protocol.errors import InvalidValue

SCHEMA_CHARS_MAX: Final = 32_768
REPETITIONS_MAX: Final = 256  # Each optional repetition takes one of the 256 levels that llama.cpp parses.

_ROOT: Final = "edgecache-root"
_ANY_VALUE: Final = {"type": ["string", "number", "boolean", "null", "array", "object"]}
_COUNTS: Final = "minLength", "maxLength", "minItems", "maxItems"
_CONSTRAINTS: Final = "type", "$ref", "anyOf", "oneOf", "allOf", "const", "enum", "properties", "items", "prefixItems"
_SETS: Final = {r"\d": "0-9", r"\w": "0-9A-Za-z_", r"\s": " "}
_PATTERN_PART: Final = re.compile(r"\[(?:\\.|[^\]\\])+\]|\{[0-9]*,?[0-9]*\}|\(\?:|\\.|.", re.DOTALL)
_ESCAPE: Final = re.compile(r"\\.", re.DOTALL)


def read_format(response_format: object) -> Any:
    """Return the grammar for OpenAI's `response_format`, or None for text. Raises `InvalidValue`."""
    match response_format:
        case None | {"type": "text"}:
            return None
        case {"type": "json_schema", "json_schema": {"schema": schema}} if schema is not None:
            return convert_schema(schema)
        case {"type": "json_object", "schema": schema} if schema is not None:
            return convert_schema(schema)
        case {"type": "json_object"} | {"type": "json_schema", "json_schema": Mapping()}:
            return llama_cpp.LlamaGrammar.from_string(JSON_GBNF)
    raise InvalidValue('response_format: expected the type "text", "json_object" or "json_schema" with its json_schema')


def convert_schema(schema: object) -> Any:
    """Return the grammar for a JSON schema. Raises `InvalidValue`, where llama-cpp-python would allow any JSON."""
    if (size := len(json.dumps(schema))) > SCHEMA_CHARS_MAX:
        raise InvalidValue(f"the schema has {size:,} characters; the limit is {SCHEMA_CHARS_MAX:,}")
    try:
        root = _rewrite(schema or {"type": "object"})
        # The converter follows no reference that stands beside a reference at the root, and none to the root.
        tables = {name: root.pop(name, {}) for name in ("$defs", "definitions")}
        tables["$defs"][_ROOT] = root
        wrapped = {"anyOf": [{"$ref": f"#/$defs/{_ROOT}"}], **tables}
        return llama_cpp.LlamaGrammar.from_json_schema(json.dumps(wrapped), verbose=False)
    except InvalidValue:
        raise
    except Exception as error:  # The converter reports most faults with assertions.
        raise InvalidValue(f"llama-cpp-python cannot use this schema, so simplify it: {error!r:.200}") from None


def _rewrite(schema: Any) -> dict[str, Any]:
    rewritten = {} if schema is True else dict(schema)
    for name in _COUNTS:
        _check_count(rewritten.get(name, 0), name)
    for name in "properties", "$defs", "definitions":
        if name in rewritten:
            rewritten[name] = {key: _rewrite(each) for key, each in rewritten[name].items()}
    for name in "items", "prefixItems", "additionalProperties", "anyOf", "oneOf", "allOf":
        if isinstance(nested := rewritten.get(name), Mapping):
            rewritten[name] = _rewrite(nested)
        elif isinstance(nested, list):
            rewritten[name] = list(map(_rewrite, nested))
    if isinstance(reference := rewritten.get("$ref"), str) and not reference.startswith(("#/$defs/", "#/definitions/")):
        rewritten["$ref"] = reference.replace("#", f"#/$defs/{_ROOT}", 1)
    if "pattern" in rewritten:
        rewritten["pattern"] = _rewrite_pattern(rewritten["pattern"])
    elif rewritten.keys().isdisjoint([*_CONSTRAINTS, "additionalProperties"]):
        rewritten |= _ANY_VALUE
    return rewritten


def _check_count(count: object, name: str) -> None:
    if not isinstance(count, int) or not 0 <= count <= REPETITIONS_MAX:
        raise InvalidValue(f"the schema's {name} of {count!a:.20} is not from 0 to {REPETITIONS_MAX}: lower or omit it")


def _rewrite_pattern(pattern: str) -> str:
    """Return `pattern` with a character class for each escape and each closing bracket that stands for itself."""
    if not (pattern.startswith("^") and pattern.endswith("$")):
        raise InvalidValue(f"the schema's pattern {pattern!a:.80} must start with ^ and end with $")
    parts = []
    for part in _PATTERN_PART.findall(pattern[1:-1]):
        if part == "(?:":
            parts.append("(")
        elif part in ("]", "}") or part.startswith("\\"):
            parts.append(f"[{_spell(part, pattern)}]")
        elif part.startswith("[") and len(part) > 1:
            parts.append(_ESCAPE.sub(lambda escape: _spell(escape[0], pattern), part))
        elif part in ("[", "{") or (part == "?" and parts[-1:] == ["("]):
            raise InvalidValue(f"the schema's pattern {pattern!a:.80} has a lookaround or a stray bracket: remove it")
        else:
            for count in re.findall("[0-9]+", part) if part.startswith("{") else ():
                _check_count(int(count), "repetition")
            parts.append(part)
    return f"^{''.join(parts)}$"


def _spell(escape: str, pattern: str) -> str:
    """Return what stands for an escaped character inside a character class of a grammar."""
    if escape in _SETS:
        return _SETS[escape]
    character = escape[-1]
    if character.isalnum() or character in '\\"':  # JSON would have to escape the last two.
        raise InvalidValue(f"the schema's pattern {pattern!a:.80} has {escape}, which a grammar cannot express")
    return f"\\U{ord(character):08x}"
