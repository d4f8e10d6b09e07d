"""Tells from the logged sizes of one URL's responses which of them were the same file.

Equal files can differ in size, because some servers count headers and clients abort downloads. Different files can
have the same size, as a camera's frames eventually do. A size therefore identifies a file only if it recurs far more
often than the sizes around it.

1. A size is a file if it recurs four times as often as the sizes around it. Headers may add 64 to 512 bytes, depending
   on the file's size. Empty 304 responses, or a column for the body's size, show that headers are not counted, and
   lower that to 64. Large ones raise it, up to 8 KiB.
2. If such files explain half of the responses, a rare size beside a common and larger one is an aborted download. Any
   other size is another image.
3. Otherwise, the content keeps changing, and only consecutive responses of about the same size can be one image.
4. Apache's `%O` includes the TLS handshake in a connection's first response. Unless the log counts only bodies, a URL's
   complete sizes are therefore one file if they are few, and differ by at most 8 KiB and a quarter of the largest. Four
   sizes are few, and so are up to 16 that repeat, return and are not padded. In the choice of query parameters, a path
   with such sizes follows the busier paths.
5. An aborted download, a 206 or a 304 is for the previous image, or else the first.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Sequence
from itertools import pairwise

FRAMING_BYTES = 64  # Allows for a Keep-Alive header or chunked encoding.
HEADER_BYTES = 512  # Allows for a cookie too.
HANDSHAKE_BYTES_MAX = 8192  # Apache's %O counts bytes after encryption, which may include a TLS handshake.
PADDING_BYTES_MAX = 4096
FORMATS_MAX = 4  # As many as one URL plausibly negotiates.
FEW_SIZES = 16
SIZES_PER_FILE_MAX = 128
"""More sizes than this are frames, however close they are, unless the log is known to count headers."""
CONTRAST = 4
"""The factor by which one count must exceed another for the difference not to be taken as chance."""
NEARBY_REQUESTS = 3


def list_tolerances(sizes: Sequence[int], overhead_bytes: int | None) -> list[int]:
    """Return the amounts by which the sizes of one file might differ, from the largest down to 0.

    `overhead_bytes` is the log's largest size for a response without a body, or None if it has no such response.
    It is 0 if the log is known to count only bodies.
    """
    widest = min(HEADER_BYTES, max(sizes) // 8)
    if overhead_bytes == 0:
        widest = 0
    elif overhead_bytes and len(set(sizes)) <= FEW_SIZES:
        widest = max(widest, min(overhead_bytes, HANDSHAKE_BYTES_MAX))
    return [max(widest, FRAMING_BYTES), FRAMING_BYTES, 0]


def find_recurring(sizes: Sequence[int], overhead_bytes: int | None) -> dict[int, int]:
    """Map each size of a recurring file to its largest. Return nothing if most responses belong to no such file."""
    ordered = sorted(sizes)
    distinct = set(sizes)
    # Padded frames leave gaps between their sizes, which must not make each size stand out.
    padding = math.gcd(PADDING_BYTES_MAX, *distinct) if len(distinct) > FORMATS_MAX else 1
    for tolerance in list_tolerances(sizes, overhead_bytes):
        margin = max(2 * tolerance, 2 * padding, FRAMING_BYTES)
        files: dict[int, int] = {}
        explained = 0
        end = len(ordered)
        while end:
            largest = ordered[end - 1]
            start = bisect_left(ordered, largest - tolerance)
            count = end - start
            if count > 1:
                around = bisect_right(ordered, largest + margin) - bisect_left(ordered, ordered[start] - margin) - count
                members = dict.fromkeys(ordered[start:end], largest)
                if count >= CONTRAST * around and (overhead_bytes or len(members) <= SIZES_PER_FILE_MAX):
                    files |= members
                    explained += count
            end = start
        if 2 * explained >= len(sizes):
            return files
    return {}


def label_files(sizes: Sequence[int], overhead_bytes: int | None) -> Sequence[int]:
    """Return a positive label for each response, which is equal for the same file, or 0 if it was aborted."""
    distinct = len(set(sizes))
    if distinct <= 1:
        return sizes
    runs = _count_runs(sizes)
    if runs == distinct and FORMATS_MAX < runs <= len(sizes) / 2:
        return sizes  # Each size repeats and then never returns, which headers would not explain.
    files = find_recurring(sizes, overhead_bytes)
    if not files:
        return _label_frames(sizes)
    labels = [files.get(size, size) for size in sizes]
    aborted = _find_aborted(labels)
    return [0 if label in aborted else label for label in labels]


def may_differ_by_handshakes(sizes: Sequence[int], overhead_bytes: int | None) -> bool:
    """Return whether `sizes` are few and close enough to be one file, sent with and without a TLS handshake."""
    distinct = set(sizes)
    if overhead_bytes == 0 or not 1 < len(distinct) <= FEW_SIZES:
        return False
    if max(distinct) - min(distinct) > min(HANDSHAKE_BYTES_MAX, max(distinct) // 4):
        return False
    if len(distinct) <= FORMATS_MAX:
        return True
    # Further sizes must repeat and return, which those of a camera do only if it pads its frames.
    returns = _count_runs(sizes) - len(distinct)
    is_padded = math.gcd(PADDING_BYTES_MAX, *distinct) > FRAMING_BYTES
    return len(sizes) >= 2 * len(distinct) and 2 * returns >= len(distinct) and not is_padded


def _count_runs(sizes: Sequence[int]) -> int:
    return 1 + sum(before != after for before, after in pairwise(sizes))


def _find_aborted(sizes: Sequence[int]) -> set[int]:
    """Return the rare sizes that mostly appear beside a common and larger one."""
    counts = Counter(sizes)
    common = {size for size, count in counts.items() if count > 1 and CONTRAST * count >= len(sizes)}
    shortfalls: Counter[int] = Counter()
    for index, size in enumerate(sizes):
        for full in common:
            is_short = size < full and (counts[size] == 1 or CONTRAST * counts[size] <= counts[full])
            if is_short and full in sizes[max(0, index - NEARBY_REQUESTS) : index + NEARBY_REQUESTS + 1]:
                shortfalls[size] += 1
                break
    return {size for size, count in shortfalls.items() if 2 * count > counts[size]}


def _label_frames(sizes: Sequence[int]) -> Sequence[int]:
    """Label content that keeps changing. Consecutive responses share a frame if their sizes often agree."""
    steps = [abs(after - before) for before, after in pairwise(sizes)]
    ordered = sorted(steps)
    repeats = bisect_right(ordered, 0)
    close = bisect_right(ordered, FRAMING_BYTES) - repeats
    farther = bisect_right(ordered, 2 * FRAMING_BYTES) - repeats - close
    if close > CONTRAST * (farther + CONTRAST):
        tolerance = FRAMING_BYTES
    elif repeats > close / CONTRAST:
        tolerance = 0
    else:
        return range(1, len(sizes) + 1)
    labels = [1]
    for step in steps:
        labels.append(labels[-1] + (step > tolerance))
    return labels
