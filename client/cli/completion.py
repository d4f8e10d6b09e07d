"""`edgecache completion`: what a shell needs to complete commands and options, made from the parser itself."""

from __future__ import annotations

import argparse
from collections.abc import Iterator

# Names of files are completed where this finds nothing.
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


def script(parser: argparse.ArgumentParser) -> str:
    """The script for bash, which zsh reads too, after `bashcompinit`."""
    words = dict(_words(parser, ""))
    cases = (f'        "{command}") words="{" ".join(each)}" ;;' for command, each in words.items())
    return _SCRIPT.format(commands="|".join(f'"{command}"' for command in words if command), cases="\n".join(cases))


def _words(parser: argparse.ArgumentParser, command: str) -> Iterator[tuple[str, list[str]]]:
    """What may follow each command: further commands before options."""
    options = [option for action in parser._actions for option in action.option_strings]
    inner = [action.choices for action in parser._actions if isinstance(action, argparse._SubParsersAction)]
    yield command, [*(name for commands in inner for name in commands), *options]
    for commands in inner:
        for name, each in commands.items():
            yield from _words(each, f"{command} {name}")
