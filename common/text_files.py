"""Reads text files as people save them: in any Unicode encoding, and settings in TOML that a person typed."""

from __future__ import annotations

import codecs
import re
import tomllib
from pathlib import Path
from typing import Any

from ..protocol.errors import InvalidValue

TOML_BYTES_MAX = 1 << 20
# UTF-32 first: its mark begins with that of UTF-16.
_MARKS = {
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
    codecs.BOM_UTF8: "utf-8-sig",
}
# Spaces that look like one, as documents and web pages have them; and letters that nobody sees.
_SPACES = dict.fromkeys(map(ord, "\u00a0\u2007\u202f\u3000"), " ") | dict.fromkeys(map(ord, "\ufeff\u200b"), "")
_AT_LINE = re.compile(r"\(at line (\d+), column \d+\)")
_SETTING = re.compile(r"\s*([\w.\"'-]+)\s*([=:])\s*(.*?)\s*(?:#.*)?")


def encoding_of(start: bytes) -> str:
    """The encoding of a text that begins with these bytes: UTF-8, or what its byte-order mark says."""
    for mark, encoding in _MARKS.items():
        if start.startswith(mark):
            return encoding
    # UTF-16 whose mark was lost on the way has a zero beside each letter of ASCII.
    return "utf-16-le" if start[1:2] == b"\0" else "utf-16-be" if start[:1] == b"\0" else "utf-8"


def errors_of(encoding: str) -> str:
    """What becomes of bytes that are no text: in UTF-8 what `os.fsdecode` makes of them."""
    return "surrogateescape" if encoding.startswith("utf-8") else "replace"


def text_of(data: bytes) -> str:
    """The text in `data`, without a byte-order mark."""
    encoding = encoding_of(data)
    return data.decode(encoding, errors_of(encoding))


def read_toml(path: Path) -> dict[str, Any]:
    """The settings in a TOML file; InvalidValue names the file, the line, and what a person may have meant."""
    try:
        with path.open("rb") as file:
            data = file.read(TOML_BYTES_MAX + 1)
        if len(data) > TOML_BYTES_MAX:
            raise InvalidValue(f"{path}: a TOML file of more than {TOML_BYTES_MAX} bytes")
        text = data.decode(encoding_of(data))
    except OSError as error:
        raise InvalidValue(f"{path}: {error.strerror or error}") from None
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise InvalidValue(f"{path}, line {line}: a letter is not in UTF-8: save the file as UTF-8") from None
    text = re.sub(r"\r\n?", "\n", text).translate(_SPACES)
    try:
        return tomllib.loads(text)
    except (tomllib.TOMLDecodeError, RecursionError) as error:
        raise InvalidValue(f"{path}: {error}{_hint(str(error), text)}") from None


def _hint(why: str, text: str) -> str:
    """What is probably wrong with the line that `why` names."""
    at = _AT_LINE.search(why)
    lines = text.split("\n")
    line = lines[int(at[1]) - 1] if at is not None and int(at[1]) <= len(lines) else ""
    if re.search("[“”„«»‘’]", line):
        return ": TOML takes plain quotes only, \" or '"
    if "\\" in line:
        return ": in \"…\" a backslash begins an escape: write '…'"
    setting = _SETTING.fullmatch(line)
    if setting is None:
        return ""
    name, sign, value = setting.groups()
    if sign == ":":
        return f": expected {name} = {value[:40]}"
    if value.lower() in ("true", "false"):
        return f": expected {name} = {value.lower()}"
    if re.fullmatch(r"[+-]?\d+,\d+", value):
        return f": expected a decimal point: {name} = {value.replace(',', '.')}"
    if value and not re.search("[\"'\\[\\]{}]", value):
        return f': text needs quotes: {name} = "{value[:40]}"'
    return ""
