"""Writes GGUF files with the sizes of real models and random weights, for timings where the real ones cannot be had.

    python -m benchmarks.cached.kiosk_models DIRECTORY [MODEL...]

Each language model is in Q8_0 and each tower in float16. The words of the benchmarks' questions are one token each.
"""

import argparse
from dataclasses import replace
from pathlib import Path

from tests.gguf_models import Sizes, save_language_model, save_tower

WORDS = (
    "user", "assistant", "What", " is", " this", "Describe", " the", " background", "Where", " was", " taken", "\n\n",
)  # fmt: skip
_BASE_TOWER = Sizes(
    tower_width=768, tower_layers=12, tower_hidden=3072, tower_heads=12, patch=16, words=WORDS, is_compact=True
)
_LARGE_TOWER = replace(_BASE_TOWER, tower_width=1024, tower_layers=24, tower_hidden=4096, tower_heads=16)
MODELS = {
    "LFM2-VL-450M": ("lfm2", replace(
        _BASE_TOWER, width=1024, layers=16, hidden=4608, heads=16, kv_heads=8, head=64, vocabulary=65536,
        attention_layers=(2, 5, 8, 10, 12, 14), projector_hidden=2560, side=256, tile=512, tiles_max=10,
    )),
    "Qwen3.5-0.8B": ("qwen35", replace(
        _BASE_TOWER, width=1024, layers=24, hidden=3584, heads=8, kv_heads=2, head=256, rotated=64, vocabulary=248320,
        attention_layers=tuple(range(3, 24, 4)), state=128, state_heads=16, projector_hidden=3072, side=768,
    )),
    "InternVL3-1B": ("internvl", replace(
        _LARGE_TOWER, width=896, layers=24, hidden=4864, heads=14, kv_heads=2, head=64, vocabulary=151674,
        projector_hidden=896, patch=14, side=448, tiles_max=12,
    )),
    "Qwen3-VL-2B": ("qwen3vl", replace(
        _LARGE_TOWER, width=2048, layers=28, hidden=6144, heads=16, kv_heads=8, head=128, vocabulary=151936,
        stream_layers=(5, 11, 17), projector_hidden=4096, side=768,
    )),
    "Gemma-3-4B": ("gemma3", replace(
        _LARGE_TOWER, width=2560, layers=34, hidden=10240, heads=8, kv_heads=4, head=256, vocabulary=262208,
        window=1024, tower_width=1152, tower_layers=27, tower_hidden=4304, patch=14, side=896, merge=4,
    )),
}  # fmt: skip


def save_files(directory, name):
    """Return the paths of the language model and the tower, and write them unless they exist."""
    family, sizes = MODELS[name]
    model, tower = directory / f"{name}.gguf", directory / f"{name}-mmproj.gguf"
    if not tower.exists():
        save_language_model(model, family, sizes)
        save_tower(tower, family, sizes)
    return str(model), str(tower)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path)
    parser.add_argument("models", nargs="*", metavar="MODEL", help=f"any of {', '.join(MODELS)}")
    options = parser.parse_args()
    for name in options.models or MODELS:
        print(*save_files(options.directory, name))


if __name__ == "__main__":
    main()
