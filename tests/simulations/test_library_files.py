"""A library that no node could load is refused with the reason."""

from unittest.mock import Mock

import numpy as np
import pytest
from edgecache.protocol.errors import InvalidValue
from edgecache.simulations import library


@pytest.mark.parametrize(
    ("limit", "content", "message"),
    [
        ("LIBRARY_FEATURES_MAX", "a.jpg\nb.jpg\n", "has 2 images"),
        ("LIST_BYTES_MAX", "a.jpg\n", "more than 1 bytes"),
    ],
)
def test_list_beyond_a_limit_is_refused(tmp_path, monkeypatch, limit, content, message):
    monkeypatch.setattr(library, limit, 1)
    (path := tmp_path / "library.txt").write_text(content)
    with pytest.raises(InvalidValue, match=message):
        library.add_library(Mock(), str(path), np.arange(3), 0)
