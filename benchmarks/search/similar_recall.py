"""Measures the recall of the sign-code search on DINOv2 and SigLIP embeddings.

    python -m benchmarks.search.similar_recall IMAGES [--count 1000000]

Encodes the files in the directory IMAGES and caches their embeddings in IMAGES.npz. Every tenth image is held out as a
query. Each vector of the collection is a blend of four of the others, with weights from a flat Dirichlet distribution.
"""

from __future__ import annotations

import argparse
from collections.abc import Generator
from pathlib import Path
from typing import TypeVar

import numpy as np
from edgecache.node.search.vectors import Embeddings, VectorTable
from edgecache.protocol.pooling import normalize
from numpy.typing import NDArray
from PIL import Image

K, BATCH_SIZE = 10, 80
DINOV2, SIGLIP = "facebook/dinov2-small", "google/siglip-base-patch16-224"
SUBJECTS = ("plane", "car", "bird", "cat", "deer", "dog", "frog", "horse", "ship", "truck")
TEXTS = [f"{prefix} {subject}" for prefix in ("a photo of a", "a white") for subject in SUBJECTS]

Vectors = NDArray[np.float32]
_T = TypeVar("_T")


def encode(directory: Path) -> dict[str, Vectors]:
    """Return the pooled outputs of both models for the images in `directory`, and SigLIP's for `TEXTS`."""
    import torch
    from tokenizers import Tokenizer
    from transformers import AutoModel

    images = [Image.open(path).convert("RGB").resize((224, 224)) for path in sorted(directory.iterdir())]
    batches = (torch.tensor(np.stack(images)).permute(0, 3, 1, 2) / 255).split(4)
    mean, deviation = torch.tensor([[0.485, 0.456, 0.406], [0.229, 0.224, 0.225]])[..., None, None]
    dinov2, siglip = AutoModel.from_pretrained(DINOV2), AutoModel.from_pretrained(SIGLIP)
    tokenizer = Tokenizer.from_pretrained(SIGLIP)
    tokenizer.enable_padding(length=64, pad_id=1)
    with torch.no_grad():
        outputs = {
            "DINOv2": [dinov2((batch - mean) / deviation) for batch in batches],
            "SigLIP": [siglip.vision_model(2 * batch - 1) for batch in batches],
            "texts": [siglip.text_model(torch.tensor([tokenizer.encode(text).ids for text in TEXTS]))],
        }
    return {name: np.concatenate([part.pooler_output for part in parts]) for name, parts in outputs.items()}


def blend(sources: Vectors, count: int, rng: np.random.Generator) -> Vectors:
    """Return `count` unit vectors that each mix four random `sources`."""
    vectors = np.empty((count, sources.shape[1]), np.float32)
    for part in np.split(vectors, range(256, count, 256)):
        weights = rng.dirichlet([1] * 4, len(part)).astype(np.float32)
        part[:] = normalize(np.einsum("nk,nkd->nd", weights, sources[rng.integers(len(sources), size=weights.shape)]))
    return vectors


def finish(steps: Generator[None, None, _T]) -> _T:
    try:
        while True:
            next(steps)
    except StopIteration as end:
        return end.value


def build_table(vectors: Vectors, fine_bytes_max: int = 0) -> VectorTable:
    """Return a table of codes, by default of one bit per coordinate, whose digests are row numbers."""
    table = VectorTable(vectors.shape[1], 0, fine_bytes_max, len(vectors))
    for start in range(0, len(vectors), BATCH_SIZE):
        batch = vectors[start : start + BATCH_SIZE]
        table.add(Embeddings([(start + row).to_bytes(32, "big") for row in range(len(batch))], batch), 1 << 40)
    return table


def search(table: VectorTable, query: Vectors, cosines: Vectors) -> tuple[list[int], int]:
    """Return the best K rows of a table from `build_table`, and the number of exact `cosines` that this took."""
    shortlist = finish(table.shortlist(query, K))
    while batch := shortlist.take_batch(BATCH_SIZE):
        shortlist.record(batch, cosines[[int.from_bytes(digest, "big") for digest in batch]])
    return [int.from_bytes(digest, "big") for digest in shortlist.best], shortlist.reranked


def measure_recall(table: VectorTable, vectors: Vectors, queries: Vectors) -> tuple[float, float]:
    """Return the mean recall@K against an exact scan, and the mean number of candidates reranked."""
    hits = reranked = 0
    for query, cosines in zip(queries, queries @ vectors.T, strict=True):
        found, candidates = search(table, query, cosines)
        hits += len(np.intersect1d(found, np.argpartition(-cosines, K)[:K]))
        reranked += candidates
    return hits / K / len(queries), reranked / len(queries)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.search.similar_recall", description=__doc__)
    parser.add_argument("images", type=Path)
    parser.add_argument("--count", type=int, default=1_000_000)
    arguments = parser.parse_args()
    if not (cache := Path(f"{arguments.images}.npz")).exists():
        np.savez(cache, **encode(arguments.images))
    embeddings, rng = np.load(cache), np.random.default_rng(1)
    print("| Model | Queries | Recall@10 | Candidates reranked |\n|---|---|---|---|")
    for model in ("DINOv2", "SigLIP"):
        sources = np.delete(embeddings[model], np.s_[::10], axis=0)
        vectors = blend(sources, arguments.count, rng)
        table = build_table(vectors)
        queries = {"new blends": blend(sources, 20, rng), "held-out images": embeddings[model][::10]}
        for kind, batch in (queries | ({"texts": embeddings["texts"]} if model == "SigLIP" else {})).items():
            recall, reranked = measure_recall(table, vectors, normalize(batch))
            print(f"| {model} | {len(batch)} {kind} | {recall:.3f} | {reranked:,.0f} |", flush=True)


if __name__ == "__main__":
    main()
