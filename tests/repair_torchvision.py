"""Makes the torchvision of a test environment importable beside the CPU build of torch.

PyPI's torchvision is built for GPUs, so its operators do not load. Importing it needs two of them. No test calls them,
so it is enough to declare them.
"""

import importlib.util
from pathlib import Path

DECLARATIONS = """import torch

_declared = torch.library.Library("torchvision", "DEF")
for _name in ("nms", "qnms"):
    _declared.define(f"{_name}(Tensor dets, Tensor scores, float iou_threshold) -> Tensor")
"""


def main() -> None:
    path = Path(importlib.util.find_spec("torchvision").origin)
    try:
        importlib.import_module("torchvision")
    except RuntimeError:
        source = path.read_text()
        path.unlink()  # It may be a hard link into an installer's cache.
        path.write_text(DECLARATIONS + source)


if __name__ == "__main__":
    main()
