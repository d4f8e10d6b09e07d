"""Tests whether a model treats the samples of a batch independently, so that they can be cached separately."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from .inputs import Arguments, Batch, strip_padding
from .outputs import Layout, LayoutMismatch, infer_layout, is_close, split_result

# Large enough to dominate any batch statistic, and small enough to keep pixels within the range of float16.
_CONTRAST: Final = 256

_log = logging.getLogger(__name__)


def find_layout(
    run: Callable[[Arguments], Any], batch: Batch, result: Any, *, stress: bool, last: Any = None
) -> Layout | None:
    """Return the layout of the samples in `result`, or None unless they appear to be independent.

    Args:
        run: Calls the model.
        batch: The samples that produced `result`.
        result: The model's result for the whole batch.
        stress: Also test with synthetic samples, which costs three more inferences.
        last: The cached result of the last sample alone, if there is one. It saves an inference.
    """
    try:
        layout = _locate_last_sample(run, batch, result, last)
        if "padded" in batch.traits:
            for sample, expected in zip(batch.samples, split_result(result, layout, batch), strict=True):
                if (stripped := strip_padding(sample)) is not sample:
                    return layout if is_close(expected, run(stripped)) else None
        return layout if not stress or _ignores_neighbor(run, batch, layout) else None
    except Exception:  # A wrong guess about the arguments can make the model raise anything.
        _log.debug("The samples of a batch could not be separated", exc_info=True)
        return None


def _locate_last_sample(run: Callable[[Arguments], Any], batch: Batch, result: Any, last: Any) -> Layout:
    if last is not None:
        # A mismatch proves nothing, because the entry may be quantized or come from a device that rounds differently.
        with suppress(LayoutMismatch):
            return infer_layout(result, last, batch)
    return infer_layout(result, run(batch.samples[-1]), batch)


def _ignores_neighbor(run: Callable[[Arguments], Any], batch: Batch, layout: Layout) -> bool:
    """Return whether a faint sample is unaffected by a bright one.

    Ordinary images often have the same range, which hides code such as `x / x.max()` or `if x.max() > 1`.
    """

    def scale(sample: Arguments, factor: float) -> Arguments:
        floats = {name: sample[name] * factor for name in batch.axes if sample[name].is_floating_point()}
        pixels = {name: sample[name] // 2 for name in batch.axes if sample[name].ndim > 3 and factor < 1}
        return sample | pixels | floats

    faint, bright = scale(batch.samples[0], 1 / _CONTRAST), scale(batch.samples[-1], _CONTRAST)
    pair = replace(batch, samples=[faint, bright], weights=[1, 1])
    return is_close(split_result(run(pair.join()), layout, pair)[0], run(faint))
