"""How the words of a command become its arguments."""

import pytest

from postseal.cli.parsing import Between, Parameter, Parser, command, flag
from postseal.cli.program import NOUNS, VERBS, load_commands
from ran import Cli

KEYID = "-h" + "a" * 41


def parser() -> Parser:
    return command(
        "example",
        Parameter("names", "Names.", nargs="*"),
        Parameter("--reason --why", "A reason."),
        Parameter("--project", "Projects.", action="append"),
        Parameter("--limit", "A limit.", type=Between(1, 10)),
        flag("--on", "Switch on.", default=None),
        Parameter("--off", "Switch off.", dest="on", action="store_false", default=None),
    )(print).build_parser()


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("a --on b --limit 10 c", {"names": ["a", "b", "c"], "on": True, "limit": 10}),
        ("--off --off", {"on": False}),
        ("--project a --project=b=c", {"project": ["a", "b=c"]}),
        ("--reason -x", {"reason": "-x"}),
        ("--reason --", {"reason": "--"}),
        ("--reason=--on", {"reason": "--on"}),
        (f"a {KEYID} - @file", {"names": ["a", KEYID, "-", "@file"]}),
        ("a -- --on -- -b", {"names": ["a", "--on", "--", "-b"]}),
    ],
)
def test_options_and_arguments_mix_and_may_start_with_a_hyphen(line: str, expected: dict[str, object]):
    parsed = vars(parser().parse_args(line.split()))
    assert {name: value for name, value in parsed.items() if value not in (None, [])} == expected


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ("--reason a --why b", "--why takes only one value"),
        ("--reason", "--reason needs a value"),
        ("--reason --limit=1", "--reason needs a value"),
        ("--on --off", "Use --on or --off, not both"),
        ("--on=no", "ignored explicit argument"),
        ("--reas a", "unknown option '--reas'. Did you mean --reason?"),
        ("--pasword=secret", "unknown option '--pasword'."),
        *((f"--limit={text}", "must be a number from 1 to 10") for text in ("1.0", "1_0", "11", "", "٣", "9" * 5000)),
    ],
    ids=lambda text: text[:20],
)
def test_an_ambiguous_command_is_refused(line: str, problem: str, capsys: pytest.CaptureFixture[str]):
    with pytest.raises(SystemExit, match="2"):
        parser().parse_args(line.split())
    assert problem in capsys.readouterr().err


@pytest.mark.parametrize("first", VERBS | NOUNS)
def test_each_command_has_help(first: str):
    commands = load_commands(first).values()
    assert commands
    for each in commands:
        assert each.summary in " ".join(each.build_parser().format_help().split())


def test_help_keeps_paragraphs_and_shows_ranges(cli: Cli):
    assert "\n\ncredential revoke TENANT --all: " in cli("credential", "revoke", "--help").text
    assert "Range: 1 to 64." in cli("serve", "--help").text


def test_an_option_before_the_command_is_explained_without_its_value(cli: Cli):
    assert "Name a command before --config.\n" in cli("--config=secret", "hold", "list").err


def test_a_mistyped_command_gets_a_suggestion(cli: Cli):
    assert "Did you mean tenant?" in cli("tenants", "list").err
    assert "Did you mean status?" in cli("device", "stats").err
