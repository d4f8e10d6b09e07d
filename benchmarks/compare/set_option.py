"""A script in plain torch that sets the input size on its model before each call. It prints what `train.py` does."""

import copy
import json
import time

import torch
from torch import nn


@torch.no_grad()
def main() -> None:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Conv2d(3, 64, 3), nn.ReLU(), nn.Conv2d(64, 128, 5), nn.AdaptiveAvgPool2d(1))
    twin = copy.deepcopy(model)  # It is not cached, because it never gets `eval`.
    images = torch.rand(16, 1, 3, 96, 96)
    expected = [twin(image) for image in images]
    model.eval()
    is_right = []
    for _ in range(2):
        for image, features in zip(images, expected, strict=True):
            model.input_size = tuple(image.shape[-2:])
            is_right.append(torch.allclose(model(image), features, atol=1e-6))
        time.sleep(1)  # Misses are stored in the background.
    print(json.dumps({"images": len(is_right), "wrong": is_right.count(False)}))


if __name__ == "__main__":
    main()
