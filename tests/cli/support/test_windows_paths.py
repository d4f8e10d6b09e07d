"""The rules that need no Windows. `make test-windows` checks the commands that use them."""

import socket

from edgecache.cli.parser import build_parser
from edgecache.cli.support.windows_paths import expand_arguments, quote_windows_path, restore_server


def test_only_paths_are_expanded_and_brackets_are_literal(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    for name in ("[1].jpg", "1.jpg"):
        (tmp_path / name).touch()
    command = "put ~/[1]* ?.jpg *.png ~root --exclude *.jpg --name ~ --cluster-key ~/key"
    expand_arguments(arguments := build_parser().parse_args(command.split()))
    assert arguments.images == [f"{tmp_path}/[1].jpg", "1.jpg", "*.png", "~root"]
    assert (arguments.exclude, arguments.name, arguments.cluster_key) == (["*.jpg"], "~", f"{tmp_path}/key")


def test_drives_and_shares_have_one_spelling():
    assert {quote_windows_path(path) for path in (r"c:\a b", r"\\?\C:\A B")} == {"/C:/a%20b"}
    assert {quote_windows_path(path) for path in (r"\\NAS\Photos\a", r"\\?\UNC\nas\photos\a")} == {"///nas/photos/a"}


def test_names_that_differ_only_in_case_stay_apart_where_both_exist(tmp_path):
    (tmp_path / "a.jpg").touch()
    (tmp_path / "A.jpg").touch()
    assert len({quote_windows_path(str(path)) for path in tmp_path.iterdir()}) == len(list(tmp_path.iterdir()))


def test_server_is_restored_only_where_it_follows_this_host_name(monkeypatch):
    monkeypatch.setattr(socket, "gethostname", lambda: "PC")
    assert restore_server("file://PCnas/photos/a.jpg") == "///nas/photos/a.jpg"
    for host, path in (("PC2", "/C:/a.jpg"), ("PC2", "///nas/photos/a.jpg"), ("OLDnas", "/photos/a.jpg")):
        assert restore_server(f"file://{host}{path}") == path
