"""Writes the profile of an encoder whose only shortcut is token merging.

    python -m benchmarks.merged hf:ID-or-directory COUNT OUT.toml

COUNT tokens are merged in each block. Use `edgecache-encoder tune` to choose the count for a device automatically.
"""

from __future__ import annotations

import argparse
from pathlib import Path

from edgecache.encoder.runtimes import Runtime
from edgecache.encoder.shortcuts import profile
from edgecache.encoder.shortcuts.build import build
from edgecache.encoder.shortcuts.options import Options, Precision
from edgecache.encoder.shortcuts.shortcuts import Shortcuts
from edgecache.encoder.workbench.export_command import load_torch_encoder
from edgecache.encoder.workbench.measure import make_profile


def main() -> None:
    """Read the command line, build, write."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.merged", description=__doc__.partition("\n")[0])
    parser.add_argument("encoder", metavar="SPEC")
    parser.add_argument("count", type=int)
    parser.add_argument("out", type=Path)
    options = parser.parse_args()
    encoder = load_torch_encoder(options.encoder)
    built = build(encoder.model, Options(Runtime.ONNX, Precision.INT8, Shortcuts(merge=options.count)))
    profile.write(options.out, make_profile(options.encoder, encoder, built, {}), built.files)
    print(f"{options.out}: {built.options}")


if __name__ == "__main__":
    main()
