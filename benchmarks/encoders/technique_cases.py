"""The techniques that `techniques.py` can measure, each with the result that its paper reports."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from copy import deepcopy
from dataclasses import dataclass, replace

import torch
from edgecache.encoder.models.vit import VisionTransformer
from edgecache.encoder.runtimes import Runtime
from edgecache.encoder.runtimes.torch_graph import TorchGraph
from edgecache.encoder.shortcuts import hybrid, structured_pruning, weight_compression
from edgecache.encoder.shortcuts.build import build
from edgecache.encoder.shortcuts.exits import FidelityTarget
from edgecache.encoder.shortcuts.options import PRECISIONS, Options
from edgecache.encoder.shortcuts.shortcuts import Shortcuts, SlimOptions
from edgecache.encoder.shortcuts.slim import FITTED_TOKENS
from edgecache.encoder.shortcuts.towers import SingleGraphTower, Tower
from edgecache.encoder.workbench import candidates
from edgecache.encoder.workbench.distill import Distiller, Recipe, create_student
from edgecache.encoder.workbench.workload import Workload
from torch import Tensor

from benchmarks.encoders.experimental import head_scores, int4, masks, rms_norm, sensitivity
from benchmarks.encoders.experimental.gates import GatedVit, find_redundant_blocks, train_gates
from benchmarks.encoders.experimental.sampling import MixedResolutionVit

Change = Callable[[VisionTransformer, Tensor], VisionTransformer]
"""Transforms a model, given pixels to fit on."""

Factory = Callable[[Workload], torch.nn.Module]
"""Builds a module that maps pixels to features, for techniques that only torch can run."""


COSINE_TARGET, AGREEMENT_TARGET = FidelityTarget(0.9), FidelityTarget(0.0, 0.95)
"""Fidelity targets for low-resolution inference: similar features, or the same class."""
EXIT_TARGETS = tuple(FidelityTarget(0.0, agreement) for agreement in (0.99, 0.985, 0.98))
"""Fidelity targets for early exits."""
STUDENT_STEPS = 20


@dataclass(frozen=True)
class Case:
    """One row of the table."""

    technique: str
    published: str
    options: Options
    change: Change | None = None
    detail: str = ""
    """Describes what `change` or `factory` does."""
    factory: Factory | None = None
    target: FidelityTarget | None = None
    """The fidelity target for early exits or low resolution, if it differs from the default."""

    @property
    def name(self) -> str:
        """The label in the table."""
        cosine, agreement = self.target or (0.0, 0.0)
        targets = [f"at {cosine:g}"] * bool(cosine) + [f"at {100 * agreement:g}% of the classes"] * bool(agreement)
        return ", ".join(part for part in (str(self.options), self.detail, *targets) if part)


def runtime_cases(installed: Sequence[Runtime]) -> list[Case]:
    """Return every runtime in every precision without shortcuts, starting with plain torch."""
    published = {
        "float32": "graph fusion by the runtime: no figure",
        "bfloat16": "half the bytes, no loss (Kalamkar et al., 2019)",
        "int8": "2.4-4.0 × (I-BERT, Kim et al., 2021; GPU)",
        "int8-static": "2.4-4.0 × (I-BERT, Kim et al., 2021; GPU)",
        "int8-static+bfloat16": "2.4-4.0 × (I-BERT, Kim et al., 2021; GPU)",
    }
    names = {"float32": "runtime", "bfloat16": "bfloat16"}
    return [
        Case(names.get(precision, "INT8"), published[precision], Options(runtime, precision))
        for runtime in installed
        for precision in PRECISIONS[runtime]
        if precision in published
    ]


def technique_cases(best: Options, work: Workload) -> list[Case]:
    """Return every technique, applied on top of the options `best`."""
    shape = work.model.shape
    quarter = (1.0, 0.75, 0.5, 0.25)
    gentle = (1.0, 0.9, 0.8, 0.7)

    def with_shortcuts(**overrides: object) -> Options:
        return replace(best, shortcuts=Shortcuts(is_bridged=True, **overrides))  # type: ignore[arg-type]

    tome = "2 × at 0.2-0.3 points (ViT-L and H; Bolya et al., 2022)"
    evit = "1.5 × at 0.3 points after training (DeiT-S; Liang et al., 2022)"
    side = "1.6-3.6 × fewer products, with a cascade (Wang et al., 2021)"
    cases = [Case("smaller input", side, with_shortcuts(side=pixels)) for pixels in candidates.list_input_sizes(shape)]
    for pixels in candidates.list_input_sizes(shape):
        small = replace(with_shortcuts(), small_side=pixels)
        cases.append(Case("adaptive input resolution", side, small, target=COSINE_TARGET))
        cases += [
            Case("cascade", side, replace(small, is_cascade=True), target=target)
            for target in (COSINE_TARGET, AGREEMENT_TARGET)
        ]
    cases += [Case("token merging", tome, with_shortcuts(merge=count)) for count in candidates.list_merge_counts(shape)]
    *_, many, _ = candidates.list_merge_counts(shape)
    cases.append(Case("token merging", tome, replace(best, shortcuts=Shortcuts(merge=many))))
    cases += [
        Case("token pruning, by attention", evit, with_shortcuts(prune=schedule)) for schedule in (gentle, quarter)
    ]
    norm = "no figure"
    cases += [
        Case("token pruning, by norm", norm, with_shortcuts(prune=schedule, prune_by="norm"))
        for schedule in (gentle, quarter)
    ]
    late = candidates.list_exit_placements(shape.depth)[-1]
    exits = "1.8 × (LGViT, Xu et al., 2023, trained)"
    cases += [
        Case("early exit", exits, replace(with_shortcuts(), exits=late), target=target)
        for target in (COSINE_TARGET, *EXIT_TARGETS)
    ]
    skip = "20 % less at no loss, trained (BlockDrop, Wu et al., 2018)"
    redundant = find_redundant_blocks(work.block_similarity)
    for blocks in sorted(
        {redundant, *(tuple(sorted(work.redundant_blocks[:count])) for count in (1, shape.depth // 6))}
    ):
        detail = "layer skipping, agreement above 0.98" if blocks == redundant else "layer skipping"
        cases.append(Case(detail, skip, with_shortcuts(skip=blocks)))
    cases += [Case("fewer layers", "no figure", with_shortcuts(depth=shape.depth - 1))]
    published = {
        "window": "cost grows with tokens, not their square (Swin, Liu et al., 2021)",
        "shifted": "cost grows with tokens, not their square (Swin, Liu et al., 2021)",
        "linear": "up to 4,000 × generating long sequences (Katharopoulos et al., 2020)",
        "performer": "cost grows with tokens, not their square (Choromanski et al., 2021)",
        "linformer": "1.5-20 × at 512-65,536 tokens (Wang et al., 2020)",
        "grouped": "near full quality after 5 % more training (GQA, Ainslie et al., 2023)",
        "int8": "2.1 × over FlashAttention2 on GPUs (SageAttention, Zhang et al., 2024)",
    }
    cases += [
        Case(f"attention: {name}", published[name.partition(":")[0]], with_shortcuts(attention=name))
        for name in candidates.list_attention_variants(shape)
    ]
    cases += weight_cases(best, work)
    cases += branching_cases(work)
    cases += combined_cases(best, work)
    return cases


def combined_cases(best: Options, work: Workload) -> list[Case]:
    """Return combinations of techniques, with and without per-image decisions."""
    shape = work.model.shape
    few, some, many, _ = candidates.list_merge_counts(shape)
    large, small = candidates.list_input_sizes(shape)
    exits = candidates.list_exit_placements(shape.depth)[-1]
    slim = SlimOptions(channels=0.75)

    def combine(target: FidelityTarget | None = None, **overrides: object) -> Case:
        merge = overrides.pop("merge", 0)
        shortcuts = Shortcuts(merge=merge, side=overrides.pop("side", 0), is_bridged=True)  # type: ignore[arg-type]
        options = replace(best, shortcuts=shortcuts, **overrides)  # type: ignore[arg-type]
        return Case("together", "no figure", options, target=target)

    return [
        combine(merge=some, slim=slim),
        combine(merge=many, slim=SlimOptions(channels=0.9)),
        combine(merge=few, side=large),
        combine(merge=some, side=small),
        combine(AGREEMENT_TARGET, side=small, exits=exits),
        combine(AGREEMENT_TARGET, merge=few, exits=exits),
        combine(AGREEMENT_TARGET, merge=few, exits=exits, small_side=small, is_cascade=True),
    ]


def weight_cases(best: Options, work: Workload) -> list[Case]:
    """Return the techniques that modify the weights."""

    def changed(technique: str, published: str, detail: str, change: Change, options: Options = best) -> Case:
        return Case(technique, published, options, change, detail)

    def slim(technique: str, published: str, slim: SlimOptions) -> Case:
        return Case(technique, published, replace(best, slim=slim))

    def heads_by(importance: structured_pruning.Importance) -> Change:
        return lambda model, pixels: structured_pruning.prune_structured(
            model, pixels, heads=2 / 3, importance=importance
        )

    plain = Options()
    channels = "5 × at 0.3 % more errors (VGG-16; He et al., 2017)"
    heads = "20-40 % of heads at no noticeable loss (Michel et al., 2019)"
    cases = [
        *(slim("pruning: channels", channels, SlimOptions(channels=share)) for share in candidates.CHANNEL_FRACTIONS),
        changed("pruning: channels, without recovery", channels, "50% of the channels", _prune_without_refit),
        slim("pruning: heads, by norm", heads, SlimOptions(heads=2 / 3)),
        changed(
            "pruning: heads, by gradient",
            heads,
            "2/3 of the heads",
            heads_by(head_scores.score_heads_by_gradient),
        ),
        changed("pruning: heads, by entropy", heads, "2/3 of the heads", heads_by(head_scores.score_heads_by_entropy)),
    ]
    rank = "2 × at 1 point (convolutions; Denton et al., 2014)"
    cases += [slim("low-rank factors", rank, SlimOptions(rank=share)) for share in candidates.RANK_FRACTIONS]
    kernel = "0.6 points more (Swin-T, Pan et al., 2022, trained)"
    first = tuple(sorted(work.redundant_blocks[: max(1, work.model.shape.depth // 4)]))
    cases.append(slim("a kernel for attention", kernel, SlimOptions(kernels=first)))
    if work.model.shape.norms_last and not work.model.shape.norms_first:
        rms = "7-64 % less time (Zhang and Sennrich, 2019)"
        cases.append(changed("RMSNorm", rms, "same features", lambda m, _: rms_norm.convert_to_rms_norm(m), plain))
    awq = "3 × on GPUs over 16 bits (AWQ, Lin et al., 2023)"
    cases.append(
        changed(
            "INT4 weights, in groups",
            awq,
            "groups of 32",
            lambda m, _: _vit(int4.quantize_int4(m)),
            plain,
        )
    )
    han = "9 × fewer weights at no loss, trained (AlexNet; Han et al., 2015)"
    cases += [changed("zeros, unstructured", han, f"{share:.0%} zeros", _sparse(share)) for share in (0.3, 0.5, 0.7)]
    two = "2 × on GPUs' sparse cores, no loss after training (Mishra et al., 2021)"
    cases.append(
        changed(
            "zeros, 2 of 4",
            two,
            "50% zeros",
            lambda m, _: _vit(masks.apply_mask(m, masks.two_of_four_mask)),
        )
    )
    cases.append(
        changed(
            "zeros, in blocks of 16 × 16",
            "no figure",
            "30% zeros",
            lambda m, _: _vit(masks.apply_mask(m, lambda w: masks.block_mask(w, 0.3))),
        )
    )
    bert = "40 % smaller, 1.6 × as fast, 3 % worse (DistilBERT, Sanh et al., 2019)"
    distilled = f"half of the blocks, taught in {STUDENT_STEPS} steps"
    cases.append(changed("distillation", bert, distilled, _student(work, Recipe(batch=8))))
    pruned = Recipe(batch=8, sparsity=0.5, is_quantization_aware=True)
    cases.append(changed("distillation, pruned and rounded", bert, f"{distilled}, 50% zeros", _student(work, pruned)))
    hawq = "within 0.2 points at a mean of 3-4 bits (HAWQ, Dong et al., 2019)"
    cases.append(changed("mixed precision", hawq, "INT8 where it is borne", _mixed, plain))
    half = "half the bytes, no loss (Micikevicius et al., 2018)"
    cases.append(Case("float16", half, plain, None, "all in float16", lambda work: InFloat16(work.model)))
    return cases


def branching_cases(work: Workload) -> list[Case]:
    """Return the techniques that branch per image inside the model. They run in torch float32."""

    def custom(technique: str, published: str, detail: str, factory: Factory) -> Case:
        return Case(technique, published, Options(), None, detail, factory)

    ats = "2 × fewer products at no loss, trained (ATS, Fayyaz et al., 2022)"
    cases = [
        custom(f"adaptive sampling, by {score}", ats, f"{share:.0%} of the patches", _sampled(share, score))
        for score in ("edges", "entropy")
        for share in (0.75, 0.5)
    ]
    cases.append(
        custom(
            "gated blocks",
            "20 % less at no loss (ConvNet-AIG, Veit and Belongie, 2018)",
            "trained on features, 60 steps",
            _gated,
        )
    )
    acmix = "0.6 points more (Swin-T, Pan et al., 2022, trained)"
    cases += [
        custom("attention or a kernel, routed", acmix, f"error {error:g} allowed", _hybrid(error))
        for error in (0.3, 0.6)
    ]
    return cases


class InFloat16(torch.nn.Module):
    """A model that computes in float16 and returns float32 features."""

    def __init__(self, model: VisionTransformer) -> None:
        super().__init__()
        self.model = deepcopy(model).half()

    def forward(self, pixels: Tensor) -> Tensor:
        features: Tensor = self.model(pixels.half()).float()
        return features


def _student(work: Workload, recipe: Recipe) -> Change:
    """Distill the model into a student with half of its blocks."""

    def change(model: VisionTransformer, _: Tensor) -> VisionTransformer:
        distiller = Distiller(model, create_student(model, model.shape.depth // 2), recipe)
        generator, pixels = torch.Generator().manual_seed(0), torch.from_numpy(work.fit_set.pixels)
        for step in range(STUDENT_STEPS):
            chosen = pixels[torch.randint(len(pixels), (recipe.batch,), generator=generator)]
            distiller.step(chosen, step / STUDENT_STEPS)
        return distiller.finish()

    return change


def _prune_without_refit(model: VisionTransformer, pixels: Tensor) -> VisionTransformer:
    return structured_pruning.prune_structured(model, pixels, channels=0.5, refit=False)


def _sampled(share: float, score: str) -> Factory:
    def factory(work: Workload) -> torch.nn.Module:
        count = round(share * work.model.shape.grid_side**2)
        return MixedResolutionVit(work.model, count, coarser=1, score=score).eval()

    return factory


def _gated(work: Workload) -> torch.nn.Module:
    gated = GatedVit(work.model)
    pixels, baseline = (torch.from_numpy(array[:128]) for array in (work.fit_set.pixels, work.fit_baseline))
    train_gates(gated, pixels, baseline, penalty=0.1, steps=60, generator=torch.Generator().manual_seed(0))
    return gated.eval()


def _hybrid(error_max: float) -> Factory:
    def factory(work: Workload) -> torch.nn.Module:
        pixels, baseline = (torch.from_numpy(array[:128]) for array in (work.fit_set.pixels, work.fit_baseline))
        model = hybrid.convert_to_hybrid(work.model, pixels, error_max=error_max)
        cosine = hybrid.prune_routers(model, pixels, baseline, 0.99)
        layers = list(hybrid.iter_hybrid_layers(model))
        summary = ", ".join(f"{layer.gating} {layer.activation_rate:.2f}" for layer in layers)
        work.log(
            f"routing settles at cosine {cosine:.4f}: {summary}; {sum(layer.saved_flops for layer in layers):,} saved"
        )
        return model

    return factory


def _sparse(share: float) -> Change:
    return lambda model, _: _vit(
        masks.apply_mask(model, lambda weight: weight_compression.magnitude_mask(weight, share))
    )


def _mixed(model: VisionTransformer, pixels: Tensor) -> VisionTransformer:
    sensitivities = sensitivity.measure_sensitivity(model, pixels[:32])
    return sensitivity.fake_quantize_blocks(
        model, set(range(len(sensitivities))) - set(sensitivity.select_float_blocks(sensitivities, 2e-3))
    )


def _vit(model: torch.nn.Module) -> VisionTransformer:
    assert isinstance(model, VisionTransformer)
    return model


def build_tower(case: Case, work: Workload) -> Tower:
    """Fit and build a case. Raises `InvalidValue` if it does not suit the model."""
    if case.factory is not None:
        return SingleGraphTower(TorchGraph(case.factory(work)))
    model, images = work.model, work.fit_set.pixels
    if case.change is not None:
        tokens = model.shape.extra_tokens + model.shape.grid_side**2
        model = case.change(model, torch.from_numpy(images[: max(1, FITTED_TOKENS // tokens)]))
    return build(model, case.options, images, required=case.target, baseline=work.fit_baseline).tower
