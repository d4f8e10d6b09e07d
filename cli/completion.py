"""`edgecache completion`: generates a shell completion script from the argument parser."""

from __future__ import annotations

import argparse
from collections.abc import Iterator

# The shell falls back to completing file names if nothing matches.
_SCRIPT = """\
_edgecache() {{
    local word=${{COMP_WORDS[COMP_CWORD]}} command= each words
    for each in "${{COMP_WORDS[@]:1:COMP_CWORD-1}}"; do
        case "$command $each" in
            {commands}) command="$command $each" ;;
        esac
    done
    case "$command" in
{cases}
    esac
    COMPREPLY=($(compgen -W "$words" -- "$word"))
    [[ -n $word || $words != -* ]] || COMPREPLY=()
}}
complete -o default -F _edgecache edgecache
"""


def generate_script(parser: argparse.ArgumentParser) -> str:
    """Return a bash completion script for `parser`. It also works in zsh after `bashcompinit`."""
    words = dict(_iter_completions(parser, ""))
    cases = (f'        "{command}") words="{" ".join(each)}" ;;' for command, each in words.items())
    return _SCRIPT.format(commands="|".join(f'"{command}"' for command in words if command), cases="\n".join(cases))


def _iter_completions(parser: argparse.ArgumentParser, command: str) -> Iterator[tuple[str, list[str]]]:
    """Yield `command` and each nested subcommand with its completions: subcommands first, then options."""
    options = [option for action in parser._actions for option in action.option_strings]  # noqa: SLF001
    groups = [action.choices for action in parser._actions if isinstance(action, argparse._SubParsersAction)]  # noqa: SLF001
    yield command, [*(name for commands in groups for name in commands), *options]
    for commands in groups:
        for name, subparser in commands.items():
            yield from _iter_completions(subparser, f"{command} {name}")
