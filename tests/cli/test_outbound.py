"""Outbound commands: signing keys, destinations, deliveries, dead letters and logins."""

import asyncio
import json
import secrets
import signal
import stat
import sys
from collections.abc import Coroutine
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock
from uuid import uuid4

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict

from applications import new_application
from fleet import as_owner
from outgoing import Destination, decision, insert_intent, new_destination, new_tenant, require_whole
from postseal import process
from postseal.cli import operations
from postseal.database.access import Access
from postseal.database.pool import Database, Part
from postseal.delivery import pending
from postseal.delivery.push.http import classify_response
from postseal.errors import Unavailable
from postseal.registry.signing_keys import PemFolder
from postseal.rules.delivery import AttemptResult, Code
from postseal.service.backlog import Gauges, read_dead, read_pending
from postseal.wire import ed25519
from ran import Cli

URL = "https://receiver.example.net/hook"


@pytest.fixture
def outbound(on_database: Cli, access: Access, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Cli:
    """The command line where tenant acme has projects apollo and zeus, and keys have a folder."""
    new_tenant(access, "acme", "apollo", "zeus")
    key = tmp_path / "deployment.key"
    key.touch(0o600)
    key.write_bytes(secrets.token_bytes(32))
    monkeypatch.setenv("POSTSEAL_SIGNING_KEYS_DIR", str(tmp_path / "signing"))
    monkeypatch.setenv("POSTSEAL_DEPLOYMENT_KEY_FILE", str(key))
    return on_database


def audit_log(access: Access) -> list[tuple[str, dict[str, Any]]]:
    """Return the action and detail of acme's audited operations."""
    with as_owner(access) as owner:
        return owner.execute(
            "SELECT action, detail FROM audit_events WHERE tenant = 'acme' AND outcome = 'done' ORDER BY id"
        ).fetchall()


def data(**changes: Any) -> str:
    """The data of a delivery."""
    return json.dumps(decision(**changes))


def interrupt(flow: Coroutine[Any, Any, object], *_: object) -> None:
    """Replace `run_until_signal`, and end as it does after SIGINT."""
    flow.close()
    sys.exit(130)


def test_signing_key_is_created_once_in_a_private_file(outbound: Cli, access: Access, tmp_path: Path) -> None:
    made = outbound("key", "create", "acme", "--json").document
    file = Path(made["keyFile"])
    assert file == tmp_path / "signing" / "acme" / f"{made['keyid']}.pem"
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    seed = ed25519.seed_from_pem(file.read_bytes())
    with as_owner(access) as owner:
        found = owner.execute("SELECT keyid, public_key, state FROM signing_keys ORDER BY registered_at").fetchall()
    assert found[0] == (made["keyid"], ed25519.public_key(seed), "active")
    assert (found[1][0], found[1][2]) == (made["nextKeyid"], "next")
    signature = asyncio.run(PemFolder(tmp_path / "signing").sign("acme", made["keyid"], b"message"))
    assert ed25519.verify(ed25519.public_key(seed), b"message", signature)
    assert outbound("key", "create", "acme").why.endswith("key already: replace it with `postseal key rotate`\n")
    assert {each.stem for each in file.parent.iterdir()} == {made["keyid"], made["nextKeyid"]}
    assert "no tenant 'nobody'" in outbound("key", "create", "nobody").why
    assert not (tmp_path / "signing" / "nobody").exists()
    assert audit_log(access) == [
        ("signing-key.create", {"keyid": made["keyid"]}),
        ("signing-key.add-next", {"keyid": made["nextKeyid"]}),
    ]


def test_a_lost_deployment_key_is_replaced_only_on_request(outbound: Cli, access: Access, tmp_path: Path) -> None:
    """A key that was replaced silently left the database with secrets under two keys."""
    file, create = (
        tmp_path / "deployment.key",
        ("destination", "create", "--mode", "push", "--url", URL, "acme", "apollo"),
    )
    assert outbound(*create, "first", "--json").document
    original = file.read_bytes()
    file.unlink()
    assert "--new-deployment-key" in outbound("migrate").why
    assert not file.exists()
    with as_owner(access) as owner:  # A run that fails later must not replace the key without an audit event.
        owner.execute("ALTER TABLE holds ENABLE ROW LEVEL SECURITY; CREATE POLICY other ON holds USING (true)")
        failed = outbound("migrate", "--new-deployment-key")
        owner.execute("ALTER TABLE holds DISABLE ROW LEVEL SECURITY; DROP POLICY other ON holds")
    assert (failed.code, file.exists()) == (1, False)
    advice = outbound("migrate", "--new-deployment-key").text
    assert "rotate-secret" in advice
    assert "restart every" in advice  # A running process keeps the NATS key that it derived at its start.
    assert outbound("migrate", "--new-deployment-key").code == 0  # This run keeps the key, so it has no audit event.
    with as_owner(access) as owner:
        assert owner.execute("SELECT FROM platform_audit_events WHERE action = 'deployment-key.replace'").rowcount == 1
    assert outbound("destination", "rotate-secret", "acme", "apollo", "first", "--json").document
    file.write_bytes(original)
    for words in (["migrate"], [*create, "second"], ["worker", "--once"]):
        assert f"{file} does not match" in outbound(*words).why


def test_migrate_says_when_it_adopts_an_existing_deployment_key(outbound: Cli, tmp_path: Path) -> None:
    """After a leak, the output suggested that the key had changed."""
    assert "no key was generated" in outbound("migrate", "--new-deployment-key", "--json").err
    (tmp_path / "deployment.key").unlink()
    assert outbound("migrate", "--new-deployment-key").err == ""


def test_a_url_that_the_proxy_cannot_serve_is_refused_at_once(outbound: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    create = ("destination", "create", "--mode", "push", "acme", "apollo")
    monkeypatch.setenv("POSTSEAL_ALLOW_HTTP", "true")
    monkeypatch.setenv("POSTSEAL_EGRESS_PROXY", "http://proxy.example.net:3128")
    assert "egress_proxy_resolves" in outbound(*create, "plain", "--url", "http://example.net").why
    assert outbound(*create, "address", "--url", "http://[2001:db8::1]:81").code == 0
    assert outbound(*create, "tunnel", "--url", URL).code == 0
    monkeypatch.setenv("POSTSEAL_EGRESS_PROXY_RESOLVES", "true")
    assert outbound(*create, "plain", "--url", "http://example.net").code == 0


def test_the_deployment_key_is_not_replaced_without_its_audit_event(outbound: Cli, access: Access) -> None:
    with as_owner(access) as owner:
        before = owner.execute("SELECT fingerprint FROM deployment_key").fetchall()
        owner.execute("ALTER TABLE platform_audit_events ADD CONSTRAINT refuse CHECK (false) NOT VALID")
        failed = outbound("migrate", "--new-deployment-key")
        owner.execute("ALTER TABLE platform_audit_events DROP CONSTRAINT refuse")
        assert (failed.code, owner.execute("SELECT fingerprint FROM deployment_key").fetchall()) == (1, before)


def test_signing_key_files_are_removed_after_a_lock_timeout(outbound: Cli, access: Access, tmp_path: Path) -> None:
    with as_owner(access) as owner, owner.transaction():
        owner.execute("LOCK TABLE signing_keys IN SHARE MODE")
        why = outbound("key", "create", "acme").why
    assert "Another session holds the lock. Try again" in why
    assert not list((tmp_path / "signing" / "acme").iterdir())


def test_signing_key_file_is_kept_when_the_outcome_is_unknown(outbound: Cli, tmp_path: Path) -> None:
    """A crash between writing the file and the row must not leave an unusable key."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("postseal.registry.signing_keys.INSERT", "SELECT pg_terminate_backend(pg_backend_pid())")
        why = outbound("key", "create", "acme").why
    kept = {str(file) for file in (tmp_path / "signing" / "acme").iterdir()}
    assert len(kept) == 2
    assert all(file in why for file in kept)
    assert outbound("key", "create", "acme", "--json").document["keyFile"] not in kept


def test_secrets_are_printed_and_need_the_deployment_key(outbound: Cli, tmp_path: Path) -> None:
    create = ("destination", "create", "--mode", "push", "--url", URL, "acme", "apollo")
    assert "whsec_" in outbound(*create, "orders").text
    assert "whsec_" in outbound("destination", "rotate-secret", "acme", "apollo", "orders", "--overlap-hours", 0).text
    (tmp_path / "deployment.key").unlink()
    assert "there is no deployment key file" in outbound(*create, "bills").why
    assert "bills" not in outbound("destination", "list").text


def test_failed_destination_test_exits_with_1_and_the_error_code(outbound: Cli) -> None:
    create = ("destination", "create", "acme", "apollo", "orders")
    assert outbound(*create, "--mode", "push", "--url", "https://127.0.0.1:9/").code == 0
    ran = outbound("destination", "test", "acme", "apollo", "orders", "--json")
    result = json.loads(ran.out)
    assert (ran.code, result["delivered"], result["code"]) == (1, False, "address_refused")
    why = "the test of destination orders failed (address_refused): The address 127.0.0.1 is not allowed."
    assert ran.err.startswith(f"postseal: {why}")
    assert "allowed_cidrs" in ran.err


def test_a_failed_test_names_its_status(outbound: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    """The code alone does not tell 401 from 404."""

    async def send(*_: object) -> AttemptResult:
        return classify_response(404, {}, 0.0)

    monkeypatch.setattr("postseal.delivery.push.http.HttpSender.send", send)
    outbound("destination", "create", "acme", "apollo", "orders", "--mode", "push", "--url", "https://127.0.0.1:9/")
    assert "(status_4xx, HTTP 404)" in outbound("destination", "test", "acme", "apollo", "orders").err


def test_commands_mention_send_now_while_a_retry_waits(
    outbound: Cli, access: Access, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("postseal.delivery.push.http.HttpSender.send", AsyncMock(return_value=AttemptResult()))
    orders = ("acme", "apollo", "orders")
    outbound("destination", "create", *orders, "--mode", "push", "--url", "https://127.0.0.1:9/")
    assert outbound("key", "create", "acme").code == 0
    delivery = enqueued(outbound, "--data", data())["delivery"]
    commands = [("destination", "test", *orders), ("delivery", "show", "acme", delivery)]
    assert ["send-now" in outbound(*each).text for each in commands] == [False, False]
    with as_owner(access) as owner:
        owner.execute("UPDATE queue SET stage = 'retry', attempt = 1, code = 'status_5xx', due_at = now() + '1 hour'")
        owner.execute("UPDATE destination_health SET failing_since = now(), last_code = 'status_5xx'")
    assert ["send-now" in outbound(*each).text for each in commands] == [True, True]
    # Without its filters, the command would also end the pauses that other tenants' receivers have asked for.
    assert "send-now acme apollo --all --destination orders`" in outbound(*commands[0]).text
    with as_owner(access) as owner:  # A rate limit soon after a success is no failure.
        owner.execute("UPDATE destination_health SET failing_since = NULL, paused_until = now() + '1 hour'")
    assert "send-now" in outbound(*commands[0]).text


def test_commands_say_that_a_destination_is_disabled(outbound: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    results = [AttemptResult(), AttemptResult(Code.GONE)]
    monkeypatch.setattr("postseal.delivery.push.http.HttpSender.send", AsyncMock(side_effect=results))
    orders = ("acme", "apollo", "orders")
    outbound("destination", "create", *orders, "--mode", "push", "--url", "https://127.0.0.1:9/")
    outbound("destination", "disable", *orders)
    assert "is disabled" in outbound("destination", "test", *orders).text
    assert "is disabled" in outbound("destination", "test", *orders).out
    hint = outbound("delivery", "send-now", "acme", "--all").text
    assert ("disabled" in hint, "until its lease ends" in hint) == (True, True)


def test_a_test_of_a_nats_destination_names_the_missing_setting(outbound: Cli) -> None:
    outbound("destination", "create", "acme", "apollo", "orders", "--mode", "push", "--url", "nats:orders")
    assert "Set nats_deliveries_url" in outbound("destination", "test", "acme", "apollo", "orders").err


def enqueued(outbound: Cli, *options: object) -> dict[str, Any]:
    """Enqueue a delivery on the command line."""
    return outbound("delivery", "enqueue", "acme", "apollo", "orders", *options, "--json").document


@pytest.fixture
def destination(outbound: Cli, access: Access) -> Destination:
    """A destination of a tenant that can sign."""
    assert outbound("key", "create", "acme").code == 0
    return new_destination(access)


def key_of(access: Access) -> bytes:
    """Return acme's public signing key."""
    with as_owner(access) as owner:
        [(public_key,)] = owner.execute("SELECT public_key FROM signing_keys WHERE state = 'active'").fetchall()
    return public_key


def test_enqueue_refuses_an_unlogged_queue(outbound: Cli, access: Access, destination: Destination) -> None:
    with as_owner(access) as owner:
        owner.execute("ALTER TABLE queue SET UNLOGGED")
    ran = outbound("delivery", "enqueue", "acme", "apollo", "orders", "--data", data())
    assert (ran.code, destination.highest()) == (1, 0)
    assert "`ALTER TABLE postseal.queue SET LOGGED`" in ran.err
    assert "unknown" not in ran.err
    assert outbound("delivery", "list", "acme", "apollo").code == 0


def test_enqueue_signs_one_delivery_per_idempotency_key(
    outbound: Cli, access: Access, destination: Destination
) -> None:
    said = data()
    made = enqueued(outbound, "--data", said, "--idempotency-key", "order:0001", "--attempt-limit", 2)
    assert (made["sequence"], made["state"], made["new"]) == (1, "pending", True)
    again = enqueued(outbound, "--data", said, "--idempotency-key", "order:0001")
    assert (again["delivery"], again["new"]) == (made["delivery"], False)
    assert enqueued(outbound, "--data", data())["sequence"] == 2
    rows = require_whole(destination, key_of(access))
    assert [row.attempt_limit for row in rows] == [2, 100]
    enqueue = ("delivery", "enqueue", "acme", "apollo", "orders")
    conflict = outbound(*enqueue, "--data", data(), "--idempotency-key", "order:0001")
    assert conflict.why.startswith("postseal: idempotency_conflict: ")
    assert outbound(*enqueue, "--data", data(kind="none")).why.startswith("postseal: payload_invalid: ")
    why = outbound(*enqueue, "--data", data(), "--idempotency-key", "d 1").why
    assert "idempotencyKey: expected" in why
    assert outbound(*enqueue, "--data", "[]").code == 2
    assert "no project 'nowhere'" in outbound("delivery", "enqueue", "acme", "nowhere", "orders", "--data", data()).why


WAITS = "stage = 'retry', due_at = now() + interval '1 hour', attempt = 7, code = 'status_5xx'"


def due(access: Access) -> list[tuple[str, str, int]]:
    """Tenant, project and sequence of the deliveries that are due, each with a new retry schedule."""
    with as_owner(access) as owner:
        return owner.execute(
            "SELECT tenant, project, sequence FROM queue JOIN destinations USING (tenant, stream)"
            " WHERE due_at <= now() AND schedule_attempt = attempt ORDER BY 1, 2, 3"
        ).fetchall()


def test_send_now_makes_a_waiting_delivery_due(outbound: Cli, access: Access, destination: Destination) -> None:
    first, second = (enqueued(outbound, "--data", data())["delivery"] for _ in range(2))
    for sequence in (1, 2):
        destination.queued(sequence, WAITS)
    one = ("delivery", "send-now", "acme", "apollo", first)
    assert outbound(*one).text == "1 due now\n"
    assert due(access) == [("acme", "apollo", 1)]
    assert "has no such delivery" in outbound("delivery", "send-now", "acme", "zeus", second).why
    destination.disable()
    assert "destination 'orders' is disabled: enable it first" in outbound(*one).why
    destination.end(1, "dead", "status_5xx")
    assert "`postseal dead-letter redrive`" in outbound(*one).why
    assert audit_log(access)[-1] == ("delivery.send-now", {"delivery": first})


def test_bulk_send_now_applies_filters_in_bounded_batches(
    outbound: Cli, access: Access, destination: Destination, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pending, "MAX_STEP_ROWS", 2)
    monkeypatch.setattr(pending, "MAX_SCANNED", 3)
    new_tenant(access, "other")
    for each in (destination, new_destination(access, project="zeus"), new_destination(access, tenant="other")):
        with as_owner(access) as owner:
            owner.execute(
                "UPDATE destinations SET highest = 5 WHERE tenant = %s AND stream = %s", [each.tenant, each.stream]
            )
            owner.execute(
                "INSERT INTO queue (tenant, stream, sequence, mode, due_at, attempt_limit)"
                " SELECT %s, %s, n, 'push', now(), 8 FROM generate_series(1, 5) AS n",
                [each.tenant, each.stream],
            )
        for sequence in range(1, 6):
            each.queued(sequence, WAITS)
    destination.queued(4, "code = 'connect_failed'")
    send = ("delivery", "send-now")
    assert outbound(*send, "acme", "apollo", "--all", "--code", "connect_failed", "--json").document["dueNow"] == 1
    assert due(access) == [("acme", "apollo", 4)]
    assert outbound(*send, "acme", "apollo", "--all").text == "4 due now\n"
    assert [detail["deliveries"] for _, detail in audit_log(access)[-3:]] == [1, 2, 2]
    assert outbound(*send, "acme", "--all", "--destination", "orders").text == "5 due now\n"
    assert {tenant for tenant, _, _ in due(access)} == {"acme"}
    assert outbound(*send, "--all").text == "5 due now\n"
    for wrong in (("acme",), ("acme", "apollo", uuid4(), "--all"), ("acme", "apollo", uuid4(), "--code", "rejected")):
        assert outbound(*send, *wrong).code == 2
    assert "there is no destination 'bills'" in outbound(*send, "--all", "--destination", "bills").why
    assert "no project 'nowhere'" in outbound(*send, "acme", "nowhere", "--all").why


def test_text_output_has_attempts_and_the_next_page(outbound: Cli, destination: Destination) -> None:
    dead, pending = (enqueued(outbound, "--data", data())["delivery"] for _ in range(2))
    destination.end(1, "dead", "status_5xx", attempts=2)
    _, line, hint = outbound("delivery", "list", "acme", "apollo", "--limit", 1).text.splitlines()
    assert line.split() == [dead, "orders", "1", "dead", "2", "status_5xx", "-"]
    assert hint == "continue with --after orders:1"
    assert outbound("delivery", "show", "acme", dead).text.count("status_5xx") == 4
    assert "Waiting for a worker" in outbound("delivery", "show", "acme", pending).text
    assert "Redrive 1 dead letters in" in outbound("dead-letter", "redrive", "--all", "--since", "2020-01-01").err
    assert outbound("dead-letter", "redrive", "acme", "apollo", dead).text == "1 redriven\n"


def test_the_advice_for_a_nats_destination_is_about_the_broker(
    outbound: Cli, access: Access, destination: Destination
) -> None:
    dead = enqueued(outbound, "--data", data())["delivery"]
    destination.end(1, "dead", "address_refused")
    assert "allowed_cidrs" in outbound("delivery", "show", "acme", dead).text
    with as_owner(access) as owner:
        owner.execute("UPDATE destinations SET url = 'nats:orders' WHERE stream = %s", [destination.stream])
    assert "set nats_deliveries_url" in outbound("delivery", "show", "acme", dead).text


def test_the_advice_does_not_use_the_status_of_an_earlier_attempt(
    outbound: Cli, access: Access, destination: Destination
) -> None:
    delivery = enqueued(outbound, "--data", data())["delivery"]
    with as_owner(access) as owner:
        owner.execute("UPDATE queue SET stage = 'retry', attempt = 1, code = 'status_4xx', due_at = now() + '1 hour'")
        owner.execute(
            "INSERT INTO attempts (tenant, stream, sequence, attempt, code, status) "
            "SELECT tenant, stream, sequence, attempt, code, 404 FROM queue"
        )
        assert "does not know this path" in outbound("delivery", "show", "acme", delivery).text
        owner.execute("UPDATE queue SET attempt = 2")  # A refunded attempt has no row.
    assert "does not know this path" not in outbound("delivery", "show", "acme", delivery).text


def test_a_delivery_that_waits_for_its_failing_destination_has_advice(
    outbound: Cli, access: Access, destination: Destination
) -> None:
    delivery = enqueued(outbound, "--data", data())["delivery"]
    with as_owner(access) as owner:
        owner.execute("UPDATE destination_health SET failing_since = now(), last_code = 'address_refused'")
    assert "add it to allowed_cidrs" in outbound("delivery", "show", "acme", delivery).text


def test_a_refund_does_not_show_a_limit_above_the_maximum(
    outbound: Cli, access: Access, destination: Destination
) -> None:
    delivery = enqueued(outbound, "--data", data())["delivery"]
    with as_owner(access) as owner:
        owner.execute("UPDATE queue SET attempt = 1, attempt_limit = 101 WHERE stream = %s", [destination.stream])
    assert "101" not in outbound("delivery", "list", "acme", "apollo").text.split()
    shown = " ".join(outbound("delivery", "show", "acme", delivery).text.lower().split())
    assert "left 100" in shown
    assert "limit" not in shown


def test_a_redrive_says_that_a_rejection_is_final(outbound: Cli, destination: Destination) -> None:
    first, *_ = (enqueued(outbound, "--data", data())["delivery"] for _ in range(3))
    for sequence, code in enumerate(("rejected", "rejected", "deferred"), 1):
        destination.end(sequence, "dead", code)
    advice = "1 will be dead again, because a rejection is final: send new commands\n"
    assert outbound("dead-letter", "redrive", "acme", "apollo", first).text == f"1 redriven. {advice}"
    assert outbound("dead-letter", "redrive", "--all", "--yes").text == f"2 redriven. {advice}"


def test_a_redrive_says_that_a_destination_is_disabled(outbound: Cli, destination: Destination) -> None:
    first, *_ = (enqueued(outbound, "--data", data())["delivery"] for _ in range(3))
    for sequence in (1, 2, 3):
        destination.end(sequence, "dead", "status_5xx")
    assert outbound("destination", "disable", "acme", "apollo", destination.name).code == 0
    advice = "will not be sent while the destination is disabled: use `postseal destination enable`\n"
    assert outbound("dead-letter", "redrive", "acme", "apollo", first).text == f"1 redriven. 1 {advice}"
    assert outbound("dead-letter", "redrive", "--all", "--yes").text == f"2 redriven. 2 {advice}"


def test_a_redrive_says_that_a_device_has_left(outbound: Cli, access: Access, destination: Destination) -> None:
    enqueued(outbound, "--data", data())
    destination.end(1, "dead", "deferred")
    with as_owner(access) as owner:
        owner.execute("UPDATE destinations SET mode = 'pull', url = NULL")
        add = "INSERT INTO devices (tenant, device, account, left_projects) VALUES ('acme', %s, 'owner-1', '{apollo}')"
        owner.execute(add, [destination.name])
    assert "not be sent, because the device has left" in outbound("dead-letter", "redrive", "--all", "--yes").text


@pytest.mark.parametrize(
    ("module", "command", "is_change"),
    [
        ("operations", "dead-letter redrive --all --yes", True),
        ("operations", "dead-letter list", False),
        ("operations", "destination test acme apollo orders", False),
        ("recovery", "archive --to {folder} --older-than-days 1", True),
        ("recovery", "recover", True),
        ("recovery", "recover --dry-run", False),
        ("serve", "sweep --once", True),
    ],
)
def test_an_interrupted_change_says_that_its_outcome_is_unknown(
    outbound: Cli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, module: str, command: str, *, is_change: bool
) -> None:
    def interrupt_work(flow: Coroutine[Any, Any, object], *_: object) -> object:
        return asyncio.run(flow) if flow.__name__ == "open_storage" else interrupt(flow)  # Opening changes nothing.

    monkeypatch.setattr(f"postseal.cli.{module}.run_until_signal", interrupt_work)
    ran = outbound(*command.format(folder=tmp_path).split())
    assert (ran.code, "outcome is unknown" in ran.err) == (130, is_change)


@pytest.mark.parametrize("failure", [SystemExit(130), Unavailable("no commit"), psycopg.OperationalError("closed")])
def test_an_enqueue_with_an_unknown_outcome_prints_the_idempotency_key_that_it_used(
    outbound: Cli, destination: Destination, monkeypatch: pytest.MonkeyPatch, failure: BaseException
) -> None:
    def fail_after_commit(flow: Coroutine[Any, Any, object]) -> None:
        asyncio.run(flow)
        raise failure

    content = data()
    with monkeypatch.context() as patch:
        patch.setattr("postseal.cli.operations.run_until_signal", fail_after_commit)
        advice = outbound("delivery", "enqueue", "acme", "apollo", destination.name, "--data", content).err
    assert advice.count("outcome is unknown") == 1
    assert enqueued(outbound, "--data", content, *advice.split()[-2:])["sequence"] == 1


@pytest.mark.parametrize("moment", ["run_until_signal", "_run_locally"])
def test_a_signal_after_the_commit_prints_the_idempotency_key(
    outbound: Cli, destination: Destination, monkeypatch: pytest.MonkeyPatch, moment: str
) -> None:
    """The command ended without any output, so its repeat enqueued a second delivery."""
    run, content = getattr(operations, moment), data()
    with monkeypatch.context() as patch:
        patch.setattr("postseal.process._signals", type(process._signals)())
        patch.setattr(operations, moment, lambda *given: (run(*given), signal.raise_signal(signal.SIGINT))[0])
        ran = outbound("delivery", "enqueue", "acme", "apollo", destination.name, "--data", content)
    assert (ran.code, ran.err.count("only with --idempotency-key")) == (130, 1)
    assert enqueued(outbound, "--data", content, *ran.err.split()[-2:])["sequence"] == 1


@pytest.mark.parametrize("failure", [Unavailable("no answer"), psycopg.OperationalError("closed"), psycopg.DataError()])
@pytest.mark.parametrize(
    ("module", "command"),
    [
        ("operations", "dead-letter list"),
        ("operations", "dead-letter redrive --all"),  # Its preview fails.
        ("recovery", "verify"),
        ("recovery", "recover --dry-run"),
        ("command", "sweep --dry-run"),
        ("command", "feed tail acme apollo"),
    ],
)
def test_a_failed_read_has_no_unknown_outcome(
    outbound: Cli, monkeypatch: pytest.MonkeyPatch, module: str, command: str, failure: Exception
) -> None:
    def fail(flow: Coroutine[Any, Any, object]) -> None:
        flow.close()
        raise failure

    monkeypatch.setattr(f"postseal.cli.{module}.run_until_signal", fail)
    assert outbound(*command.split()).why.endswith(". Try again\n")


def test_a_redrive_does_not_count_an_expired_command_as_rejected(
    outbound: Cli, access: Access, destination: Destination
) -> None:
    delivery = enqueued(outbound, "--data", data())["delivery"]
    destination.end(1, "dead", "rejected")
    with as_owner(access) as owner:
        owner.execute("UPDATE deliveries SET expires_at = now() WHERE stream = %s", [destination.stream])
    shown = outbound("dead-letter", "redrive", "acme", "apollo", delivery).text
    assert shown == "1 redriven, of which 1 will not be sent (expired or replaced)\n"


def test_list_continues_past_the_scan_limit_to_fill_a_page(
    outbound: Cli, destination: Destination, monkeypatch: pytest.MonkeyPatch
) -> None:
    for _ in range(5):
        enqueued(outbound, "--data", data())
    destination.end(5, "cancelled")
    monkeypatch.setattr("postseal.delivery.listing.MAX_SCANNED", 2)
    for limit in (1, 2):
        found = outbound("delivery", "list", "acme", "apollo", "--state", "cancelled", "--limit", limit, "--json")
        assert [each["sequence"] for each in found.document["items"]] == [5]


def test_intents_are_removed_in_bulk(
    outbound: Cli, access: Access, destination: Destination, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pending, "MAX_SCANNED", 1)
    for project, code in (("apollo", "payload_invalid"), ("apollo", "expired"), ("zeus", "expired")):
        insert_intent(access, project=project, code=code, detail="data.kind is absent", due_at="infinity")
    [wrong] = outbound("intent", "list", "--code", "payload_invalid", "--json").document["items"]
    assert (wrong["tenant"], wrong["detail"]) == ("acme", "data.kind is absent")
    why = outbound("delivery", "show", "acme", wrong["delivery"], "--json").document["why"]["sentence"]
    assert "data.kind is absent" in why
    asked = outbound("intent", "cancel", "acme", "--code", "expired")
    assert "Remove 2 intents in all projects of tenant acme, with code expired?" in asked.err
    assert outbound("intent", "cancel", "acme", "--code", "expired", "--yes").text == "2 cancelled\n"
    assert outbound("intent", "cancel", "--yes", "--json").document == {"cancelled": 1}
    assert audit_log(access)[-1] == (
        "intent.cancel",
        {"destination": None, "code": None, "delivery": None, "intents": 1},
    )


def test_dismissed_dead_letters_count_as_cancelled(outbound: Cli, access: Access, destination: Destination) -> None:
    ids = [enqueued(outbound, "--data", data())["delivery"] for _ in range(4)]
    for sequence, code in enumerate(("status_5xx", "status_4xx", "status_5xx"), 1):
        destination.end(sequence, "dead", code)
    dismiss = ("dead-letter", "dismiss", "acme", "apollo")
    assert outbound(*dismiss, ids[0]).text == "1 dismissed\n"
    assert outbound("delivery", "show", "acme", ids[0], "--json").document["state"] == "cancelled"
    assert "the delivery is cancelled" in outbound(*dismiss, ids[0]).why
    assert "the delivery is cancelled" in outbound("dead-letter", "redrive", "acme", "apollo", ids[0]).why
    assert "Dismiss 1 dead letters in" in outbound(*dismiss, "--all", "--code", "status_5xx").err
    assert outbound(*dismiss, "--all", "--code", "status_5xx", "--yes", "--json").document["dismissed"] == 1
    [left] = outbound("dead-letter", "list", "--json").document["items"]
    assert (left["tenant"], left["project"], left["delivery"]) == ("acme", "apollo", ids[1])
    assert outbound("dead-letter", "dismiss", "--all", "--yes").text == "1 dismissed\n"
    assert outbound("delivery", "show", "acme", ids[3], "--json").document["state"] == "pending"
    assert [detail.get("dismissed") for _, detail in audit_log(access)[-3:]] == [None, 1, 1]


def test_pending_deliveries_are_cancelled_in_bulk(
    outbound: Cli, access: Access, destination: Destination, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Disabled destinations are included. Regression: a delivery in flight was skipped and then retried."""
    monkeypatch.setattr(pending, "MAX_STEP_ROWS", 2)
    for _ in range(5):
        enqueued(outbound, "--data", data())
    destination.queued(
        1, "stage = 'leased', attempt = 1, token = gen_random_uuid(), due_at = now() + interval '1 hour'"
    )
    destination.disable()
    cancel = ("delivery", "cancel", "acme", "--all")
    asked = outbound(*cancel)
    assert "Cancel 5 deliveries in" in asked.err
    assert "nothing was changed" in asked.err
    assert outbound(*cancel, "--yes").text.startswith("5 cancelled, including 1 in flight")
    assert outbound(*cancel, "--yes").text == "0 cancelled\n"
    [row] = outbound("destination", "list", "--state", "disabled", "--json").document["items"]
    assert (row["destination"], row["pending"]) == ("orders", 0)
    assert [detail["deliveries"] for action, detail in audit_log(access) if action == "delivery.cancel"] == [2, 2, 1]


def test_deleting_a_destination_ends_its_pending_and_dead_deliveries(
    outbound: Cli, access: Access, destination: Destination
) -> None:
    """A new destination with the same name continues the sequence that receivers know."""
    ids = [enqueued(outbound, "--data", data())["delivery"] for _ in range(4)]
    destination.queued(
        1, "stage = 'leased', attempt = 1, token = gen_random_uuid(), due_at = now() + interval '1 hour'"
    )
    destination.end(2, "dead", "status_5xx")
    for name in ("orders", "bills"):
        insert_intent(access, destination=name)
    delete = ("destination", "delete", "acme", "apollo", "orders")
    assert "Delete destination orders with 3 pending deliveries" in outbound(*delete).err
    assert outbound(*delete, "--yes").text == "destination orders is deleted\n"
    assert "has no destination 'orders'" in outbound(*delete, "--yes").why
    states = [outbound("delivery", "show", "acme", each, "--json").document["state"] for each in ids]
    assert states == ["cancelled"] * 4
    assert outbound("destination", "list", "--json").document["items"] == []
    [left] = outbound("intent", "list", "--json").document["items"]
    assert left["destination"] == "bills"
    assert outbound("intent", "cancel", "--destination", "bills", "--yes").text == "1 cancelled\n"
    enqueue = ("delivery", "enqueue", "acme", "apollo", "orders", "--data", data())
    assert "destination_unknown" in outbound(*enqueue).why
    backlog = asyncio.run(backlog_of(access))
    assert [backlog[name] for name in ("pending", "paused", "dead_letters", "failing_destinations")] == [0] * 4
    assert outbound("verify").code == 0
    assert outbound("destination", "create", "acme", "apollo", "orders", "--mode", "push", "--url", URL).code == 0
    assert enqueued(outbound, "--data", data())["sequence"] == 5
    assert outbound("destination", "list", "--state", "failing", "--json").document["items"] == []
    assert [action for action, _ in audit_log(access)][-7:-1] == [
        "destination.disable",
        "intent.cancel",
        "delivery.cancel",
        "dead-letter.dismiss",
        "destination.delete",
        "intent.cancel",
    ]


def test_one_command_deletes_several_destinations(
    outbound: Cli, access: Access, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An invalid name stops the command before it deletes anything."""
    for name in ("a", "b", "c"):
        new_destination(access, name)
    delete = ("destination", "delete", "acme", "apollo")
    assert outbound(*delete, "c", "NO NAME", "--yes").code != 0
    monkeypatch.setattr("postseal.cli.operations.confirm", lambda _: sys.exit(1))
    assert "not tried: b c" in outbound(*delete, "a", "b", "c").err
    assert outbound(*delete, "a", "b", "--yes").text == "destination a is deleted\ndestination b is deleted\n"
    left = {each["destination"] for each in outbound("destination", "list", "--json").document["items"]}
    assert left & {"a", "b", "c"} == {"c"}


@pytest.mark.parametrize("verb", ["disable", "enable"])
def test_a_refused_name_does_not_stop_the_others(outbound: Cli, access: Access, verb: str) -> None:
    for name in ("a", "b"):
        new_destination(access, name)
    ran = outbound("destination", verb, "acme", "apollo", "a", "nope", "b")
    assert (ran.code, ran.out) == (1, f"destination a is {verb}d\ndestination b is {verb}d\n")
    assert "nope" in ran.err


async def backlog_of(access: Access) -> Gauges:
    """The numbers that /metrics shows."""
    async with Database(access.of(Part.DELIVERY), prepare=False, size=1) as database:
        return await database.transact(read_pending, tenant=None) | await database.transact(read_dead, tenant=None)


def test_failing_destinations_are_listed_across_tenants(outbound: Cli, access: Access) -> None:
    """Healthy destinations and destinations with nothing to send are omitted."""
    for tenant in ("acme", "beta", "gamma"):
        new_tenant(access, tenant)
        failing = new_destination(access, tenant=tenant)
        with as_owner(access) as owner:
            owner.execute(
                "UPDATE destination_health SET failing_since = now(), last_code = 'status_5xx' WHERE stream = %s",
                [failing.stream],
            )
            if tenant == "beta":
                owner.execute("UPDATE destinations SET highest = 1 WHERE stream = %s", [failing.stream])
    header, line = outbound("destination", "list", "--state", "failing").text.splitlines()
    assert header.split()[:3] == ["tenant", "project", "destination"]
    assert line.split()[:3] == ["beta", "apollo", "orders"]
    assert outbound("destination", "list", "acme", "--state", "failing", "--json").document["items"] == []


def test_the_login_of_a_dropped_role_is_void_until_it_is_allowed_again(outbound: Cli, access: Access) -> None:
    new_tenant(access, "beta", "apollo")
    login = f"billing-{uuid4()}"
    acme, beta = (("login", "allow", tenant, login, "--project", "apollo") for tenant in ("acme", "beta"))
    with new_application(access, login):
        outbound(*acme)
    assert f"no role '{login}': create it" in outbound(*beta).why
    with new_application(access, login):
        assert "of tenant beta" in outbound(*beta).text
        listed = outbound("login", "list", "acme")
        assert listed.out.splitlines()[1].split() == [login, "apollo", "void"]
        assert "`postseal login allow`" in listed.err
        assert "other tenants (beta)" in outbound(*acme).err
        assert "valid" in outbound("login", "list", "acme").text


def test_the_list_warns_of_a_login_that_cannot_insert(outbound: Cli, access: Access) -> None:
    with new_application(access) as application, as_owner(access) as owner:
        application.allow()
        owner.execute(f'REVOKE {access.prefix}_enqueue FROM "{application.login}"'.encode())
        assert "cannot insert intents" in outbound("login", "list", "acme").err


def test_a_command_for_a_moved_tenant_says_where_to_run_it(outbound: Cli, access: Access) -> None:
    with as_owner(access) as owner:
        owner.execute("INSERT INTO fences VALUES ('acme', 'moved', gen_random_uuid(), 1)")
    why = outbound("login", "disallow", "acme", "billing").why
    assert "run the command in the tenant's new cell" in why


def test_logins_are_allowed_listed_and_disallowed(outbound: Cli, access: Access, application_login: str) -> None:
    """Allowing a login again replaces its projects."""
    login = str(conninfo_to_dict(application_login)["user"])
    assert "no project 'nowhere'" in outbound("login", "allow", "acme", login, "--project", "nowhere").why
    allow = outbound("login", "allow", "acme", login, "--project", "zeus", "--project", "apollo")
    assert allow.text == f"login {login} may insert intents for apollo, zeus of tenant acme\n"
    assert outbound("login", "allow", "acme", login, "--project", "zeus", "--json").document["projects"] == ["zeus"]
    listed = outbound("login", "list", "acme", "--json").document["items"]
    assert listed == [{"login": login, "projects": ["zeus"], "state": "valid"}]
    assert outbound("login", "list", "acme").text.splitlines()[1].split() == [login, "zeus", "valid"]
    disallowed = outbound("login", "disallow", "acme", login, "--json")
    assert json.loads(disallowed.out) == {"tenant": "acme", "login": login}
    assert "open transactions" in disallowed.err
    assert "tenant 'acme' allows no such login" in outbound("login", "disallow", "acme", login).why
    assert audit_log(access) == [
        ("login.allow", {"login": login, "projects": ["apollo", "zeus"]}),
        ("login.allow", {"login": login, "projects": ["zeus"]}),
        ("login.disallow", {"login": login}),
    ]


def test_a_deletion_leaves_senders_no_time_to_add_more(outbound: Cli, access: Access, destination: Destination) -> None:
    """The last deliveries and the destination end in one transaction. Otherwise a busy sender keeps it alive."""
    enqueued(outbound, "--data", data())
    assert outbound("destination", "delete", "acme", "apollo", "orders", "--yes").code == 0
    with as_owner(access) as owner:
        query = "SELECT xmin::text FROM audit_events WHERE action IN ('delivery.cancel', 'destination.delete')"
        [cancelled, deleted] = owner.execute(query).fetchall()
    assert cancelled == deleted


def test_the_end_of_a_pause_is_audited(outbound: Cli, access: Access, destination: Destination) -> None:
    """The command changes nothing else here."""
    enqueued(outbound, "--data", data())
    with as_owner(access) as owner:
        owner.execute("UPDATE destination_health SET paused_until = now() + interval '1 hour'")
    assert outbound("delivery", "send-now", "--all").code == 0
    assert "delivery.send-now" in dict(audit_log(access))


def test_a_skip_of_all_destinations_is_audited(outbound: Cli, access: Access) -> None:
    """The skip affects all tenants, so its event is in the platform's audit log."""
    assert outbound("recover", "--skip").code == 0
    with as_owner(access) as owner:
        assert owner.execute("SELECT FROM platform_audit_events WHERE action = 'recover.skip'").rowcount == 1


def test_a_new_url_ends_the_wait_for_a_retry(outbound: Cli, access: Access, destination: Destination) -> None:
    """The backoff belongs to the old URL."""
    enqueued(outbound, "--data", data())
    destination.queued(1, "stage = 'retry', attempt = 20, due_at = now() + interval '1 hour'")
    assert outbound("destination", "change", "acme", "apollo", "orders", "--url", f"{URL}new").code == 0
    with as_owner(access) as owner:
        assert owner.execute("SELECT FROM queue WHERE due_at <= now()").rowcount == 1
