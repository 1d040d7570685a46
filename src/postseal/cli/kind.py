"""`postseal kind infer`, which needs no database. The other `kind` commands are operations."""

import json
from typing import Annotated, Any

import msgspec
from typer import Argument, Option, Typer

from postseal.cli.output import echo, one_line_errors
from postseal.errors import AdminError, Reason
from postseal.registry.kind_schemas import SchemaError, infer_schema

app = Typer()


@app.command()
@one_line_errors()
def infer(
    examples: Annotated[list[str], Argument(metavar="JSON...", help="The data of one or more events.")],
    kind: Annotated[str, Option(metavar="NAME", help="The kind's name, unless the data has one.")] = "app.event",
) -> None:
    """Print a schema for example data. Edit it, and pass it to `kind put`."""
    try:
        schema = infer_schema([{"kind": kind} | msgspec.json.decode(each, type=dict[str, Any]) for each in examples])
    except (ValueError, RecursionError):
        raise AdminError(Reason.REQUEST_INVALID, 'expected a JSON object, such as {"celsius": 21.5}') from None
    except SchemaError as error:
        raise AdminError(Reason.REQUEST_INVALID, f"no schema accepts this data, at {error}") from None
    for line in json.dumps(schema, indent=2).splitlines():
        echo(line)
