"""Times a five-turn chat about two photographs without edgecache, with it, and on a second device.

    python -m benchmarks.cached.chat [--model NAME_OR_FOLDER] [--edge PIXELS]
    python -m benchmarks.cached.chat --model MODEL.gguf --mmproj FILE.gguf        # with llama-cpp-python

Each turn resends the whole conversation, as chat applications do. Both nodes run on this machine, and each chat runs in
its own process with a fresh copy of the vision-language model. Times cover `generate` and include fingerprinting the
weights. CPU time is barely affected by other load. `benchmarks.cached.vlm` times the first token for a new photograph.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from benchmarks.support.report import Table, provenance
from tests.integrations.torch_modules.layer_calls import layer_calls
from tests.system.nodes import Nodes

from . import chat_llama

MODEL = "HuggingFaceTB/SmolVLM-256M-Instruct"
PHOTOS = Path(__file__).parents[2] / "docs" / "photos"
# Each turn's photograph, if any, and its question.
TURNS = [
    ("astronaut.jpg", "Who is this?"),
    ("coffee.jpg", "And what is this?"),
    (None, "What colour is the first picture's background?"),
    (None, "Would the two go together?"),
    (None, "Thank you. Describe both in one word each."),
]
NEW_TOKENS = 12


def run_chat(name: str, prompts: list[tuple[str | None, str]], edge: int, url: str | None) -> list[dict[str, Any]]:
    """Return each turn's duration, number of encoded images and reply."""
    import edgecache
    import torch
    from PIL import Image
    from transformers import AutoModelForImageTextToText, AutoProcessor

    processor = AutoProcessor.from_pretrained(name)
    model = AutoModelForImageTextToText.from_pretrained(name, dtype=torch.float32).eval()
    if url is not None:
        edgecache.cached(model, client=edgecache.SyncClient(url))
    conversation: list[dict[str, Any]] = []
    photos: list[Any] = []
    turns = []
    for photo, question in prompts:
        content: list[dict[str, str]] = [{"type": "text", "text": question}]
        if photo is not None:
            photos.append(Image.open(PHOTOS / photo).convert("RGB"))
            content.insert(0, {"type": "image"})
        conversation.append({"role": "user", "content": content})
        text = processor.apply_chat_template(conversation, add_generation_prompt=True)
        inputs = processor(text=text, images=photos, return_tensors="pt", size={"longest_edge": edge})
        crops_per_image = inputs["pixel_values"].shape[1] // len(photos)
        started, cpu_s = time.perf_counter(), time.process_time()
        with layer_calls(model.base_model.vision_model) as crops:
            tokens = model.generate(**inputs, max_new_tokens=NEW_TOKENS, do_sample=False)[
                0, inputs["input_ids"].shape[1] :
            ]
        wall_s, cpu_s = time.perf_counter() - started, time.process_time() - cpu_s
        reply = processor.decode(tokens, skip_special_tokens=True)
        conversation.append({"role": "assistant", "content": [{"type": "text", "text": reply}]})
        turns.append({"s": wall_s, "processor_s": cpu_s, "encodes": sum(crops) / crops_per_image, "answer": reply})
    return turns


def main() -> None:
    """Run the chats, one after another."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default=MODEL, help="of SmolVLM's kind (default: %(default)s)")
    parser.add_argument("--mmproj", metavar="FILE", help="the vision tower, for a model of llama.cpp")
    parser.add_argument("--edge", type=int, default=1024, help="pixels of an image's longer side (%(default)s)")
    parser.add_argument("--turns", type=int, default=len(TURNS), help="how many (%(default)s)")
    parser.add_argument("--talk", metavar="URL", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.talk is not None:
        url, prompts = options.talk or None, TURNS[: options.turns]
        if options.mmproj is None:
            print(json.dumps(run_chat(options.model, prompts, options.edge, url)))
        else:
            turns = [(photo and PHOTOS / photo, question) for photo, question in prompts]
            print(json.dumps(chat_llama.run_chat(options.model, options.mmproj, turns, NEW_TOKENS, url)))
        return
    with tempfile.TemporaryDirectory() as directory:
        nodes = Nodes(Path(directory))
        try:
            flags = ("--no-encoder", "--no-mdns", "--memory", "256MiB")
            one = nodes.start(*flags)
            two = nodes.start(*flags, "--seed", one.peer)
            two.until_members(2)
            chats = {}
            for title, url in {"without edgecache": "", "with it": one.url, "second device": two.url}.items():
                command = [sys.executable, "-m", "benchmarks.cached.chat", "--model", options.model, "--talk", url]
                command += ["--edge", str(options.edge), "--turns", str(options.turns)]
                command += [] if options.mmproj is None else ["--mmproj", options.mmproj]
                run = subprocess.run(command, stdout=subprocess.PIPE, check=True)
                chats[title] = json.loads(run.stdout)
        finally:
            nodes.kill_all()
    plain = chats["without edgecache"]
    rows = [
        [
            title,
            ", ".join(f"{turn['encodes']:g}" for turn in turns),
            ", ".join(f"{turn['s']:.1f}" for turn in turns),
            f"{sum(turn['s'] for turn in turns):.0f}",
            f"{sum(turn['processor_s'] for turn in turns):.0f}",
            f"{sum(turn['answer'] == base['answer'] for turn, base in zip(turns, plain, strict=True))} of {len(plain)}",
        ]
        for title, turns in chats.items()
    ]
    encoded = "pictures" if options.mmproj is None else "tiles"
    headings = [
        "",
        f"{encoded} encoded in each turn",
        "seconds of each turn",
        "together",
        "processor s",
        "same answers",
    ]
    title = f"{options.model}, {options.edge} pixels" if options.mmproj is None else Path(options.model).name
    print(Table(title, headings, rows).markdown())
    print(
        provenance(f"python -m benchmarks.cached.chat {' '.join(sys.argv[1:])}".strip(), time.strftime("%Y-%m-%d"), {})
    )
    print(f"load when it ended: {os.getloadavg()[0]:.1f}")
    for (_, question), turn in zip(TURNS, plain, strict=False):
        print(f"{question} {turn['answer'].strip()}")


if __name__ == "__main__":
    main()
