"""Every printed name leads to its file."""

import json
import os
import socket

import numpy as np
import pyarrow.parquet
import pytest


@pytest.fixture
async def years(run, tmp_path, monkeypatch):
    """Index the same names from inside two folders, and stay in the one whose name is a prefix of the other's."""
    for year in "2024-old", "2024":
        (tmp_path / year).mkdir()
        monkeypatch.chdir(tmp_path / year)
        for name in "a.jpg", "-b.jpg":
            (tmp_path / year / name).write_text(f"\0{year}{name}")
        assert (await run("put", "--label", "."))[0] == 0


async def list_names(run, *command):
    return sorted(word for word in (await run(*command))[1].split() if word.endswith(".jpg"))


async def test_name_is_relative_only_below_the_current_directory(run, years, tmp_path):
    expected = ["./-b.jpg", f"{tmp_path}/2024-old/-b.jpg", f"{tmp_path}/2024-old/a.jpg", "a.jpg"]
    search = "similar", "--text", "a cat"
    for command in ["ls"], search, [*search, "--since", "1h"], [*search, "--names", tmp_path]:
        assert await list_names(run, *command) == expected
    os.remove("../2024-old/a.jpg")
    assert f"  {expected[2]}  pruned" in (await run("put", "--label", "--prune", "../2024-old"))[1]


async def test_another_user_gets_the_host_in_a_pipe(run, years, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "another-home"))
    assert await list_names(run, "ls") == sorted(f"{socket.gethostname()}:{path}" for path in tmp_path.glob("*/*.jpg"))


async def test_parent_of_a_link_is_that_of_its_target(run, years, tmp_path):
    os.symlink(tmp_path / "2024-old", "link")
    (tmp_path / "c.jpg").write_text("\0c")
    await run("put", "--label", "link/../c.jpg")
    assert f"{tmp_path}/c.jpg" in await list_names(run, "ls")


async def test_json_and_exports_keep_the_name_and_add_the_path(run, years, tmp_path):
    expected = {(f"./{path.name}", str(path)) for path in tmp_path.glob("*/*.jpg")}
    (tmp_path / "2024" / os.fsdecode(b"\xe9.jpg")).write_text("\0latin-1")
    await run("put", "--label", ".")
    expected.add((r"./\udce9.jpg", rf"{tmp_path}/2024/\xe9.jpg"))
    results = json.loads((await run("similar", "--text", "a cat", "--json"))[1])["similar"]
    for rows in results, json.loads((await run("ls", "--json"))[1]):
        assert {(label["name"], label["path"]) for row in rows for label in row["labels"]} == expected
    await run("export", "vectors.npz")
    with np.load("vectors.npz") as arrays:
        for prefix in "", "label_":
            assert set(zip(arrays[f"{prefix}names"], arrays[f"{prefix}paths"], strict=True)) == expected
    await run("export", "vectors.parquet")
    assert {(row["name"], row["path"]) for row in pyarrow.parquet.read_table("vectors.parquet").to_pylist()} == expected
