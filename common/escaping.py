"""Keeps untrusted text, such as file and node names, from being interpreted by terminals and spreadsheets."""

from __future__ import annotations

from typing import IO

# C0 and C1 controls, zero-width characters, line separators, bidirectional marks and lone surrogates.
_ESCAPES = {code: f"\\x{code:02x}" for code in (*range(32), *range(127, 160))}
for _codes in ((0x061C,), range(0x200B, 0x2010), range(0x2028, 0x202F), range(0x2066, 0x206A), range(0xD800, 0xE000)):
    _ESCAPES |= {code: f"\\u{code:04x}" for code in _codes}
# Python represents the undecodable bytes of a file name with these surrogates.
_ESCAPES |= {0xDC00 + byte: f"\\x{byte:02x}" for byte in range(128, 256)}

# Spreadsheets in East Asian locales also accept the full-width forms.
_FORMULA_PREFIXES = tuple("=+-@\uff1d\uff0b\uff0d\uff20")


def escape_controls(text: str) -> str:
    """Replace control characters, including line breaks, and invisible formatting characters with backslash escapes."""
    return text.translate(_ESCAPES)


def echo(text: str = "", *, end: str = "\n", file: IO[str] | None = None, flush: bool = False) -> None:
    """Print `text` with every control character escaped except the newline."""
    print("\n".join(map(escape_controls, text.split("\n"))), end=end, file=file, flush=flush)


def csv_cell(value: object) -> object:
    """Prepare `value` for `csv.writer`. Text that would start a formula gets a leading apostrophe; numbers do not."""
    if not isinstance(value, str):
        return value
    text = escape_controls(value)
    return f"'{text}" if text.lstrip().startswith(_FORMULA_PREFIXES) else text
