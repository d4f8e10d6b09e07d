"""Argument parsing and standard stream setup shared by all commands."""

from __future__ import annotations

import argparse
import functools
import io
import os
import sys
import textwrap
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NoReturn

from .columns import line_width, wrap_for
from .escaping import echo
from .version import VERSION

USAGE_ERROR = 2
# These belong to no task, so the help lists them last unless they are in a group.
_GENERAL_OPTIONS = ("-h", "--help-all", "--version", "--json", "--quiet", "--jobs")


class OneLineParser(argparse.ArgumentParser):
    """An argument parser that reports errors in one line, without the usage text.

    Repeating an option that takes several values accumulates them, as in `--policy lru --policy arc`. For other options
    the last value wins, so a script's defaults can be overridden by appending an option.
    """

    def __init__(self, *, given: dict[str, object] | None = None, examples: Sequence[str] = (), **kwargs: Any) -> None:
        super().__init__(**{"formatter_class": _HelpFormatter, **kwargs})
        self.examples = examples
        self.never_abbreviations: Sequence[str] = ()
        self.command_groups: Mapping[str, Sequence[str]] = {}
        """The subcommands by task, in the order of the help."""
        self.other_programs: Mapping[str, str] = {}
        """The program that a user means by each of these words, which are not subcommands."""
        self.folded: Sequence[str] = ()
        """The options and subcommands that `--help` only names. See `fold`."""
        self.short_epilog: str | None = None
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
        namespace, unknown = super().parse_known_args(args, namespace)
        if unknown:  # Reported here, so that the hint comes from the options of this subcommand.
            option = next((word.partition("=")[0] for word in unknown if word.startswith("-")), "")
            self.error(f"unrecognized arguments: {' '.join(unknown)}{self._suggest_option(option)}")
        return namespace, unknown

    def _suggest_option(self, option: str) -> str:
        if option in _iter_options(self):
            return "" if option in self._option_string_actions else f"; put {option} after the command"
        if not option.isprintable() or option in self.never_abbreviations:
            return ""
        return suggest_closest(option, self._option_string_actions)

    def _get_option_tuples(self, option_string: str) -> Any:
        """Return the options that `option_string` may abbreviate."""
        if option_string.partition("=")[0] in self.never_abbreviations:
            return []
        matches = super()._get_option_tuples(option_string)
        return [match for match in matches if match[1] != "--help-all"]  # Otherwise --hel would be ambiguous.

    def fold(self, names: Sequence[str], short_epilog: str | None = None) -> None:
        """Make `--help` only name these options or subcommands, and add `--help-all`, which explains them.

        `--help` shows `short_epilog` in place of the epilog, if there is one.
        """
        self.folded = names
        self.short_epilog = short_epilog
        self.add_argument("--help-all", action=_HelpAllAction, help="show the complete help and exit")

    def format_help(self, *, is_complete: bool = False) -> str:
        """Return the help, followed by the examples. They are not wrapped, so that they can be copied."""
        folded = () if is_complete else self.folded
        formatter = self._get_formatter()
        formatter._prog = f"{self.prog} [OPTIONS]"  # noqa: SLF001
        required = [action for action in self._actions if action.required or not action.option_strings]
        formatter.add_usage(None, required, [])
        formatter.add_text(self.description)
        for title, actions in self._list_sections():
            formatter.start_section(title)
            formatter.add_arguments([action for action in actions if _name_action(action) not in folded])
            formatter.end_section()
        formatter.add_text(self.short_epilog if folded and self.short_epilog else self.epilog)
        text = formatter.format_help()
        if self.examples:
            text += "\nExamples:\n" + "".join(f"  {example}\n" for example in self.examples)
        if folded:
            names = textwrap.wrap(", ".join(folded), line_width() - 2, break_on_hyphens=False)
            text += "\n--help-all also explains:\n" + "".join(f"  {line}\n" for line in names)
        return text

    def _list_sections(self) -> list[tuple[str | None, list[argparse.Action]]]:
        """Return the title and entries of each section of the help: commands, then options, with general ones last."""
        general = [action for action in self._optionals._group_actions if action.option_strings[0] in _GENERAL_OPTIONS]  # noqa: SLF001
        commands: dict[str, argparse.Action] = {}
        option_sections = []
        for group in self._action_groups:
            actions = []
            for action in group._group_actions:  # noqa: SLF001
                if isinstance(action, argparse._SubParsersAction):  # noqa: SLF001
                    commands = {command.dest: command for command in action._choices_actions}  # noqa: SLF001
                elif action not in general:
                    actions.append(action)
            option_sections.append((group.title, actions))
        by_task = [(title, [commands.pop(name) for name in names]) for title, names in self.command_groups.items()]
        return [*by_task, ("commands", list(commands.values())), *option_sections, ("general", general)]

    def add_subparsers(self, **kwargs: Any) -> Any:
        """Add subcommands and a top-level `--version`. After a subcommand, `--version` may refer to an encoder."""
        self.add_version()
        factory: Any = functools.partial(type(self), given=self.given)
        return super().add_subparsers(parser_class=factory, **{"title": "commands", **kwargs})

    def add_version(self) -> None:
        """Add a `--version` option that prints the package version and exits."""
        self.add_argument("--version", action=_VersionAction, help="print the version of edgecache and exit")

    def _check_value(self, action: argparse.Action, value: Any) -> None:
        """Raise `ArgumentError`, suggesting the closest match, if `value` is not one of the action's choices."""
        if action.choices is not None and value not in action.choices:
            if isinstance(action, argparse._SubParsersAction) and value in self.other_programs:  # noqa: SLF001
                program = self.other_programs[value]
                self.exit(USAGE_ERROR, f"{self.prog}: {value} is a separate program; run: {program} --help\n")
            choices = [str(choice) for choice in action.choices]
            message = f"{value!r} is not one of {', '.join(choices)}{suggest_closest(value, choices)}"
            raise argparse.ArgumentError(action, message)

    def error(self, message: str) -> NoReturn:
        """Print `message`, or the help if the subcommand is missing, and exit with status 2."""
        if message.endswith("required: COMMAND"):
            self.print_help(sys.stderr)
            self.exit(USAGE_ERROR)
        sanitized = "".join(char if char.isprintable() else ascii(char)[1:-1] for char in message)
        self.exit(USAGE_ERROR, wrap_for(sys.stderr, f"{self.prog}: {sanitized} (see {self.prog} --help)") + "\n")


if TYPE_CHECKING:
    Commands = argparse._SubParsersAction[OneLineParser]  # noqa: SLF001


def add_command(commands: Commands, name: str, summary: str, *examples: str) -> OneLineParser:
    """Add a subcommand. Each of the `examples` holds the arguments that follow its name."""
    command = commands.add_parser(name, help=summary, description=f"{summary[0].upper()}{summary[1:]}.")
    command.examples = [f"{command.prog} {arguments}".rstrip() for arguments in examples]
    return command


def suggest_closest(word: object, choices: Iterable[str]) -> str:
    """Return `; did you mean X?` for the choice closest to `word`, or "" if none is close."""
    import difflib  # Deferred because only error messages need it.

    # Compare without the dashes, which would make --port look like --convert.
    by_name = {choice.lstrip("-"): choice for choice in choices if choice != word}
    word = str(word).lower().lstrip("-")
    matches = [name for name in by_name if word and name.startswith(word)]
    matches = matches or difflib.get_close_matches(word, by_name, n=1)
    return f"; did you mean {by_name[matches[0]]}?" if matches else ""


def _name_action(action: argparse.Action) -> str:
    """Return an option's long name, or the name of a subcommand."""
    return action.option_strings[-1] if action.option_strings else action.dest


def _iter_options(parser: argparse.ArgumentParser) -> Iterator[str]:
    """Yield the option strings of `parser` and of all its subcommands."""
    for action in parser._actions:  # noqa: SLF001
        yield from action.option_strings
        if isinstance(action, argparse._SubParsersAction):  # noqa: SLF001
            for command in action.choices.values():
                yield from _iter_options(command)


class _HelpFormatter(argparse.HelpFormatter):
    """Wraps each paragraph separately and leaves those with indented lines as they are."""

    def __init__(self, prog: str) -> None:
        super().__init__(prog, width=line_width())

    def _split_lines(self, text: str, width: int) -> list[str]:
        return textwrap.wrap(text, width, break_on_hyphens=False)  # Names such as --cluster-key stay whole.

    def _fill_text(self, text: str, width: int, indent: str) -> str:
        fill = super()._fill_text
        return "\n\n".join(part if "\n  " in part else fill(part, width, indent) for part in text.split("\n\n"))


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


class _HelpAllAction(argparse.Action):
    """Prints the help with nothing folded, and exits."""

    def __init__(self, option_strings: list[str], dest: str, help: str) -> None:
        super().__init__(option_strings, argparse.SUPPRESS, nargs=0, help=help)

    def __call__(self, parser: argparse.ArgumentParser, *_: Any) -> NoReturn:
        assert isinstance(parser, OneLineParser)
        parser._print_message(parser.format_help(is_complete=True), sys.stdout)  # noqa: SLF001
        parser.exit()


class _VersionAction(argparse.Action):
    """Prints the package version and exits."""

    def __init__(self, option_strings: list[str], dest: str, help: str) -> None:
        super().__init__(option_strings, argparse.SUPPRESS, nargs=0, help=help)

    def __call__(self, parser: argparse.ArgumentParser, *_: Any) -> NoReturn:
        echo(f"edgecache {VERSION}")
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
    if sys.platform == "win32" and not os.environ.get("PYTHONIOENCODING"):  # A pipe would get a legacy code page.
        for stream in (sys.stdout, sys.stderr):
            if isinstance(stream, io.TextIOWrapper):
                stream.reconfigure(encoding="utf-8", errors="backslashreplace")


def flush_or_discard_stdout() -> None:
    """Flush standard output. If that fails, discard the output, so that the error is not reported again at exit."""
    try:
        sys.stdout.flush()
    except OSError:
        discard_stdout()


def discard_stdout() -> None:
    """Redirect standard output to /dev/null after a failed write, so that the flush at exit does not fail too."""
    devnull = os.open(os.devnull, os.O_WRONLY)
    os.dup2(devnull, 1)
    os.close(devnull)
