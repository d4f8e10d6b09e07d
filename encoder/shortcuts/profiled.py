"""Loads an encoder from a profile, using either its exported graphs or the baseline model in torch."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path

from ...protocol.errors import InvalidValue
from ..models.image_encoder import ImageEncoder
from ..runtimes import Graph, Runtime, needing, open_graph
from ..spec import PROFILE_SUFFIX
from . import profile as profiles
from .profile import Profile
from .towers import Tower, tower_of


def load(source: str, threads: int, load_plain: Callable[[str], object]) -> ImageEncoder:
    """Load the encoder described by the profile at `source`. Raises `InvalidValue` if the profile is unusable.

    `load_baseline` loads the original encoder from its spec. It is called only for torch profiles.
    """
    path = Path(source)
    profile = profiles.read(path)
    tower = (
        _with_torch(profile, load_plain)
        if profile.options.runtime is Runtime.TORCH
        else _opened(profile, path, threads)
    )
    return ImageEncoder(profile.description, profile.preprocessing, tower)


def _opened(profile: Profile, path: Path, threads: int) -> Tower:
    """Load the profile's ONNX graphs into its runtime and assemble them into a tower."""
    runtime, is_bfloat16 = profile.options.runtime, profile.options.precision.is_bfloat16
    if runtime is Runtime.ONNX:
        graphs = _from_files(profile, path, threads)
    else:
        graphs = {
            name: open_graph(runtime, file, threads, is_bfloat16=is_bfloat16)
            for name, file in profiles.graphs_of(profile, path).items()
        }
    try:
        return tower_of(profile.options, graphs)
    except KeyError as error:
        raise InvalidValue(f"its options need a graph {error}, it has {', '.join(graphs) or 'none'}") from error


def _from_files(profile: Profile, path: Path, threads: int) -> dict[str, Graph]:
    """Verify the profile's graphs and let ONNX Runtime read them from disk, which avoids a second copy in memory."""
    with needing("onnx"):
        from ..runtimes.onnx_graph import OnnxGraph
    graphs: dict[str, Graph] = {}
    for graph in profile.graphs:
        check = partial(profiles.check_digest, path, graph)
        try:
            graphs[graph.name], _ = OnnxGraph.of_file(path.parent / graph.file, threads, check)
        except OSError as error:
            raise profiles.unreadable(path, graph, error) from error
    return graphs


def _with_torch(profile: Profile, load_plain: Callable[[str], object]) -> Tower:
    """Load the baseline model, verify its fingerprint and apply the profile's options in torch."""
    with needing("encoder"):
        from .build import build
    from ..models.torch_encoder import TorchEncoder

    if profile.encoder.spec.endswith(PROFILE_SUFFIX):
        raise InvalidValue(f"a profile cannot be based on another profile: {profile.encoder.spec!a}")
    if profile.options.is_fitted:
        raise InvalidValue(f"{profile.options}: a torch profile cannot store fitted weights; choose another runtime")
    baseline = load_plain(profile.encoder.spec)
    assert isinstance(baseline, TorchEncoder)
    if baseline.identity.fingerprint.hex() != profile.encoder.fingerprint:
        raise InvalidValue(
            f"the profile is for {profile.encoder.name}@{profile.encoder.version} with different weights than "
            f"{profile.encoder.spec} has here"
        )
    return build(baseline.model, profile.options).tower
