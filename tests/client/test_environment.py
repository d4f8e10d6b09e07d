"""Secrets as editors and shells save them."""

import pytest
from edgecache.client.environment import load_credentials, read_secret
from edgecache.protocol.errors import InvalidValue

SECRET = "0123456789#abcdef"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("text", ["{}", "{}\r\n", "# The café's secret\r\n\r\n{}\r\n", "{}  # since May\n#old\n"])
def test_namespace_file_may_have_comments(tmp_path, encoding, text):
    (path := tmp_path / "secret").write_bytes(text.format(SECRET).encode(encoding))
    assert read_secret(str(path)) == SECRET


@pytest.mark.parametrize(("encoding", "character"), [("cp1252", r"'\\x94'"), ("utf-8", r"U\+201D")])
def test_stray_character_in_a_secret_is_named(tmp_path, encoding, character):
    (path := tmp_path / "secret").write_text(f"{SECRET}”\n", encoding)
    with pytest.raises(InvalidValue, match=f"contains {character}.* UTF-8") as refused:
        read_secret(str(path))
    assert SECRET not in str(refused.value)


def test_lone_word_is_the_secret_even_if_it_looks_like_a_comment(tmp_path):
    (path := tmp_path / "secret").write_text(f"#{SECRET}\n")
    assert read_secret(str(path)) == f"#{SECRET}"


@pytest.mark.parametrize("text", ["", f"# {SECRET}", f"# ours\n#{SECRET}", f"{SECRET}\n{SECRET}"])
def test_namespace_file_without_exactly_one_secret_is_refused(tmp_path, text):
    (path := tmp_path / "secret").write_text(text)
    with pytest.raises(InvalidValue, match="expected one secret") as refused:
        read_secret(str(path))
    assert SECRET not in str(refused.value)


@pytest.mark.parametrize("token", ["abc\n", "\ufeffabc\r\n"])
def test_token_from_a_file_is_trimmed(monkeypatch, token):
    assert load_credentials(token=token) == (["abc"], ())
    monkeypatch.setenv("EDGECACHE_TOKEN", token)
    assert load_credentials() == (["abc"], ())
