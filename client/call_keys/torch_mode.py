"""The settings of torch that are part of a cached function's key."""

from __future__ import annotations

import sys
from typing import NamedTuple

from .hashing import Unhashable


class TorchMode(NamedTuple):
    """The thread-local torch settings that affect a result. The defaults also apply if torch is not imported."""

    is_grad_enabled: bool = True
    autocast: tuple[str, ...] = ()

    @classmethod
    def current(cls) -> TorchMode:
        if (torch := sys.modules.get("torch")) is None:
            return cls()
        autocast = []
        for device in ("cpu", "cuda", "mps", "xpu"):
            try:
                if torch.is_autocast_enabled(device):
                    autocast.append(f"{device} {torch.get_autocast_dtype(device)}")
            except RuntimeError:  # This release has no autocast for the device.
                continue
            except TypeError:
                raise Unhashable(f"cannot read the autocast state of torch {torch.__version__}; upgrade it") from None
        return cls(torch.is_grad_enabled(), tuple(autocast))
