"""A small module and its inputs. Importing `inference` applies it to every test of a file."""

from __future__ import annotations

import pytest
import torch
from edgecache.integrations import statistics
from torch import nn

from tests.integrations.tiny_vlms import SIDE


@pytest.fixture(autouse=True)
def inference(monkeypatch):
    monkeypatch.setattr(statistics, "WINDOW", 1000)  # Tiny models may be faster than a lookup.
    torch.set_num_threads(1)
    torch.default_generator.manual_seed(0)
    with torch.no_grad():
        yield


def images(*seeds):
    """Return images that, like most photographs, all have the same maximum."""
    noise = [torch.rand(3, SIDE, SIDE, generator=torch.Generator().manual_seed(seed)) for seed in seeds]
    return (3 * torch.stack(noise)).clamp(max=2)


class Net(nn.Module):
    def __init__(self, before=lambda x: x, after=lambda x: x):
        super().__init__()
        self.before, self.conv, self.after = before, nn.Conv2d(3, 4, 7, 7), after
        self.eval()

    def forward(self, pixel_values):
        return self.after(self.conv(self.before(pixel_values)))
