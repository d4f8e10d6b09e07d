"""A real vLLM on two devices. It takes a minute or more, and runs where vLLM is installed."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch
import transformers as t
from safetensors.torch import save_file
from tokenizers import Tokenizer, models, pre_tokenizers

from tests.encoder.small_hub import serving
from tests.integrations.tiny_vlms import WORDS
from tests.system.nodes import Nodes

ROOT = Path(__file__).parents[2]
SIDE, PATCH = 56, 14
COMMIT = "1" * 40
SCRIPT = """
import json, os, sys
from PIL import Image
from vllm import LLM, SamplingParams

if __name__ == "__main__":
    model, url, photo = sys.argv[1:]
    llm = LLM(
        model, dtype="bfloat16", enforce_eager=True, max_model_len=256, max_num_seqs=2, enable_prefix_caching=False,
        kv_cache_memory_bytes=64 << 20,
        ec_transfer_config={
            "ec_connector": "EdgecacheConnector", "ec_connector_module_path": "tests.system.counting_connector",
            "ec_role": "ec_both", "ec_connector_extra_config": {"url": url},
        },
    )
    outputs = []
    for question in ("what is this?", "and which colour?", "and after a reset?"):
        if "reset" in question:
            print("RESET", file=open(os.environ["ENCODED"], "a"), flush=True)
            llm.llm_engine.reset_encoder_cache()
        request = {"prompt": f"<image>{question}", "multi_modal_data": {"image": Image.open(photo).convert("RGB")}}
        [result] = llm.generate([request], SamplingParams(temperature=0, max_tokens=8, ignore_eos=True), use_tqdm=False)
        outputs.append(list(result.outputs[0].token_ids))
    print("\\nSAID", json.dumps(outputs))
"""


def save_tiny_llava(folder: Path) -> None:
    """Save a tiny LLaVA with random weights, one token per byte and its real processor."""
    special = ["<pad>", "<s>", "</s>", "<image>"]
    vocabulary = {word: index for index, word in enumerate(special + sorted(pre_tokenizers.ByteLevel.alphabet()))}
    base_tokenizer = Tokenizer(models.BPE(vocabulary, [], unk_token="<pad>"))
    base_tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer = t.PreTrainedTokenizerFast(
        tokenizer_object=base_tokenizer, pad_token="<pad>", bos_token="<s>", eos_token="</s>",
        additional_special_tokens=["<image>"],
    )  # fmt: skip
    vision = t.CLIPVisionConfig(
        hidden_size=64, intermediate_size=64, num_hidden_layers=3, num_attention_heads=2, patch_size=PATCH,
        image_size=SIDE,
    )  # fmt: skip
    text = t.LlamaConfig(**{**WORDS, "vocab_size": len(vocabulary), "hidden_size": 128, "head_dim": 64})
    torch.manual_seed(7)
    model = t.LlavaForConditionalGeneration(
        t.LlavaConfig(vision_config=vision, text_config=text, image_token_id=3, vision_feature_layer=-2)
    )
    with torch.no_grad():
        for weight in model.parameters():
            if weight.ndim > 1:
                weight.normal_(0, 0.8 / weight[0].numel() ** 0.5)
    model.to(torch.bfloat16).save_pretrained(folder)
    images = t.CLIPImageProcessor(size={"shortest_edge": SIDE}, crop_size={"height": SIDE, "width": SIDE})
    t.LlavaProcessor(
        images, tokenizer, patch_size=PATCH, vision_feature_select_strategy="default", num_additional_image_tokens=1,
        chat_template="{{ messages }}",
    ).save_pretrained(folder)  # fmt: skip
    # The names of published checkpoints, which vLLM knows.
    weights = {re.sub(r"^model\.(vision_tower|multi_modal)", r"\1", name): x for name, x in model.state_dict().items()}
    weights = {re.sub(r"^model\.language_model\.", "language_model.model.", name): x for name, x in weights.items()}
    weights = {re.sub(r"^lm_head", "language_model.lm_head", name): x.contiguous() for name, x in weights.items()}
    tower = re.compile(r"vision_tower\.(embeddings|encoder|pre_layrnorm|post_layernorm)")
    weights = {tower.sub(r"vision_tower.vision_model.\1", name): x for name, x in weights.items()}
    save_file(weights, folder / "model.safetensors", {"format": "pt"})


@pytest.fixture
def hub(tmp_path: Path) -> Iterator[str]:
    """The URL of a Hub with the model org/llava, whose repository also has a file that vLLM does not download."""
    repository = tmp_path / "hub/org/llava"
    save_tiny_llava(repository / COMMIT)
    (repository / COMMIT / "figure.png").write_text("never downloaded")
    (repository / "refs.json").write_text(json.dumps({"main": COMMIT}))
    with serving(tmp_path / "hub") as url:
        yield url


@pytest.mark.skipif(find_spec("vllm") is None, reason="vLLM is not installed")
@pytest.mark.timeout(1800)
def test_a_second_engine_encodes_nothing_that_the_first_has_seen(nodes: Nodes, hub: str, tmp_path: Path) -> None:
    first_node = nodes.start("--no-encoder", "--no-mdns")
    second_node = nodes.start("--no-encoder", "--no-mdns", "--seed", first_node.peer)
    second_node.until_members(2)
    script, encoded = tmp_path / "engine.py", tmp_path / "encoded"
    script.write_text(SCRIPT)
    encoded.touch()
    environment = {
        **os.environ,
        "ENCODED": str(encoded),
        "PYTHONPATH": os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")])),
        # Keep all traffic on this machine.
        "VLLM_HOST_IP": "127.0.0.1", "GLOO_SOCKET_IFNAME": "lo", "VLLM_NO_USAGE_STATS": "1",
        "HF_ENDPOINT": hub, "HF_HUB_OFFLINE": "0", "HF_HUB_DISABLE_TELEMETRY": "1",
    }  # fmt: skip
    outputs, counts = [], []
    for node in (first_node, second_node):
        command = [sys.executable, script, "org/llava", node.url, ROOT / "docs/photos/coffee.jpg"]
        home = tmp_path / f"home-{len(outputs)}"
        environment.update(HF_HOME=str(home), HF_HUB_CACHE=str(home / "hub"))
        run = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        assert "\nSAID " in run.stdout, run.stdout[-5000:] + run.stderr[-5000:]
        downloaded = {path.name for path in home.glob("hub/*/snapshots/*/*")}
        assert downloaded & {"model.safetensors", "figure.png"} == {"model.safetensors"}
        outputs.append(json.loads(run.stdout.partition("\nSAID ")[2].splitlines()[0]))
        counts.append([part.count("\n") for part in encoded.read_text().split("RESET\n")])
        encoded.write_text("")
    assert counts == [[1, 1], [0, 1]]  # Each engine's encodes before and after the reset.
    assert outputs[0] == outputs[1]
