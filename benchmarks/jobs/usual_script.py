"""The script of a model card: `Image.open`, transformers' image processor, and the model in float32.

`indexing.py` runs this file with a repository and a commit, in an environment that need not have edgecache. It prints
its libraries, and then the seconds that it took for each folder named on stdin.
"""

import sys
import time
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path

import PIL.Image
import pillow_heif
import torch
import transformers

BATCH = 8


def main(repository: str, commit: str) -> None:
    pillow_heif.register_heif_opener()
    backend = "torchvision" if find_spec("torchvision") else "pil"
    processor = transformers.AutoImageProcessor.from_pretrained(repository, revision=commit, backend=backend)
    model = transformers.AutoModel.from_pretrained(repository, revision=commit).eval()

    @torch.inference_mode()
    def embed(images: list[PIL.Image.Image]) -> torch.Tensor:
        return model(**processor(images=images, return_tensors="pt")).pooler_output

    embed([PIL.Image.new("RGB", (640, 480))] * BATCH)  # Warms up.
    libraries = "torch", "Pillow" if backend == "pil" else backend, "transformers"
    print(", ".join(f"{name} {version(name)}" for name in libraries), flush=True)
    for line in sys.stdin:
        started = time.perf_counter()
        files = sorted(Path(line.rstrip("\n")).iterdir())
        for first in range(0, len(files), BATCH):
            embed([PIL.Image.open(file).convert("RGB") for file in files[first : first + BATCH]])
        print(time.perf_counter() - started, flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
