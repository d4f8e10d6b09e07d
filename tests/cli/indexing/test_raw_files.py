"""Folders of RAW and JPEG pairs."""

import json
from pathlib import Path

import pytest
from edgecache.protocol.errors import UndecodableImage, UnsupportedImage


@pytest.fixture
def sent(node, tmp_path, monkeypatch):
    """The kinds of file that reach an encoder which reads DNG, but not RAF or NEF."""
    monkeypatch.chdir(tmp_path)
    for kind in ("JPG", "RAF", "nef", "dng"):
        for number in range(3):
            Path(f"{number}.{kind}").write_text(f"{kind}\0{number}")
    kinds, encode = [], node.encoder.encode

    async def refuse_some(image):
        kinds.append(kind := image[:3].decode())
        if error := {"RAF": UnsupportedImage, "nef": UnsupportedImage, "bad": UndecodableImage}.get(kind):
            raise error(kind)
        return await encode(image)

    monkeypatch.setattr(node.encoder, "encode", refuse_some)
    return kinds


@pytest.mark.parametrize("command", [("put", "--label", "--prune"), ("encode", "-o", ".out")])
async def test_one_file_of_each_refused_suffix_is_read(run, sent, tmp_path, command):
    (tmp_path / "2.RAF").write_text("")  # Reading it would be an error.
    status, output, errors = await run(*command, ".", "--json")
    assert (status, len(json.loads(output)), "3 .raf, 3 .nef" in errors) == (0, 6, True)
    assert [sent.count(kind) for kind in ("RAF", "nef", "dng")] == [1, 1, 3]


@pytest.mark.parametrize(("name", "text"), [("0.dng", "bad"), ("0.dng", "<html>"), ("0.JPG", "RAF")])
async def test_other_failures_remain_errors(run, sent, tmp_path, name, text):
    (tmp_path / name).write_text(text)
    status, _, errors = await run("put", ".")
    assert (status, name in errors, "5 images done, 1 failed" in errors) == (1, True, True)


async def test_named_files_and_other_commands_are_not_skipped(run, sent):
    status, _, errors = await run("put", ".", "2.RAF")
    assert (status, "2.RAF: " in errors) == (1, True)
    for command in ("has", "get", "rm"):
        assert len(json.loads((await run(command, ".", "--json"))[1])) == 12
