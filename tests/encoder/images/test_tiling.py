"""The tiles equal those of transformers' image processor."""

import numpy as np
import PIL
import pytest
from edgecache.encoder.images.preprocessing import preprocess_image
from edgecache.encoder.images.tiling import cut_tiles, read_tiling
from edgecache.protocol.errors import InvalidValue

pytest.importorskip("transformers")

from tests.small_vlm import SIDE, draw_png, make_image_processor, open_image


@pytest.mark.skipif(int(PIL.__version__.split(".")[0]) < 13, reason="the processor must resize as Pillow 13 does")
@pytest.mark.parametrize("size", [(1, 1), (300, 200), (199, 301), (500, 3), (64, 64), (129, 97)])
@pytest.mark.parametrize(
    "settings", [{"longest_edge": edge} for edge in (32, 70, 128)] + [{"do_image_splitting": False}]
)
def test_tiles_and_grid_are_the_processors(tmp_path, size, settings):
    processor = make_image_processor(**settings)
    processor.save_pretrained(tmp_path)
    image = open_image(draw_png(*size))
    expected = processor([[image]], return_row_col_info=True)
    _, tiling = read_tiling(tmp_path)
    tiles = cut_tiles(image, tiling)
    assert (tiles.rows, tiles.columns) == (expected["rows"][0][0], expected["cols"][0][0])
    pixels = np.stack([preprocess_image(tile, tiling) for tile in tiles.images])
    np.testing.assert_allclose(pixels, expected["pixel_values"][0], atol=1e-6)


def test_grid_without_tokens_for_its_tiles_is_refused(tmp_path):
    make_image_processor(longest_edge=7 * SIDE).save_pretrained(tmp_path)
    with pytest.raises(InvalidValue, match="expected at most 192"):
        read_tiling(tmp_path)
