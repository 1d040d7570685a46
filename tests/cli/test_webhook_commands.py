"""The commands of docs/webhooks.md."""

import re
from pathlib import Path

import pytest

from fleet import as_owner
from outgoing import new_tenant
from postseal.database.access import Access
from postseal.delivery.push.secrets import load_deployment_key
from ran import Cli


def test_documented_commands_succeed(on_database: Cli, access: Access, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    load_deployment_key(tmp_path / "key", make=True)
    monkeypatch.setenv("POSTSEAL_DEPLOYMENT_KEY_FILE", str(tmp_path / "key"))
    new_tenant(access)
    with as_owner(access) as owner:
        owner.execute("INSERT INTO feeds VALUES ('acme', 'apollo', 2)")
    page = (Path(__file__).parents[2] / "docs/webhooks.md").read_text().replace("$FAILED_POSITION", "2")
    output = "".join(on_database(*line.split()).text for line in re.findall("^postseal (.*)", page, re.MULTILINE))
    assert output.count("whsec_") == 2
    assert "remove it with `postseal subscription delete`" in output
    for name in "ab":
        on_database("webhook", "create", "acme", "apollo", name, "--url", "https://example.com/")
    assert on_database("webhook", "send-now", "acme", "apollo", "a", "b").text.count("is due now") == 2
    assert len(re.findall(r"^secret +whsec_", output, re.MULTILINE)) == 2
    mistyped = on_database("webhook", "create", "acme", "apollo", "c", "--url", "https://example.com/", "--kind", "x.y")
    assert re.search(r"^warning .* the kind 'x.y' exists", mistyped.text, re.MULTILINE)
    assert "takes over" not in mistyped.err
    on_database("subscription", "create", "acme", "apollo", "d", "--after", "1")
    adopted = on_database("webhook", "create", "acme", "apollo", "d", "--url", "https://example.com/")
    assert "takes over subscription 'd' at position 1" in adopted.err
    on_database("subscription", "create", "acme", "apollo", "e", "--after", "1", "--partitions", "2")
    refused = on_database("webhook", "create", "acme", "apollo", "e", "--url", "https://example.com/")
    assert "a webhook reads only one: choose another name, and start after position 1" in refused.err
    assert not re.search("whsec_|example.com", on_database("audit", "list", "acme", "--json").text)


def test_a_subscription_that_appears_after_the_lock_gets_no_webhook(
    on_database: Cli, access: Access, monkeypatch: pytest.MonkeyPatch
):
    """Another caller could delete the unlocked subscription, and the command then failed with an internal error."""
    new_tenant(access)
    assert on_database("subscription", "create", "acme", "apollo", "a").code == 0
    monkeypatch.setattr("postseal.feed.subscriptions.LOCK", "SELECT WHERE false")
    assert "just created" in on_database("webhook", "create", "acme", "apollo", "a", "--url", "https://a.example/").why
