"""`python -m tests.system.real_models FAMILY URL RUNTIME` runs a cached pretrained model and prints a report."""

from __future__ import annotations

import hashlib
import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import edgecache
import torch
from PIL import Image

from tests.integrations.torch_modules.layer_calls import layer_calls

PHOTOS = Path(__file__).parents[2] / "docs" / "photos"


def load(family: str, photos: list[Image.Image]) -> tuple[Any, Callable[[], torch.Tensor]]:
    """Return a model and a function that computes its logits."""
    if family == "timm":
        import timm

        model = timm.create_model("resnet18.a1_in1k", pretrained=True).eval()
        transform = timm.data.create_transform(**timm.data.resolve_model_data_config(model))
        return model, lambda: model(torch.stack([transform(photo) for photo in photos]))

    from transformers import AutoImageProcessor, AutoModel, AutoModelForImageTextToText, AutoProcessor

    if family == "siglip":
        name = "google/siglip-base-patch16-224"
        model, inputs = (
            AutoModel.from_pretrained(name),
            AutoImageProcessor.from_pretrained(name)(photos, return_tensors="pt"),
        )
        return model, lambda: model(input_ids=torch.arange(8)[None], **inputs).logits_per_image
    name = "HuggingFaceTB/SmolVLM-256M-Instruct"
    model = AutoModelForImageTextToText.from_pretrained(name, dtype=torch.float32)
    processor = AutoProcessor.from_pretrained(name)
    inputs = processor(text="<image><image>Compare them.", images=photos, do_image_splitting=False, return_tensors="pt")
    options = {"max_new_tokens": 2, "do_sample": False, "output_logits": True, "return_dict_in_generate": True}
    return model, lambda: torch.stack(model.generate(**inputs, **options).logits)


def main(family: str, url: str, runtime: str) -> None:
    torch.set_num_threads(1)
    model, run = load(family, [Image.open(PHOTOS / name).convert("RGB") for name in ("astronaut.jpg", "coffee.jpg")])
    edgecache.cached(model, client=edgecache.SyncClient(url), runtime=runtime)
    first_layer = next(layer for layer in model.modules() if isinstance(layer, torch.nn.Conv2d))
    with torch.inference_mode(), layer_calls(first_layer) as calls:
        logits = hashlib.sha256(run().numpy().tobytes()).hexdigest()
    print(json.dumps({"tower_runs": len(calls), "logits": logits, "bypasses": edgecache.cache_info(model).bypasses}))


if __name__ == "__main__":
    main(*sys.argv[1:])
