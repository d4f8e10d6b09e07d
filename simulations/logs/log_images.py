"""Decides which requests of a web server's log are for the same image.

A URL does not identify an image: signatures vary for one file, and a camera serves many under one name. Each path is
judged in two steps. The query parameters that predict the size divide its requests into groups, and `log_sizes.py`
then divides each group into files. Only numbers are kept for a request, so the names take a second pass over the log.

A query parameter selects the image if sizes agree four times as often for one value as across values. Other parameters
are ignored. A path without evidence follows the busier paths, and one with over 20,000 requests is sampled for this
step.
"""

from __future__ import annotations

from array import array
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import compress
from zlib import crc32

import numpy as np

from ...common.columns import format_count
from .log_sizes import (
    CONTRAST,
    FEW_SIZES,
    FORMATS_MAX,
    find_recurring,
    label_files,
    list_tolerances,
    may_differ_by_handshakes,
)

IMAGE_KEYS = {
    "auto": "URLs and sizes",
    "url": "URLs with their query strings, whatever the size,",
    "path": "paths without their query strings, whatever the size,",
    "size": "paths and exact sizes, without query strings,",
}
"""The values of `--image-key`, and what identifies an image under each."""
PARAMETERS_MAX = 24
"""The rest of a longer query counts as one parameter, and a path's further parameters are never ignored."""
SAMPLED_REQUESTS_MAX = 20_000
"""The parameters of a busier path are judged from evenly spaced runs of its requests."""
_RUN_REQUESTS = 100
_REPEATS_MIN = 8
_UNIQUE_SHARE = 0.9

Response = tuple[str, int, int, bool]
"""A URL, its HTTP status, the logged size, and whether that size is known to be the body's alone."""


class LogImages:
    """The image of each of a log's requests, which are numbered from 0."""

    def __init__(self, logged: Iterable[Response], image_key: str) -> None:
        responses = _Responses(logged)
        self.is_complete = bytearray(len(responses.sizes))
        """Whether each request downloaded its whole image."""
        self._image_key = image_key
        self._images = array("I", [0]) * len(responses.sizes)
        self._counts = dict.fromkeys(IMAGE_KEYS, 0)
        self._choices: Counter[str] = Counter()
        self._handshake_urls = 0
        for requests in responses.group_by_path():
            self._judge_path(responses, requests)
        self._names = [""] * self._counts[image_key]
        self._taken_urls: set[str] = set()

    def name_image(self, request: int, url: str) -> str:
        """Return the name of a request's image: its first URL, and its number if an earlier image has that name."""
        image = self._images[request]
        if not self._names[image]:
            self._names[image] = f"{url} {image}" if url in self._taken_urls else url
            self._taken_urls.add(url)
        return self._names[image]

    def warnings(self) -> list[str]:
        """Say how the images were told apart, if another `--image-key` would give another number of them."""
        images = self._counts[self._image_key]
        others = [f"--image-key {key} would give {other:,}" for key, other in self._counts.items() if other != images]
        if not others:
            return []
        parts = [f"the log's {IMAGE_KEYS[self._image_key]} give {format_count(images, 'image')}"]
        if self._image_key == "auto":
            parts += [f"on {format_count(paths, 'path')}, {choice}" for choice, paths in self._choices.items()]
            if self._handshake_urls:
                urls = format_count(self._handshake_urls, "URL")
                parts.append(f"on {urls}, sizes that may differ only by a TLS handshake were merged into one image")
        return ["; ".join([*parts, ", ".join(others)])]

    def _judge_path(self, responses: _Responses, requests: Sequence[int]) -> None:
        urls = len({responses.urls[request] for request in requests})
        self._counts["url"] += urls
        self._counts["path"] += 1
        self._counts["size"] += len({responses.sizes[request] for request in requests} - {0}) or 1
        groups = responses.group_by_selection(requests) if urls > 1 else [requests]
        choices = []
        if len(groups) < urls:
            choices.append("query parameters that do not affect the size were ignored")
        if len(groups) > 1:
            choices.append("the query string selects the image")
        for group in groups:
            choices += self._split_by_size(responses, group)
        for choice in dict.fromkeys(choices):
            self._choices[choice] += 1
        if self._image_key != "auto":
            column = {"url": responses.urls, "path": responses.paths, "size": responses.sizes}[self._image_key]
            labels = [column[request] for request in requests]
            self._assign(requests, labels, self._counts[self._image_key])

    def _split_by_size(self, responses: _Responses, requests: Sequence[int]) -> list[str]:
        """Number the images of requests that only their sizes can tell apart, and describe how."""
        sizes = array("q", [responses.sizes[request] for request in requests if responses.sizes[request]])
        by_size = label_files(sizes, responses.overhead_bytes)
        has_handshakes = len(set(by_size) - {0}) > 1 and may_differ_by_handshakes(
            list(compress(sizes, by_size)), responses.overhead_bytes
        )
        if has_handshakes:
            by_size = [min(label, 1) for label in by_size]
            self._handshake_urls += 1
        files = iter(by_size)
        labels = array("q")
        for request in requests:
            label = next(files) if responses.sizes[request] else 0
            labels.append(label)
            self.is_complete[request] = label > 0
        images = len(set(labels) - {0}) or 1
        self._counts["auto"] += images
        self._assign(requests, labels, self._counts["auto"])
        choices = []
        if images > 1:
            choices.append("changing sizes count as new images")
        if images < len(set(sizes)) and not has_handshakes:
            choices.append("sizes that differ slightly or fall short count as one image")
        return choices

    def _assign(self, requests: Sequence[int], labels: Sequence[int], end: int) -> None:
        """Give each label an image number below `end`. The label 0 repeats the previous image, or else the first."""
        numbers: dict[int, int] = {}
        image = end - 1
        for request, label in zip(requests, labels, strict=True):
            if label:
                image = numbers.setdefault(label, end - 1 - len(numbers))
            self._images[request] = image


class _Responses:
    """The path, query and size of each request, as numbers. A partial or conditional download has the size 0."""

    def __init__(self, logged: Iterable[Response]) -> None:
        self.paths = array("I")
        self.urls = array("q")
        self.sizes = array("q")
        self.overhead_bytes: int | None = None
        # The checksums of request i's parameters are at _offsets[i]:_offsets[i + 1] in _names and _values.
        self._offsets = array("I", [0])
        self._names = array("H")
        self._values = array("I")
        self._votes: Counter[int] = Counter()
        """For each parameter, the paths on which it selects the image, minus those on which it does not."""
        numbers: dict[str, int] = {}
        for url, status, size, is_body_size in logged:
            path, _, query = url.partition("?")
            if is_body_size:
                self.overhead_bytes = self.overhead_bytes or 0
            elif status == 304:
                self.overhead_bytes = max(size, self.overhead_bytes or 0)
            self.paths.append(numbers.setdefault(path, len(numbers)))
            self.urls.append(hash(url))
            self.sizes.append(size if status == 200 else 0)
            if query:
                for parameter in query.encode(errors="backslashreplace").split(b"&", PARAMETERS_MAX - 1):
                    self._names.append(crc32(parameter[: parameter.find(b"=") + 1]) & 0xFFFF)
                    self._values.append(crc32(parameter))
            self._offsets.append(len(self._values))
        largest = max(self.sizes, default=0)
        self._has_one_size = all(size in (0, largest) for size in self.sizes)

    def group_by_path(self) -> Iterator[Sequence[int]]:
        """Yield the requests of each path. The busiest come first, because their votes decide for the quiet ones."""
        order = np.argsort(self.paths, kind="stable").data
        counts = np.bincount(np.array(self.paths, np.intp))
        starts = np.append(0, counts.cumsum()).data
        for path in np.argsort(-counts, kind="stable").data:
            yield order[starts[path] : starts[path + 1]]

    def group_by_selection(self, requests: Sequence[int]) -> list[Sequence[int]]:
        """Group the requests of one path by the parameters that select the image."""
        stride = 1 + len(requests) // SAMPLED_REQUESTS_MAX
        sample = [request for index, request in enumerate(requests) if index // _RUN_REQUESTS % stride == 0]
        ignored = self._find_ignored(sample)
        groups: defaultdict[int, array[int]] = defaultdict(lambda: array("I"))
        for request in requests:
            key = 0
            for position in range(self._offsets[request], self._offsets[request + 1]):
                if self._names[position] not in ignored:
                    key += self._values[position]
            groups[key].append(request)
        return list(groups.values())

    def _find_ignored(self, requests: Sequence[int]) -> set[int]:
        """Return the parameters that do not select the image, by removing one at a time from the queries.

        The one with the most values goes first, because no two requests can be compared while a signature remains.
        """
        sizes = [self.sizes[request] for request in requests]
        keys = [0] * len(requests)
        columns: defaultdict[int, list[int]] = defaultdict(lambda: [0] * len(requests))
        for index, request in enumerate(requests):
            for position in range(self._offsets[request], self._offsets[request + 1]):
                name = self._names[position]
                keys[index] += self._values[position]
                if name in columns or len(columns) < PARAMETERS_MAX:
                    columns[name][index] += self._values[position]
        ignored = set()
        for name, values in Counter({name: len(set(column)) for name, column in columns.items()}).most_common():
            if values == 1:
                break
            remainders = [key - value for key, value in zip(keys, columns[name], strict=True)]
            selects = _predicts_size(keys, remainders, sizes, self.overhead_bytes)
            if self._has_one_size and any(sizes):
                selects = len(set(keys)) <= _UNIQUE_SHARE * len(keys)  # Only a signature can be told without sizes.
            elif selects and may_differ_by_handshakes(list(filter(None, sizes)), self.overhead_bytes):
                selects = self._votes[name] >= 0  # A signature may seem to select, so the other paths decide.
            elif selects is not None:
                self._votes[name] += 1 if selects else -1
            elif self._votes[name]:
                selects = self._votes[name] > 0
            else:  # Without any size, there is no reason to merge two URLs.
                selects = not any(sizes) and len(set(remainders)) < len(set(keys))
            if not selects:
                ignored.add(name)
                keys = remainders
        return ignored


def _predicts_size(keys: list[int], remainders: list[int], sizes: list[int], overhead_bytes: int | None) -> bool | None:
    """Return whether sizes agree far more often for one value of a parameter than across values, or None if unknown.

    `keys` identifies each request's query with the parameter, and `remainders` without it.
    """
    within = []
    across = []
    by_key: dict[int, int] = {}
    by_remainder: dict[int, int] = {}
    for key, remainder, size in zip(keys, remainders, sizes, strict=True):
        if not size:
            continue
        if key in by_key:
            within.append(abs(size - by_key[key]))
        elif remainder in by_remainder:
            across.append(abs(size - by_remainder[remainder]))
        by_key[key] = size
        by_remainder[remainder] = size
    if not any(across):
        return False if across else None
    known = [size for size in sizes if size]
    if len(set(keys)) > _UNIQUE_SHARE * len(keys) and find_recurring(known, overhead_bytes):
        return False  # Files recur although queries hardly do.
    tolerances = list_tolerances(known, overhead_bytes)
    if len(within) < _REPEATS_MIN:
        return CONTRAST * _share_up_to(across, tolerances[0]) < 1
    if len(set(known)) <= FEW_SIZES:
        tolerances.remove(0)  # Each client may get its own headers.
    return any(
        _share_up_to(within, tolerance) > max(1 / FORMATS_MAX, CONTRAST * _share_up_to(across, tolerance))
        for tolerance in tolerances
    )


def _share_up_to(differences: Sequence[int], tolerance: int) -> float:
    return sum(difference <= tolerance for difference in differences) / len(differences)
