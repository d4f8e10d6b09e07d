"""Tests that the video helpers read JPEGs that lack their end marker."""

import numpy as np
import pytest
from edgecache.client.video.capture.raw_frames import FileFrame
from edgecache.client.video.frame_reuse.thumbnails import thumbnail_from_file
from edgecache.client.video.frame_reuse.whole_frame import fit_into_crop

from tests.common.jpegs import KINDS, save


@pytest.mark.parametrize("kind", KINDS)
def test_frame_without_end_marker_is_read(kind):
    whole = save(**KINDS[kind])
    assert np.array_equal(FileFrame(0, "a.jpg", whole[:-2]).pixels(), FileFrame(0, "a.jpg", whole).pixels())
    assert np.array_equal(fit_into_crop(whole[:-2], 0.875), fit_into_crop(whole, 0.875))
    assert thumbnail_from_file(whole[:-2]) is not None
    assert thumbnail_from_file(whole[:-20]) is None
