"""Applies transformers' `ModelTesterMixin` to tiny models. Its source distribution has no testers for single models."""

from __future__ import annotations

import copy
import unittest
from dataclasses import dataclass

import pytest
import torch
import transformers

from tests.suites.upstream import import_common_tests

IMAGE_TOKEN = 3
SIZES = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
VISION = SIZES | {"image_size": 16, "patch_size": 4}
TEXT = SIZES | {"vocab_size": 64, "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2}
DECODER = TEXT | {"model_type": "llama", "num_key_value_heads": 2}


@dataclass
class Recipe:
    """What the mixin calls a model tester: the source of a model's configuration and inputs."""

    config: transformers.PreTrainedConfig
    seq_length: int
    image_tokens: int | None = None
    """The number of placeholders in a prompt, or None if the model takes no text."""
    pixel_shape: tuple[int, ...] = (3, 16, 16)

    def __post_init__(self) -> None:
        # The tests of attention pad a batch of fewer than 7 with random prompts, which would not match their images.
        vars(self).update(VISION, batch_size=7, is_training=True, num_masks=8, mask_length=16)

    def get_config(self) -> transformers.PreTrainedConfig:
        return copy.deepcopy(self.config)

    def prepare_config_and_inputs_for_common(self) -> tuple[transformers.PreTrainedConfig, dict[str, torch.Tensor]]:
        inputs = {"pixel_values": torch.rand(self.batch_size, *self.pixel_shape)}
        if self.image_tokens is not None:
            words = torch.randint(4, 40, (self.batch_size, self.seq_length))
            words[:, : self.image_tokens] = IMAGE_TOKEN
            inputs |= {"input_ids": words, "attention_mask": torch.ones_like(words)}
        return self.get_config(), inputs


class VisionMixin(import_common_tests().ModelTesterMixin):
    test_resize_embeddings = False

    @pytest.mark.unrepeatable  # It computes with uninitialized memory.
    def test_all_tensors_are_parameter_or_buffer(self):
        super().test_all_tensors_are_parameter_or_buffer()


class CompositeMixin(VisionMixin):
    _is_composite = True
    additional_model_inputs = ("pixel_values",)


class ConvNext(VisionMixin, unittest.TestCase):
    all_model_classes = (transformers.ConvNextModel,)
    model_tester = Recipe(transformers.ConvNextConfig(num_stages=2, hidden_sizes=[8, 16], depths=[1, 1]), 4)
    has_attentions = False


class Dinov2(VisionMixin, unittest.TestCase):
    all_model_classes = (transformers.Dinov2Model,)
    model_tester = Recipe(transformers.Dinov2Config(**VISION), 17)


class Siglip(VisionMixin, unittest.TestCase):
    all_model_classes = (transformers.SiglipVisionModel,)
    model_tester = Recipe(transformers.SiglipVisionConfig(**VISION), 16)


class Vit(VisionMixin, unittest.TestCase):
    all_model_classes = (transformers.ViTForImageClassification,)
    model_tester = Recipe(transformers.ViTConfig(**VISION), 17)


class Clip(CompositeMixin, unittest.TestCase):
    all_model_classes = (transformers.CLIPModel,)
    model_tester = Recipe(transformers.CLIPConfig(text_config=TEXT, vision_config=VISION, projection_dim=16), 7, 0)


class Llava(CompositeMixin, unittest.TestCase):
    all_model_classes = (transformers.LlavaForConditionalGeneration,)
    model_tester = Recipe(
        transformers.LlavaConfig(vision_config=dict(VISION), text_config=dict(DECODER), image_token_id=IMAGE_TOKEN),
        seq_length=20,
        image_tokens=16,
    )
    test_resize_embeddings = True


class Idefics3(CompositeMixin, unittest.TestCase):
    all_model_classes = (transformers.Idefics3ForConditionalGeneration,)
    model_tester = Recipe(
        transformers.Idefics3Config(
            vision_config=dict(VISION), text_config=dict(DECODER), image_token_id=IMAGE_TOKEN, pad_token_id=0
        ),
        seq_length=8,
        image_tokens=4,
        pixel_shape=(1, 3, 16, 16),
    )
    test_resize_embeddings = True
