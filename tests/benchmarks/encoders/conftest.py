"""The experimental techniques are tested on the same models and images as the encoder."""

from tests.encoder.conftest import sample_images, small_model, tiny_model

__all__ = ["sample_images", "small_model", "tiny_model"]
