"""Tests that distinguishable Pillow images get distinct digests and that uploads preserve their appearance."""

from __future__ import annotations

import io
from contextlib import suppress
from typing import Any

import numpy as np
import pytest

Image = pytest.importorskip("PIL.Image", reason="Pillow is not installed")

from edgecache.client.images.pillow import (  # noqa: E402
    copy_image,
    serialize_for_key,
    serialize_for_legacy_upload,
    serialize_for_upload,
)
from edgecache.client.images.pixel_files import encode_bmp  # noqa: E402
from edgecache.encoder.images.decoding import decode_image  # noqa: E402
from edgecache.protocol.errors import EdgeCacheError, InvalidValue, UndecodableImage  # noqa: E402
from PIL import ImageOps, ImageSequence  # noqa: E402
from PIL.Image import Transpose  # noqa: E402

ORIENTATION, EXIF_IFD, WIDTH, HEIGHT = 0x0112, 0x8769, 0xA002, 0xA003
PIXELS = np.random.default_rng(7).integers(0, 256, (6, 9, 4), np.uint8)
RGB = Image.fromarray(PIXELS[:, :, :3])
MODES = ["1", "L", "LA", "La", "P", "PA", "RGB", "RGBA", "RGBa", "RGBX", "CMYK", "YCbCr", "LAB", "HSV", "I", "F"]
MODES += ["I;16", "I;16B"]


def of_mode(mode: str, seed: int = 7) -> Any:
    """A picture of any mode, with random values."""
    empty = Image.new(mode, (9, 6))
    if mode == "F":
        return Image.fromarray(np.random.default_rng(seed).random((6, 9), np.float32))
    picture = Image.frombytes(mode, (9, 6), np.random.default_rng(seed).bytes(len(empty.tobytes())))
    if mode in ("P", "PA"):
        picture.putpalette(np.random.default_rng(99).bytes(768))
    return picture


def with_info(picture: Any, **info: Any) -> Any:
    picture = picture.copy()
    picture.info |= info
    return picture


def with_palette(colours: bytes, mode: str = "RGB") -> Any:
    picture = of_mode("P")
    picture.putpalette(colours, mode)
    return picture


def turned(orientation: int = 6, size: tuple[int, int] | None = None, picture: Any = RGB) -> Any:
    """An opened file whose camera was held so that `picture` is upright; `size` is what EXIF says of its pixels."""
    back = {1: None, 3: Transpose.ROTATE_180, 6: Transpose.ROTATE_90, 8: Transpose.ROTATE_270}[orientation]
    lying = picture if back is None else picture.transpose(back)
    exif = Image.Exif()
    exif[ORIENTATION] = orientation
    exif[EXIF_IFD] = {WIDTH: (size or lying.size)[0], HEIGHT: (size or lying.size)[1]}
    file = io.BytesIO()
    lying.save(file, "PNG", exif=exif)
    return Image.open(file)


def whole(picture: Any) -> bytes:
    return serialize_for_key(copy_image(picture)).to_bytes()


def shown(picture: Any) -> Any:
    """What a node is sent, as Pillow opens it."""
    return Image.open(io.BytesIO(serialize_for_upload(copy_image(picture)).to_bytes()))


# -- the key of what an `encode=` function sees -----------------------------------------------------------------------


def test_different_images_have_different_digests() -> None:
    depth = [Image.fromarray(np.full((6, 9), mm, kind)) for mm in (1200, 1300) for kind in (np.uint16, np.int32)]
    colours = np.random.default_rng(5).bytes(768)
    pictures = [
        *(of_mode(mode, seed) for mode in MODES if mode != "I;16B" for seed in (1, 2)),
        *depth,
        *(Image.fromarray(np.full((6, 9), value, np.float32)) for value in (0.1, 0.2, -1, 9000)),
        *(Image.new("CMYK", (9, 6), ink) for ink in ((0, 0, 0, 255), (255, 255, 255, 0))),
        *(Image.new("RGBA", (9, 6), (value, 0, 0, 0)) for value in (50, 200)),
        *(Image.new(mode, size) for mode in ("L", "RGB") for size in ((2, 3), (3, 2), (6, 1))),
        with_palette(colours),
        with_palette(colours[::-1]),
        with_palette(colours + bytes(256), "RGBA"),
        with_palette(colours + bytes(255) + b"\1", "RGBA"),
        *(with_info(with_palette(colours), transparency=value) for value in (0, 7, b"\0\7", b"\0\xff")),
        *(with_info(RGB, transparency=value) for value in ((0, 0, 0), (1, 2, 3))),
        *(with_info(of_mode("L"), transparency=value) for value in (0, 7)),
        *(turned(orientation) for orientation in (1, 3, 6, 8)),
        *(with_info(RGB, exif=turned(orientation).info["exif"]) for orientation in (3, 6, 8)),
    ]
    files = [whole(picture) for picture in pictures]
    assert len(set(files)) == len(files)


def test_only_upright_images_are_hashed_as_bmp() -> None:
    assert whole(RGB) == whole(turned(1)) == encode_bmp(PIXELS[:, :, :3])
    assert whole(turned(6)) != encode_bmp(np.rot90(PIXELS[:, :, :3]))


def test_byte_order_does_not_affect_the_digest() -> None:
    values = np.arange(54, dtype=np.uint16).reshape(6, 9) * 999
    little, big = (Image.frombytes(mode, (9, 6), values.astype(kind).tobytes()) for mode, kind in
                   (("I;16", "<u2"), ("I;16B", ">u2")))  # fmt: skip
    assert whole(little) == whole(big)


@pytest.mark.parametrize("mode", MODES)
def test_encoder_receives_an_equal_copy(mode: str) -> None:
    picture = with_info(of_mode(mode), transparency=3, exif=turned().info["exif"], dpi=(300, 300))
    copy = copy_image(picture).image
    assert copy == picture
    assert copy.getexif() == picture.getexif()
    before = picture.tobytes()
    copy.paste(copy.transpose(Transpose.ROTATE_180))
    assert picture.tobytes() == before


def test_copy_preserves_user_modifications() -> None:
    kind: Any = type("Frame", (Image.Image,), {})
    frame = kind()
    vars(frame).update(vars(RGB.copy()))
    frame.seconds = 1.5
    frame.getexif()[ORIENTATION] = 6
    copy: Any = copy_image(frame).image
    assert (type(copy), copy.seconds, copy.getexif()[ORIENTATION], copy.tobytes()) == (kind, 1.5, 6, RGB.tobytes())
    assert copy.im is not frame.im
    assert whole(frame) != whole(RGB)


def test_encoder_sees_only_the_current_animation_frame() -> None:
    file = io.BytesIO()
    frames = [Image.new("RGB", (9, 6), colour) for colour in ("red", "green", "blue")]
    frames[0].save(file, "GIF", save_all=True, append_images=frames[1:])
    with Image.open(file) as picture:
        digests = []
        for number in range(3):
            picture.seek(number)
            of_one = copy_image(picture)
            digests.append((serialize_for_key(of_one).digest(), serialize_for_upload(of_one).digest()))
            assert len(list(ImageSequence.Iterator(of_one.image))) == 1
            assert of_one.image.convert("RGB").getpixel((0, 0)) == frames[number].getpixel((0, 0))
            assert (of_one.image.format, vars(of_one.image)["filename"]) == ("GIF", "")
    assert len(set(digests)) == 3


# -- for a node's encoder ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("mode", [mode for mode in MODES if mode not in ("La", "RGBa")])
def test_upload_preserves_appearance(mode: str) -> None:
    picture = of_mode(mode)
    there = shown(picture)
    if mode.startswith(("I", "F")):
        assert np.array_equal(np.asarray(there), np.asarray(picture))
    else:
        assert there.convert("RGBA").tobytes() == picture.convert("RGBA").tobytes()


@pytest.mark.parametrize(
    "picture",
    [with_info(with_palette(bytes(range(256)) * 3), transparency=value) for value in (7, b"\0\7\xff")]
    + [with_info(of_mode("L"), transparency=7), with_info(RGB, transparency=tuple(PIXELS[0, 0, :3].tolist()))]
    + [with_palette(bytes(range(256)) * 4, "RGBA"), of_mode("LA"), of_mode("RGBA"), of_mode("PA")],
)
def test_upload_preserves_every_kind_of_transparency(picture: Any) -> None:
    assert shown(picture).convert("RGBA").tobytes() == picture.convert("RGBA").tobytes()
    page = Image.new("RGBA", picture.size, "white")
    page.alpha_composite(picture.convert("RGBA"))
    older = serialize_for_legacy_upload(copy_image(picture))
    assert older is not None
    for_all = Image.open(io.BytesIO(older.to_bytes()))
    assert np.abs(np.asarray(for_all, int) - np.asarray(page.convert("RGB"), int)).max() <= 1


def test_older_nodes_receive_a_supported_format() -> None:
    for picture in (RGB, turned(6), of_mode("I"), of_mode("F")):
        assert serialize_for_legacy_upload(copy_image(picture)) is None
    grey, deep = (
        serialize_for_legacy_upload(copy_image(picture)) for picture in (Image.new("L", (2, 1), 7), of_mode("I;16"))
    )
    assert grey is not None
    assert grey.to_bytes() == encode_bmp(np.full((1, 2, 3), 7, np.uint8))
    assert deep is not None
    assert np.array_equal(Image.open(io.BytesIO(deep.to_bytes())), of_mode("I;16"))


UPRIGHT = encode_bmp(PIXELS[:, :, :3])


@pytest.mark.parametrize("orientation", [1, 3, 6, 8])
def test_opened_file_is_rotated_upright(orientation: int) -> None:
    assert serialize_for_upload(copy_image(turned(orientation))).to_bytes() == UPRIGHT
    assert (
        serialize_for_upload(copy_image(turned(orientation, size=(1, 2)))).to_bytes() == UPRIGHT
    )  # whatever its EXIF says of its size


def test_already_rotated_image_is_not_rotated_again() -> None:
    for by_hand in (
        turned(6).rotate(-90, expand=True),
        turned(8).transpose(Transpose.ROTATE_90),
        turned(3).rotate(180),
        ImageOps.exif_transpose(turned(6)),
        turned(6).rotate(-90, expand=True).convert("RGBA").convert("RGB"),
    ):
        assert serialize_for_upload(copy_image(by_hand)).to_bytes() == UPRIGHT


def test_derived_image_is_rotated_if_exif_size_shows_it_is_unrotated() -> None:
    assert serialize_for_upload(copy_image(turned(6).convert("RGB"))).to_bytes() == UPRIGHT
    assert serialize_for_upload(copy_image(turned(8).copy())).to_bytes() == UPRIGHT
    lying = encode_bmp(np.rot90(PIXELS[:, :, :3]))
    assert (
        serialize_for_upload(copy_image(turned(6, size=(1, 2)).convert("RGB"))).to_bytes() == lying
    )  # nothing shows it


def test_ambiguous_square_image_is_not_rotated() -> None:
    square = RGB.crop((0, 0, 6, 6))
    lying = np.rot90(np.asarray(square))
    assert serialize_for_upload(copy_image(turned(6, picture=square).convert("RGB"))).to_bytes() == encode_bmp(lying)


# -- what is broken ---------------------------------------------------------------------------------------------------


@pytest.mark.filterwarnings("ignore::UserWarning")  # Pillow's, of each oddity
def test_malformed_exif_is_handled_deterministically() -> None:
    file = io.BytesIO()
    exif = Image.Exif()
    exif[ORIENTATION], exif[0x011A] = 6, 72.0
    RGB.save(file, "JPEG", exif=exif, quality=95)
    good = file.getvalue()
    start = good.index(b"Exif\0\0") + 6
    for place in range(start, start + len(exif.tobytes()) - 6):
        for value in (0, 1, 255):
            data = good[:place] + bytes([value]) + good[place + 1 :]
            try:
                picture = Image.open(io.BytesIO(data))
            except Exception:
                continue  # no picture that anybody could give
            assert (
                serialize_for_upload(copy_image(picture)).digest() == serialize_for_upload(copy_image(picture)).digest()
            )
            with suppress(UndecodableImage):  # a node reads the file, and turns it the same way
                assert copy_image(picture).image.size == RGB.size
                assert serialize_for_upload(copy_image(picture)).to_bytes() == encode_bmp(
                    np.asarray(decode_image(data))
                )
            assert serialize_for_key(copy_image(picture)).digest() == serialize_for_key(copy_image(picture)).digest()


@pytest.mark.parametrize("kind", ["PNG", "JPEG", "TIFF", "GIF"])
def test_truncated_file_raises_undecodable_image(kind: str) -> None:
    file = io.BytesIO()
    Image.effect_noise((200, 200), 90).convert("RGB").save(file, kind)
    cut = Image.open(io.BytesIO(file.getvalue()[: len(file.getvalue()) // 2]))
    with pytest.raises(UndecodableImage, match="cannot be read"):
        copy_image(cut)


def test_closed_image_raises_undecodable_image() -> None:
    decoded, left = turned(), turned()
    decoded.load()
    decoded.close()
    with left:
        pass
    for picture in (decoded, left):
        with pytest.raises(UndecodableImage, match="closed"):
            copy_image(picture)


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("transparency", [None, -1, 300, 2.5, "7", (1,), (1, 2, 3, 4), b"", b"\0" * 999, [1, 2], {}])
def test_arbitrary_metadata_raises_only_edgecache_errors(mode: str, transparency: Any) -> None:
    picture = with_info(of_mode(mode), transparency=transparency)
    assert whole(picture)
    for send in (serialize_for_upload, serialize_for_legacy_upload):
        with suppress(EdgeCacheError):
            assert (file := send(copy_image(picture))) is None or file.to_bytes()


def test_empty_image_is_rejected() -> None:
    with pytest.raises(InvalidValue, match="0 × 3 pixels"):
        whole(Image.new("L", (0, 3)))
