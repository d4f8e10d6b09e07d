"""Tests for the errors and hints for bodies that are not images."""

from __future__ import annotations

import base64
import json
import pickle
from typing import TYPE_CHECKING, Any
from urllib.parse import quote, urlencode

import numpy as np
import pytest

from tests.tables import for_each

from .helpers import MINE, PHOTO, URL, npy, problem

if TYPE_CHECKING:
    from tests.cluster import LocalNode

    Client = Any  # aiohttp's TestClient

PNG = b"\x89PNG\r\n\x1a\n\0\0\0\x0dIHDR\0\0\0\1"
JPEG = b"\xff\xd8\xff\xe0\0\x10JFIF\0\1\1\0\0\1\0\1\0\0\xff\xdb\0\x43\0" + bytes(range(64))
FORM = b'--x\r\nContent-Disposition: form-data; name="image"; filename="a.png"\r\n\r\n' + PNG + b"\r\n--x--\r\n"


def works(client: Client) -> str:
    return f"curl --data-binary @photo.jpg http://127.0.0.1:{client.port}/v1/features"


@for_each(
    ("kind", "body"),
    [
        ("multipart/form-data; boundary=x", FORM),
        ("application/json", json.dumps({"input": ["data:image/png;base64,"]}).encode()),
        ("text/plain", b"photo.jpg"),
        ("application/x-npy", npy(np.zeros(3, np.float32))),
    ],
)
async def test_wrong_media_type_is_rejected_with_a_hint(client: Client, kind: str, body: bytes) -> None:
    response = await client.post("/v1/features", data=body, headers={"Content-Type": kind})
    assert works(client) in await problem(response, 415)


@for_each(
    ("body", "what"),
    [
        (FORM, "a form"),
        (b' {"image": "..."}', "JSON"),
        (base64.b64encode(PNG), "an image in base64"),
        (b"data:image/jpeg;base64,/9j/4AAQ", "an image in base64"),
        (base64.b64encode(b"II*\0" + bytes(99)), "an image in base64"),
        (json.dumps(base64.b64encode(JPEG).decode()).encode(), "an image in base64"),
        (JPEG.hex().encode(), "an image in base64"),
        (b"DATA:application/octet-stream;base64,AAAA", "an image in base64"),
        (b"\r\n" + FORM.replace(b"Disposition", b"Type"), "a form"),
        (urlencode({"image": base64.b64encode(JPEG)}).encode(), "a form's field"),
        (quote(JPEG).encode(), "a form's field"),
        (json.dumps(list(JPEG)).encode(), "JSON"),
        (b"https://example.org/image/17", "a URL"),
        (64 * b"a", "a digest"),
        (repr(JPEG).encode(), "the text form of a Python bytes object"),
        (pickle.dumps(JPEG), "a Python pickle"),
        (JPEG.decode("latin-1").encode(), "damaged by a conversion to text"),
        (PNG.decode(errors="replace").encode(), "damaged by a conversion to text"),
        (b"<!doctype HTML><title>404", "an HTML page"),
        (b'\xef\xbb\xbf\n<!DOCTYPE svg PUBLIC "">', "a drawing (SVG)"),
        (b"/home/me/Foto \xc3\xbc.JPG", "a file's name, without the @"),
        (npy(np.zeros((4, 4, 3), np.uint8)), "an array: to store features made elsewhere, use PUT"),
        *[
            (start.translate(None, b"\r\n\0"), "without its NUL bytes and newlines")
            for start in (PNG, JPEG, bytes(range(256)) * 4)
        ],
    ],
)
async def test_non_image_body_is_rejected_with_a_hint(client: Client, node: LocalNode, body: bytes, what: str) -> None:
    detail = await problem(await client.post("/v1/features", data=body, headers={"Content-Type": ""}), 415)
    assert what in detail
    assert works(client) in detail
    assert node.encoder.images == []


# A camera's comment may come first, and need not have a zero.
NOTED = JPEG[:2] + b"\xff\xfe\x0b\xba" + 3000 * b"x" + JPEG[2:]


@pytest.mark.parametrize(
    "start", [PNG, JPEG, NOTED, b"GIF89a...", b"II*\0...", b"MM\0*...", b"\0\0\0\x20ftypheic", b"BM..."]
)
async def test_plausible_image_reaches_the_encoder(client: Client, start: bytes) -> None:
    assert (await client.post("/v1/features", data=start)).status == 200


async def test_an_image_put_in_place_of_features_is_refused_with_advice(client: Client) -> None:
    for kind, status in (("image/jpeg", 415), ("application/octet-stream", 422)):
        response = await client.put(URL, data=PHOTO, params=MINE, headers={"Content-Type": kind})
        assert "to encode an image, use POST: curl --data-binary" in await problem(response, status)


async def test_a_client_that_accepts_only_json_still_gets_the_error(client: Client) -> None:
    """`curl --json` sends this Accept header."""
    headers = {"Content-Type": "application/json", "Accept": "application/json"}
    assert works(client) in await problem(await client.post("/v1/features", data=b"{}", headers=headers), 415)


async def test_netpbm_without_newlines_is_not_taken_for_a_mistake(client: Client) -> None:
    body, headers = b"P5 40 40 255 " + b"\xc0" * 1600, {"Content-Type": "image/x-portable-graymap"}
    assert (await client.post("/v1/features", data=body, headers=headers)).status == 200
