"""Checks `cached` on every vision-language architecture of the installed transformers, and prints the list in the docs.

    python -m benchmarks.cached.architectures [MODEL_TYPE ...]

One copy of a tiny random model sees images 1, 2 and 3. A second copy sees them again through a real node, and then
images 3, 4 and 1. The miss and the hit must give exactly the plain model's logits, and the mixed batch must agree
within rounding.
"""

from __future__ import annotations

import argparse
import copy
import sys
import tempfile
from collections import defaultdict
from pathlib import Path

import edgecache
import torch
import transformers

from benchmarks.support.report import Table
from tests.integrations.fake_client import settled
from tests.system.nodes import Nodes

from .tiny_architectures import ARCHITECTURES, build_inputs, build_model

PER_IMAGE, PER_CALL, UNCACHED, WRONG = "Cached per image", "Cached per call", "Not cached", "Wrong logits"
UNTESTED = "Untested: no tiny model could be built"


@torch.no_grad()
def check_architecture(kind: str, client: edgecache.SyncClient) -> tuple[str, str]:
    """Return the outcome for one model type, and details for the log."""
    try:
        plain = build_model(kind)
        first, second = copy.deepcopy(plain), copy.deepcopy(plain)
        (seen, seen_logits), (mixed, mixed_logits) = build_inputs(plain, [1, 2, 3]), build_inputs(plain, [3, 4, 1])
        if not _relative_error(mixed_logits, seen_logits) > 1e-3:
            return UNTESTED, "the images do not affect the logits"
    except Exception as error:
        return UNTESTED, f"{error!r:.200}"
    miss = edgecache.cached(first, client=client)(**seen).logits
    settled()
    hit = edgecache.cached(second, client=client)(**seen).logits
    info = edgecache.cache_info(second)
    mixed_error = _relative_error(second(**mixed).logits, mixed_logits)
    settled()
    details = f"mixed batch within {mixed_error:.0e}"
    if not (torch.equal(miss, seen_logits) and torch.equal(hit, seen_logits) and mixed_error < 1e-4):
        return WRONG, details
    if not info.hits or info.misses or info.bypasses:
        return UNCACHED, str(info)
    return PER_IMAGE if edgecache.cache_info(second).hits > info.hits else PER_CALL, details


def sweep(kinds: list[str], url: str) -> dict[str, list[str]]:
    """Return the model types by outcome."""
    outcomes = defaultdict(list)
    with edgecache.SyncClient(url) as client:
        for kind in kinds:
            outcome, details = check_architecture(kind, client)
            print(f"{kind}: {outcome} ({details})", file=sys.stderr)
            outcomes[outcome].append(kind)
    return outcomes


def _relative_error(actual: torch.Tensor, expected: torch.Tensor) -> float:
    return float((actual - expected).abs().max() / expected.abs().max())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("kinds", nargs="*", metavar="MODEL_TYPE", default=list(ARCHITECTURES))
    kinds = parser.parse_args().kinds
    transformers.logging.set_verbosity_error()
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as directory:
        nodes = Nodes(Path(directory))
        try:
            outcomes = sweep(kinds, nodes.start("--no-encoder", "--no-mdns", "--memory", "256MiB").url)
        finally:
            nodes.kill_all()
    order = [outcome for outcome in (PER_IMAGE, PER_CALL, UNCACHED, WRONG, UNTESTED) if outcome in outcomes]
    rows = [[outcome, str(len(outcomes[outcome])), ", ".join(outcomes[outcome])] for outcome in order]
    print(Table(f"transformers {transformers.__version__}", ["Result", "Count", "Model types"], rows).markdown())
    sys.exit(WRONG in outcomes)


if __name__ == "__main__":
    main()
