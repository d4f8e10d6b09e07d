"""Tests for parsing video sources and hiding their passwords."""

from __future__ import annotations

from pathlib import Path
from urllib.parse import unquote, urlsplit

import pytest
from edgecache.client.errors import Unreadable
from edgecache.client.video.capture.sources import SourceKind, parse_source
from edgecache.protocol.errors import InvalidValue


@pytest.mark.parametrize(
    ("address", "name"),
    [
        ("rtsp://camera/stream", "rtsp://camera"),
        ("rtsp://admin:hunter2@10.0.0.7:554/live?channel=1", "rtsp://10.0.0.7:554"),
        ("RTSP://admin:hunter2@camera.local/", "rtsp://camera.local"),
        ("rtsp://admin:hun@ter2@camera/live", "rtsp://camera"),
        ("rtsp://admin:hun/ter2@camera/live", "rtsp://camera"),
        ("rtsp://admin:hun#ter2?@[fe80::1]:554/live", "rtsp://[fe80::1]:554"),
        ("rtsp://10.0.0.7:554/user=admin&password=hunter2&channel=1&stream=0.sdp?", "rtsp://10.0.0.7:554"),
        ("rtsp://10.0.0.7/user=a@b&password=hunter2", "rtsp://…"),
        ("http://camera/video.cgi?user=admin&pwd=hunter2", "http://camera"),
        ("https://hunter2@camera", "https://camera"),
        ("rtmp://server/live/hunter2", "rtmp://server"),
        ("rtsp://hunter2 /", "rtsp://…"),
    ],
)
def test_name_contains_only_scheme_host_and_port(address: str, name: str) -> None:
    source = parse_source(address)
    assert source.name == name
    assert unquote(source.address.partition("://")[2]) == address.partition("://")[2]
    assert "ter2" not in repr(source)


@pytest.mark.parametrize("password", ["Garden#7", "7#Garden", "a/b", "a?b", "p@ss", "p@ss#1", "[a] b:c", "#", "100%"])
def test_delimiters_in_a_password_are_escaped(password: str) -> None:
    url = urlsplit(parse_source(f"rtsp://admin:{password}@camera:554/live?a=1").address)
    assert (unquote(url.password), url.hostname, url.port, url.path) == (password, "camera", 554, "/live")


@pytest.mark.parametrize("rest", ["admin:123/x@camera/live", "admin:p@ss/1@camera", "a:%23@camera/?pwd=x@hunter2"])
def test_ambiguous_url_keeps_its_standard_meaning_and_is_not_named(rest: str) -> None:
    source = parse_source(f"http://{rest}")
    assert (source.address, source.name) == (f"http://{rest}", "http://…")
    assert "%2F" in source.hint


def test_source_kind_is_detected(tmp_path: Path) -> None:
    film = tmp_path / "a:b.mp4"
    film.touch()
    assert parse_source(film).kind is SourceKind.FILM
    assert parse_source(film).address == f"file:{film}"
    assert parse_source(tmp_path).kind is SourceKind.FOLDER
    assert parse_source("/dev/null").kind is SourceKind.DEVICE
    assert parse_source("rtmp://server/live").kind is SourceKind.CAMERA
    assert parse_source("https://server/film.mp4").kind is SourceKind.WEB


def test_invalid_source_is_rejected() -> None:
    with pytest.raises(Unreadable, match="No such file"):
        parse_source("missing.mp4")
    for address in (
        "ftp://admin:hunter2@camera/",
        "concat://a|b",
        "rtsp://",
        "rtmp:///live",
        "a\0b",
        "rtsp:/camera/hunter2",
        "admin:hunter2@camera",
        "rtsp://admin:hunter2@/live",
    ):
        with pytest.raises(InvalidValue, match="expected a video file") as refusal:
            parse_source(address)
        assert "hunter2" not in str(refusal.value)


@pytest.mark.parametrize("address", ["{}rtsp://camera", "rtsp://admin:hunter2{}@camera", "http://camera/live{}"])
@pytest.mark.parametrize(("character", "name"), [("\u200b", "zero width space"), ("\xad", "soft hyphen")])
def test_invisible_character_in_a_url_is_rejected_by_name(address: str, character: str, name: str) -> None:
    with pytest.raises(InvalidValue, match=name) as refusal:
        parse_source(address.format(character))
    assert "hunter2" not in str(refusal.value)
    assert parse_source("rtsp://admin:é%E2%80%8B@camera").address == "rtsp://admin:é%E2%80%8B@camera"
