"""Commands for deliveries and intents, on the database and on a remote service."""

import json
from pathlib import Path
from typing import LiteralString
from uuid import uuid4

import pytest
from running import on, started

from fleet import as_owner, issue
from orders import new_recipient, run_operation
from outgoing import decision, insert_intent, new_destination, require_whole, signing_key
from postseal.database.access import Access
from postseal.delivery import dead_letters
from postseal.errors import DatabaseBusy, TenantFenced
from postseal.rules.delivery import Code
from postseal.wire import ed25519
from ran import Cli, Ran


def test_local_and_remote_commands_agree(
    on_database: Cli, access: Access, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    destination, keys, file = new_destination(access), tmp_path / "keys", tmp_path / "envelope.json"
    seed = signing_key(access, keys)
    [key] = (keys / "acme").iterdir()
    monkeypatch.setenv("POSTSEAL_SIGNING_KEYS_DIR", str(keys))
    monkeypatch.setenv("POSTSEAL_CREDENTIAL", issue(access, "acme", None, ["apollo"], "operator").reveal())
    orders, enqueue = ("acme", "apollo", "orders"), ("delivery", "enqueue-signed", "acme", "apollo", file, "--json")
    with started("serve", "--port", "0", "--json", "--no-worker", **on(access)) as (_, out, _):
        url = json.loads(out.next())["url"]

        def remote(*words: object) -> Ran:
            return on_database(*words, "--url", url, "--database-url", "postgresql://127.0.0.1:1/none")

        for run in (on_database, remote):
            assert run("delivery", "enqueue", *orders, "--data", json.dumps(decision()), "--json").document["new"]
            seal = ("envelope", "seal", *orders, int(run("delivery", "next-sequence", *orders).text), "--key", key)
            file.write_text(on_database(*seal).text)
            assert "--delivery" in run(*enqueue).why
            file.write_text(on_database(*seal, "--delivery").text)
            assert [run(*enqueue).document["new"] for _ in range(2)] == [True, False]
            send = ("broadcast", "send", "acme", "apollo", "proposal-decision", json.dumps(decision()), "--json")
            assert "either" in run(*send).err
            to_all = run(*send, "--all")
            assert (to_all.code, json.loads(to_all.out)["devices"], "reaches no device" in to_all.err) == (0, 0, True)
            sent = run(*send, "--device", "nobody")
            assert "unknown, are retired or have no pull destination, such as nobody" in sent.err
            shown = run("broadcast", "show", "acme", "apollo", json.loads(sent.out)["broadcast"]).text
            assert "destination_unknown" in shown
            assert "proposal-decision" in shown
            assert "proposal-decision" in run("broadcast", "list", "acme", "apollo").text
        for line in ("delivery list acme apollo", f"delivery show acme {insert_intent(access)}", "intent list"):
            assert remote(*line.split()).text == on_database(*line.split()).text
        assert remote("intent", "cancel", "acme", "--yes").text == "1 cancelled\n"
        assert "new.example" in remote("destination", "change", *orders, "--webhook-url", "https://new.example/").text
        monkeypatch.setenv("ECHO_SECRET", "whsec_" + "A" * 32)
        assert "ECHO_AUTHORIZATION" in on_database("echo", "--keys", f"{url}/v1/keys").why
    file.write_text(" " * 524_289)
    assert "larger than" in on_database(*enqueue).why
    assert len(require_whole(destination, ed25519.public_key(seed))) == 4


def test_a_service_url_is_not_mistaken_for_the_webhook(on_database: Cli, access: Access):
    new_destination(access)
    change, url = ("destination", "change", "acme", "apollo", "orders"), "https://new.example/"
    assert "--url is ambiguous" in on_database(*change, "--max-pending", 7, "--url", url).err
    assert url not in on_database("destination", "list").text
    assert url in on_database(*change, "--url", url).text
    assert "maxPending   7" in on_database(*change, "--max-pending", 7, "--webhook-url", url).text


@pytest.mark.parametrize("line", ["webhook create acme apollo lake", "destination create acme apollo lake --mode push"])
def test_the_configured_service_url_is_not_taken_for_a_receiver(
    on_database: Cli, access: Access, monkeypatch: pytest.MonkeyPatch, line: str
):
    new_destination(access)
    monkeypatch.setenv("POSTSEAL_URL", "https://service.example")
    assert "--service-url for the service" in on_database(*line.split(), "--url", "https://service.example/").err
    assert "service.example" not in on_database(line.partition(" ")[0], "list", "acme", "apollo").text
    assert on_database(*line.split(), "--url", "https://service.example/hook").text


@pytest.mark.parametrize("command", ["destination test", "destination enable", "alert webhook", "webhook send-now"])
def test_the_credential_is_not_sent_to_a_receiver(cli: Cli, monkeypatch: pytest.MonkeyPatch, command: str):
    monkeypatch.setenv("POSTSEAL_CREDENTIAL", "secret")
    ran = cli(*command.split(), "acme", "apollo", "orders", "--url", "http://127.0.0.1:1/hook")
    assert ran.code == 2
    assert "use --service-url" in ran.err


def test_a_url_that_is_not_the_configured_service_may_be_a_receiver(cli: Cli, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("POSTSEAL_CREDENTIAL", "secret")
    monkeypatch.setenv("POSTSEAL_URL", "https://postseal.example")
    ran = cli("destination", "enable", "acme", "apollo", "orders", "--url", "http://127.0.0.1:1")
    assert (ran.code, "use --service-url" in ran.err) == (2, True)


def test_the_credential_is_not_sent_to_a_second_receiver(cli: Cli, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("POSTSEAL_CREDENTIAL", "secret")
    urls = ("--webhook-url", "https://a.example/", "--url", "http://127.0.0.1:1/hook")
    assert "--url is ambiguous" in cli("webhook", "create", "acme", "apollo", "lake", *urls).err


def test_a_malformed_id_among_several_is_named(cli: Cli):
    redrive, valid = ("dead-letter", "redrive", "acme"), str(uuid4())
    assert "delivery '17': expected a UUID" in cli(*redrive, "apollo", valid, "17", valid).why
    assert valid not in cli(*redrive, "Apollo", valid, valid).why
    assert "A" * 32 not in cli(*redrive, "apollo", valid, "whsec_" + "A" * 32).why


def test_several_dead_letters_are_redriven(on_database: Cli, access: Access):
    recipient = new_recipient(access)
    deliveries = [*recipient.kill(), *recipient.kill()]
    assert on_database("dead-letter", "redrive", "acme", "apollo", *deliveries).text.count("1 redriven") == 2


def test_a_broadcast_to_an_empty_project_warns(on_database: Cli, access: Access):
    new_destination(access, "orders")
    assert on_database("key", "create", "acme").code == 0
    ran = on_database("broadcast", "send", "acme", "apollo", "proposal-decision", json.dumps(decision()), "--all")
    assert (ran.code, "reaches no device" in ran.err) == (0, True)


def test_a_broadcast_to_only_unknown_devices_fails(on_database: Cli, access: Access):
    new_destination(access, "d1", mode="pull")
    assert on_database("key", "create", "acme").code == 0
    send = ("broadcast", "send", "acme", "apollo", "proposal-decision", json.dumps(decision()), "--device", "typo")
    assert on_database(*send, "--device", "d1").code == 0
    ran = on_database(*send)
    assert ran.code == 1
    assert "reaches no device" in ran.err


@pytest.mark.parametrize(("code", "command"), [(Code.TLS_FAILED, "redrive"), (Code.REJECTED, "dismiss")])
def test_a_dead_letter_is_shown_with_its_cause_and_the_next_step(
    on_database: Cli, access: Access, code: Code, command: str
):
    [delivery] = new_recipient(access).kill(code=code)
    shown = on_database("delivery", "show", "acme", delivery).text
    assert f"Attempt 1 failed ({code})" in shown
    assert f"`postseal dead-letter {command}`" in shown


@pytest.mark.parametrize("change", ["UPDATE payloads SET expires_at = now()", "DELETE FROM payloads"])
def test_a_dead_letter_whose_payload_has_expired_is_not_offered_for_a_redrive(
    on_database: Cli, access: Access, change: LiteralString
):
    orders = new_recipient(access)
    [delivery] = orders.kill()
    orders.as_owner(change)
    shown = on_database("delivery", "show", "acme", delivery).text
    assert ("payload has expired" in shown, "redrive" in shown) == (True, False)


def test_a_confirmation_excludes_later_dead_letters(on_database: Cli, access: Access, monkeypatch: pytest.MonkeyPatch):
    orders = new_recipient(access)
    orders.kill(2)
    monkeypatch.setattr("postseal.cli.operations.confirm", lambda _: orders.kill(3))
    assert on_database("dead-letter", "dismiss", "--all").text == "2 dismissed\n"
    assert on_database("dead-letter", "count").text == "3\n"


@pytest.mark.parametrize("is_redriven", [False, True])
def test_a_delivery_that_replaces_a_counted_one_needs_a_second_confirmation(
    on_database: Cli, access: Access, monkeypatch: pytest.MonkeyPatch, *, is_redriven: bool
):
    """Regression: the count was the same, so the command cancelled a delivery that the operator had not seen."""
    orders = new_recipient(access)
    [dead] = orders.kill()
    orders.publish(1)

    def confirm(question: str) -> None:
        if "New matches" in question:
            raise SystemExit(1)
        with as_owner(access) as owner:
            owner.execute("DELETE FROM queue")
        if is_redriven:
            run_operation(access, dead_letters.redrive, dead_letters.RedriveOne("apollo", str(dead)))
        else:
            orders.publish(1)

    monkeypatch.setattr("postseal.cli.operations.confirm", confirm)
    assert on_database("delivery", "cancel", "--all").code == 1
    assert on_database("delivery", "cancel", "--all", "--yes").text == "1 cancelled\n"


@pytest.mark.parametrize("added", [0, 3])
def test_only_a_change_of_the_matches_needs_a_second_confirmation(
    on_database: Cli, access: Access, monkeypatch: pytest.MonkeyPatch, added: int
):
    orders, questions = new_recipient(access), list[str]()
    orders.publish(2)

    def confirm(question: str) -> None:
        if added and not questions:
            orders.publish(added)
        questions.append(question.rpartition(". ")[2])

    monkeypatch.setattr("postseal.cli.operations.confirm", confirm)
    assert on_database("delivery", "cancel", "--all").text == f"{2 + added} cancelled\n"
    assert questions == [
        f"Cancel {count} deliveries in all projects of all tenants?" for count in sorted({2, 2 + added})
    ]


@pytest.mark.parametrize("failure", [DatabaseBusy, TenantFenced])
def test_an_interrupted_bulk_change_says_that_it_is_partly_done(
    on_database: Cli, access: Access, monkeypatch: pytest.MonkeyPatch, failure: type[Exception]
):
    async def fail(*_: object, **__: object) -> int:
        raise failure

    new_recipient(access).kill()
    monkeypatch.setattr(dead_letters, "dismiss_some", fail)
    assert "partly done. Repeating it is safe" in on_database("dead-letter", "dismiss", "acme", "--all", "--yes").why


def test_an_interrupted_bulk_change_keeps_the_remedy_for_its_cause(on_database: Cli, access: Access):
    new_recipient(access).kill()
    with as_owner(access) as owner:
        owner.execute("CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE disk_full; END'")
        owner.execute("CREATE TRIGGER fail BEFORE UPDATE ON settlements EXECUTE FUNCTION fail()")
    why = on_database("dead-letter", "dismiss", "acme", "--all", "--yes").why
    assert "Free some space" in why
    assert "partly done. Repeating it is safe" in why


def test_a_paused_tenant_is_not_counted_and_is_named_once(
    on_database: Cli, access: Access, monkeypatch: pytest.MonkeyPatch
):
    for tenant in ("acme", "other"):
        new_recipient(access, tenant=tenant).kill(2)
    with as_owner(access) as owner:
        owner.execute("INSERT INTO fences VALUES ('acme', 'leaving', gen_random_uuid(), 2)")
    questions = list[str]()
    monkeypatch.setattr("postseal.cli.operations.confirm", questions.append)
    for dismissed in (2, 0):
        ran = on_database("dead-letter", "dismiss", "--all")
        assert (ran.out, ran.err.count("'acme' was skipped")) == (f"{dismissed} dismissed\n", 1)
    assert questions == ["Dismiss 2 dead letters in all projects of all tenants?"]


def test_lists_of_intents_and_broadcasts_continue_on_the_next_page(on_database: Cli, access: Access):
    """Regression: both lists ended silently at their limit."""
    new_destination(access)
    with as_owner(access) as owner:
        owner.execute("""
            INSERT INTO broadcasts (tenant, project, broadcast, idempotency_key, content_hash, data_hash, account)
            SELECT 'acme', 'apollo', gen_random_uuid(), n, '', '', 'test' FROM generate_series(1, 3) AS n""")
    for _ in range(3):
        insert_intent(access, created_at="2026-01-01 00:00:00.000001Z")
    for noun in ("intent", "broadcast"):
        command = (noun, "list", "acme", "apollo", "--json")
        first = on_database(*command, "--limit", 2).document
        second = on_database(*command, "--after", first["next"]).document
        assert (len(second["items"]), second["next"]) == (1, None)
        assert first["items"] + second["items"] == on_database(*command).document["items"]


def test_cancelling_deliveries_warns_of_the_intents_behind_them(on_database: Cli, access: Access):
    """Regression: the relay signed the intents into the freed room, and the receiver got them."""
    for name in ("orders", "other"):
        new_destination(access, name)
    insert_intent(access, code="destination_full", tries=1)
    cancel = ("delivery", "cancel", "acme", "apollo", "--all", "--destination")
    assert on_database(*cancel, "other", "--yes").text == "0 cancelled\n"
    assert "postseal intent cancel" in on_database(*cancel, "orders").err
    assert "postseal intent cancel" in on_database(*cancel, "orders", "--yes").err


def test_cancelling_intents_warns_of_a_misspelled_destination(on_database: Cli, access: Access):
    new_destination(access)
    cancel = ("intent", "cancel", "acme", "apollo", "--yes", "--destination")
    assert on_database(*cancel, "orders").text == "0 cancelled\n"
    assert "no destination 'ordrs'" in on_database(*cancel, "ordrs").err
