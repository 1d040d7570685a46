"""Signing a delivery and enqueueing it on the command line."""

from pathlib import Path

from ran import Cli

from outgoing import new_destination, require_whole, signing_key
from postseal.database.access import Access
from postseal.wire import ed25519


def test_sign_and_enqueue(cli: Cli, on_database: Cli, access: Access, tmp_path: Path):
    destination = new_destination(access)
    seed = signing_key(access, tmp_path / "keys")
    [key] = (tmp_path / "keys" / "acme").iterdir()
    file = tmp_path / "envelope.json"
    enqueue = ("delivery", "enqueue-signed", "acme", "apollo", file, "--json")
    for _ in range(2):
        sequence = int(on_database("delivery", "next-sequence", "acme", "apollo", "orders").text)
        file.write_text(cli("envelope", "seal", "acme", "apollo", "orders", sequence, "--delivery", "--key", key).text)
        assert [on_database(*enqueue).document["new"] for _ in range(2)] == [True, False]
    assert "the route must" in on_database("delivery", "enqueue-signed", "beta", "apollo", file).why
    assert "no such destination" in on_database("delivery", "next-sequence", "acme", "apollo", "nowhere").why
    file.write_text(" " * 8193)
    assert "larger than" in on_database(*enqueue).why
    assert len(require_whole(destination, ed25519.public_key(seed))) == 2
