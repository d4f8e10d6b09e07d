"""Output for people. On a terminal, the file comes first, digests are short, and lines fit in 100 columns.

Pipes and `--json` get whole digests and exact encoder names on unbroken lines, because programs parse them.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterable, Sequence
from typing import IO, TYPE_CHECKING, NamedTuple

from ...common.columns import line_width, pad, shorten, text_width, wrap_lines
from ...common.escaping import echo, escape_controls
from ...protocol.function_encoders import CACHED_PREFIXES, FUNCTION_PREFIX
from ...protocol.keys import PRINTED_DIGITS, UNNAMED, VERSION_USUAL, EncoderIdentity, format_digest

if TYPE_CHECKING:
    from ...protocol.features import Features

NO_ENCODER = "(no encoder)"
_NAME_COLUMNS_MIN = 24
_FILE_NAME_COLUMNS = 40  # What most files add to the name of its directory.
_SHORTENED_COLUMNS_MIN = 16
_GAP = "  "

# The version of a function selects its results without this suffix, too.
_FUNCTION_SUFFIX = re.compile(rf"({FUNCTION_PREFIX}[^\s@]+(?:@| --version )\S+?)\+(?:image|calls)\b")
_UNNAMED = re.compile(rf"(?<!\S){UNNAMED}@{VERSION_USUAL}(?![^\s,;.]|\.\S)")


def is_terminal() -> bool:
    return sys.stdout.isatty()


def short_digest(digest: str) -> str:
    """Return the first digits of a hexadecimal digest, which reads accept in its place."""
    return digest.removeprefix("sha256:")[:PRINTED_DIGITS].lower()


def hide_internal_names(text: str) -> str:
    """Return `text` with each encoder named as its user would name it."""
    return _UNNAMED.sub(NO_ENCODER, _FUNCTION_SUFFIX.sub(r"\1", text))


def say(text: str, file: IO[str] | None = None) -> None:
    """Print lines of prose, adapted to a terminal if `file`, by default standard output, is one."""
    if (file or sys.stdout).isatty():
        text = "\n".join(wrap_lines(hide_internal_names(escape_controls(line)) for line in text.split("\n")))
    echo(text, file=file)


class Row(NamedTuple):
    """The result for one image. The name or the digest may be empty."""

    name: str
    digest: str
    detail: str
    encoder: str = ""
    identity: EncoderIdentity | None = None


def name_tier(source: str) -> str:
    """Return the words that precede a node's name: "memory of" kiosk-1, but "peer" kiosk-1, which is the peer."""
    return source if source == "peer" else f"{source} of"


def features_to_row(features: Features, name: str, ms: float | None = None, output: str | None = None) -> Row:
    """Describe `features` for a terminal, with the latency and the file that they were written to, if given."""
    tokens, dim = features.array.shape
    source = "encoded on" if str(features.source) == "encoder" else f"from {name_tier(str(features.source))}"
    parts = [f"{tokens}×{dim} {features.codec}  {source} {features.node}"]
    if features.converted_from is not None:
        parts.append(f"converted from {features.converted_from}")
    if features.entries and not features.key.encoder.name.startswith(CACHED_PREFIXES):  # Theirs is bookkeeping.
        parts.append(f"with metadata {', '.join(features.entries)}")
    if ms is not None:
        parts.append(f"{ms:,.0f} ms")
    if output is not None:
        parts.append(f"saved as {output}")
    encoder = features.key.encoder
    return Row(name, format_digest(features.key.digest), ", ".join(parts), str(encoder), encoder)


class RowFormatter:
    """Aligns rows that are printed one at a time. The column of names widens when a longer one arrives."""

    def __init__(self, names: Iterable[str] = ()) -> None:
        """`names` are the files and directories that are known in advance."""
        self._name_width = 0
        for name in names:
            width = text_width(escape_controls(name)) + (_FILE_NAME_COLUMNS if os.path.isdir(name) else 0)
            self._name_width = max(self._name_width, width)
        self._room = line_width()
        self._first_encoder = ""
        self.first_identity: EncoderIdentity | None = None

    def format(self, row: Row) -> str:
        """Return `row` as a line. It names its encoder only if that differs from the one in the `footer`."""
        if not self._first_encoder:
            self._first_encoder = row.encoder
            self.first_identity = row.identity
        detail = row.detail if row.encoder in ("", self._first_encoder) else f"{row.detail}, by {row.encoder}"
        rest = _GAP.join(filter(None, [short_digest(row.digest), hide_internal_names(escape_controls(detail))]))
        name = escape_controls(row.name)
        self._name_width = max(self._name_width, text_width(name))
        if (room := line_width() - len(_GAP) - text_width(rest)) < self._room:
            self._room = max(_NAME_COLUMNS_MIN, room - 2)  # The slack keeps rows aligned when a latency gains a digit.
        width = min(self._name_width, self._room)
        line = pad(shorten(name, width), width) + _GAP + rest if width else rest
        return "\n".join(wrap_lines([line]))

    def add_fingerprint(self, known: Iterable[str]) -> None:
        """Give the `footer` a fingerprint if its encoder has one among the cluster's `known` names."""
        identity = self.first_identity
        for encoder in known:
            name, _, version = encoder.partition("@")
            if identity is not None and identity.name == name and identity.is_spelled(version):
                self._first_encoder = encoder

    @property
    def footer(self) -> str:
        return format_footer(self._first_encoder)


def format_footer(encoder: str) -> str:
    """Return a line that names the encoder of the rows above it, or "" if there is none to name."""
    encoder = hide_internal_names(escape_controls(encoder))
    return "" if encoder in ("", NO_ENCODER) else f"encoder: {encoder}"


def format_table(
    rows: Sequence[Sequence[str]], right_aligned: Sequence[int] = (), whole: Sequence[int] = ()
) -> list[str]:
    """Return the lines of a table that fits the terminal, for which the widest columns are shortened.

    Numbers and the `whole` columns, which users paste into commands, are never shortened, even if the lines then wrap.
    """
    cells = [[escape_controls(cell) for cell in row] for row in rows]
    widths = [max(map(text_width, column)) for column in zip(*cells, strict=True)]
    flexible = [index for index in range(len(widths)) if index not in (*whole, *right_aligned)]
    width_min = _SHORTENED_COLUMNS_MIN if whole else 0
    for _ in range(sum(widths) + len(_GAP) * (len(widths) - 1) - line_width()):
        widest = max(flexible, key=widths.__getitem__, default=None)
        if widest is None or widths[widest] <= width_min:
            break
        widths[widest] -= 1
    lines = []
    for row in cells:
        parts = []
        for index, (cell, width) in enumerate(zip(row, widths, strict=True)):
            parts.append(cell.rjust(width) if index in right_aligned else pad(shorten(cell, width), width))
        lines.append(_GAP.join(parts).rstrip())
    return lines
