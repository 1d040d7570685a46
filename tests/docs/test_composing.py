"""The example in docs/composing.md runs and uses each custom component."""

import json
import sys
import urllib.error
import urllib.request
from pathlib import Path
from uuid import uuid4

import pytest
import tables
from programs import line_of, of_deployment, program, running

from fleet import as_owner, issue
from outgoing import Destination, decision, new_destination
from postseal.database.access import Access
from postseal.wire import ed25519
from until import until

CREDENTIAL = "a credential of the partner's"


def queue_one(destination: Destination) -> None:
    """Queue one delivery for the destination."""
    place = [destination.tenant, destination.stream]
    with as_owner(destination.access) as owner:
        owner.execute("UPDATE destinations SET highest = 1 WHERE tenant = %s AND stream = %s", place)
        owner.execute(
            "INSERT INTO deliveries VALUES (%s, %s, 1, gen_random_uuid(), gen_random_uuid(), 'key:0001', sha256(''),"
            " sha256(''), repeat('k', 43), now())",
            place,
        )
        owner.execute(
            "INSERT INTO payloads VALUES (%s, %s, 1, NULL, '', '', gen_random_uuid(), repeat('k', 43))", place
        )
        owner.execute(
            "INSERT INTO queue (tenant, stream, sequence, mode, due_at, attempt_limit)"
            " VALUES (%s, %s, 1, 'push', now(), 8)",
            place,
        )


def post(address: str, credential: str) -> dict[str, str]:
    """One delivery for `orders`."""
    data = decision()
    body = {"destination": "orders", "kind": data["kind"], "data": data}
    headers = {
        "Authorization": f"Bearer {credential}",
        "Content-Type": "application/json",
        "Idempotency-Key": str(uuid4()),
    }
    request = urllib.request.Request(  # noqa: S310 - to the program of this test
        f"{address}/v1/projects/apollo/deliveries", json.dumps(body).encode(), headers
    )
    with urllib.request.urlopen(request, timeout=30) as answer:  # noqa: S310 - see above
        assert answer.status == 201
        return json.load(answer)


def test_the_example_uses_its_custom_verifier_keys_scheduler_and_sender(access: Access, tmp_path: Path):
    url = "https://broker.internal/orders"
    orders, closed = new_destination(access, url=url), new_destination(access, tenant="globex", url=url)
    queue_one(closed)
    file, seeds = program("composing.md", "own.py", tmp_path), [ed25519.generate() for _ in range(3)]
    environment = of_deployment(access, tmp_path) | {
        "PARTNER_CREDENTIAL": CREDENTIAL,
        "POSTSEAL_CONSOLE_PORT": "0",
        "CLOSED": "globex,initech",
    }
    keyid = ed25519.thumbprint(ed25519.public_key(seeds[1]))
    for command, count in (("register", 2), ("rotate", 3)):
        environment["ACME_SEEDS"] = ",".join(seed.hex() for seed in seeds[:count])
        with running([sys.executable, file, command], environment, tmp_path) as changing:
            assert changing.wait(60) == 0
    with running([sys.executable, file], environment, tmp_path) as service:
        address = line_of(service)
        reader = issue(access, "acme", None, ["apollo"], "consumer").reveal()
        for credential, status in (("unknown", "401"), (reader, "403")):
            with pytest.raises(urllib.error.HTTPError, match=status) as refusal:
                post(address, credential)
            refusal.value.close()
        enqueued = post(address, CREDENTIAL)
        word, subject, delivery, size = line_of(service).split()
        assert (word, subject, delivery) == ("published", url, enqueued["delivery"])
        assert int(size) > 500
        with as_owner(access) as owner:
            until(lambda: owner.execute("SELECT FROM settlements").rowcount > 0)
        service.terminate()
        assert service.wait(60) == 0
    [row] = orders.rows()
    assert (str(row.delivery), row.keyid, row.mode) == (delivery, keyid, None)
    with as_owner(access) as owner:
        assert owner.execute("SELECT tenant, state FROM settlements").fetchall() == [("acme", "delivered")]
        assert owner.execute("SELECT tenant, stage FROM queue").fetchall() == [("globex", "fresh")]


def test_every_block_is_run():
    page = (tables.DOCS / "composing.md").read_text()
    assert page.count("```python\n") == page.count("<!-- part: own.py -->\n```python\n")
