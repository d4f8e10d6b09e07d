"""A suggested command can be pasted into a shell."""

import pytest
from edgecache.protocol.commands import format_command


@pytest.mark.parametrize(("version", "pasted"), [("local~0a", "local~0a"), ("~root", "'~root'"), ("$a~0", "'$a~0'")])
def test_only_what_a_shell_would_expand_is_quoted(version, pasted):
    assert format_command("clear", "a;b", "--version", version) == f"edgecache clear --encoder 'a;b' --version {pasted}"
