"""Writes GGUF files with random weights and the architectures of real vision-language models.

The tests use small ones. `benchmarks/cached/kiosk_models.py` has the sizes of the real models.
"""

import itertools
import math
import string
from dataclasses import dataclass

import gguf
import numpy as np

CONTROLS = [
    "<bos>", "<|im_start|>", "<|im_end|>", "[INST]", "<|vision_start|>", "<|vision_end|>", "<|image_pad|>",
    "<start_of_image>", "<end_of_image>", "<image>", "</image>", "<slice>", "</slice>", "<image_id>", "</image_id>",
    "<|image_start|>", "<|image_end|>", "<|img_thumbnail|>", "<img>", "</img>",
    *(f"<\uff5chy_place\u2581holder\u2581no\u2581{number}\uff5c>" for number in (100, 101)),
    *(f"<|img_row_{row}_col_{column}|>" for row in range(1, 11) for column in range(1, 11)),
]  # fmt: skip
TAGS = ["<think>", "</think>"]
FIRST_WORD = 256 + len(CONTROLS) + len(TAGS)
"""The IDs below this are the bytes and the special tokens."""

_TURNS = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\nCONTENT<|im_end|>\n{% endfor %}{{ '<|im_start|>assistant\n' }}"
)
PARTS_TEMPLATE = _TURNS.replace(
    "CONTENT",
    "{% if m.content is string %}{{ m.content }}{% else %}{% for p in m.content %}"
    "{{ p.text if p.type == 'text' else '<|image_pad|>' }}{% endfor %}{% endif %}",
)
STRINGS_TEMPLATE = _TURNS.replace("CONTENT", "{{ m.content + '' }}")


@dataclass(frozen=True)
class Family:
    architecture: str
    projector: str
    template: str = PARTS_TEMPLATE


FAMILIES = {
    # These have M-RoPE. Qwen3-VL has four streams. Qwen3.5 is recurrent, and its follow-ups lack the tag.
    "qwen2vl": Family("qwen2vl", "qwen2vl_merger"),
    "qwen3vl": Family("qwen3vl", "qwen3vl_merger"),
    "qwen35": Family("qwen35", "qwen3vl_merger", PARTS_TEMPLATE + "{{ '<think>\n\n</think>\n\n' }}"),
    # It has a sliding window, and the tokens of an image all see each other.
    "gemma3": Family("gemma3", "gemma3", "{{ bos_token }}" + PARTS_TEMPLATE),
    # These cut an image into tiles. LFM2 is recurrent.
    "lfm2": Family("lfm2", "lfm2", "{{ bos_token }}" + PARTS_TEMPLATE),
    "internvl": Family("qwen2", "internvl", STRINGS_TEMPLATE),
    # These towers number the images, in the text and in the positions. Only they have their own architecture.
    "minicpm": Family("qwen2", "minicpmv4_6"),
    "hunyuan": Family("qwen2vl", "hunyuanvl"),
    # It pads an image according to its position.
    "deepseek": Family("qwen2", "deepseek4v"),
}


@dataclass(frozen=True)
class Sizes:
    width: int = 64
    layers: int = 4
    hidden: int = 96
    heads: int = 2
    kv_heads: int = 2
    head: int = 32
    rotated: int = 0
    """The values of a head that RoPE turns, if not all."""
    attention_layers: tuple[int, ...] = (1, 3)
    """The layers of a recurrent model that have attention."""
    state: int = 16
    state_heads: int = 2
    window: int = 48
    vocabulary: int = FIRST_WORD
    words: tuple[str, ...] = ()
    """These are one token each. Made-up words fill the rest of the vocabulary, and other text has a token per byte."""
    tower_width: int = 32
    tower_layers: int = 3
    tower_hidden: int = 48
    tower_heads: int = 2
    stream_layers: tuple[int, ...] = (0, 1, 2)
    projector_hidden: int = 64
    patch: int = 8
    side: int = 64
    merge: int = 2
    tile: int = 256
    tiles_max: int = 4
    is_compact: bool = False
    """Whether the files are as people download them: in Q8_0 with tied embeddings, and with a tower in float16."""


SMALL = Sizes()


class _Writer:
    def __init__(self, path, architecture, seed, matrix_type):
        self._file = gguf.GGUFWriter(path, architecture, use_temp_file=matrix_type != "F32")
        self._random = np.random.default_rng(seed)
        self._matrix_type = matrix_type

    def add_settings(self, prefix, settings):
        for name, value in settings.items():
            kind = {bool: "bool", int: "uint32", float: "float32", str: "string", list: "array"}[type(value)]
            getattr(self._file, f"add_{kind}")(prefix + name, value)

    def add(self, name, *shape, mean=0.0, spread=None, dtype=np.float32):
        spread = spread or (0.1 if len(shape) == 1 else math.prod(shape[1:]) ** -0.5)
        values = self._random.standard_normal(shape, np.float32) * spread + mean
        self._file.add_tensor(name, values.astype(dtype))

    def add_matrix(self, name, outputs, inputs, *, spread=None, has_bias=False):
        if self._matrix_type == "Q8_0":
            blocks = self._random.integers(256, size=(outputs, inputs // 32, 34), dtype=np.uint8)
            blocks[..., :2] = np.array([(spread or inputs**-0.5) / 74], np.float16).view(np.uint8)  # Their scales.
            self._file.add_tensor(
                f"{name}.weight", blocks.reshape(outputs, -1), raw_dtype=gguf.GGMLQuantizationType.Q8_0
            )
        else:
            dtype = np.float16 if self._matrix_type == "F16" else np.float32
            self.add(f"{name}.weight", outputs, inputs, spread=spread, dtype=dtype)
        if has_bias:
            self.add(f"{name}.bias", outputs)

    def add_norm(self, name, width, *, has_bias=False):
        self.add(f"{name}.weight", width, mean=1.0)
        if has_bias:
            self.add(f"{name}.bias", width)

    def finish(self):
        finish_gguf(self._file)


def finish_gguf(writer):
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


def save_language_model(path, family, sizes=SMALL, *, seed=0, template=None, controls=CONTROLS, settings=None):
    """Write the language model of `family`, with any further `settings`, and return `path` as a string."""
    architecture = FAMILIES[family].architecture
    writer = _Writer(path, architecture, seed, "Q8_0" if sizes.is_compact else "F32")
    writer.add_settings(f"{architecture}.", _describe_language_model(architecture, sizes) | (settings or {}))
    writer.add_settings("tokenizer.", _describe_tokenizer(template or FAMILIES[family].template, controls, sizes))
    # Gemma multiplies its embeddings by the root of their width.
    is_scaled = architecture == "gemma3" or sizes.is_compact
    writer.add_matrix("token_embd", sizes.vocabulary, sizes.width, spread=None if is_scaled else 1.0)
    if not sizes.is_compact:
        writer.add_matrix("output", sizes.vocabulary, sizes.width)
    writer.add_norm("token_embd_norm" if architecture == "lfm2" else "output_norm", sizes.width)
    for layer in range(sizes.layers):
        _add_language_layer(writer, architecture, layer, sizes)
    writer.finish()
    return str(path)


def _describe_language_model(architecture, sizes):
    settings = {
        "context_length": 32768,
        "embedding_length": sizes.width,
        "block_count": sizes.layers,
        "feed_forward_length": sizes.hidden,
        "attention.head_count": sizes.heads,
        "attention.head_count_kv": sizes.kv_heads,
        "attention.key_length": sizes.head,
        "attention.value_length": sizes.head,
        "attention.layer_norm_rms_epsilon": 1e-6,
        "rope.freq_base": 1000.0,
    }
    if architecture in ("qwen2vl", "qwen3vl", "qwen35"):
        pairs = (sizes.rotated or sizes.head) // 2
        settings["rope.dimension_count"] = 2 * pairs
        settings["rope.dimension_sections"] = [pairs - 2 * (pairs // 3), pairs // 3, pairs // 3, 0]
    if architecture == "qwen3vl":
        settings["n_deepstack_layers"] = len(sizes.stream_layers)
    elif architecture == "qwen35":
        settings["full_attention_interval"] = sizes.attention_layers[0] + 1
        settings["ssm.conv_kernel"] = 4
        settings["ssm.inner_size"] = sizes.state * sizes.state_heads
        settings["ssm.state_size"] = sizes.state
        settings["ssm.time_step_rank"] = settings["ssm.group_count"] = sizes.state_heads
    elif architecture == "gemma3":
        settings["attention.sliding_window"] = sizes.window
    elif architecture == "lfm2":
        settings["shortconv.l_cache"] = 3
        kv_heads = [sizes.kv_heads if layer in sizes.attention_layers else 0 for layer in range(sizes.layers)]
        settings["attention.head_count_kv"] = kv_heads
    return settings


def _describe_tokenizer(template, controls, sizes):
    visible = [*range(33, 127), *range(161, 173), *range(174, 256)]
    invisible = [byte for byte in range(256) if byte not in visible]
    letters = [chr(byte if byte in visible else 256 + invisible.index(byte)) for byte in range(256)]
    given = ["".join(letters[byte] for byte in word.encode()) for word in sizes.words]
    made_up = (letters[32] + "".join(word) for word in itertools.product(string.ascii_uppercase, repeat=4))
    words = list(itertools.islice(itertools.chain(given, made_up), sizes.vocabulary - FIRST_WORD))
    kinds = gguf.TokenType
    groups = (letters, kinds.NORMAL), (controls, kinds.CONTROL), (TAGS, kinds.USER_DEFINED), (words, kinds.NORMAL)
    return {
        "chat_template": template,
        "ggml.model": "gpt2",
        "ggml.pre": "lfm2",  # It looks up whole words, so they need no merges.
        "ggml.tokens": [token for tokens, _ in groups for token in tokens],
        "ggml.token_type": [int(kind) for tokens, kind in groups for _ in tokens],
        "ggml.merges": ["Ā Ā"],  # The list may not be empty.
        "ggml.bos_token_id": 256,
        "ggml.eos_token_id": 258,
        "ggml.add_bos_token": "bos_token" in template,
    }


def _add_language_layer(writer, architecture, layer, sizes):
    prefix = f"blk.{layer}."
    width = sizes.width
    norms = {"qwen35": ["post_attention_norm"], "gemma3": ["post_attention_norm", "ffn_norm", "post_ffw_norm"]}
    for name in ["attn_norm", *norms.get(architecture, ["ffn_norm"])]:
        writer.add_norm(prefix + name, width)
    writer.add_matrix(prefix + "ffn_gate", sizes.hidden, width)
    writer.add_matrix(prefix + "ffn_up", sizes.hidden, width)
    writer.add_matrix(prefix + "ffn_down", width, sizes.hidden)
    if architecture not in ("qwen35", "lfm2") or layer in sizes.attention_layers:
        queries = sizes.heads * sizes.head
        writer.add_matrix(prefix + "attn_q", 2 * queries if architecture == "qwen35" else queries, width)
        writer.add_matrix(prefix + "attn_k", sizes.kv_heads * sizes.head, width)
        writer.add_matrix(prefix + "attn_v", sizes.kv_heads * sizes.head, width)
        writer.add_matrix(prefix + "attn_output", width, queries)
        if not architecture.startswith("qwen2"):
            writer.add_norm(prefix + "attn_q_norm", sizes.head)
            writer.add_norm(prefix + "attn_k_norm", sizes.head)
    elif architecture == "lfm2":
        writer.add(prefix + "shortconv.conv.weight", width, 3)
        writer.add_matrix(prefix + "shortconv.in_proj", 3 * width, width)
        writer.add_matrix(prefix + "shortconv.out_proj", width, width)
    else:
        inner = sizes.state * sizes.state_heads
        writer.add_matrix(prefix + "attn_qkv", 3 * inner, width)
        writer.add_matrix(prefix + "attn_gate", inner, width)
        writer.add_matrix(prefix + "ssm_out", width, inner)
        writer.add_matrix(prefix + "ssm_alpha", sizes.state_heads, width)
        writer.add_matrix(prefix + "ssm_beta", sizes.state_heads, width)
        writer.add_norm(prefix + "ssm_norm", sizes.state)
        writer.add(prefix + "ssm_conv1d.weight", 3 * inner, 4)
        writer.add(prefix + "ssm_dt.bias", sizes.state_heads)
        writer.add(prefix + "ssm_a", sizes.state_heads, mean=-0.02, spread=0.002)  # It forgets slowly.


def save_tower(path, family, sizes=SMALL, *, seed=0):
    """Write the `mmproj` file of `family`, and return `path` as a string."""
    projector = FAMILIES[family].projector
    width = sizes.tower_width
    writer = _Writer(path, "clip", seed, "F16" if sizes.is_compact else "F32")
    writer.add_settings("clip.", {"projector_type": projector, "has_vision_encoder": True, "use_gelu": True})
    writer.add_settings("clip.vision.", _describe_tower(projector, sizes))
    writer.add("v.patch_embd.weight", width, 3, sizes.patch, sizes.patch)
    if projector.startswith("qwen"):
        writer.add("v.patch_embd.weight.1", width, 3, sizes.patch, sizes.patch)
    if family != "qwen2vl":
        position_count = 70**2 if family == "minicpm" else (sizes.side // sizes.patch) ** 2 + (family == "internvl")
        writer.add("v.patch_embd.bias", width)
        writer.add("v.position_embd.weight", position_count, width)
    writer.add_norm("v.post_ln", width, has_bias=True)
    for layer in range(sizes.tower_layers):
        _add_tower_layer(writer, family, layer, sizes)
    _add_projector(writer, family, sizes)
    writer.finish()
    return str(path)


def _describe_tower(projector, sizes):
    settings = {
        "embedding_length": sizes.tower_width,
        "feed_forward_length": sizes.tower_hidden,
        "block_count": sizes.tower_layers,
        "attention.head_count": sizes.tower_heads,
        "attention.layer_norm_epsilon": 1e-6,
        "projection_dim": sizes.width,
        "image_size": sizes.side,
        "patch_size": sizes.patch,
        "image_mean": [0.5] * 3,
        "image_std": [0.5] * 3,
        "projector.scale_factor": sizes.merge,
        "preproc_tile_size": sizes.tile,
        "preproc_max_tiles": sizes.tiles_max,
    }
    if projector in ("hunyuanvl", "deepseek4v"):
        settings["image_min_pixels"] = sizes.side**2
    return settings


def _add_tower_layer(writer, family, layer, sizes):
    prefix = f"v.blk.{layer}."
    width = sizes.tower_width
    writer.add_norm(prefix + "ln1", width, has_bias=True)
    writer.add_norm(prefix + "ln2", width, has_bias=True)
    if family.startswith("qwen3"):
        writer.add_matrix(prefix + "attn_qkv", 3 * width, width, has_bias=True)
    else:
        for name in "attn_q", "attn_k", "attn_v":
            writer.add_matrix(prefix + name, width, width, has_bias=True)
    writer.add_matrix(prefix + "attn_out", width, width, has_bias=True)
    writer.add_matrix(prefix + "ffn_up", sizes.tower_hidden, width, has_bias=True)
    writer.add_matrix(prefix + "ffn_down", width, sizes.tower_hidden, has_bias=True)
    if family == "qwen3vl" and layer in sizes.stream_layers:
        prefix = f"v.deepstack.{layer}."
        writer.add_norm(prefix + "norm", 4 * width, has_bias=True)
        writer.add_matrix(prefix + "fc1", sizes.projector_hidden, 4 * width, has_bias=True)
        spread = sizes.projector_hidden**-0.5 * 4.0 ** (sizes.stream_layers.index(layer) - 1)  # Streams differ in size.
        writer.add_matrix(prefix + "fc2", sizes.width, sizes.projector_hidden, spread=spread, has_bias=True)


def _add_projector(writer, family, sizes):
    width = sizes.tower_width
    hidden = sizes.projector_hidden
    if family == "gemma3":
        writer.add_norm("mm.soft_emb_norm", width)
        writer.add("mm.input_projection.weight", width, sizes.width)
        return
    if family == "hunyuan":
        writer.add_norm("mm.pre_norm", width)
        writer.add_norm("mm.post_norm", sizes.width)
        for name, inputs, side in ("mm.0", width, 2), ("mm.2", hidden, 1):
            writer.add(f"{name}.weight", hidden, inputs, side, side)
            writer.add(f"{name}.bias", hidden)
        writer.add_matrix("mm.model.fc", sizes.width, hidden, has_bias=True)
        writer.add("v.image_newline", hidden)
        writer.add("mm.image_begin", sizes.width)
        writer.add("mm.image_end", sizes.width)
        return
    first, second = {
        "lfm2": ("mm.1", "mm.2"),
        "deepseek": ("mm.1", "mm.2"),
        "internvl": ("mm.model.mlp.1", "mm.model.mlp.3"),
        "minicpm": ("mm.up", "mm.down"),
    }.get(family, ("mm.0", "mm.2"))
    writer.add_matrix(first, hidden, 4 * width, has_bias=True)
    writer.add_matrix(second, sizes.width, hidden, has_bias=True)
    if family == "internvl":
        writer.add("v.class_embd", width)
        writer.add_norm("mm.model.mlp.0", 4 * width, has_bias=True)
    elif family == "minicpm":
        writer.add_norm("mm.input_norm", 4 * width, has_bias=True)
    elif family == "deepseek":
        for name in "image_newline", "token_embd.img_start", "token_embd.img_end", "token_embd.img_pad":
            writer.add(f"v.{name}", sizes.width)


def save_model(directory, family, sizes=SMALL):
    """Write both files of `family`, and return the spec of the encoder that is called `gguf:FAMILY`."""
    model = save_language_model(directory / f"{family}.gguf", family, sizes)
    return f"gguf:{model}?mmproj={save_tower(directory / f'{family}-mmproj.gguf', family, sizes)}"
