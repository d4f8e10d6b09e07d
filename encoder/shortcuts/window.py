"""Window and shifted-window attention (Liu et al., "Swin Transformer", 2021, section 3.2).

Patch tokens attend to their own window and to the class and register tokens, which attend to everything. The result
equals full attention with all other patches masked.
"""

from __future__ import annotations

import torch
import torch.nn.functional as F
from torch import Tensor


def window_attention(query: Tensor, key: Tensor, value: Tensor, side: int, shift: int = 0, extra: int = 0) -> Tensor:
    """Compute attention within `side` × `side` windows, offset by `shift` along both axes.

    The inputs have shape (batch, heads, extra + rows², dim), and `side` must divide `rows`.
    """
    rows = int((query.shape[2] - extra) ** 0.5)
    assert rows * rows == query.shape[2] - extra
    assert rows % side == 0
    parts = [_partition_windows(tensor[:, :, extra:], rows, side, shift) for tensor in (query, key, value)]
    # Each part is (batch, heads, windows, side², dim). Prepend the extra tokens to each window's keys and values.
    count = parts[0].shape[2]
    keys, values = (
        torch.cat([tensor[:, :, None, :extra].expand(-1, -1, count, -1, -1), part], dim=3)
        for tensor, part in zip((key, value), parts[1:], strict=True)
    )
    output = F.scaled_dot_product_attention(
        parts[0], keys, values, attn_mask=_make_shift_mask(rows, side, shift, extra)
    )
    grid = _merge_windows(output, rows, side, shift)
    if not extra:
        return grid
    return torch.cat([F.scaled_dot_product_attention(query[:, :, :extra], key, value), grid], dim=2)


def _partition_windows(tokens: Tensor, rows: int, side: int, shift: int) -> Tensor:
    """Shift the grid cyclically and split (batch, heads, rows², dim) into (batch, heads, windows, side², dim)."""
    batch, heads, _, dim = tokens.shape
    grid = tokens.reshape(batch, heads, rows, rows, dim)
    if shift:
        grid = grid.roll((-shift, -shift), dims=(2, 3))
    grid = grid.reshape(batch, heads, rows // side, side, rows // side, side, dim)
    return grid.transpose(3, 4).reshape(batch, heads, (rows // side) ** 2, side * side, dim)


def _merge_windows(windows: Tensor, rows: int, side: int, shift: int) -> Tensor:
    """Reassemble windows into (batch, heads, rows², dim) and undo the shift."""
    batch, heads, _, _, dim = windows.shape
    grid = windows.reshape(batch, heads, rows // side, rows // side, side, side, dim).transpose(3, 4)
    grid = grid.reshape(batch, heads, rows, rows, dim)
    if shift:
        grid = grid.roll((shift, shift), dims=(2, 3))
    return grid.reshape(batch, heads, rows * rows, dim)


def _make_shift_mask(rows: int, side: int, shift: int, extra: int) -> Tensor | None:
    """Return a mask (windows, side², extra + side²) that isolates wrapped-around tokens, or None if unshifted."""
    if not shift:
        return None
    region = torch.zeros(rows, dtype=torch.int64)
    region[rows - side : rows - shift] = 1
    region[rows - shift :] = 2
    regions = (region[:, None] * 3 + region[None])[None, None, :, :, None]
    # The regions already refer to the shifted grid.
    ids = _partition_windows(regions.reshape(1, 1, rows * rows, 1).float(), rows, side, 0)[0, 0, :, :, 0]
    same = ids[:, :, None] == ids[:, None, :]
    return torch.cat([torch.ones(*same.shape[:2], extra, dtype=torch.bool), same], dim=2)
