"""A random SmolVLM or Idefics3 model that needs no download, and whose weights are the same with every torch."""

import io

import numpy as np
import tokenizers
import torch
import transformers
from PIL import Image

from tests.encoder.native.models import noise

SIDE = 32
TILE_TOKENS = 4
WIDTH = 48
TEMPLATE = (
    "{% for m in messages %}{{ m['role'] }}: {% for p in m['content'] %}{% if p['type'] == 'text' %}{{ p['text'] }}"
    "{% else %}<image>{% endif %}{% endfor %}<end_of_utterance>\n{% endfor %}assistant:"
)


def draw_png(width, height, seed=0):
    coarse = Image.fromarray((noise(seed, 6, 6, 3) * 127 + 128).astype(np.uint8))
    file = io.BytesIO()
    coarse.resize((width, height), Image.Resampling.NEAREST).save(file, "PNG")
    return file.getvalue()


def make_image_processor(family="Idefics3", longest_edge=2 * SIDE, **settings):
    name = f"{family}ImageProcessor"
    kind = getattr(transformers, f"{name}Pil", None) or getattr(transformers, name)
    return kind(max_image_size={"longest_edge": SIDE}, size={"longest_edge": longest_edge}, **settings)


def save_vlm(directory, family="Idefics3", **image_settings):
    """Save a model with its processor, and return both."""
    alphabet = sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())
    core = tokenizers.Tokenizer(tokenizers.models.BPE({letter: index for index, letter in enumerate(alphabet)}, []))
    core.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    core.add_special_tokens(["<fake_token_around_image>", "<image>", "<end_of_utterance>", "<global-img>"])
    core.add_special_tokens([f"<row_{row}_col_{column}>" for row in range(1, 7) for column in range(1, 7)])
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=core, pad_token="<end_of_utterance>")
    images = make_image_processor(family, **image_settings)
    # SmolVLM's own processor needs torchvision and num2words.
    processor = transformers.Idefics3Processor(images, tokenizer, image_seq_len=TILE_TOKENS, chat_template=TEMPLATE)
    layers = {"num_hidden_layers": 2, "num_attention_heads": 2, "intermediate_size": 64, "pad_token_id": 0}
    config = getattr(transformers, f"{family}Config")(
        vision_config={"hidden_size": 64, "image_size": SIDE, "patch_size": 8, **layers},
        text_config={"model_type": "llama", "hidden_size": WIDTH, "vocab_size": len(tokenizer), **layers},
        scale_factor=2,
        image_token_id=processor.image_token_id,
        pad_token_id=0,
    )
    model = getattr(transformers, f"{family}ForConditionalGeneration")(config).eval().requires_grad_(False)
    for name, weight in model.named_parameters():
        is_gain = "norm" in name and name.endswith("weight")
        weight.copy_(torch.from_numpy(noise(name, *weight.shape) * np.float32(0.125) + np.float32(is_gain)))
    model.save_pretrained(directory)
    processor.save_pretrained(directory)
    return model, processor


def open_image(file):
    return Image.open(io.BytesIO(file))
