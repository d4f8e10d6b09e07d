"""Counts the answers of a classifier that change with INT8 storage, and with an `int8:` encoder too.

    python -m benchmarks.encoders.answers --images DIRECTORY [--model ID-or-directory] [--count N]

The reference is transformers in float32, with its own image processor. A classifier's checkpoint is judged by its own
head. With one folder of images per class, a linear head is also fitted on the float32 class tokens, by five-fold
cross-validation, so that no image is judged by a head that has seen it.
"""

from __future__ import annotations

import argparse
import io
from collections import defaultdict
from pathlib import Path

import numpy as np
import torch
import transformers
from edgecache.encoder.hub.model import resolve_model
from edgecache.encoder.images.image_set import read_files
from edgecache.encoder.load import load
from edgecache.protocol import payload
from edgecache.protocol.keys import FeatureKey, digest_of
from edgecache.protocol.pooling import normalize
from PIL import Image, ImageOps

EXACT, STORED, QUANTIZED = "float32", "INT8 storage", "`int8:` encoder and INT8 storage"
FOLDS = 5
RIDGE = 0.5


def store(features, key):
    """Return `features` as a hit would."""
    return payload.encode(features, key, min_fidelity=payload.choose_fidelity(features)).array()


def load_reference(directory):
    """Return the model without its head, and the head if it has one."""
    config = transformers.AutoConfig.from_pretrained(directory)
    if config.model_type not in ("vit", "deit", "dinov2"):
        raise SystemExit(f"The model is of type {config.model_type}; this benchmark reads vit, deit and dinov2.")
    if not any(name.endswith("ForImageClassification") for name in config.architectures or ()):
        return transformers.AutoModel.from_pretrained(directory, dtype=torch.float32), None
    model = transformers.AutoModelForImageClassification.from_pretrained(directory, dtype=torch.float32)
    return model.base_model, model.classifier


def apply_own_head(head, tokens):
    embedding = tokens[0]
    if head.in_features > len(embedding):  # DINOv2's head also reads the mean patch.
        embedding = np.concatenate([embedding, tokens[1:].mean(axis=0)])
    return int(head(torch.tensor(embedding)).argmax())


def apply_fitted_heads(exact, embeddings, labels):
    """Classify each fold of `embeddings` by ridge regression on the other folds of `exact`."""
    folds = np.random.default_rng(0).permutation(len(labels)) % FOLDS
    targets = np.eye(labels.max() + 1)[labels]
    answers = np.empty_like(labels)
    for fold in range(FOLDS):
        seen = exact[folds != fold]
        head = np.linalg.solve(seen.T @ seen + RIDGE * np.eye(seen.shape[1]), seen.T @ targets[folds != fold])
        answers[folds == fold] = (embeddings[folds == fold] @ head).argmax(axis=1)
    return answers


def print_table(title, answers, labels=None):
    print(f"\n| {title} | Changed answers | Correct answers |\n|---|--:|--:|")
    for name, given in answers.items():
        correct = "" if labels is None else np.equal(given, labels).sum()
        print(f"| {name} | {np.not_equal(given, answers[EXACT]).sum()} of {len(given):,} | {correct} |")


@torch.inference_mode()
def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--images", type=Path, required=True, help="a directory, or an npz archive")
    parser.add_argument("--model", default="google/vit-base-patch16-224")
    parser.add_argument("--count", type=int, default=1000)
    options = parser.parse_args()
    torch.set_num_threads(1)
    transformers.logging.disable_progress_bar()
    files, labels = read_files(options.images, options.count)
    directory = resolve_model(options.model).directory
    model, head = load_reference(directory)
    if not files or (head is None and labels is None):
        raise SystemExit("Pass a directory of images. A model without a head needs one folder per class in it.")
    processor = transformers.AutoImageProcessor.from_pretrained(directory)
    encoder = load(f"int8:{options.model}")
    print(f"{encoder.identity}, {encoder.runtime}", flush=True)
    own_answers = defaultdict(list)
    embeddings = defaultdict(list)
    for file in files:
        image = ImageOps.exif_transpose(Image.open(io.BytesIO(file))).convert("RGB")
        exact = model(**processor(image, return_tensors="pt")).last_hidden_state[0].numpy()
        quantized = encoder.run_tower(encoder.prepare_file(file))
        key = FeatureKey(digest_of(file), encoder.identity)
        for name, tokens in {EXACT: exact, STORED: store(exact, key), QUANTIZED: store(quantized, key)}.items():
            embeddings[name].append(normalize(tokens[0]))
            if head is not None:
                own_answers[name].append(apply_own_head(head, tokens))
    if head is not None:
        print_table("The model's own head", own_answers)
    if labels is not None:
        seen = np.stack(embeddings[EXACT])
        answers = {name: apply_fitted_heads(seen, np.stack(rows), labels) for name, rows in embeddings.items()}
        print_table("A fitted linear head", answers, labels)


if __name__ == "__main__":
    main()
