"""Encoding errors round-trip between nodes."""

from __future__ import annotations

import pytest
from edgecache.protocol.encode_errors import error_from_message, error_to_message
from edgecache.protocol.errors import (
    DeadlyImage,
    EncoderUnavailable,
    ImageTooLarge,
    InvalidValue,
    UndecodableImage,
    UnsupportedImage,
)
from edgecache.protocol.messages import NotEncoded


@pytest.mark.parametrize("kind", [UnsupportedImage, UndecodableImage, ImageTooLarge, DeadlyImage])
def test_image_errors_keep_their_type(kind: type[Exception]) -> None:
    error = error_from_message(error_to_message(kind("300 megapixels")))
    assert type(error) is kind
    assert str(error) == "300 megapixels"


def test_unavailable_encoder_reports_retry_delay() -> None:
    error = error_from_message(error_to_message(EncoderUnavailable("it died", retry_after_s=2.5)))
    assert isinstance(error, EncoderUnavailable)
    assert (str(error), error.retry_after_s) == ("it died", 2.5)


def test_other_errors_and_unknown_codes_become_encoder_unavailable() -> None:
    assert isinstance(error_from_message(error_to_message(InvalidValue("infinite features"))), EncoderUnavailable)
    assert isinstance(error_from_message(NotEncoded(200, "of a later release")), EncoderUnavailable)
