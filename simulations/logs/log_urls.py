"""Decides which URLs of a log are images, and describes those that it left out."""

from __future__ import annotations

import re
import shlex
from collections import Counter

from ...client.images.files import has_image_extension
from ...common.escaping import escape_controls
from ...protocol.errors import InvalidValue

PREFIXES_MAX = 4096
"""A full table of skipped prefixes forgets its quieter half."""
PREFIX_CHARS_MAX = 60
LISTED_PREFIXES_MAX = 3  # Scripts and pages are often busier than the images that were missed.
SKIPPED_SHARE_MIN = 0.1
"""A smaller share of skipped URLs is only counted."""
UNMATCHED_SHARE_MIN = 0.5
"""The same for a user's own pattern, which is meant to leave out some."""
_ORIGIN = re.compile(r"^https?://[^/]*", re.IGNORECASE)


def compile_pattern(pattern: str) -> re.Pattern[str]:
    """Compile the value of `--image-urls`. Raises `InvalidValue` if it is no regular expression."""
    try:
        return re.compile(pattern)
    except (re.error, OverflowError, RecursionError) as error:
        raise InvalidValue(
            f"--image-urls {shlex.quote(pattern[:80])}: {error}; "
            r"expected a regular expression such as '^/photos/|\.jpg$'"
        ) from None


class UrlFilter:
    """Admits the URLs that `pattern` matches, or those with an image's extension if it is empty."""

    def __init__(self, pattern: str) -> None:
        self.admitted = 0
        self.skipped = 0
        self._pattern = compile_pattern(pattern) if pattern else None
        self._prefixes: Counter[str] = Counter()
        self._extensions: set[str] = set()  # Of the admitted paths, so only those of images.

    def admit(self, url: str) -> bool:
        """Count a request, and return whether it is for an image."""
        path = url.partition("?")[0]
        if not path.startswith("/"):
            path = _ORIGIN.sub("", path) or "/"
        if self._pattern is None:
            is_image = has_image_extension(path)
            if is_image:
                self._extensions.add(path.rpartition(".")[2])
        else:
            is_image = bool(self._pattern.search(path) or self._pattern.search(url))
        if is_image:
            self.admitted += 1
        else:
            self._count_skipped(path)
        return is_image

    def _count_skipped(self, path: str) -> None:
        self.skipped += 1
        if len(self._prefixes) == PREFIXES_MAX:
            self._prefixes = Counter(dict(self._prefixes.most_common(PREFIXES_MAX // 2)))
        first_folder = path[: path.find("/", 1) + 1]
        self._prefixes[(first_folder or path)[:PREFIX_CHARS_MAX]] += 1

    @property
    def has_skipped_much(self) -> bool:
        share_min = SKIPPED_SHARE_MIN if self._pattern is None else UNMATCHED_SHARE_MIN
        return self.skipped >= max(1, share_min * (self.admitted + self.skipped))

    def describe_skipped(self) -> str:
        """Say why URLs were skipped, where they are, and how to include them. There must be at least one."""
        busiest = self._prefixes.most_common(LISTED_PREFIXES_MAX)
        listed = ", ".join(f"{prefix} ({requests:,})" for prefix, requests in busiest)
        if self._pattern is not None:
            reason = f"their URLs do not match --image-urls {shlex.quote(self._pattern.pattern)}"
            remedy = "widen the pattern"
        else:
            reason = "their URLs do not end in .jpg, .png or similar"
            remedy = f"add them as in --image-urls {shlex.quote(self._suggest_pattern())}"
        return escape_controls(f"{reason}. Busiest prefixes: {listed}. If any are images rather than pages, {remedy}")

    def _suggest_pattern(self) -> str:
        """Return a pattern for the busiest skipped prefix and for the images that already count."""
        # The prefix of the home page would match every URL.
        busiest = next((prefix for prefix, _ in self._prefixes.most_common(2) if prefix != "/"), "/photos/")
        endings = [rf"\.{extension}$" for extension in sorted(self._extensions)]
        return "|".join([f"^{re.escape(busiest)}", *endings])
