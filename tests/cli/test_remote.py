"""Commands with `--url`, against a running service."""

import asyncio
import json
import re
import socket
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, contextmanager
from hashlib import sha256
from http.client import HTTPConnection
from itertools import cycle
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock
from uuid import uuid4

import pytest
from running import DEADLINE_S, on, started

from device.hostile import answer, between, forward, listening, problem, responding
from fleet import as_owner, enrol, issue
from outgoing import new_destination, new_tenant, signing_key
from postseal.cli import operations
from postseal.database.access import Access, WriteGate
from postseal.errors import PARTLY_DONE, AdminError, DatabaseBusy, Reason, StartupError, Unavailable
from postseal.registry.operation import Operator
from postseal.service.compose import running_service
from postseal.settings import Settings
from postseal.wire import ed25519
from postseal.wire.envelope import to_base64url
from postseal.wire.proofs import generate_credential
from ran import Cli
from until import until


@pytest.fixture(scope="module")
def keys(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder of the service's signing keys."""
    return tmp_path_factory.mktemp("keys") / "signing"


@pytest.fixture(scope="module")
def url(shared_access: Access, keys: Path) -> Iterator[str]:
    """The address of a service."""
    variables = on(shared_access) | {"POSTSEAL_SIGNING_KEYS_DIR": str(keys)}
    with started("serve", "--port", "0", "--json", "--no-worker", "--no-sweep", **variables) as (_, out, _):
        yield json.loads(out.next())["url"]


@pytest.fixture
def tenant(shared_access: Access, monkeypatch: pytest.MonkeyPatch) -> str:
    """A new tenant whose operator's credential is in the environment."""
    name = enrol(shared_access, "d1", tenant=f"tenant-{uuid4()}").tenant
    monkeypatch.setenv("POSTSEAL_CREDENTIAL", issue(shared_access, name, None, ["apollo"], "operator").reveal())
    return name


@pytest.fixture
def local(cli: Cli, shared_access: Access, monkeypatch: pytest.MonkeyPatch) -> Cli:
    """Runs commands on the service's database."""
    monkeypatch.setenv("POSTSEAL_ROLES_FILE", str(shared_access.passfile))
    return lambda *words: cli(*words, "--database-url", shared_access.owner)


@pytest.fixture
def remote(cli: Cli, url: str) -> Cli:
    """Runs commands on the service, with no database in reach."""
    return lambda *words: cli(*words, "--url", url, "--database-url", "postgresql://127.0.0.1:1/none")


def test_remote_output_equals_local_output(local: Cli, remote: Cli, tenant: str) -> None:
    """As text and as JSON, for results and for refusals."""
    assert remote("hold", "place", tenant, "case", "--reason", "claim").code == 0
    assert remote("device", "retire", tenant, "d1", "--json").document == {"tenant": tenant, "device": "d1"}
    for line in (
        "hold list {}",
        "retention set {} --days 7",
        "retention set {} --project apollo --default",
        "project list {}",
        "dead-letter list {} apollo --since 2020-01-01",
        "dead-letter redrive {} --all --yes",
        "device list {}",
        "credential list {} --device d1",
        "stream list {}",
        "stream list {} --project apollo",
        "device invitations {}",
        "stream show {} apollo d1",
        "audit list {} --outcome done --since 2020-01-01 --limit 2",
    ):
        words = line.format(tenant).split()
        assert remote(*words).text == local(*words).text
        assert remote(*words, "--json").document == local(*words, "--json").document
    assert remote("device", "retire", tenant, "d1").why == local("device", "retire", tenant, "d1").why


def test_remote_warnings_equal_local_warnings(
    local: Cli, remote: Cli, shared_access: Access, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: only a command on the database showed an operation's warnings."""
    errors: list[str] = []
    for run in (local, remote):
        device = enrol(shared_access, "d2", tenant=f"tenant-{uuid4()}")
        credential = issue(shared_access, device.tenant, None, ["apollo"], "operator")
        monkeypatch.setenv("POSTSEAL_CREDENTIAL", credential.reveal())
        keyid = ed25519.thumbprint(newest := ed25519.public_key(ed25519.generate()))
        assert run("key", "register", device.tenant, "d2", f"--public-key={to_base64url(newest)}").text
        ran = run("key", "revoke", device.tenant, keyid)
        assert ran.code == 0
        errors.append(ran.err)
    assert errors[0] == errors[1]
    assert re.fullmatch("postseal: warning: if device 'd2' .* stops now: .* cannot recover an expired .*\n", errors[0])


def test_only_the_database_shows_the_audit_log_of_the_platform(
    local: Cli, remote: Cli, tenant: str, shared_access: Access
) -> None:
    name = f"new-{uuid4()}"
    assert local("tenant", "create", name).code == 0
    with as_owner(shared_access) as owner:
        owner.execute("""
            INSERT INTO platform_audit_events (account, action, detail, correlation_id)
            VALUES ('forger', 'request', '{"occurrences": "many"}', gen_random_uuid())""")
    ran = local("audit", "list", "--search", name, "--outcome", "done", "--json")
    [event] = json.loads(ran.out)["items"]
    assert (event["action"], event["detail"]) == ("tenant.create", {"tenant": name})
    assert "name a tenant" in ran.err
    assert "forger" in local("audit", "list").out
    assert name not in local("audit", "list", "--outcome", "refused").out + local("audit", "list", tenant).text
    assert "no tenant" in local("audit", "list", "").why
    assert remote("audit", "list").text == remote("audit", "list", tenant).text


def test_creating_an_existing_subscription_warns_that_it_keeps_its_position(remote: Cli, tenant: str) -> None:
    first, second = (remote("subscription", "create", tenant, "apollo", "billing", "--after", "now") for _ in range(2))
    assert (first.err, second.code, "keeps its position" in second.err) == ("", 0, True)


def test_a_new_subscription_warns_of_unknown_names_in_its_filter(
    remote: Cli, tenant: str, shared_access: Access
) -> None:
    enrol(shared_access, "elsewhere", tenant=tenant, project="zeus")
    with as_owner(shared_access) as owner:
        owner.execute("INSERT INTO kinds VALUES (%s, 'acme.note', '{}', 'ada')", [tenant])

    def create(*filters: str) -> str:
        return remote("subscription", "create", tenant, "apollo", f"s-{uuid4()}", *filters).text

    assert "warning" not in create() + create("--device", "d1", "--kind", "heartbeat") + create("--kind", "acme.note")
    assert "the kind 'acme.ntoe' exists" in create("--kind", "acme.ntoe")
    assert "the project has the device 'elsewhere'" in create("--device", "elsewhere")


def test_a_list_is_read_to_its_end(local: Cli, remote: Cli, tenant: str, shared_access: Access) -> None:
    """A page has at most 1,000 items."""
    with as_owner(shared_access) as owner:
        owner.execute(
            "INSERT INTO credentials (credential_id, secret_hash, tenant, account, role, projects, expires_at)"
            " SELECT gen_random_uuid(), sha256(''), %s, 'a', 'sender', '{apollo}', now() FROM generate_series(1, 1000)",
            [tenant],
        )
    for run in (local, remote):
        items = run("credential", "list", tenant, "--json").document["items"]
        assert len(items) == len({item["credentialId"] for item in items}) == 1002


def test_naming_another_tenant_changes_neither(local: Cli, remote: Cli, tenant: str, shared_access: Access) -> None:
    """The command must not fall back to the credential's own tenant."""
    other = enrol(shared_access, "d1", tenant=f"other-{uuid4()}").tenant
    assert local("hold", "place", other, "theirs", "--reason", "x").code == 0
    assert "for another tenant" in remote("hold", "place", other, "case", "--reason", "x").why
    assert "for another tenant" in remote("hold", "list", other).why
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("postseal.cli.operations.TENANT_HEADER", "Removed-By-A-Proxy")
        assert "for another tenant" in remote("hold", "place", other, "case", "--reason", "x").why
    assert remote("hold", "list", "--json").document == {"items": []}
    assert [item["hold"] for item in local("hold", "list", other, "--json").document["items"]] == ["theirs"]


def test_bad_credentials_are_not_printed(remote: Cli, tenant: str, tmp_path: Path, shared_access: Access) -> None:
    """The file takes precedence over the environment."""
    file = tmp_path / "credential"
    for credential, message in (
        (generate_credential().reveal(), "unknown, expired or revoked"),
        (issue(shared_access, tenant, None, ["apollo"], "sender").reveal(), "role operator, not sender"),
        ("ps_two\nlines", "must contain only the credential"),
        ("", "must contain only the credential"),
    ):
        file.write_text(credential + "\n")
        why = remote("device", "list", tenant, "--credential-file", file).why
        assert message in why
        assert "ps_" not in why


def test_unusable_urls_are_refused(cli: Cli, tenant: str) -> None:
    """An empty URL, as from an unset shell variable, does not select the local database."""
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        for url, message in (
            (f"http://127.0.0.1:{closed.getsockname()[1]}", f":{closed.getsockname()[1]} cannot be reached"),
            ("http://service.invalid", "use https://"),
            ("https://user:secret@localhost", "is not valid"),
            ("", "is not valid"),
        ):
            assert message in cli("device", "list", tenant, "--url", url).why


def test_operations_without_a_route_need_the_database(remote: Cli, tenant: str) -> None:
    """A credential cannot create tenants or operators."""
    assert remote("tenant", "create", "new").code == 2
    assert "access to the database" in remote("credential", "revoke", tenant, "--all", "--yes").why
    assert (
        "access to the database"
        in remote("credential", "create", tenant, "--project", "apollo", "--role", "operator").why
    )


def test_bulk_cancel_covers_only_the_credentials_projects(
    monkeypatch: pytest.MonkeyPatch, local: Cli, remote: Cli, tenant: str, shared_access: Access
) -> None:
    other = f"other-{uuid4()}"
    new_tenant(shared_access, other)
    assert local("project", "create", tenant, "zeus").code == 0
    for name, project in ((tenant, "apollo"), (tenant, "zeus"), (other, "apollo")):
        key = [name, new_destination(shared_access, tenant=name, project=project).stream]
        with as_owner(shared_access) as owner:
            owner.execute("UPDATE destinations SET highest = 1 WHERE tenant = %s AND stream = %s", key)
            owner.execute(
                "INSERT INTO queue (tenant, stream, sequence, mode, due_at, attempt_limit)"
                " VALUES (%s, %s, 1, 'push', now(), 8)",
                key,
            )
    assert "Cancel 1 deliveries in all your projects of your tenant?" in remote("delivery", "cancel", "--all").err
    assert f"in project apollo of tenant {tenant}?" in remote("delivery", "cancel", tenant, "apollo", "--all").err
    assert remote("delivery", "cancel", "--all", "--yes").out == "1 cancelled\n"
    monkeypatch.delenv("POSTSEAL_CREDENTIAL")
    assert local("delivery", "cancel", "--all", "--yes").text == "2 cancelled\n"


def test_a_command_meant_for_the_service_does_not_fall_back_to_the_database(local: Cli, tenant: str, url: str) -> None:
    assert "--service-url" in local("delivery", "cancel", "--all", "--yes").why
    assert "--service-url" in local("destination", "change", tenant, "apollo", "orders", "--url", url).why


@pytest.mark.parametrize(
    ("method", "target", "body"),
    [
        ("POST", "deliveries/cancel", '{"destination":null}'),
        ("POST", "dead-letters/dismiss", '{"untilMs":null}'),
        ("POST", "deliveries/cancel?project=apollo", "{}"),
        ("GET", "audit?after=", None),
    ],
)
def test_a_broken_filter_is_refused(
    url: str, tenant: str, shared_access: Access, method: str, target: str, body: str | None
) -> None:
    credential = issue(shared_access, tenant, None, ["apollo"], "operator").reveal()
    headers = {"Authorization": f"Bearer {credential}", "Content-Type": "application/json"}
    with closing(HTTPConnection(url.removeprefix("http://"))) as connection:
        connection.request(method, f"/v1/admin/{target}", body, headers)
        assert connection.getresponse().status == 400


@contextmanager
def proxy(url: str, intercept: Callable[[bytes], bytes | None]) -> Generator[str]:
    with listening(between(url, intercept)) as port:
        yield f"http://127.0.0.1:{port}"


def test_a_proxy_that_drops_the_query_or_caches_is_not_believed(cli: Cli, url: str, tenant: str) -> None:
    with proxy(url, lambda request: forward(url, re.sub(rb"\?\S+", b"", request, count=1))) as dropping:
        assert "proxy drops the query" in cli("device", "list", tenant, "--status", "silent", "--url", dropping).why
    cache: dict[None, bytes] = {}
    with proxy(url, lambda request: cache.setdefault(None, forward(url, request))) as caching:
        assert "d1" in cli("device", "list", tenant, "--url", caching).text
        assert "caching proxy" in cli("device", "list", "other", "--url", caching).why


@pytest.mark.parametrize(
    "response", [answer("204 No Content"), answer("401 Unauthorized", b'{"reason":"sso"}')], ids=["204", "401"]
)
def test_a_proxys_own_response_leaves_only_a_write_in_doubt(cli: Cli, url: str, tenant: str, response: bytes) -> None:
    with proxy(url, lambda _: response) as foreign:
        read = cli("device", "list", tenant, "--url", foreign).why
        write = cli("device", "retire", tenant, "d1", "--url", foreign).why
    assert "not from the service" in read
    assert ("outcome is unknown" in read, "outcome is unknown" in write) == (False, True)


@pytest.fixture
def send(cli: Cli, url: str, tenant: str, shared_access: Access, keys: Path) -> tuple[str, ...]:
    """The words that send a command to d1."""
    assert cli("destination", "create", tenant, "apollo", "d1", "--service-url", url, "--mode", "pull").code == 0
    signing_key(shared_access, keys, tenant)
    data = json.dumps({"ackEventId": str(uuid4()), "verdict": "applied"})
    return "command", "send", tenant, "apollo", "d1", "acknowledgement", data


def test_a_repeated_option_is_refused_unless_it_takes_a_list(local: Cli, tenant: str) -> None:
    """Regression: this command revoked only the last device's credentials, and reported success."""
    ran = local("credential", "revoke", tenant, "--all", "--yes", "--yes", "--device", "d2", "--device=d1")
    assert (ran.code, "--device takes only one value" in ran.err) == (2, True)
    assert local("project", "create", tenant, "zeus").code == 0
    invited = local("device", "invite", tenant, "d2", "--project", "apollo", "--project", "zeus", "--json")
    assert invited.document["projects"] == ["apollo", "zeus"]


def test_repeating_a_cancelled_command_warns(remote: Cli, tenant: str, send: tuple[str, ...]) -> None:
    words = (*send, "--idempotency-key", "k", "--json")
    [command] = {remote(*words).document["command"] for _ in range(2)}
    assert remote("command", "cancel", tenant, "apollo", command).code == 0
    assert "a delivery that is cancelled" in remote(*words).err


def test_a_command_for_a_device_that_has_left_causes_a_warning(
    remote: Cli, tenant: str, send: tuple[str, ...], shared_access: Access
) -> None:
    assert remote(*send).err == ""
    with as_owner(shared_access) as owner:
        owner.execute("UPDATE devices SET left_projects = '{apollo}' WHERE tenant = %s", [tenant])
    sent = remote(*send, "--idempotency-key", "k", "--json")
    assert "the device has left this project" in sent.err
    assert remote("command", "cancel", tenant, "apollo", json.loads(sent.out)["command"]).code == 0
    assert "the device has left" not in remote(*send, "--idempotency-key", "k").err
    data = json.dumps(json.loads(send[-1]) | {"kind": send[-2]})
    assert "the device has left" in remote("delivery", "enqueue", tenant, "apollo", "d1", "--data", data).err
    assert "the device has left" in remote("rejected-event", "retry", tenant, "apollo", "d1").err
    broadcast = ("broadcast", "send", tenant, "apollo", *send[-2:], "--device", "d1")
    assert "have left this project, such as d1" in remote(*broadcast).err
    assert remote("device", "retire", tenant, "d1").code == 0
    assert "have left" not in remote(*broadcast).err  # A retired device cannot be invited again.


def test_a_missing_signing_key_is_not_reported_as_a_passing_fault(
    remote: Cli, tenant: str, send: tuple[str, ...], shared_access: Access
) -> None:
    with as_owner(shared_access) as owner:
        owner.execute("UPDATE signing_keys SET state = 'verify-only' WHERE tenant = %s", [tenant])
    refused = remote(*send)
    assert (refused.code, "postseal key create" in refused.err, "Try again." in refused.err) == (1, True, False)


def test_a_key_list_warns_that_other_projects_may_block_a_removal(local: Cli, remote: Cli, tenant: str) -> None:
    assert remote("key", "list", tenant).err == ""
    assert local("project", "create", tenant, "zeus").code == 0
    assert "blockers that are not shown" in remote("key", "list", tenant).err


def test_a_unix_time_and_a_malformed_check_are_refused(local: Cli, tenant: str) -> None:
    """Regression: this time was read as the year 1801, so a dismissal covered every dead letter."""
    dismiss = ("dead-letter", "dismiss", tenant, "apollo", "--all", "--yes")
    for words in (dismiss, ("recover", "--dry-run")):
        assert "write a time like" in local(*words, "--since", "1801011500123").err
    assert "--check" in local("feed", "tail", tenant, "apollo", "--check", "ZZ").err


def test_a_wait_for_a_blocked_command_names_the_remedy(remote: Cli, tenant: str, send: tuple[str, ...]) -> None:
    remote(*send, "--idempotency-key", "k")
    assert remote("destination", "disable", *send[2:5]).code == 0
    assert "Enable its destination" in remote(*send, "--idempotency-key", "k", "--wait", "1").err


def test_an_operator_learns_that_a_broadcast_waits_for_disk_space(
    local: Cli, tenant: str, send: tuple[str, ...], keys: Path, shared_access: Access, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("POSTSEAL_SIGNING_KEYS_DIR", str(keys))
    words = ("broadcast", "send", tenant, "apollo", *send[-2:], "--all", "--json")
    assert "disk is low" not in local(*words).err
    monkeypatch.setattr(WriteGate, "is_disk_low", lambda _: True)
    sent = local(*words)
    assert "disk is low" in sent.err
    monkeypatch.setenv("POSTSEAL_KINDS_DIR", str(keys / "missing"))  # Showing needs none of the settings for sending.
    shown = local("broadcast", "show", tenant, "apollo", json.loads(sent.out)["broadcast"])
    assert (shown.code, "disk is low" in shown.err) == (0, True)

    async def do_remote_operators_see_the_disk() -> bool:
        async with running_service(Settings(), shared_access) as service:
            return service.operator("ada", tenant, None).gate is service.outbox.gate

    assert asyncio.run(do_remote_operators_see_the_disk())


def test_repeating_a_cancelled_broadcast_warns(remote: Cli, tenant: str, send: tuple[str, ...]) -> None:
    words = ("broadcast", "send", tenant, "apollo", *send[-2:], "--all", "--idempotency-key", "k", "--json")
    first, second = remote(*words), remote(*words)
    assert (second.err, second.document["new"]) == ("", False)
    show = ("broadcast", "show", tenant, "apollo", first.document["broadcast"])
    assert "may still have run" not in remote(*show).text
    assert remote("broadcast", "cancel", *show[2:]).code == 0
    assert "may still have run" in remote(*show).text
    assert "a broadcast with cancelled commands" in remote(*words).err
    unknown = (*words[:6], "--device", "missing", "--idempotency-key", "other")
    assert ["with refused commands" in remote(*unknown).err for _ in range(2)] == [False, True]


def test_the_audit_list_says_how_to_continue_and_finds_an_identity(
    remote: Cli, tenant: str, send: tuple[str, ...]
) -> None:
    assert remote(*send).code == 0
    audit = ("audit", "list", tenant)
    first, *_, last = remote(*audit, "--json").document["items"]
    assert remote(*audit, "--limit", 1).text.endswith(f"continue with --before {last['id']}\n")
    assert remote(*audit, "--limit", 1, "--after", 0).text.endswith(f"continue with --after {first['id']}\n")
    assert remote(*audit, "--search", last["eventIdentity"], "--json").document["items"] == [last]


def test_revoking_a_signing_key_remotely_says_where_to_do_it(
    remote: Cli, tenant: str, shared_access: Access, keys: Path
) -> None:
    signing_key(shared_access, keys, tenant)
    with as_owner(shared_access) as owner:
        [[keyid]] = owner.execute("SELECT keyid FROM signing_keys WHERE tenant = %s", [tenant])
    ran = remote("key", "revoke", tenant, keyid)
    assert (ran.code, "on the server, without --url" in ran.err) == (1, True)


def test_sending_to_a_disabled_destination_warns(remote: Cli, tenant: str, send: tuple[str, ...]) -> None:
    assert remote(*send).err == ""
    assert remote("destination", "disable", tenant, "apollo", "d1").code == 0
    data = json.dumps(json.loads(send[-1]) | {"kind": "acknowledgement"})
    sent, enqueued = remote(*send, "--json"), remote("delivery", "enqueue", tenant, "apollo", "d1", "--data", data)
    for ran in (sent, enqueued):
        assert (ran.code, "warning: destination 'd1' is disabled" in ran.err) == (0, True)
    shown = remote("command", "show", tenant, "apollo", json.loads(sent.out)["command"], "--json").document
    assert (shown["state"], shown["code"]) == ("pending", "destination_disabled")
    assert "postseal destination enable" in remote("delivery", "show", tenant, shown["command"]).text


def test_a_command_is_stored_once_behind_a_proxy_that_repeats_and_refuses_it(
    cli: Cli, remote: Cli, url: str, tenant: str, send: tuple[str, ...]
) -> None:
    statuses = ["429 Too Many Requests", "502 Bad Gateway"]

    def repeat(request: bytes) -> bytes:
        return forward(url, request) and forward(url, request) and answer(statuses.pop(0), b"<html>")

    with proxy(url, repeat) as repeating:
        why = cli(*send, "--url", repeating).why
    assert statuses == ["502 Bad Gateway"]  # The client did not repeat the request itself.
    assert len(remote("command", "list", tenant, "apollo", "--json").document["items"]) == 1
    [key] = re.findall(r"--idempotency-key ([0-9a-f-]+)", why)
    assert remote(*send, "--idempotency-key", key, "--json").document["sequence"] == 1


def test_a_command_for_a_moved_tenant_says_where_to_repeat_it(
    local: Cli, remote: Cli, tenant: str, send: tuple[str, ...], shared_access: Access
) -> None:
    with as_owner(shared_access) as owner:
        owner.execute("INSERT INTO fences VALUES (%s, 'moved', gen_random_uuid(), 2)", [tenant])
    retire = "device", "retire", tenant, "d1"
    advice = "see its state in `postseal tenant list`. After a move, run the command in the tenant's new cell"
    assert local(*retire).why.endswith(f"or was deleted: {advice}\n")
    advice = "or was deleted: after a move, use the URL of the tenant's new cell"
    assert remote("hold", "place", tenant, "case", "--reason", "claim").why.endswith(f"{advice}\n")
    why = remote(*send, "--idempotency-key", "command-1").why
    assert f"{advice}. Repeat the command only with --idempotency-key command-1" in why


def test_a_command_for_a_tenant_in_deletion_does_not_assume_a_move(
    local: Cli, remote: Cli, tenant: str, shared_access: Access
) -> None:
    with as_owner(shared_access) as owner:
        owner.execute("INSERT INTO fences VALUES (%s, 'deleting')", [tenant])
    for run in (local, remote):
        why = run("device", "retire", tenant, "d1").why
        assert "is being deleted" in why
        assert "after a move, " in why.lower()


def test_an_invitation_that_adds_a_key_warns_every_caller(local: Cli, remote: Cli, tenant: str) -> None:
    for run in (local, remote):
        ran = run("device", "invite", tenant, "d1", "--project", "apollo", "--add-key", "--json")
        assert (ran.code, json.loads(ran.out)["device"]) == (0, "d1")
        assert "warning: this invitation does not revoke the old keys and credentials" in ran.err
        assert "makes the device leave" not in ran.err


def test_revoking_all_includes_a_credential_with_a_forged_time(local: Cli, tenant: str, shared_access: Access) -> None:
    with as_owner(shared_access) as owner:
        owner.execute("UPDATE credentials SET created_at = 'infinity' WHERE tenant = %s", [tenant])
        assert local("credential", "revoke", tenant, "--all", "--yes").code == 0
        query = "SELECT DISTINCT revoked_at IS NOT NULL FROM credentials WHERE tenant = %s"
        assert owner.execute(query, [tenant]).fetchall() == [(True,)]


def test_an_invitation_names_the_projects_that_the_device_will_leave(
    local: Cli, tenant: str, shared_access: Access
) -> None:
    assert local("project", "create", tenant, "zeus").code == 0
    invite = ("device", "invite", tenant, "d1", "--project", "zeus", "--add-key")
    assert "makes the device leave apollo. " in local(*invite).err
    with as_owner(shared_access) as owner:
        for project in ("p1", "p2", "p3", "p4"):
            assert local("project", "create", tenant, project).code == 0
            owner.execute("INSERT INTO streams (tenant, producer, project) VALUES (%s, 'd1', %s)", [tenant, project])
    assert "makes the device leave apollo, p1, p2 and 2 more. " in local(*invite).err


@pytest.mark.parametrize("has_commands", [True, False])
def test_the_repeat_of_an_interrupted_retirement_warns_of_lost_events(
    local: Cli, remote: Cli, tenant: str, send: tuple[str, ...], shared_access: Access, *, has_commands: bool
) -> None:
    """Regression: only the call that committed the retirement had the warning, and its failure dropped it."""
    if has_commands:
        assert remote(*send).code == 0
    with as_owner(shared_access) as owner:
        owner.execute("UPDATE tenants SET went_back_at = now() WHERE tenant = %s", [tenant])
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("postseal.delivery.pending.cancel", Mock(side_effect=Unavailable("the connection was lost")))
        assert local("device", "retire", tenant, "d1").code == 1
    ran = remote("device", "retire", tenant, "d1")
    assert (ran.code, "a retired device cannot resend them" in ran.err) == (int(not has_commands), True)


@pytest.mark.parametrize("step", ["pending.cancel", "retirement.FIND_RECENT_ROLLBACK"])
def test_a_timeout_after_a_retirement_does_not_keep_other_devices_active(
    local: Cli, remote: Cli, tenant: str, send: tuple[str, ...], shared_access: Access, step: str
) -> None:
    enrol(shared_access, "d2", tenant=tenant)
    assert remote(*send).code == 0
    timeout = "DO $$ BEGIN RAISE lock_not_available; END $$"
    with pytest.MonkeyPatch.context() as patch:
        failure = Mock(side_effect=DatabaseBusy("timed out")) if step == "pending.cancel" else timeout
        patch.setattr(f"postseal.delivery.{step}", failure)
        ran = local("device", "retire", tenant, "d1", "d2")
    assert (ran.code, ran.out.count("retired")) == (0, 2), ran.err
    assert "device d1 may still have queued commands, because the database is busy" in ran.err
    assert local("device", "retire", tenant, "d1").code == 0


def test_a_bulk_revocation_that_fails_prints_the_warnings_of_its_committed_part(
    local: Cli, tenant: str, shared_access: Access, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A repeat skips the revoked credentials, so it has no warning."""
    fetch = Operator.fetch

    async def fail_on_second_page(*arguments: Any, **values: Any) -> Any:
        if values.get("last"):
            raise Unavailable("the connection was lost")
        return await fetch(*arguments, **values)

    assert local("project", "create", tenant, "hermes").code == 0
    newest = issue(shared_access, tenant, "d1", ["hermes"], "device")
    with as_owner(shared_access) as owner:
        owner.execute("UPDATE credentials SET generation = 2 WHERE credential_id = %s", [newest.credential_id])
    monkeypatch.setattr(Operator, "fetch", fail_on_second_page)
    ran = local("credential", "revoke", tenant, "--all", "--device", "d1", "--project", "apollo", "--yes")
    assert (ran.code, "the connection was lost" in ran.err) == (1, True)
    assert "warning: the newest credential of 'd1' is not revoked" in ran.err
    assert "credential.revoke" in local("audit", "list", tenant, "--device", "d1").text


def test_a_failing_wait_is_retried_and_prints_the_command(cli: Cli, url: str, send: tuple[str, ...]) -> None:
    polls: list[bytes] = []

    def fail_twice(request: bytes) -> bytes | None:
        if request.startswith(b"POST"):
            return None
        polls.append(request)
        return b"" if len(polls) == 1 else forward(url, request.replace(b"Authorization:", b"Other:"))

    with proxy(url, fail_twice) as failing:
        ran = cli(*send, "--wait", 600, "--json", "--url", failing)
    assert len(polls) == 2
    assert (ran.code, json.loads(ran.out)["sequence"]) == (1, 1)
    assert "do not repeat it" in ran.err


def test_a_failed_wait_does_not_advise_a_second_command(cli: Cli, url: str, send: tuple[str, ...]) -> None:
    with proxy(url, lambda request: None if request.startswith(b"POST") else b"") as failing:
        ran = cli(*send, "--wait", 1, "--url", failing)
    assert ("Only the wait failed" in ran.err, "Try again" in ran.err) == (True, False)


def test_a_wait_outlasts_an_outage_and_reports_a_lost_command(
    local: Cli, send: tuple[str, ...], keys: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: the wait ended at the outage. After a failover, the advice began with "do not repeat it"."""
    errors = [AdminError(Reason.NOT_FOUND, "no such command"), StartupError("cannot reach the database")]
    run_locally = operations._run_locally

    def fail_polls(*arguments: Any) -> object:
        if arguments[3].method == "GET":
            raise errors.pop()
        return run_locally(*arguments)

    monkeypatch.setattr(operations, "_run_locally", fail_polls)
    monkeypatch.setenv("POSTSEAL_SIGNING_KEYS_DIR", str(keys))
    ran = local(*send, "--wait", 600, "--idempotency-key", "first")
    assert (ran.code, "do not repeat it" in ran.err) == (1, False)
    assert "Send it again with --idempotency-key first" in ran.err


def test_an_interrupted_wait_prints_the_command(
    remote: Cli, send: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("postseal.cli.operations.sleep", Mock(side_effect=KeyboardInterrupt))
    ran = remote(*send, "--wait", 600, "--json")
    assert "do not repeat it" in ran.err
    assert (ran.code, json.loads(ran.out)["sequence"]) == (130, 1)


def test_an_interrupted_request_prints_its_idempotency_key(
    remote: Cli, send: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("postseal.device.network.http.HttpClient.request", Mock(side_effect=KeyboardInterrupt))
    assert "only with --idempotency-key" in remote(*send).err


def test_large_data_and_long_lists_reach_the_operation(local: Cli, remote: Cli, send: tuple[str, ...]) -> None:
    _, _, tenant, project, _, kind, data = send
    large = (*send[:-1], json.dumps({"text": "x" * 200_000}))
    assert remote(*large).why == local(*large).why
    devices = [f"--device={number:063}" for number in range(10_000)]
    sent = json.loads(remote("broadcast", "send", tenant, project, kind, data, *devices, "--json").out)
    assert (sent["devices"], len(sent["unknown"])) == (10_000, 20)
    invite = ("device", "invite", tenant, "d2", *(f"--project={number:063}" for number in range(1_000)))
    assert "bytes" not in remote(*invite).why


def test_follow_outlasts_a_proxys_refusals_and_shrinks_its_pages(
    cli: Cli, url: str, tenant: str, shared_access: Access, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("postseal.cli.feed.POLL_S", 0)
    monkeypatch.setenv("POSTSEAL_CREDENTIAL", issue(shared_access, tenant, None, ["apollo"], "consumer").reveal())
    monkeypatch.setattr("postseal.consumer.transport.QUICK_REPEATS", 0)
    limits: list[int] = []

    def refuse(request: bytes) -> bytes | None:
        limits.extend(map(int, re.findall(rb"limit=(\d+)", request)))
        if len(limits) in (2, 3):
            return answer("403 Forbidden", b'{"reason":"blocked"}')
        return forward(url, request.replace(b"Authorization:", b"Other:")) if len(limits) > 3 else None

    with proxy(url, refuse) as refusing:
        assert "unknown, expired or revoked" in cli("feed", "tail", tenant, "apollo", "--follow", "--url", refusing).err
    assert limits == [1, 500, 250, 125]


@pytest.mark.parametrize("body", [b"<html>", problem("unavailable", retryable=True)], ids=["gateway", "service"])
def test_follow_waits_for_retry_after(
    cli: Cli, url: str, tenant: str, shared_access: Access, monkeypatch: pytest.MonkeyPatch, *, body: bytes
) -> None:
    monkeypatch.setattr("postseal.cli.feed.asyncio", Mock(run=asyncio.run, sleep=(sleep := AsyncMock())))
    monkeypatch.setenv("POSTSEAL_CREDENTIAL", issue(shared_access, tenant, None, ["apollo"], "consumer").reveal())
    answers = [None, answer("503 X", body, "Retry-After: 20")]

    def refuse(request: bytes) -> bytes | None:
        return answers.pop(0) if answers else forward(url, request.replace(b"Authorization:", b"Other:"))

    with proxy(url, refuse) as refusing:
        assert "unknown, expired or revoked" in cli("feed", "tail", tenant, "apollo", "--follow", "--url", refusing).err
    sleep.assert_awaited_once_with(20)


def test_follow_retries_after_an_earlier_page(
    cli: Cli, url: str, tenant: str, shared_access: Access, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("postseal.cli.feed.POLL_S", 0)
    monkeypatch.setenv("POSTSEAL_CREDENTIAL", issue(shared_access, tenant, None, ["apollo"], "consumer").reveal())
    positions = [b'"next":0', b'"next":-1']

    def rewind(request: bytes) -> bytes:
        if not positions:
            return forward(url, request.replace(b"Authorization:", b"Other:"))
        head, _, body = forward(url, request).partition(b"\r\n\r\n")
        nonce = re.findall(r"(?i)postseal-nonce: \w+", head.decode())
        return answer("200 OK", body.replace(b'"next":0', positions.pop(0)), *nonce)

    with proxy(url, rewind) as rewinding:
        errors = cli("feed", "tail", tenant, "apollo", "--follow", "--url", rewinding).err
    assert "retrying after a failure: the service returned an earlier page" in errors


def test_follow_long_polls_at_the_head_of_the_feed(
    cli: Cli, url: str, tenant: str, shared_access: Access, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Four polls a second used up a gateway's rate limit for other callers."""
    monkeypatch.setenv("POSTSEAL_CREDENTIAL", issue(shared_access, tenant, None, ["apollo"], "consumer").reveal())
    waits: list[bool] = []

    def end_third(request: bytes) -> bytes | None:
        waits.append(b"wait=" in request)
        return forward(url, request.replace(b"Authorization:", b"Other:")) if len(waits) > 2 else None

    with proxy(url, end_third) as ending:
        cli("feed", "tail", tenant, "apollo", "--follow", "--url", ending)
    assert waits == [False, False, True]


def test_a_read_outlasts_a_rate_limit_without_retry_after(
    cli: Cli, url: str, tenant: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without a burst, nginx refused the second request of each run."""
    monkeypatch.setattr("postseal.device.network.http.Backoff.pause_s", lambda *_: 0.001)
    answers = cycle([answer("503 X", b"<html>"), None])
    with proxy(url, lambda _request: next(answers)) as limiting:
        assert cli("device", "list", tenant, "--url", limiting).code == 0


@pytest.mark.parametrize("line", ["rejected-event retry {} --all", "delivery cancel {} apollo --all --yes"])
def test_a_bulk_change_is_not_repeated_after_a_gateways_503(cli: Cli, url: str, tenant: str, line: str) -> None:
    """A gateway also sends 503 after it has forwarded a request. A repeat sent a device two commands."""
    posts: list[bytes] = []

    def lose_response(request: bytes) -> bytes | None:
        if not request.startswith(b"POST"):
            return None
        posts.append(forward(url, request))
        return answer("503 X", b"<html>") if len(posts) == 1 else posts[-1]

    with proxy(url, lose_response) as losing:
        assert "outcome is unknown" in cli(*line.format(tenant).split(), "--url", losing).err
    assert len(posts) == 1


def test_a_wait_for_a_result_respects_retry_after(cli: Cli, url: str, send: tuple[str, ...]) -> None:
    polls: list[bytes] = []

    def limit(request: bytes) -> bytes | None:
        if request.startswith(b"POST"):
            return None
        polls.append(request)
        return answer("429 X", b"<html>", "Retry-After: 20")

    with proxy(url, limit) as limiting:
        assert cli(*send, "--wait", "1", "--url", limiting).code
    assert len(polls) <= 2


def test_a_read_is_repeated_after_a_gateways_short_retry_after_but_a_write_is_not(
    cli: Cli, url: str, tenant: str, shared_access: Access, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("postseal.device.network.http.Backoff.pause_s", pause := Mock(return_value=0.001))
    answers = [answer("429 X", b"<html>", "Retry-After: 2")] * 2
    with proxy(url, lambda _request: answers.pop() if answers else None) as limiting:
        assert (
            "outcome is unknown" in cli("device", "invite", tenant, "d9", "--project", "apollo", "--url", limiting).why
        )
        monkeypatch.setenv("POSTSEAL_CREDENTIAL", issue(shared_access, tenant, None, ["apollo"], "consumer").reveal())
        assert cli("feed", "tail", tenant, "apollo", "--url", limiting).code == 0
    pause.assert_called_with(2)


def test_several_subscriptions_and_devices_go_at_once(remote: Cli, tenant: str, shared_access: Access) -> None:
    enrol(shared_access, "d2", tenant=tenant)
    for name in "ab":
        assert remote("subscription", "create", tenant, "apollo", name).code == 0
    assert remote("subscription", "delete", tenant, "apollo", "a", "b", "--yes").text.count("deleted") == 2
    assert "subscription list" in remote("subscription", "delete", tenant, "apollo", "a", "--yes").why
    assert remote("device", "retire", tenant, "d1", "d2").text.count("retired") == 2


@pytest.mark.parametrize(
    ("words", "name"),
    [
        *((f"{each} {{}}", "acme.x") for each in ("kind remove", "fleet-code revoke", "device withdraw")),
        *((f"key {verb} {{}}", "-" + "A" * 41) for verb in ("retire", "revoke")),
        *(
            (f"{each} {{}} apollo", "00000000-0000-7000-8000-00000000000")
            for each in ("command cancel", "delivery cancel", "dead-letter dismiss")
        ),
    ],
)
def test_commands_that_end_something_try_each_name(remote: Cli, tenant: str, words: str, name: str) -> None:
    ran = remote(*words.format(tenant).split(), f"{name}0", f"{name}4")
    assert (ran.code, [line.split(": ")[1] for line in ran.err.splitlines()]) == (1, [f"{name}0", f"{name}4"])


def test_a_mistyped_option_after_a_key_id_revokes_nothing(local: Cli, tenant: str) -> None:
    [key] = local("key", "list", tenant, "--json").document["items"]
    assert local("key", "revoke", tenant, key["keyid"], "--dry-run").code == 2
    assert "revoked" not in local("key", "list", tenant).text


def test_an_unquoted_reason_releases_no_hold(local: Cli, tenant: str) -> None:
    assert local("hold", "release", tenant, "case-17", "--reason", "superseded", "by", "case-18").code == 2


def test_enrolment_before_the_first_signing_key_audits_no_refusal(
    local: Cli, tenant: str, url: str, tmp_path: Path
) -> None:
    code = local("device", "invite", tenant, "d2", "--project", "apollo", "--json").document["code"]
    words = ("device", "init", tenant, "d2", "--url", url, "--code", code)
    with started(*words, POSTSEAL_DEVICE_HOME=str(tmp_path / "device")) as (device, _, _):
        assert device.wait(DEADLINE_S) == 0
    # Refusals are audited in the background and in order, so wait for a later one.
    assert local("stream", "list", tenant, "--project", "none", "--service-url", url).code == 1

    def reasons() -> list[str]:
        events = local("audit", "list", tenant, "--outcome", "refused", "--json").document["items"]
        return [event["reason"] for event in events]

    until(lambda: "not_found" in reasons())
    assert reasons() == ["not_found"]


def test_feed_and_subscription_commands(
    local: Cli, remote: Cli, tenant: str, shared_access: Access, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("postseal.cli.feed.PAGE_ITEMS", 2)
    device, project = enrol(shared_access, "d2", tenant=tenant), (tenant, "apollo")

    async def send() -> None:
        async with running_service(Settings(), shared_access) as service:
            await service.inbox.receive_batch(device.inbound(b"\n".join(map(device.envelope, (1, 2, 5)))))

    asyncio.run(send())
    assert local("feed", "tail", *project).err == "postseal: events of d2 up to 5 wait for the missing sequence 3\n"
    remote("stream", "raise-floor", *project, "d2", 4, "--reason", "lost")

    created = remote("subscription", "create", *project, "billing", "--after", "now", "--partitions", 2, "--json")
    assert created.document["positions"] == [4, 4]
    assert local("subscription", "seek", *project, "billing", 1, "--yes", "--json").document["lag"] == 3
    assert remote("feed", "lag", tenant).text.splitlines()[1].split()[:5] == ["apollo", "billing", "4", "1,1", "3"]
    assert remote("subscription", "delete", *project, "billing", "--yes").code == 0
    assert local("subscription", "list", tenant, "--json").document["items"] == []

    monkeypatch.setenv("POSTSEAL_CREDENTIAL", issue(shared_access, tenant, None, ["apollo"], "consumer").reveal())
    for run in (local, remote):
        first, _, closed, _ = run("feed", "tail", *project).text.splitlines()
        assert '  d2  1  heartbeat  {"bootId":' in first
        assert closed.startswith("3  -  d2  3-4  (closed")
        assert [line["position"] for line in run("feed", "tail", *project, "--last", 1, "--json").lines] == [4]
        unmatched = run("feed", "tail", *project, "--device", "d1")
        assert (unmatched.code, unmatched.out, unmatched.err.count("no retained event matches")) == (0, "", 1)
        assert "matches after position" in run("feed", "tail", *project, "--kind", "heartbeat", "--last", 0).err
        assert "no retained event matches" not in run("feed", "tail", *project, "--kind", "heartbeat").err
        assert "ends at position 4" in run("feed", "tail", *project, "--after", 5).why
        check = run("feed", "tail", *project, "--json").lines[0]["check"]
        assert len(run("feed", "tail", *project, "--after", 1, "--check", check, "--json").lines) == 3
        assert "has another item" in run("feed", "tail", *project, "--after", 1, "--check", "0").why
        assert run("feed", "tail", "other", "apollo").why


def test_commands_are_sent_awaited_and_cancelled(
    local: Cli, remote: Cli, cli: Cli, *, url: str, tenant: str, shared_access: Access, keys: Path
) -> None:
    device = (tenant, "apollo", "d1")
    assert not cli("destination", "create", *device, "--service-url", url, "--mode", "pull", "--json").document[
        "unordered"
    ]
    for flag, unordered in (("--unordered", True), ("--ordered", False)):
        changed = cli("destination", "change", *device, flag, "--json", "--service-url", url)
        assert changed.document["unordered"] is unordered
    signing_key(shared_access, keys, tenant)
    send = (
        "command",
        "send",
        *device,
        "acknowledgement",
        json.dumps({"ackEventId": str(uuid4()), "verdict": "applied"}),
    )
    waited = remote(*send, "--replace-key", "a", "--wait", "1")
    assert waited.code == 1
    assert "has not answered yet" in waited.err
    command = remote(*send, "--replace-key", "a", "--expires-in", "3600", "--json").document["command"]
    assert remote("command", "cancel", tenant, "apollo", command).text == f"command {command} will not be sent\n"
    assert "`postseal broadcast cancel`" in remote("command", "cancel", tenant, "apollo", uuid4()).why
    for words, state in ((("list", tenant, "apollo"), "replaced"), (("show", tenant, "apollo", command), "cancelled")):
        assert state in remote("command", *words).text == local("command", *words).text


def test_a_change_that_a_proxy_repeats_runs_once(cli: Cli, url: str, tenant: str) -> None:
    def repeat(request: bytes) -> None:
        forward(url, request)

    create = ("credential", "create", tenant, "--role", "sender", "--account", "app", "--project", "apollo", "--url")
    with proxy(url, repeat) as repeating:
        assert "already submitted" in cli(*create, repeating).why
        assert cli("credential", "list", tenant, "--url", repeating).text.count("sender") == 1
    assert "credentialId" in cli(*create, url).text


@pytest.mark.parametrize(
    "command",
    [
        "delivery send-now --all",
        "delivery cancel --all --yes",
        "delivery cancel --all",
        "dead-letter redrive --all --yes",
        "dead-letter dismiss --all --yes",
        "dead-letter dismiss --all",
        "intent cancel --yes",
        "intent cancel",
    ],
)
def test_a_bulk_change_warns_of_projects_that_the_credential_lacks(
    remote: Cli, tenant: str, shared_access: Access, command: str
) -> None:
    """Without `--yes`, the command ends after it has counted no match."""
    assert remote(*command.split()).err == ""
    new_tenant(shared_access, tenant, "later")
    ran = remote(*command.split())
    assert (ran.code, ran.err.count("were skipped"), "later" in ran.err) == (0, 1, False)
    assert remote(*command.split(), tenant, "apollo").err == ""


def test_a_refused_media_type_points_to_a_proxy(cli: Cli, url: str, tenant: str) -> None:
    with listening(between(url, lambda request: forward(url, request.replace(b"/json", b"/text")))) as port:
        why = cli("dead-letter", "dismiss", tenant, "--all", "--yes", "--url", f"http://127.0.0.1:{port}").why
    assert "application/json. Look for a proxy that changes Content-Type" in why


def test_a_services_variables_stop_a_change_on_the_database(cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: with the URL and the credential of staging, a command retired a device in production."""
    monkeypatch.setenv("POSTSEAL_CREDENTIAL", generate_credential().reveal())
    monkeypatch.setenv("POSTSEAL_URL", "https://staging.example")
    assert "name the service with --service-url" in cli("device", "retire", "acme", "ci").why
    assert "is set: unset the variable" in cli("key", "rotate", "acme").why


def test_a_bulk_change_that_a_move_ends_may_be_partly_done(cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("POSTSEAL_CREDENTIAL", generate_credential().reveal())
    fenced = problem("unavailable", retryable=True, detail="another release's wording", tenantFenced=True)
    with listening(responding(answer("503 Service Unavailable", fenced))) as port:
        why = cli("dead-letter", "dismiss", "--all", "--yes", "--url", f"http://127.0.0.1:{port}").why
    assert why.endswith(f"new cell. {PARTLY_DONE}\n")


@pytest.mark.parametrize(
    ("line", "note", "advice"),
    [
        ("dead-letter dismiss --all --yes", "", PARTLY_DONE),
        ("dead-letter dismiss --all --yes", PARTLY_DONE, PARTLY_DONE),
        ("device invite acme d9 --project apollo", "", ""),
        (
            "command send acme apollo d1 note --idempotency-key k",
            "",
            "Repeat the command only with --idempotency-key k",
        ),
    ],
    ids=["bulk", "bulk that has begun", "atomic", "with a key"],
)
def test_a_refused_write_has_no_unknown_outcome(
    cli: Cli, monkeypatch: pytest.MonkeyPatch, line: str, note: str, advice: str
) -> None:
    monkeypatch.setenv("POSTSEAL_CREDENTIAL", generate_credential().reveal())
    refusal = problem("unavailable", retryable=True, detail=f"other wording. {note}".rstrip(". "), writesRefused=True)
    with listening(responding(answer("503 Service Unavailable", refusal))) as port:
        why = cli(*line.split(), "--url", f"http://127.0.0.1:{port}").why
    assert why.endswith(f"other wording. {advice}".rstrip(". ") + "\n")


@pytest.mark.parametrize("detail", ["timed out", f"timed out. {PARTLY_DONE}"])
def test_a_failed_bulk_change_advises_a_repeat(cli: Cli, monkeypatch: pytest.MonkeyPatch, detail: str) -> None:
    monkeypatch.setenv("POSTSEAL_CREDENTIAL", generate_credential().reveal())
    refusal = answer("503 Service Unavailable", problem("unavailable", retryable=True, detail=detail))
    with listening(responding(refusal)) as port:
        why = cli("dead-letter", "dismiss", "--all", "--yes", "--url", f"http://127.0.0.1:{port}").why
    assert detail in why
    assert "repeat the command to complete the change" in why
    assert "check the state" not in why


def test_the_audit_log_names_the_credential_and_the_schema(cli: Cli, remote: Cli, tenant: str, tmp_path: Path) -> None:
    schema = json.dumps(json.loads(cli("kind", "infer", "{}").out), separators=(",", ":"))
    (tmp_path / "schema").write_text(schema)
    kind = remote("kind", "put", tenant, tmp_path / "schema", "--json").document["kind"]
    credentials = remote("credential", "list", tenant, "--json").document["items"]
    [own] = [each["credentialId"] for each in credentials if each["role"] == "operator"]
    [event] = remote("audit", "list", tenant, "--search", own, "--json").document["items"]
    assert event["detail"] == {"kind": kind, "schemaSha256": sha256(schema.encode()).hexdigest(), "byCredential": own}


def test_a_response_with_an_unknown_value_suggests_an_update(cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("POSTSEAL_CREDENTIAL", generate_credential().reveal())
    monkeypatch.setattr("postseal.device.network.responses.check_echo", lambda *_: None)
    with listening(responding(answer("200 OK", b'{"items":[{"role":"auditor"}]}', "Postseal-Nonce: 1"))) as port:
        assert "update the client" in cli("credential", "list", "acme", "--url", f"http://127.0.0.1:{port}").why
