"""Tells the encoders of a request log apart, because one model's features cannot serve another."""

from __future__ import annotations

from collections import Counter

from ...common.escaping import escape_controls

ENCODER_COLUMNS = ("encoder", "version")
LISTED_ENCODERS_MAX = 3
LISTED_CHARS_MAX = 40


class LogEncoders:
    """Numbers the encoders of a log from 0, in order of appearance. Rows that name none count as one more encoder."""

    def __init__(self) -> None:
        self._numbers: dict[str, int] = {}
        self._requests: Counter[str] = Counter()

    def record(self, encoder: str, version: str) -> int:
        """Count a request with these `ENCODER_COLUMNS`, and return the number of its encoder."""
        # A version without a name could be that of anything, such as the application or HTTP.
        if (name := encoder.strip()) and (version := version.strip()):
            name = f"{name}@{version}"
        self._requests[name] += 1
        return self._numbers.setdefault(name, len(self._numbers))

    @property
    def most_requested(self) -> str:
        """The name, without a version, of the named encoder with the most requests, or "" if none is named."""
        return next((name.partition("@")[0] for name, _ in self._requests.most_common() if name), "")

    def warnings(self, *, has_sizes: bool = False) -> list[str]:
        """Describe what a replay assumes about the encoders. `has_sizes` means that the log gives entry sizes."""
        names, warnings = [name for name in self._numbers if name], []
        if not names:
            return ["the log names no encoder, so the replay assumes that all requests are for one model"]
        if len(names) > 1:
            listed = ", ".join(map(_shorten, names[:LISTED_ENCODERS_MAX]))
            more = ", …" if len(names) > LISTED_ENCODERS_MAX else ""
            warnings.append(
                f"the log has {len(names):,} encoders ({listed}{more}); "
                f"they share no features, but are simulated as equally {'fast' if has_sizes else 'large and fast'}"
            )
        if unnamed := self._requests[""]:
            warnings.append(
                f"{unnamed:,} of {self._requests.total():,} requests name no encoder, "
                "so the replay assumes that they are for one model, which differs from those named"
            )
        return warnings


def _shorten(name: str) -> str:
    """Return `name` as one short line. The end is kept, because it holds the version."""
    half = LISTED_CHARS_MAX // 2
    return escape_controls(name if len(name) <= LISTED_CHARS_MAX else f"{name[:half]}…{name[-half:]}")
