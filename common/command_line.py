"""What every command line needs: usable standard streams, one manner of options, and wrong usage told in one line."""

from __future__ import annotations

import argparse
import functools
import io
import os
import sys
from collections.abc import Iterable, Iterator
from typing import Any, NoReturn

WRONG_USAGE = 2


class OneLineParser(argparse.ArgumentParser):
    """Reports an error in one line, where argparse prints a page of usage first.

    The values of a repeated option are collected where it takes several, as in `--policy lru --policy arc`. Of any
    other one the last value counts, so that a script can add an option that overrides its defaults.
    """

    def __init__(self, *, given: dict[str, object] | None = None, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self.given = {} if given is None else given  # an option may stand before a command and behind it: one for both
        for action in (None, "store"):
            self.register("action", action, _Store)

    def parse_args(self, *args: Any, **kwargs: Any) -> Any:
        """As argparse has it; argparse calls it of the outermost parser alone."""
        self.given.clear()
        return super().parse_args(*args, **kwargs)

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        """As argparse has it, and where there are commands, `help` and `version` are two, as of git and docker."""
        args = sys.argv[1:] if args is None else args
        if self._subparsers is not None and args[:1] in (["help"], ["version"]):
            args = [*args[1:], f"--{args[0]}"]
        return super().parse_known_args(args, namespace)

    def add_subparsers(self, **kwargs: Any) -> Any:
        """As argparse has it, and `--version` beside the commands: behind one it may mean an encoder's."""
        self.add_version()
        made: Any = functools.partial(type(self), given=self.given)
        return super().add_subparsers(parser_class=made, **kwargs)

    def add_version(self) -> None:
        """Take `--version`."""
        self.add_argument("--version", action=_Version, help="print the version of edgecache, and end")

    def _check_value(self, action: argparse.Action, value: Any) -> None:
        if action.choices is not None and value not in action.choices:
            choices = [str(choice) for choice in action.choices]
            wrong = f"{value!r} is not one of {', '.join(choices)}{nearest(value, choices)}"
            raise argparse.ArgumentError(action, wrong)

    def error(self, message: str) -> NoReturn:
        """Print what is wrong with the arguments, or how to begin if there are none; SystemExit(2)."""
        if message.endswith("required: COMMAND"):
            self.print_help(sys.stderr)
            self.exit(WRONG_USAGE)
        if message.startswith("unrecognized arguments: "):
            words = (word.partition("=")[0] for word in message.split(" ") if word.startswith("-"))
            wrong = next(words, "")
            message += nearest(wrong, _options_of(self)) if wrong.isprintable() else ""
        shown = "".join(letter if letter.isprintable() else ascii(letter)[1:-1] for letter in message)
        self.exit(WRONG_USAGE, f"{self.prog}: {shown} (see {self.prog} --help)\n")


def nearest(word: object, choices: Iterable[str]) -> str:
    """The end of a message about a `word` that is none of `choices`: the one that was probably meant, if any."""
    import difflib  # only for a message

    # Without their dashes, which would make --port look like --convert.
    named, word = {choice.lstrip("-"): choice for choice in choices}, str(word).lower().lstrip("-")
    near = [name for name in named if word and name.startswith(word)]
    near = near or difflib.get_close_matches(word, named, n=1)
    return f"; did you mean {named[near[0]]}?" if near else ""


def _options_of(parser: argparse.ArgumentParser) -> Iterator[str]:
    for action in parser._actions:
        yield from action.option_strings
        if isinstance(action, argparse._SubParsersAction):
            for command in action.choices.values():
                yield from _options_of(command)


class _Store(argparse.Action):
    def __call__(self, parser: argparse.ArgumentParser, namespace: argparse.Namespace, value: Any, *_: Any) -> None:
        assert isinstance(parser, OneLineParser)
        if self.dest in parser.given:
            former = parser.given[self.dest]
            if isinstance(former, list):
                value = [*former, *(each for each in value if each not in former)]
        parser.given[self.dest] = value
        setattr(namespace, self.dest, value)


class _Version(argparse.Action):
    def __init__(self, option_strings: list[str], dest: str, help: str) -> None:
        super().__init__(option_strings, argparse.SUPPRESS, nargs=0, help=help)

    def __call__(self, parser: argparse.ArgumentParser, *_: Any) -> NoReturn:
        from importlib import metadata  # not for every command

        print("edgecache", metadata.version("edgecache"))
        parser.exit()


def prepare_streams() -> None:
    """Make standard input, output and error usable, whatever state the parent process left them in.

    A closed one is opened on /dev/null: else the next file or socket would get its number, and every print with it.
    Standard output spells out letters that its encoding lacks.
    """
    for descriptor in (0, 1, 2):
        try:
            os.fstat(descriptor)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # takes the lowest free number: this one
    if sys.stdout is None:
        sys.stdout = open(1, "w", encoding="utf-8", closefd=False)  # noqa: SIM115
    if sys.stderr is None:
        sys.stderr = open(2, "w", encoding="utf-8", errors="backslashreplace", closefd=False)  # noqa: SIM115
    if isinstance(sys.stdout, io.TextIOWrapper):
        # A name in other letters on an ASCII terminal or pipe is spelled out, and raises nothing.
        sys.stdout.reconfigure(errors="backslashreplace")


def let_go_of_stdout() -> None:
    """After a failed write to standard output: drop what is still buffered, so that the exit does not fail again."""
    nowhere = os.open(os.devnull, os.O_WRONLY)
    os.dup2(nowhere, 1)
    os.close(nowhere)
