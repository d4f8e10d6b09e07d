"""A training script that knows nothing of edgecache. It trains a head on a tower.

Its arguments are a directory, the number of images, and for each epoch whether the tower is "frozen" or "tuned".
It prints how many images it passed to the tower, and how many got other features than from an uncached twin.
"""

import json
import sys
import time
from collections.abc import Sequence

import torch
from transformers import ViTConfig, ViTModel

WIDTH = 64


def train(tower: ViTModel, batches: torch.Tensor, epochs: Sequence[str]) -> torch.Tensor:
    """Return the features that each step saw, as (images, tokens, width)."""
    torch.manual_seed(1)
    head = torch.nn.Linear(WIDTH, 2)
    optimizer = torch.optim.SGD([*head.parameters(), *tower.parameters()], lr=0.1)
    seen = []
    for epoch in epochs:
        tower.requires_grad_(epoch == "tuned")
        for pixels in batches:
            features = tower(pixel_values=pixels).last_hidden_state
            seen.append(features.detach())
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(head(features[:, 0]), torch.arange(len(pixels)) % 2).backward()
            optimizer.step()
        time.sleep(1)  # Misses are stored in the background, and a real epoch would leave time for that.
    return torch.cat(seen)


def main(directory: str, images: str, *epochs: str) -> None:
    torch.manual_seed(0)
    sizes = {"hidden_size": WIDTH, "intermediate_size": WIDTH, "num_hidden_layers": 2, "num_attention_heads": 2}
    # A thousand tokens make the tower slower than a lookup, without which it would not be cached. Nor is the twin,
    # because it is never loaded.
    twin = ViTModel(ViTConfig(image_size=128, patch_size=4, **sizes))
    twin.save_pretrained(directory)
    batches = torch.rand(int(images) // 2, 2, 3, 128, 128)
    features = train(ViTModel.from_pretrained(directory), batches, epochs)
    if "tuned" in epochs:
        expected = train(twin, batches, epochs)
    else:
        expected = train(twin, batches, epochs[:1]).repeat(len(epochs), 1, 1)
    is_right = torch.isclose(features, expected, atol=1e-4).flatten(1).all(1)
    print(json.dumps({"images": len(features), "wrong": int((~is_right).sum())}))


if __name__ == "__main__":
    main(*sys.argv[1:])
