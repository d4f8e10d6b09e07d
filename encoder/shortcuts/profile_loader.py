"""Loads an encoder from a profile, using either its exported graphs or the baseline model in torch."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path

from ...protocol.errors import InvalidValue
from ..models.image_encoder import ImageEncoder
from ..runtimes import Graph, Runtime, open_graph, require_extra
from ..spec import PROFILE_SUFFIX
from . import profile as profiles
from .profile import Profile
from .towers import Tower, assemble_tower


def load(source: str, threads: int, load_baseline: Callable[[str], object]) -> ImageEncoder:
    """Load the encoder described by the profile at `source`. Raises `InvalidValue` if the profile is unusable.

    `load_baseline` loads the original encoder from its spec. It is called only for torch profiles.
    """
    path = Path(source)
    profile = profiles.read(path)
    tower = (
        _build_torch_tower(profile, load_baseline)
        if profile.options.runtime is Runtime.TORCH
        else _load_exported_tower(profile, path, threads)
    )
    encoder = ImageEncoder(profile.description, profile.preprocessing, tower)
    encoder.runtime = f"{profile.options.runtime} {profile.options.precision}"
    return encoder


def _load_exported_tower(profile: Profile, path: Path, threads: int) -> Tower:
    """Load the profile's ONNX graphs into its runtime and assemble them into a tower."""
    runtime, is_bfloat16 = profile.options.runtime, profile.options.precision.is_bfloat16
    if runtime is Runtime.ONNX:
        graphs = _open_onnx_graphs(profile, path, threads)
    else:
        graphs = {
            name: open_graph(
                runtime, file, threads, is_bfloat16=is_bfloat16, is_float16=profile.options.precision.is_float16
            )
            for name, file in profiles.read_graphs(profile, path).items()
        }
    try:
        return assemble_tower(profile.options, graphs)
    except KeyError as error:
        raise InvalidValue(f"its options need a graph {error}, it has {', '.join(graphs) or 'none'}") from error


def _open_onnx_graphs(profile: Profile, path: Path, threads: int) -> dict[str, Graph]:
    """Verify the profile's graphs and let ONNX Runtime read them from disk, which avoids a second copy in memory."""
    with require_extra("onnx"):
        from ..runtimes.onnx_graph import OnnxGraph
    graphs: dict[str, Graph] = {}
    for graph in profile.graphs:
        check = partial(profiles.check_digest, path, graph)
        try:
            graphs[graph.name], _ = OnnxGraph.from_file(path.parent / graph.file, threads, check)
        except OSError as error:
            raise profiles.make_read_error(path, graph, error) from error
    return graphs


def _build_torch_tower(profile: Profile, load_baseline: Callable[[str], object]) -> Tower:
    """Load the baseline model, verify its fingerprint and apply the profile's options in torch."""
    with require_extra("encoder"):
        from .build import build
    from ..models.torch_encoder import TorchEncoder

    if profile.encoder.spec.endswith(PROFILE_SUFFIX):
        raise InvalidValue(f"a profile cannot be based on another profile: {profile.encoder.spec!a}")
    if profile.options.needs_fitting:
        raise InvalidValue(f"{profile.options}: a torch profile cannot store fitted weights; choose another runtime")
    baseline = load_baseline(profile.encoder.spec)
    assert isinstance(baseline, TorchEncoder)
    if baseline.identity.fingerprint.hex() != profile.encoder.fingerprint:
        raise InvalidValue(
            f"the profile is for {profile.encoder.name}@{profile.encoder.version} with different weights than "
            f"{profile.encoder.spec} has here"
        )
    return build(baseline.model, profile.options).tower
