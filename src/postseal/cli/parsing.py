"""Declares commands and parses their arguments. Devices use this module, so it needs no extras."""

import re
import sys
from argparse import PARSER, Action, ArgumentParser, ArgumentTypeError, HelpFormatter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from inspect import getdoc
from pathlib import Path
from typing import Any, NoReturn

HYPHENATED_KEYID = re.compile("-[A-Za-z0-9_-]{42}")  # This word is an argument, because no option is that long.
MAX_SHOWN_LIMIT = 1_000_000  # The help omits a range that only keeps a number from overflowing.


class UsageError(Exception):
    """The arguments of a command do not fit together. The program prints the usage and exits with 2."""


@dataclass(frozen=True, slots=True)
class Between:
    """The type of a parameter that takes a whole number from `low` to `high`."""

    low: int
    high: int

    def __call__(self, text: str) -> int:
        """Return the number. Raises ArgumentTypeError."""
        if not (re.fullmatch("-?[0-9]{1,19}", text) and self.low <= int(text) <= self.high):
            raise ArgumentTypeError(f"must be a number from {self.low} to {self.high}")
        return int(text)


class Parameter:
    """An argument or an option. `attributes` are those of `ArgumentParser.add_argument`."""

    def __init__(self, names: str, description: str, **attributes: Any) -> None:
        self.names = names.split()
        if isinstance(limits := attributes.get("type"), Between) and limits.high <= MAX_SHOWN_LIMIT:
            description += f" Range: {limits.low} to {limits.high}."
        self.attributes: dict[str, Any] = attributes | {"help": description.replace("%", "%%")}
        if not names.startswith("-"):
            self.attributes.setdefault("metavar", names.upper())


def flag(name: str, description: str, **attributes: Any) -> Parameter:
    """Declare an option without a value."""
    return Parameter(name, description, action="store_true", **attributes)


JSON = flag("--json", "Print JSON.", dest="as_json")


@dataclass(frozen=True, slots=True)
class Command:
    """A server command, such as `hold place`. Its function gets each parameter as a keyword argument."""

    name: str
    description: str
    parameters: Iterable[Parameter]
    function: Callable[..., None]

    @property
    def summary(self) -> str:
        """The first sentence of the description."""
        return re.split(r"(?<=\.)\s", self.description)[0]

    def build_parser(self) -> Parser:
        """Return a parser for the words that follow the command's name."""
        parser = Parser(f"postseal {self.name}", description=self.description)
        for parameter in self.parameters:
            parser.add_argument(*parameter.names, **parameter.attributes)
        return parser


def command(name: str, *parameters: Parameter) -> Callable[[Callable[..., None]], Command]:
    """Turn a function into a command. Its docstring is the command's help."""
    return lambda function: Command(name, getdoc(function) or "", parameters, function)


class _Formatter(HelpFormatter):
    """Keeps the paragraphs of a description apart."""

    def _fill_text(self, text: str, width: int, indent: str) -> str:
        fill = super()._fill_text
        return "\n\n".join(fill(paragraph, width, indent) for paragraph in text.split("\n\n"))


class Parser(ArgumentParser):
    """Parses more strictly than argparse, and accepts values that start with a hyphen.

    argparse would keep only the last value of a repeated option, and accept abbreviations.
    """

    def __init__(self, prog: str, **attributes: Any) -> None:
        attributes.update(allow_abbrev=False, color=False, formatter_class=partial(_Formatter, max_help_position=30))
        self._repeatable = set[str]()
        super().__init__(prog, **attributes)

    def add_argument(self, *names: str, **attributes: Any) -> Action:
        """Add an argument or an option. Only an option with the action `append` may be repeated."""
        if attributes.get("action") == "append":
            self._repeatable.update(names)
        return super().add_argument(*names, **attributes)

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride] - the stubs have overloads
        """Parse `args`, or exit after the help or an error."""
        if any(action.nargs == PARSER for action in self._actions):  # The subcommand's parser checks the words.
            return super().parse_known_args(args, namespace)
        namespace, extra = super().parse_known_args(self._normalise(args), namespace)
        if all(action.option_strings for action in self._actions):
            extra = extra[1:]  # A parser without arguments also leaves the `--` that `_normalise` has added.
        return namespace, extra

    def _normalise(self, words: Iterable[str]) -> list[str]:
        """Rewrite the words as `--option=value … -- argument …`, in which argparse cannot mistake a value."""
        actions = {name: action for action in self._actions for name in action.option_strings}
        options, arguments, given, remaining = list[str](), list[str](), dict[str, str](), iter(words)
        for word in remaining:
            name, equals, value = word.partition("=")
            if word == "--":
                arguments += remaining
            elif word == "-" or not word.startswith("-") or HYPHENATED_KEYID.fullmatch(word):
                arguments.append(word)
            elif name not in actions:
                self.refuse_unknown("option", name, actions)  # The value may be a secret.
            elif (action := actions[name]).nargs == 0:
                if given.setdefault(action.dest, name) != name:
                    self.error(f"Use {given[action.dest]} or {name}, not both.")
                options.append(word)
            else:
                value = value if equals else next(remaining, None)
                if value is None or (not equals and value.partition("=")[0] in actions):
                    self.error(f"{name} needs a value. Check for an unset shell variable.")
                if action.dest in given and name not in self._repeatable:
                    self.error(f"{name} takes only one value here. Give it once, or run one command for each value.")
                given[action.dest] = name
                options.append(f"{name}={value}")
        return [*options, "--", *arguments] if arguments else options

    def refuse_unknown(self, what: str, word: str, known: Iterable[str]) -> NoReturn:
        """Exit with a usage error that suggests the most similar of the `known` words."""
        from difflib import get_close_matches  # noqa: PLC0415 - correct commands start faster without it

        similar = get_close_matches(word, known, n=1)
        self.error(f"unknown {what} {word!r}." + (f" Did you mean {similar[0]}?" if similar else ""))

    def error(self, message: str) -> NoReturn:
        """Print the usage and `message`, and exit with 2."""
        super().error(f"{message}\nRun `{self.prog} --help` for details.")

    def print_help(self, file: Any = None) -> None:
        """Print the help. Unlike argparse, raise write errors."""
        if file := file or sys.stdout:
            file.write(self.format_help())
            file.flush()


def parse_text(text: str) -> str:
    """Refuse the empty value of an unset shell variable. As a host, it would mean every address."""
    if not text:
        raise ArgumentTypeError("The value is empty. Check the shell variable that supplies it.")
    return text


def parse_location(text: str) -> str:
    """Like `parse_text`, but also refuse `-`. A pipeline would store the command's report in place of its files."""
    if text == "-":
        raise ArgumentTypeError("Name a folder, not a stream.")
    return parse_text(text)


def parse_folder(text: str) -> Path:
    """Like `parse_location`. An empty path would mean the working directory."""
    if "://" in text:
        raise ArgumentTypeError("Name a local folder, not a URL.")
    return Path(parse_location(text))
