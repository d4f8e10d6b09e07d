"""What the tests of chats about a hash share: a node that runs a small model's tower, and that model as a GGUF file."""

import base64
from contextlib import contextmanager
from hashlib import sha256
from types import SimpleNamespace

import pytest
from edgecache import SyncClient

from tests.small_vlm import TEMPLATE, draw_png, save_vlm
from tests.system.nodes import Nodes

WIDE = draw_png(300, 120)
DIGEST = sha256(WIDE).hexdigest()
ENCODER = "hf:vlm"
# A kiosk's whole program. It also prints the heavy libraries that it has imported.
PROGRAM = """
import sys, edgecache, llama_cpp
path, node, url = sys.argv[1:]
llama = llama_cpp.Llama(path, n_ctx=512, n_threads_batch=1, verbose=False)
edgecache.cached(llama, encoder="hf:vlm", client=edgecache.SyncClient(node))
llama.create_chat_completion([{"role": "user", "content": [{"type": "image_url", "image_url": url}]}], max_tokens=1)
print(f"misses={edgecache.cache_info(llama).misses}", *sys.modules.keys() & {"torch", "transformers"})
"""


@contextmanager
def open_museum(folder, *flags, exact=False):
    """Yield a model and a node that holds the tokens of `WIDE`."""
    model, processor = save_vlm(folder / "vlm")
    nodes = Nodes(folder, is_forked=True)
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("XDG_CACHE_HOME", str(folder / "cache"))
            url = nodes.start("--encoder", f"hf:{folder}/vlm", "--no-mdns", *flags).url
        with SyncClient(url) as client:
            client.encode(WIDE, exact=exact)
            yield SimpleNamespace(model=model, processor=processor, client=client, url=url, folder=folder)
    finally:
        nodes.kill_all()


def store_as_in_0_12(site):
    """Store the tokens of `WIDE` with the note that 0.12.0 wrote, and return their encoder."""
    features = site.client.get(DIGEST, encoder=ENCODER)
    note = {name: features.note[name] for name in ("grid", "connector", "tower")}
    site.client.put(DIGEST, features.array, encoder="old", version="1", note=note)
    return "old"


def load_llama(path, **options):
    from llama_cpp import Llama

    return Llama(str(path), **{"n_ctx": 512, "n_threads": 1, "n_threads_batch": 1, "verbose": False, **options})


def to_data_url(file):
    return f"data:image/png;base64,{base64.b64encode(file).decode()}"


def by_url(url, detail=None):
    return {"type": "image_url", "image_url": {"url": url, **({"detail": detail} if detail else {})}}


def by_digest(file, detail=None):
    return by_url(f"sha256:{sha256(file).hexdigest()}", detail)


def turn(role, *parts):
    content = [{"type": "text", "text": part} if isinstance(part, str) else part for part in parts]
    return {"role": role, "content": content}


def save_gguf(path, model, processor, *, template=TEMPLATE, **writer_options):
    """Save the language model for llama.cpp in float32, and return `path` as a string."""
    import gguf

    from tests.gguf_models import finish_gguf

    config = model.config.text_config
    writer = gguf.GGUFWriter(path, "llama", **writer_options)
    writer.add_context_length(2048)
    writer.add_embedding_length(config.hidden_size)
    writer.add_block_count(config.num_hidden_layers)
    writer.add_feed_forward_length(config.intermediate_size)
    writer.add_head_count(config.num_attention_heads)
    writer.add_head_count_kv(config.num_key_value_heads)
    writer.add_layer_norm_rms_eps(config.rms_norm_eps)
    writer.add_rope_freq_base(config.rope_parameters["rope_theta"])
    tokenizer = processor.tokenizer
    tokens = tokenizer.convert_ids_to_tokens(range(len(tokenizer)))
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("smollm")
    writer.add_token_list(tokens)
    writer.add_token_types([gguf.TokenType.CONTROL if len(token) > 1 else gguf.TokenType.NORMAL for token in tokens])
    writer.add_token_merges(["Ā Ā"])  # The list may not be empty.
    writer.add_bos_token_id(tokenizer.pad_token_id)
    writer.add_eos_token_id(tokenizer.pad_token_id)
    writer.add_chat_template(template)
    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.LLAMA, config.num_hidden_layers)
    for name, weight in model.state_dict().items():
        if "text_model" not in name and "lm_head" not in name:
            continue
        if "q_proj" in name or "k_proj" in name:  # llama.cpp rotates adjacent pairs.
            halves = weight.reshape(config.num_attention_heads, 2, -1, weight.shape[1])
            weight = halves.swapaxes(1, 2).reshape(weight.shape)
        writer.add_tensor(names.get_name(name.replace("text_model.", ""), (".weight",)), weight.numpy())
    finish_gguf(writer)
    return str(path)
