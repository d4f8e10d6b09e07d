"""Counts the images that a frozen DINOv2 encodes while transformers' Trainer fits a linear probe.

    pip install accelerate
    python -m benchmarks.training [--quick]

The same training runs without the cache, with it, and again through a second node. Trainer keeps its default batch size
and shuffling. The count is taken inside the tower, so it includes the samples of the independence test.
"""

from __future__ import annotations

import argparse
import random
import tempfile
import time
from pathlib import Path
from typing import Any

import edgecache
import torch
import transformers

from tests.client.integrations.torch_modules.layer_calls import layer_calls
from tests.system.nodes import Nodes

from .cached_models import random_crop
from .report import Table, provenance, write

COMMAND = "python -m benchmarks.training"
MODEL = "facebook/dinov2-small"
IMAGES, EPOCHS, CLASSES = 200, 4, 3


def make_dataset(count: int) -> list[dict[str, Any]]:
    """Return distinct crops of real photographs, with arbitrary labels."""
    processor, rng = transformers.AutoImageProcessor.from_pretrained(MODEL), random.Random(0)
    images = [processor(random_crop(rng), return_tensors="pt").pixel_values[0] for _ in range(count)]
    assert len({image.numpy().tobytes() for image in images}) == count
    return [{"pixel_values": image, "labels": index % CLASSES} for index, image in enumerate(images)]


def train(dataset: list[dict[str, Any]], client: edgecache.SyncClient | None) -> tuple[int, torch.Tensor]:
    """Return the number of images that the tower encoded, and the loss of each step."""
    transformers.set_seed(0)
    model = transformers.AutoModelForImageClassification.from_pretrained(MODEL, num_labels=CLASSES)
    model.dinov2.requires_grad_(False)
    if client is not None:
        edgecache.cached(model, client=client)
    with tempfile.TemporaryDirectory() as directory:
        arguments = transformers.TrainingArguments(
            directory, num_train_epochs=EPOCHS, logging_steps=1, save_strategy="no", use_cpu=True, disable_tqdm=True
        )
        trainer = transformers.Trainer(model, arguments, train_dataset=dataset)
        trainer.remove_callback(transformers.PrinterCallback)
        with layer_calls(model.dinov2.embeddings) as sizes:
            trainer.train()
    return sum(sizes), torch.tensor([step["loss"] for step in trainer.state.log_history if "loss" in step])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="use 10 images, and only print the table")
    is_quick = parser.parse_args().quick
    transformers.logging.set_verbosity_error()
    dataset, runs = make_dataset(10 if is_quick else IMAGES), {}
    with tempfile.TemporaryDirectory() as directory:
        nodes = Nodes(Path(directory))
        try:
            flags = "--no-encoder", "--no-mdns", "--memory", "256MiB"
            first = nodes.start(*flags)
            second = nodes.start(*flags, "--seed", first.peer)
            second.until_members(2)
            for label, node in {"With edgecache": first, "Repeated through a second node": second}.items():
                with edgecache.SyncClient(node.url) as client:
                    runs[label] = train(dataset, client)
        finally:
            nodes.kill_all()
    plain_encodes, plain_losses = train(dataset, None)
    rows = [["Without edgecache", str(plain_encodes), f"{plain_encodes / len(dataset):.2f}", ""]]
    for label, (encodes, losses) in runs.items():
        torch.testing.assert_close(losses, plain_losses)
        rows.append(
            [label, str(encodes), f"{encodes / len(dataset):.2f}", f"{(losses - plain_losses).abs().max():.1g}"]
        )
    headings = ["", "Images encoded", "Per image", "Largest change in a step's loss"]
    sections = [
        Table(f"{MODEL}, {len(dataset)} images, {EPOCHS} epochs", headings, rows).markdown(),
        provenance(COMMAND, time.strftime("%Y-%m-%d"), {}, ("torch", "transformers", "accelerate")),
    ]
    print(*sections, sep="\n")
    if not is_quick:
        write(Path(__file__).with_name("README.md"), sections, COMMAND)


if __name__ == "__main__":
    main()
