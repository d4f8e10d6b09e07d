"""A block gives each thread whole images, and splits only those that are left over."""

from unittest.mock import Mock

import numpy as np
import pytest
from edgecache.encoder.native import blocks


@pytest.mark.parametrize(
    ("threads", "expected"), [(1, [1] * 5), (2, [1, 1, 1, 1, 2]), (3, [1, 1, 1, 3, 3]), (8, [8] * 5)]
)
def test_only_the_images_beyond_a_multiple_of_the_threads_are_split(monkeypatch, threads, expected):
    counts = {blocks._open_shared_kernel(count): count for count in (1, threads)}
    monkeypatch.setattr(blocks, "walk_blocks", lambda plan, kernel, tokens, rows: tokens)
    monkeypatch.setattr(blocks, "apply_layers", lambda kernel, tokens, *_: np.add(tokens, counts[kernel], out=tokens))
    block = blocks.PackedBlock(Mock(), [])
    assert block(np.zeros((5, 1, 4), np.float32), threads)[:, 0, 0].tolist() == expected
