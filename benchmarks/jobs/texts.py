"""Measures embedding search texts with `siglip2-base`. Writes benchmarks/README.md.

    python -m benchmarks.jobs.texts [--quick] [--print]

A node and a loaded transformers model take turns, both with their default threads. The node's times include HTTP.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import time
from pathlib import Path
from statistics import median

import numpy as np
from edgecache.encoder.hub.preset_download import fetch_sentencepiece
from edgecache.encoder.load import load
from edgecache.encoder.presets import PRESETS

from benchmarks.support import cpu_tables, report
from tests.system.nodes import Nodes, photo

from .indexing import LOOPBACK

WRITER = "python -m benchmarks.jobs.texts"
PRESET = PRESETS["siglip2-base"]
SPEC = f"{PRESET.name}?output=pooled"
TEXTS = (
    "a cat",
    "rocket launch at dawn",
    "Kaffee auf dem Tisch",
    "two children on a beach",
    "receipt",
    "海辺の犬",
    "un vélo rouge sous la pluie",
    "Two dogs, 3 bicycles and a café on a rainy street at night.",
)
PAUSE_S = 0.3  # torch's threads spin after a call, which would slow down the node.


def load_transformers():
    """Return a function that embeds a text with a warm float32 model."""
    import torch
    import transformers

    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    tokenizer = transformers.AutoTokenizer.from_pretrained(PRESET.repository, revision=PRESET.commit)
    tower = transformers.SiglipTextModel.from_pretrained(PRESET.repository, revision=PRESET.commit)

    @torch.inference_mode()
    def embed(text):
        token_ids = tokenizer(text.lower(), padding="max_length", max_length=64, return_tensors="pt").input_ids
        return tower(input_ids=token_ids).pooler_output[0].numpy()

    embed("warm up")
    return embed


def embed_on_node(node, text):
    body = json.dumps({"input": text}).encode()
    response = node.request("POST", "/v1/embeddings", body, Content_Type="application/json")
    assert response.status == 200, response.body
    return np.array(response.json()["data"][0]["embedding"])


def time_call(function, *arguments):
    time.sleep(PAUSE_S)
    started = time.perf_counter()
    result = function(*arguments)
    return time.perf_counter() - started, result


def measure(count=8, rounds=3) -> cpu_tables.Column:
    """Time the texts in each round on a newly started node."""
    fetch_sentencepiece(PRESET)
    load(SPEC)  # Leaves the packed weights on disk.
    embed = load_transformers()
    first_s, later_s, reference_s, cosines = [], [], [], []
    with tempfile.TemporaryDirectory() as scratch:
        nodes = Nodes(Path(scratch))
        try:
            for _ in range(rounds):
                node = nodes.start("--encoder", SPEC, *LOOPBACK)
                assert node.request("POST", "/v1/features", photo(0)).status == 200  # Waits for the model.
                for number, text in enumerate(TEXTS[:count]):
                    elapsed_s, actual = time_call(embed_on_node, node, text)
                    (later_s if number else first_s).append(elapsed_s)
                    elapsed_s, expected = time_call(embed, text)
                    reference_s.append(elapsed_s)
                    cosines.append(actual @ expected / np.linalg.norm(actual) / np.linalg.norm(expected))
                node.terminate()
        finally:
            nodes.kill_all()
    return {
        "**A new text**": report.seconds(median(later_s)),
        "The first text after a start": report.seconds(median(first_s)),
        "transformers, loaded": f"{report.seconds(median(reference_s))}, {median(reference_s) / median(later_s):.2f}×",
        "Worst cosine": f"{min(cosines):.4f}",
    }


def main() -> None:
    parser = argparse.ArgumentParser(prog=WRITER, description=__doc__)
    report.add_output_options(parser)
    options = parser.parse_args()
    figures = measure(count=2, rounds=1) if options.quick else measure()
    cpu_tables.publish(
        WRITER, "Wall time per text", figures, ["torch", "transformers"], is_written=report.is_written(options)
    )


if __name__ == "__main__":
    main()
