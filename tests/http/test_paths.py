"""Unknown paths and methods, and the published schema."""

import json

import pytest
from raw_http import get, request
from served import Site

from fleet import issue
from postseal.wire.payload import payload_schema

TRICKS = [
    "/",
    "/v1",
    "/v1/envelopes/",
    "//v1/envelopes",
    "/v1//envelopes",
    "/v1/envelope%73",
    "/v1/projects/%2e%2e/streams",
    "/v1/projects/../streams",
    "/v1/projects/apollo/streams/%00",
    "/v1/projects/apollo/streams/device-01%00",
    "/v1/projects/apollo/streams/device-01/",
    "/v1/projects/apollo/streams//envelopes",
    "/v1/projects/apollo/streams/DEVICE-01",
    "/v1/projects/APOLLO/streams",
    "/v1/projects/apollo%2fstreams",
    "/v1/projects/apollo/streams/" + "a" * 64,
    "/v1/projects/apollo/streams/.hidden",
    "/v1/projects/apollo/streams/a'b",
    "/v1/projects/apollo/streams/a;b",
    "/v1/projects/zeus/streams",
    "/v1/projects/apollo/streams/nobody",
    "/v1/projects/apollo/producers/nobody/keys",
    "/v1/projects/apollo/producers/controlplane/keys",
    "/schemas/../healthz",
    "/schemas/payload.v1.schema.json/",
    "/Healthz",
]


@pytest.mark.parametrize("path", TRICKS)
@pytest.mark.parametrize("role", ["device", "consumer"])
def test_unknown_or_inaccessible_path_gets_404(site: Site, path: str, role: str) -> None:
    """The consumer role is checked first."""
    device = site.device.name if role == "device" else None
    token = issue(site.access, "acme", device, ["apollo"], role).reveal()
    answer = site.ask(get(path, token))
    if role == "device" and "/producers/" in path:
        assert (answer.status, answer.reason) == (403, "role_forbidden")
    else:
        assert (answer.status, answer.reason) == (404, "not_found")
    assert answer.headers["content-type"] == "application/problem+json"
    assert answer.headers["cache-control"] == "no-store"


@pytest.mark.parametrize(
    ("method", "path", "allow"),
    [
        ("PUT", "/v1/envelopes", {"POST"}),
        ("GET", "/v1/envelopes/batch", {"POST"}),
        ("GET", "/v1/enrolments", {"POST"}),
        ("POST", "/healthz", {"GET", "HEAD"}),
        ("DELETE", "/v1/projects/apollo/streams", {"GET", "HEAD"}),
        ("DELETE", "/v1/admin/devices", {"GET", "HEAD", "POST"}),
        ("OPTIONS", "/readyz", {"GET", "HEAD"}),
    ],
)
def test_wrong_method_gets_405_with_allowed_methods(site: Site, method: str, path: str, allow: set[str]) -> None:
    answer = site.ask(request(method, path))
    assert (answer.status, answer.reason) == (405, "method_not_allowed")
    assert set(answer.headers["allow"].split(", ")) == allow


def test_served_schema_equals_the_packaged_schema(site: Site) -> None:
    answer = site.ask(get("/schemas/payload.v1.schema.json"))
    assert answer.headers["content-type"] == "application/schema+json"
    assert answer.body == payload_schema()
    assert json.loads(answer.body)["type"] == "object"
