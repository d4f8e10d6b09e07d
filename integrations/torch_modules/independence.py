"""Tests whether a model treats the samples of a batch independently, so that they can be cached separately.

The test runs once per cluster, so the first batch is computed even if its images are cached. It takes up to four extra
samples. For a vision-language model it normally takes one, or none if an image of the batch is already cached alone.

Copies of an image and images of zeros can hide a dependence, so such a batch must also pass with two images of noise,
which takes three more samples. After that, copies are encoded once. If zeros give NaN, the test waits for the next
batch.

The test runs on a copy that shares the weight matrices, so observers for quantization never see its synthetic images.
The copy also shares global variables, class attributes and large arrays. A module that has changed itself during any
call is therefore not tested in that process. An observer that keeps its state in those places is exposed only if it had
settled before its first cached call, or if the model has a `name`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

import torch
from torch import Tensor

from .inputs import Arguments, Batch, strip_padding
from .outputs import Layout, LayoutMismatch, infer_layout, is_close, split_result

# Large enough to dominate any batch statistic, and small enough to keep pixels within the range of float16.
_CONTRAST: Final = 256

_log = logging.getLogger(__name__)


def is_testable(batch: Batch, result: Any) -> bool:
    """Return False if blank images gave NaN, so that a warm-up does not leave the model judged as dependent."""
    return not any(map(_is_blank, _list_images(batch))) or is_close(result, result)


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
                    if not is_close(expected, run(stripped)):
                        return None
                    break
        if _may_hide_dependence(_list_images(batch), stress=stress):
            batch = _make_differing_pair(batch)
            if not is_close(split_result(run(batch.join()), layout, batch)[-1], run(batch.samples[-1])):
                return None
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


def _find_image_argument(batch: Batch) -> str | int:
    return max(batch.axes, key=lambda name: batch.samples[0][name].numel())


def _list_images(batch: Batch) -> list[Tensor]:
    name = _find_image_argument(batch)
    return [sample[name] for sample in batch.samples]


def _is_blank(image: Tensor) -> bool:
    return not image.any()


def _may_hide_dependence(images: list[Tensor], *, stress: bool) -> bool:
    """Return whether a model that mixes samples could pass the test on `images`.

    The average of a frame and its copy is that frame, and zeros add nothing to a sum, however they are scaled.
    """
    *earlier, last = images
    copies = [torch.equal(image, last) for image in earlier]
    return all(copies) or (stress and (any(copies) or any(map(_is_blank, images))))


def _make_differing_pair(batch: Batch) -> Batch:
    """Return the first and last sample with bright and dark noise as their images, within the range of the first."""
    name = _find_image_argument(batch)
    image = batch.samples[0][name]
    low = float(image.min())
    high = float(image.max())
    if low == high:
        low = 0
        high = 255 if image.dtype is torch.uint8 else 1
    generator = torch.Generator().manual_seed(0)  # The program's own generator must not advance.
    samples = []
    for sample, offset in (batch.samples[0], 0.6), (batch.samples[-1], 0.0):
        noise = low + (high - low) * (offset + 0.4 * torch.rand(image.shape, generator=generator, device="cpu"))
        if not image.is_floating_point():
            noise = noise.round()
        samples.append(sample | {name: noise.to(image)})
    if torch.equal(samples[0][name], samples[1][name]):
        raise LayoutMismatch
    return Batch(samples, batch.axes, [batch.weights[0], batch.weights[-1]], batch.groups and [2])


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
