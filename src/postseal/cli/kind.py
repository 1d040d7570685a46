"""`postseal kind infer`, which runs its operation's code without a database."""

from postseal.cli.output import echo
from postseal.cli.parsing import Parameter, command
from postseal.errors import AdminError, Reason
from postseal.registry.kinds import DEFAULT_KIND, Examples, format_schema
from postseal.wire.envelope import parse_object
from postseal.wire.payload import CUSTOM_KIND


@command(
    "kind infer",
    Parameter("examples", "The data of one or more events.", metavar="JSON", nargs="+"),
    Parameter(
        "--kind",
        f"The kind's name, unless the data has one. Default: {DEFAULT_KIND}.",
        metavar="NAME",
        default=DEFAULT_KIND,
    ),
)
def infer(*, examples: list[str], kind: str) -> None:
    """Print a schema for example data. Edit it, and pass it to `kind put`."""
    if not CUSTOM_KIND.fullmatch(kind):
        raise AdminError(Reason.REQUEST_INVALID, "--kind needs a lower-case name with a dot, such as acme.reading")
    try:
        request = Examples([parse_object(each) for each in examples], kind)
    except ValueError, RecursionError:
        problem = 'expected a JSON object without repeated members, such as {"celsius": 21.5}'
        raise AdminError(Reason.REQUEST_INVALID, problem) from None
    for line in format_schema({"schema": request.infer()}):
        echo(line)
