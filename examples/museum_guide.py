"""Ask SmolVLM about a photograph, without running its vision tower on this device.

    python examples/museum_guide.py DIGEST-OR-FILE "What is this?"

It needs the `hf` extra, and uses the node at EDGECACHE_URL or else the one on this device. A digest must be in the
cache. For a file, some member must run `--encoder int8:MODEL`. See docs/kiosk.md.
"""

import argparse
import sys

import edgecache
from transformers import AutoModelForImageTextToText, AutoProcessor


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("image", help="the photograph's SHA-256 digest, or its file")
    parser.add_argument("question")
    parser.add_argument("--model", default="HuggingFaceTB/SmolVLM-256M-Instruct", help="an ID or a directory")
    parser.add_argument("--encoder", help="the name that `edgecache status` shows (default: int8:MODEL)")
    arguments = parser.parse_args()

    processor = AutoProcessor.from_pretrained(arguments.model)
    model = AutoModelForImageTextToText.from_pretrained(arguments.model, dtype="float32")
    content = [{"type": "image", "image": arguments.image}, {"type": "text", "text": arguments.question}]
    encoder = arguments.encoder or f"int8:{arguments.model}"
    try:
        inputs = edgecache.prepare_chat(model, processor, [{"role": "user", "content": content}], encoder=encoder)
    except (edgecache.EdgeCacheError, OSError) as error:
        sys.exit(f"{arguments.image}: {error}")
    answer = model.generate(**inputs, max_new_tokens=40, do_sample=False)[0, inputs["input_ids"].shape[1] :]
    print(processor.decode(answer, skip_special_tokens=True).strip())


if __name__ == "__main__":
    main()
