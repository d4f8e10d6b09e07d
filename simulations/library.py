"""The feature library that the bucket holds before a run: a share of the catalog, or a list of images."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from ..common.text_files import decode_text
from ..node.tiers.cloud.table_loader import TABLE_ENTRIES_MIN
from ..protocol.errors import InvalidValue
from .workloads.log import image_id, parse_digest
from .workloads.requests import Requests

LIBRARY_FEATURES_MAX = TABLE_ENTRIES_MIN  # Every node has room for these. The memory of larger tables is not modeled.
LIST_BYTES_MAX = 512 * LIBRARY_FEATURES_MAX
_CHECKSUM_LINE = re.compile(r"\\?([0-9a-fA-F]{64})\s.*", re.ASCII)  # As `sha256sum` prints it.


def parse_share(library: str) -> float | None:
    """Return the fraction for a setting such as "30%", or None for a file name. Raises `InvalidValue` if invalid."""
    if not library.endswith("%"):
        return None
    try:
        percent = float(library.removesuffix("%"))
    except ValueError:
        percent = -1.0
    if not 0 <= percent <= 100:
        raise InvalidValue(f"library = {library!r}: expected a share from 0% to 100%")
    return percent / 100


def add_library(requests: Requests, library: str, catalog: NDArray[np.int64], seed: int) -> Requests:
    """Return `requests` with a library, which is a file's images or a share of the image IDs in `catalog`.

    A share is chosen at random, because popularity is not known in advance. A larger share includes a smaller one.
    """
    if (share := parse_share(library)) is None:
        ids = _read_list(Path(library))
    else:
        ids = np.random.default_rng([seed, 2]).permutation(catalog)[: round(share * len(catalog))]
    if len(ids) > LIBRARY_FEATURES_MAX:
        raise InvalidValue(
            f"library = {library!r} has {len(ids):,} images; the simulator models up to {LIBRARY_FEATURES_MAX:,}"
        )
    in_library, warnings = np.isin(requests.ids, ids), list(requests.warnings)
    if share is None and requests.urls is not None:
        url_ids, images = requests.urls.T
        listed = images[np.isin(url_ids, ids)]
        in_library |= np.isin(requests.ids, requests.ids[listed])  # An image has the same ID for every encoder.
    if share is None and not in_library.any():
        warnings.append(f"the log requests none of the library's {len(ids):,} images; list them as the log names them")
    return replace(requests, in_library=in_library, library_images=len(ids), warnings=warnings)


def _read_list(path: Path) -> NDArray[np.int64]:
    """Return the IDs of the images in a file that has one name or digest per line."""
    try:
        with path.open("rb") as file:
            data = file.read(LIST_BYTES_MAX + 1)
    except OSError as error:
        raise InvalidValue(
            f"library {path}: {error.strerror}; expected a list of images or a share such as 30%"
        ) from None
    if len(data) > LIST_BYTES_MAX:
        raise InvalidValue(f"library {path}: the file has more than {LIST_BYTES_MAX:,} bytes, the limit for a list")
    ids = set()
    for number, line in enumerate(decode_text(data, f"library {path}").splitlines(), 1):
        if not line.strip():
            continue
        checksum = _CHECKSUM_LINE.fullmatch(line)
        try:
            ids.add(image_id(parse_digest(checksum[1] if checksum else line, "image")))
        except ValueError as error:
            raise InvalidValue(f"library {path}, line {number}: {error}") from None
    return np.array(sorted(ids), np.int64)
