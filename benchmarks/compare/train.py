"""A training script that knows nothing of edgecache. It trains a head on a frozen tower, and then fine-tunes both.

It prints how many images it passed to the tower, and how many got other features than from an uncached twin.
"""

import json
import sys
import time

import torch
from transformers import ViTConfig, ViTModel

WIDTH = 64


def train(tower: ViTModel, batches: torch.Tensor) -> torch.Tensor:
    """Return the features that each step saw, as (images, tokens, width)."""
    torch.manual_seed(1)
    head = torch.nn.Linear(WIDTH, 2)
    optimizer = torch.optim.SGD([*head.parameters(), *tower.parameters()], lr=0.1)
    seen = []
    for is_frozen in True, True, True, False, True, True:
        tower.requires_grad_(not is_frozen)
        for pixels in batches:
            features = tower(pixel_values=pixels).last_hidden_state
            seen.append(features.detach())
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(head(features[:, 0]), torch.arange(len(pixels)) % 2).backward()
            optimizer.step()
        time.sleep(1)  # Misses are stored in the background, and a real epoch would leave time for that.
    return torch.cat(seen)


def main(directory: str) -> None:
    torch.manual_seed(0)
    sizes = {"hidden_size": WIDTH, "intermediate_size": WIDTH, "num_hidden_layers": 2, "num_attention_heads": 2}
    # A thousand tokens make the tower slower than a lookup, without which it would not be cached. Nor is the twin,
    # because it is never loaded.
    twin = ViTModel(ViTConfig(image_size=128, patch_size=4, **sizes))
    twin.save_pretrained(directory)
    batches = torch.rand(2, 4, 3, 128, 128)
    features = train(ViTModel.from_pretrained(directory), batches)
    is_right = torch.isclose(features, train(twin, batches), atol=1e-4).flatten(1).all(1)
    print(json.dumps({"images": len(features), "wrong": int((~is_right).sum())}))


if __name__ == "__main__":
    main(sys.argv[1])
