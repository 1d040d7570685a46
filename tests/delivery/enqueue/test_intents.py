"""An application can insert intents in its own transactions, with any driver, and can do nothing else."""

import asyncio
import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import astuple, replace
from datetime import UTC, datetime, timedelta, timezone
from functools import partial, reduce
from types import MappingProxyType
from typing import Any

import asyncpg
import psycopg
import pytest
import sqlalchemy
from psycopg import errors
from psycopg.adapt import Dumper
from psycopg.types.string import StrDumper
from sqlalchemy.ext.asyncio import create_async_engine

from applications import Application, new_application, new_intent
from fleet import as_owner
from outgoing import Destination, decision, new_destination, new_tenant
from postseal.consumer import Commands
from postseal.database.access import Access
from postseal.intents import Intent, intent

EXPIRES_AT = datetime(2090, 1, 2, 3, 4, 5, 678_000, tzinfo=timezone(timedelta(hours=5, minutes=30)))


@pytest.fixture(scope="module")
def its_destination(shared_access: Access) -> Destination:
    new_tenant(shared_access, "acme", "zeus")
    new_tenant(shared_access, "beta")
    return new_destination(shared_access)


@pytest.fixture(scope="module")
def its_login(shared_access: Access, its_destination: Destination) -> Iterator[Application]:
    with new_application(shared_access) as application:
        application.allow()
        yield application


@pytest.fixture
def application(its_login: Application) -> Iterator[Application]:
    yield its_login
    with as_owner(its_login.access) as owner:
        owner.execute("DELETE FROM intents")


STORED = """
SELECT tenant, project, destination, data, idempotency_key, attempt_limit, expires_at, delivery, login, tries, code
FROM intents
"""


def stored(application: Application) -> list[tuple[Any, ...]]:
    with as_owner(application.access) as owner:
        return owner.execute(STORED).fetchall()


def row_of(one: Intent, login: str) -> tuple[Any, ...]:
    return (*astuple(one), login, 0, None)


HIDDEN = ["psycopg", "psycopg_pool", "starlette", "structlog", "prometheus_client", "nacl", "msgspec", "rich"]
FULL = {"attempt_limit": 3, "expires_at": EXPIRES_AT, "data": decision() | {"text": 'ünïcode \\ " % $1 :name'}}


@pytest.mark.parametrize("members", [{}, FULL], ids=["least", "most"])
def test_insert_with_psycopg(application: Application, members: dict[str, Any]) -> None:
    one = new_intent(**members)
    application.insert(one)
    assert stored(application) == [row_of(one, application.login)]


def test_insert_ignores_the_adapters_of_psycopg(application: Application) -> None:
    class WholeSeconds(Dumper):
        def dump(self, obj: datetime) -> bytes:
            return obj.isoformat(timespec="seconds").encode()

    one = new_intent(**FULL)
    with application.connect() as connection:
        connection.adapters.register_dumper(datetime, WholeSeconds)
        connection.adapters.register_dumper(str, StrDumper)  # Strings have the type text, not an unknown type.
        connection.execute(*one.psycopg())
    assert stored(application) == [row_of(one, application.login)]


ENCODERS: dict[str, Callable[[Any], str]] = {
    "json": json.dumps,
    "jsonb": json.dumps,
    "uuid": lambda value: value.hex,
    "timestamptz": str.strip,  # The application keeps its times as strings.
}


async def connect_asyncpg(application: Application, codec: str | None) -> Any:
    parts = application.parts
    connection = await asyncpg.connect(
        host=parts["host"],
        port=int(parts["port"]),
        user=parts["user"],
        password=parts["password"],
        database=parts["dbname"],
    )
    if codec:
        await connection.set_type_codec(codec, encoder=ENCODERS[codec], decoder=str, schema="pg_catalog")
    return connection


@pytest.mark.parametrize("codec", [None, *ENCODERS])
@pytest.mark.parametrize("members", [{}, FULL], ids=["least", "most"])
def test_insert_with_asyncpg(application: Application, members: dict[str, Any], codec: str | None) -> None:
    """A JSON codec encoded the data twice. The insert committed, and the relay refused the intent."""
    one = new_intent(**members)

    async def insert() -> None:
        connection = await connect_asyncpg(application, codec)
        try:
            async with connection.transaction():
                await connection.execute(*one.asyncpg())
        finally:
            await connection.close()

    asyncio.run(insert())
    assert stored(application) == [row_of(one, application.login)]


@pytest.mark.parametrize("codec", [None, "uuid", "timestamptz"])  # The dialect installs its own JSON codecs.
@pytest.mark.parametrize("members", [{}, FULL], ids=["least", "most"])
def test_insert_with_sqlalchemy_on_asyncpg(
    application: Application, members: dict[str, Any], codec: str | None
) -> None:
    one = new_intent(**members)
    connect = partial(connect_asyncpg, application, codec)
    engine = create_async_engine("postgresql+asyncpg://", async_creator=connect, poolclass=sqlalchemy.NullPool)
    statement, parameters = one.named()

    async def insert() -> None:
        async with engine.begin() as connection:
            await connection.execute(sqlalchemy.text(statement), parameters)

    asyncio.run(insert())
    assert stored(application) == [row_of(one, application.login)]


@pytest.mark.parametrize("members", [{}, FULL], ids=["least", "most"])
def test_insert_with_sqlalchemy(application: Application, members: dict[str, Any]) -> None:
    one = new_intent(**members)
    engine = sqlalchemy.create_engine(
        "postgresql+psycopg://", creator=application.connect, poolclass=sqlalchemy.NullPool
    )
    statement, parameters = one.named()
    with engine.begin() as connection:
        connection.execute(sqlalchemy.text(statement), parameters)
    assert stored(application) == [row_of(one, application.login)]


@pytest.mark.parametrize(
    "members",
    [{"project": "zeus"}, {"tenant": "beta"}, {"tenant": "nobody"}, {"project": "nowhere"}],
    ids=["project", "tenant", "no tenant", "no project"],
)
def test_other_tenants_and_projects_are_denied(application: Application, members: dict[str, Any]) -> None:
    with application.connect() as connection, pytest.raises(errors.InsufficientPrivilege) as raised:
        connection.execute(*new_intent(**members).psycopg())
    assert "`postseal login allow`" in str(raised.value.diag.message_hint)
    assert stored(application) == []


def test_login_without_a_grant_is_denied(application: Application) -> None:
    with (
        new_application(application.access) as stranger,
        stranger.connect() as connection,
        pytest.raises(errors.InsufficientPrivilege),
    ):
        connection.execute(*new_intent().psycopg())


def test_a_stray_grant_exposes_no_intent(application: Application) -> None:
    """An administrator may grant SELECT for an application's RETURNING or ON CONFLICT clause."""
    application.insert(new_intent())
    with new_application(application.access) as other, as_owner(application.access) as owner:
        other.allow(tenant="beta")
        owner.execute(f'GRANT ALL ON intents TO "{other.login}"; ANALYZE intents'.encode())
        statements = [
            "SELECT FROM postseal.intents",
            "SELECT FROM pg_stats WHERE tablename = 'intents'",
            "UPDATE postseal.intents SET tenant = 'beta'",
            "DELETE FROM postseal.intents",
        ]
        with other.connect() as connection:
            counts = [connection.execute(each.encode()).rowcount for each in statements]
        owner.execute(f'DROP OWNED BY "{other.login}"'.encode())
    assert counts == [0, 0, 0, 0]


def test_an_insert_fails_without_the_check(access: Access) -> None:
    with new_application(access) as application, as_owner(access) as owner:
        owner.execute("DROP FUNCTION may_enqueue CASCADE")
        with pytest.raises(errors.InsufficientPrivilege):
            application.insert(new_intent())


INSERT = "INSERT INTO postseal.intents (tenant, project, destination, idempotency_key, data, {}) VALUES {}"
MINE = "('acme', 'apollo', 'orders', 'key:00000001', '{}', %s)"
DENIED = [
    "SELECT FROM postseal.intents",
    "UPDATE postseal.intents SET data = '{}'",
    "DELETE FROM postseal.intents",
    "TRUNCATE postseal.intents",
    INSERT.format("login", MINE) % "'somebody-else'",
    INSERT.format("due_at", MINE) % "'-infinity'",
    INSERT.format("number", MINE).replace("VALUES", "OVERRIDING SYSTEM VALUE VALUES") % "0",
    INSERT.format("code", MINE) % "'x'",
    INSERT.format("tries", MINE) % "1",
    INSERT.format("attempt_limit", MINE) % "1" + " RETURNING tenant",
    "INSERT INTO postseal.enqueue_logins VALUES (session_user, 'beta', ARRAY['apollo'])",
    "SELECT FROM postseal.enqueue_logins",
    "SELECT FROM postseal.destinations",
    "SELECT FROM postseal.deliveries",
    "SELECT FROM postseal.payloads",
    "SELECT FROM postseal.signing_keys",
    "SET ROLE postseal_delivery",
]


@pytest.mark.parametrize("statement", DENIED)
def test_application_can_only_insert(application: Application, statement: str) -> None:
    with application.connect() as connection, pytest.raises(errors.InsufficientPrivilege):
        connection.execute(statement.encode())


INVALID = {
    "an expiry that is no time": {"expires_at": "infinity"},
    "an expiry before all times": {"expires_at": "-infinity"},
    "an expiry behind all times": {"expires_at": "2100-01-02Z"},
    "too many attempts": {"attempt_limit": 101},
    "no attempt": {"attempt_limit": 0},
    "an empty key": {"idempotency_key": ""},
    "too much data": {"data": {"kind": "x" * 524_288}},
    "too many levels": {"data": {"kind": "[" * 4000, "a": json.loads("[" * 100 + "]" * 100)}},
    "levels behind brackets in text": {
        "data": {"kind": ']}"]\\', "b": [[]] * 4000, "a": json.loads('{"]":' * 100 + "1" + "}" * 100)}
    },
    "a destination that is no name": {"destination": "No Such\n"},
    "a destination without end": {"destination": "x" * 64},
}


@pytest.mark.parametrize("members", INVALID.values(), ids=INVALID)
def test_invalid_columns_fail_in_the_applications_transaction(
    application: Application, members: dict[str, Any]
) -> None:
    invalid = replace(new_intent(), **members)
    with application.connect() as connection, pytest.raises(errors.CheckViolation):
        connection.execute(*invalid.psycopg())
    assert stored(application) == []


def test_an_update_does_not_check_the_data_again(access: Access) -> None:
    """Waking 50 large intents ran into the statement timeout. Every update repeats the constraints of the table."""
    with as_owner(access) as owner:
        checked = owner.execute(
            "SELECT conname FROM pg_constraint JOIN pg_attribute ON attrelid = conrelid AND attnum = ANY (conkey) "
            "WHERE conrelid = 'intents'::regclass AND contype = 'c' AND attname = 'data'"
        )
        assert checked.fetchall() == []


def test_data_that_is_not_utf8_is_refused(application: Application) -> None:
    """PostgreSQL does not check the statements of a database with another encoding. A restore would fail on them."""
    name = "unchecked_encoding"
    smuggled = "(SELECT to_json(query) FROM pg_stat_activity WHERE datname = %s AND usename = session_user)"
    insert = INSERT.format("attempt_limit", MINE % "1").replace("'{}'", smuggled)
    with as_owner(application.access) as owner, application.connect() as connection:
        owner.execute(f"CREATE DATABASE {name} ENCODING 'SQL_ASCII' LOCALE 'C' TEMPLATE template0".encode())
        try:
            with psycopg.connect(**application.parts | {"dbname": name, "client_encoding": "SQL_ASCII"}) as other:
                other.execute(b"SELECT 1 -- \xff.")
                with pytest.raises(errors.CharacterNotInRepertoire):
                    connection.execute(insert.encode(), [name])
        finally:
            owner.execute(f"DROP DATABASE {name} WITH (FORCE)".encode())


def test_insert_does_not_wait_for_a_locked_destination(application: Application, its_destination: Destination) -> None:
    with as_owner(application.access) as owner, owner.transaction():
        owner.execute("SELECT FROM destinations WHERE stream = %s FOR UPDATE", [its_destination.stream])
        application.insert(new_intent())
    assert len(stored(application)) == 1


@pytest.mark.parametrize(("name", "value"), [("data", '{"kind":"x"}'), ("data", {"a": 1}), ("expires_at", 60)])
def test_a_common_mistake_names_its_argument(name: str, value: object) -> None:
    with pytest.raises(ValueError, match=f"{name} must be a"):
        new_intent(**{name: value})


def test_expiry_needs_a_time_zone() -> None:
    with pytest.raises(ValueError, match="zone"):
        intent("acme", "apollo", "orders", decision(), "key:00000001", expires_at=datetime(2030, 1, 1))  # noqa: DTZ001


@pytest.mark.parametrize("year", [1, 1969, 2101, 9999])
def test_an_expiry_out_of_range_fails_before_the_insert(year: int) -> None:
    with pytest.raises(ValueError, match="between 1970 and 2100"):
        intent("acme", "apollo", "orders", decision(), "key:00000001", expires_at=datetime(year, 1, 1, tzinfo=UTC))


def test_non_ascii_text_is_not_inflated(application: Application) -> None:
    one = new_intent(data={"kind": "x", "text": "ж" * 2000, "more": "漢" * 1000})
    application.insert(one)
    assert stored(application) == [row_of(one, application.login)]


@pytest.mark.parametrize("value", [float("nan"), "half \ud800", b"x"], ids=["NaN", "half a surrogate pair", "bytes"])
def test_non_json_data_fails_before_the_insert(value: object) -> None:
    with pytest.raises(ValueError, match="JSON"):
        new_intent(data={"kind": "x", "revision": value}).psycopg()


def test_data_that_overflows_the_stack_raises_a_value_error() -> None:
    data = {"kind": "x", "deep": reduce(lambda inner, _: [inner], range(1_000_000), list[Any]())}
    with pytest.raises(ValueError, match="nested too deep"):
        new_intent(data=data)
    with Commands("http://127.0.0.1:1", "unused", "apollo") as commands, pytest.raises(ValueError, match="too deep"):
        commands.send("sensor", "x", data)


def test_later_changes_to_the_data_do_not_change_an_intent() -> None:
    """Regression: a loop that reused its dict sent the last payload under every key."""
    one = new_intent(data={"kind": "x", "jobs": (jobs := [1])})
    jobs.append(2)
    assert '{"kind":"x","jobs":[1]}' in one.psycopg()[1]


@pytest.mark.parametrize(
    "key", ["", "a@b.example", "a\n", "a" * 129, None], ids=["empty", "at", "newline", "long", "none"]
)
def test_a_malformed_key_fails_before_the_insert(key: str | None) -> None:
    with pytest.raises(ValueError, match="1 to 128 characters"):
        new_intent(idempotency_key=key)


def test_data_may_be_any_mapping() -> None:
    assert '{"kind":"x"}' in new_intent(data=MappingProxyType({"kind": "x"})).psycopg()[1]


def test_repr_hides_the_data() -> None:
    assert "proposalId" not in repr(new_intent())


def test_import_needs_no_server_dependency() -> None:
    program = (
        f"import sys; sys.modules |= dict.fromkeys({HIDDEN!r}); import postseal.intents;"
        "print(sorted(name for name in sys.modules if name.startswith('postseal')))"
    )
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert (ran.returncode, ran.stdout) == (0, "['postseal', 'postseal.intents']\n"), ran.stderr


def test_a_key_becomes_text_because_some_drivers_refuse_other_types():
    assert intent("acme", "apollo", "orders", decision(), 17).idempotency_key == "17"
