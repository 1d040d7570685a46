"""The client address behind trusted proxies."""

from collections.abc import Iterator

import pytest
from raw_http import post
from served import Site, running_site

from postseal.database.access import Access
from postseal.errors import StartupError
from postseal.http.request import UNKNOWN_PEER, TrustedProxies
from postseal.settings import Settings

PROXIES = ("10.0.0.0/8", "fd00::/8", "127.0.0.1/32")


@pytest.mark.parametrize(
    ("socket_peer", "forwarded", "peer"),
    [
        ("10.1.1.1", [], "10.1.1.1"),
        ("10.1.1.1", [b"203.0.113.5"], "203.0.113.5"),
        ("10.1.1.1", [b"198.51.100.9, 203.0.113.5"], "203.0.113.5"),
        ("10.1.1.1", [b"203.0.113.5, 10.2.2.2"], "203.0.113.5"),
        ("10.1.1.1", [b"198.51.100.9", b"203.0.113.5,10.2.2.2"], "203.0.113.5"),
        ("10.1.1.1", [b"\t203.0.113.5 ,  fd00::7"], "203.0.113.5"),
        ("10.1.1.1", [b"nonsense, 203.0.113.5"], "203.0.113.5"),
        ("10.1.1.1", [b"203.0.113.5, nonsense"], "10.1.1.1"),
        ("10.1.1.1", [b"203.0.113.5, nonsense, 10.2.2.2"], "10.1.1.1"),
        ("10.1.1.1", [b"203.0.113.5:4711"], "203.0.113.5"),
        ("10.1.1.1", [b"[2001:db9::5]:4711"], "2001:db9::5"),
        ("10.1.1.1", [b"203.0.113.5,"], "10.1.1.1"),
        ("10.1.1.1", [b""], "10.1.1.1"),
        ("10.1.1.1", [b"\xff"], "10.1.1.1"),
        ("10.1.1.1", [b"10.2.2.2, 10.3.3.3"], "10.1.1.1"),
        ("10.1.1.1", [b"2001:db8::5"], "2001:db8::5"),
        ("10.1.1.1", [b"::ffff:203.0.113.5"], "203.0.113.5"),
        ("::ffff:10.1.1.1", [b"203.0.113.5"], "203.0.113.5"),
        ("fd00::1", [b"203.0.113.5"], "203.0.113.5"),
        ("203.0.113.9", [b"203.0.113.5"], "203.0.113.9"),
        ("203.0.113.9", [b"10.1.1.1"], "203.0.113.9"),
        (None, [b"203.0.113.5"], UNKNOWN_PEER),
    ],
)
def test_peer_is_rightmost_untrusted_hop(socket_peer: str | None, forwarded: list[bytes], peer: str) -> None:
    assert TrustedProxies(PROXIES).peer(socket_peer, forwarded) == peer


def test_forwarded_header_is_ignored_by_default() -> None:
    assert TrustedProxies(()).peer("127.0.0.1", [b"203.0.113.5"]) == "127.0.0.1"


@pytest.mark.parametrize("cidr", ["10.0.0.1/8", "10.0.0.0/33", "proxy.example", ""])
def test_invalid_cidr_fails_startup(cidr: str) -> None:
    with pytest.raises(StartupError, match="trusted_proxies"):
        TrustedProxies((cidr,))


@pytest.fixture(scope="module")
def site(shared_access: Access) -> Iterator[Site]:
    """A server behind a proxy on this host, which gives each peer two tries."""
    settings = Settings(trusted_proxies=PROXIES, peer_burst=2, peer_permits_per_s=0.01)
    with running_site(shared_access, settings) as site:
        yield site


def test_failed_logins_are_limited_per_peer(site: Site) -> None:
    statuses = [
        site.ask(post("wrong", b"{}", x_forwarded_for=peer)).status
        for peer in ("203.0.113.5", "203.0.113.5", "203.0.113.5", "203.0.113.6", "9.9.9.9, 203.0.113.5")
    ]
    assert statuses == [401, 401, 429, 401, 429]
    answer = site.ask(post("wrong", b"{}", x_forwarded_for="203.0.113.5"))
    assert answer.reason == "peer_rate_limited"
    assert answer.headers["ratelimit-policy"] == '"peer";q=2;w=200'
    assert answer.headers["ratelimit"] == f'"peer";r=0;t={answer.headers["retry-after"]}'


def test_valid_credential_bypasses_the_peer_limit(site: Site) -> None:
    peer = "203.0.113.10"
    body = site.device.envelope(1)
    assert site.ask(post(site.device.token.reveal(), body, x_forwarded_for=peer)).status == 201
    statuses = [site.ask(post("wrong", b"{}", x_forwarded_for=peer)).status for _ in range(3)]
    assert statuses == [401, 401, 429]
    assert site.ask(post(site.device.token.reveal(), body, x_forwarded_for=peer)).status == 200
