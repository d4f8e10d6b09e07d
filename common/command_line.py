"""Argument parsing and standard stream setup shared by all commands."""

from __future__ import annotations

import argparse
import functools
import io
import os
import sys
from collections.abc import Iterable, Iterator
from typing import Any, NoReturn

USAGE_ERROR = 2


class OneLineParser(argparse.ArgumentParser):
    """An argument parser that reports errors in one line, without the usage text.

    Repeating an option that takes several values accumulates them, as in `--policy lru --policy arc`. For other options
    the last value wins, so a script's defaults can be overridden by appending an option.
    """

    def __init__(self, *, given: dict[str, object] | None = None, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        # Shared with subparsers, because an option may appear both before and after the subcommand.
        self.given = {} if given is None else given
        for action in (None, "store"):
            self.register("action", action, _StoreAction)

    def parse_args(self, *args: Any, **kwargs: Any) -> Any:
        """Reset the accumulated values and parse the arguments. Only the top-level parser receives this call."""
        self.given.clear()
        return super().parse_args(*args, **kwargs)

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        """Parse the arguments, treating the subcommands `help` and `version` as `--help` and `--version`."""
        args = sys.argv[1:] if args is None else args
        if self._subparsers is not None and args[:1] in (["help"], ["version"]):
            args = [*args[1:], f"--{args[0]}"]
        return super().parse_known_args(args, namespace)

    def add_subparsers(self, **kwargs: Any) -> Any:
        """Add subcommands and a top-level `--version`. After a subcommand, `--version` may refer to an encoder."""
        self.add_version()
        factory: Any = functools.partial(type(self), given=self.given)
        return super().add_subparsers(parser_class=factory, **kwargs)

    def add_version(self) -> None:
        """Add a `--version` option that prints the package version and exits."""
        self.add_argument("--version", action=_VersionAction, help="print the version of edgecache and exit")

    def _check_value(self, action: argparse.Action, value: Any) -> None:
        """Raise `ArgumentError`, suggesting the closest match, if `value` is not one of the action's choices."""
        if action.choices is not None and value not in action.choices:
            choices = [str(choice) for choice in action.choices]
            message = f"{value!r} is not one of {', '.join(choices)}{suggest_closest(value, choices)}"
            raise argparse.ArgumentError(action, message)

    def error(self, message: str) -> NoReturn:
        """Print `message`, or the help if the subcommand is missing, and exit with status 2."""
        if message.endswith("required: COMMAND"):
            self.print_help(sys.stderr)
            self.exit(USAGE_ERROR)
        if message.startswith("unrecognized arguments: "):
            words = (word.partition("=")[0] for word in message.split(" ") if word.startswith("-"))
            unknown = next(words, "")
            message += suggest_closest(unknown, _iter_options(self)) if unknown.isprintable() else ""
        sanitized = "".join(char if char.isprintable() else ascii(char)[1:-1] for char in message)
        self.exit(USAGE_ERROR, f"{self.prog}: {sanitized} (see {self.prog} --help)\n")


def suggest_closest(word: object, choices: Iterable[str]) -> str:
    """Return `; did you mean X?` for the choice closest to `word`, or "" if none is close."""
    import difflib  # Deferred because only error messages need it.

    # Compare without the dashes, which would make --port look like --convert.
    by_name, word = {choice.lstrip("-"): choice for choice in choices}, str(word).lower().lstrip("-")
    matches = [name for name in by_name if word and name.startswith(word)]
    matches = matches or difflib.get_close_matches(word, by_name, n=1)
    return f"; did you mean {by_name[matches[0]]}?" if matches else ""


def _iter_options(parser: argparse.ArgumentParser) -> Iterator[str]:
    """Yield the option strings of `parser` and of all its subcommands."""
    for action in parser._actions:
        yield from action.option_strings
        if isinstance(action, argparse._SubParsersAction):
            for command in action.choices.values():
                yield from _iter_options(command)


class _StoreAction(argparse.Action):
    """Stores an option's value. Lists from repeated options are merged without duplicates."""

    def __call__(self, parser: argparse.ArgumentParser, namespace: argparse.Namespace, value: Any, *_: Any) -> None:
        assert isinstance(parser, OneLineParser)
        if self.dest in parser.given:
            previous = parser.given[self.dest]
            if isinstance(previous, list):
                value = [*previous, *(item for item in value if item not in previous)]
        parser.given[self.dest] = value
        setattr(namespace, self.dest, value)


class _VersionAction(argparse.Action):
    """Prints the package version and exits."""

    def __init__(self, option_strings: list[str], dest: str, help: str) -> None:
        super().__init__(option_strings, argparse.SUPPRESS, nargs=0, help=help)

    def __call__(self, parser: argparse.ArgumentParser, *_: Any) -> NoReturn:
        from importlib import metadata  # Deferred to keep startup fast.

        print("edgecache", metadata.version("edgecache"))
        parser.exit()


def prepare_streams() -> None:
    """Make the standard streams usable, whatever state the parent process left them in.

    A closed stream is reopened on /dev/null. Otherwise the next file or socket would take its descriptor and receive
    everything that is printed. Standard output escapes characters that its encoding cannot represent.
    """
    for descriptor in (0, 1, 2):
        try:
            os.fstat(descriptor)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # Takes the lowest free descriptor, which is this one.
    if sys.stdout is None:
        sys.stdout = open(1, "w", encoding="utf-8", closefd=False)  # noqa: SIM115
    if sys.stderr is None:
        sys.stderr = open(2, "w", encoding="utf-8", errors="backslashreplace", closefd=False)  # noqa: SIM115
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")


def discard_stdout() -> None:
    """Redirect standard output to /dev/null after a failed write, so that the flush at exit does not fail too."""
    devnull = os.open(os.devnull, os.O_WRONLY)
    os.dup2(devnull, 1)
    os.close(devnull)
