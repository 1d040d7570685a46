"""Address vetting and URL validation."""

from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from random import Random

import pytest

from postseal.delivery.push.addresses import check_url, is_refused
from postseal.errors import StartupError
from postseal.settings import read_networks

ANY = "0.0.0.0"  # noqa: S104 - nothing is bound to it
SPECIAL = [
    ANY, "0.1.2.3", "10.0.0.1", "10.255.255.255", "100.64.0.1", "100.100.100.200", "127.0.0.1", "127.255.255.254",
    "168.63.129.16", "169.254.169.254", "172.16.0.1", "172.31.255.255", "192.0.0.1", "192.0.0.192", "192.0.2.1",
    "192.88.99.1", "192.168.1.1", "198.18.0.1", "198.19.255.255", "198.51.100.7", "203.0.113.7", "224.0.0.1",
    "239.255.255.255", "240.0.0.1", "255.255.255.255",
    "::", "::1", "fe80::1", "fec0::1", "fc00::1", "fd00:ec2::254", "fd20:ce::254", "ff02::1", "ff0e::1",
    "100::1", "2001:db8::1", "2001:2::1", "2001:10::1", "2001:20::1", "3fff::1", "5f00::1", "4000::1", "e000::1",
]  # fmt: skip
PUBLIC = [
    "1.1.1.1", "9.255.255.255", "11.0.0.0", "100.63.255.255", "100.128.0.0", "126.255.255.255", "128.0.0.1",
    "168.63.129.15", "168.63.129.17", "169.253.255.255", "169.255.0.0", "172.15.255.255", "172.32.0.0", "192.0.1.0",
    "192.167.255.255", "192.169.0.0", "198.17.255.255", "198.20.0.0", "223.255.255.255",
    "2606:4700:4700::1111", "2a00:1450:4001:81b::200e", "2001:4860:4860::8888", "2003::1",
]  # fmt: skip
EMBEDDINGS = {
    "mapped": lambda inner: IPv6Address((0xFFFF << 32) | int(inner)),
    "NAT64": lambda inner: IPv6Address(int(IPv6Address("64:ff9b::")) | int(inner)),
}
TRANSITIONS = {
    "IPv4-compatible": lambda inner: IPv6Address(int(inner)),
    "local NAT64": lambda inner: IPv6Address(int(IPv6Address("64:ff9b:1::")) | int(inner)),
    "6to4": lambda inner: IPv6Address((0x2002 << 112) | (int(inner) << 80) | 1),
    "Teredo client": lambda inner: IPv6Address(
        (0x20010000 << 96) | (int(IPv4Address("1.1.1.1")) << 64) | (int(inner) ^ 0xFFFFFFFF)
    ),
    "Teredo server": lambda inner: IPv6Address(
        (0x20010000 << 96) | (int(inner) << 64) | (int(IPv4Address("1.1.1.1")) ^ 0xFFFFFFFF)
    ),
}  # fmt: skip
SPECIAL_IPV4 = [text for text in SPECIAL if ":" not in text]


@pytest.mark.parametrize("text", SPECIAL)
def test_special_addresses_are_refused_unless_allowed(text: str) -> None:
    address = ip_address(text)
    assert is_refused(address)
    assert not is_refused(address, [ip_network(text)])


@pytest.mark.parametrize("text", PUBLIC)
def test_public_addresses_are_allowed(text: str) -> None:
    assert not is_refused(ip_address(text))


@pytest.mark.parametrize("form", EMBEDDINGS)
def test_mapped_and_nat64_addresses_follow_their_ipv4_address(form: str) -> None:
    embed = EMBEDDINGS[form]
    assert not is_refused(embed(IPv4Address("1.1.1.1")))
    for text in SPECIAL_IPV4:
        assert is_refused(embed(IPv4Address(text))), text
    assert not is_refused(embed(IPv4Address("10.1.2.3")), [ip_network("10.1.0.0/16")])
    assert is_refused(embed(IPv4Address("10.2.2.3")), [ip_network("10.1.0.0/16")])


@pytest.mark.parametrize("form", TRANSITIONS)
def test_transition_addresses_need_both_addresses_allowed(form: str) -> None:
    embed = TRANSITIONS[form]
    everything = [ip_network("::/0")]
    assert is_refused(embed(IPv4Address("1.1.1.1")))
    assert not is_refused(embed(IPv4Address("1.1.1.1")), everything)
    for text in SPECIAL_IPV4:
        if text != ANY or form != "IPv4-compatible":
            assert is_refused(embed(IPv4Address(text)), everything), text
    assert not is_refused(embed(IPv4Address("10.1.2.3")), [*everything, ip_network("10.0.0.0/8")])


@pytest.mark.parametrize("text", ["fe80::1%eth0", "::1%lo", "2606:4700:4700::1111%2", "::ffff:1.1.1.1%1"])
def test_scoped_addresses_are_always_refused(text: str) -> None:
    assert is_refused(IPv6Address(text))
    assert is_refused(IPv6Address(text), [ip_network("::/0"), ip_network("0.0.0.0/0")])


def test_allowed_network_has_exact_bounds(seed: int) -> None:
    random = Random(seed)
    for _ in range(500):
        network = ip_network((random.getrandbits(32), random.randint(8, 32)), strict=False)
        for number in (int(network[0]), int(network[-1]), int(network[0]) - 1, int(network[-1]) + 1):
            address = IPv4Address(number % 2**32)
            assert is_refused(address, [network]) == (is_refused(address) and address not in network), (
                address,
                network,
            )


def test_addresses_that_python_considers_private_are_refused(seed: int) -> None:
    random = Random(seed)
    for _ in range(20_000):
        for address in (IPv4Address(random.getrandbits(32)), IPv6Address(random.getrandbits(128))):
            assert is_refused(address) or (address.is_global and not address.is_multicast), address


def test_cidr_settings() -> None:
    assert read_networks("allowed_cidrs", ["10.0.0.0/8", "fd00::/8", "127.0.0.1"]) == (
        ip_network("10.0.0.0/8"),
        ip_network("fd00::/8"),
        ip_network("127.0.0.1/32"),
    )
    for wrong in ("10.0.0.1/8", "example.net", "", "::ffff:127.0.0.1/128"):
        with pytest.raises(StartupError, match=r"\Aallowed_cidrs: .* Use CIDRs[^\n]*\Z"):
            read_networks("allowed_cidrs", [wrong])


GOOD_URLS = [
    "https://example.net", "https://example.net/", "https://example.net:8443/a/b?c=d&e=%2F", "https://example.net?q",
    "https://a_b.example.net/~x;y=(1)", "https://1.2.3.4/", "https://[2606:4700::1111]:443/", "https://xn--bcher-kva.de/",
    "https://localhost/", "https://EXAMPLE.net/[x]@y", "https://example.net:1/", "https://example.net:65535/",
    "https://example.net/" + "a" * (2048 - 20),
]  # fmt: skip
BAD_URLS = {
    "https://example.net/" + "a" * (2048 - 19): "2048 characters",
    "http://example.net/": "allow_http",
    "ftp://example.net/": "https://",
    "example.net": "https://",
    "//example.net": "https://",
    "HTTPS://example.net/": "https://",
    "": "https://",
    "https://user@example.net/": "credentials",
    "https://user:word@example.net/": "credentials",
    "https://example.net\\@127.0.0.1/": "percent-encoded",
    "https://example.net/#here": "fragment",
    "https://example.net/a b": "percent-encoded",
    "https://example.net/a\r\nHost: x": "percent-encoded",
    "https://example.net/%zz": "percent-encoded",
    "https://bücher.de/": "ASCII",
    "https://": "host",
    "https:///path": "host",
    "https://:443/": "host",
    "https://example.net:/": "host",
    "https://example.net:0/": "port",
    "https://example.net:65536/": "port",
    "https://example.net:99999999/": "host",
    "https://example.net:-1/": "host",
    "https://example..net/": "host",
    "https://-example.net/": "host",
    "https://example.net./": "host",
    "https://" + "a" * 64 + ".net/": "host",
    "https://" + "a." * 126 + "net/": "host",
    "https://127.1/": "host",
    "https://0x7f.1/": "host",
    "https://0x7f000001/": "host",
    "https://2130706433/": "host",
    "https://0177.0.0.1/": "host",
    "https://127.0.0.01/": "host",
    "https://1.2.3.4.5/": "host",
    "https://[::1/": "host",
    "https://[fe80::1%25eth0]/": "host",
    "https://[1.2.3.4]/": "host",
    "https://[]/": "host",
}


@pytest.mark.parametrize("url", GOOD_URLS)
def test_valid_urls(url: str) -> None:
    check_url(url, allow_http=False)
    check_url(url.replace("https", "http", 1), allow_http=True) if len(url) < 2048 else None


@pytest.mark.parametrize("url", BAD_URLS)
def test_invalid_urls_are_refused_without_being_quoted(url: str) -> None:
    with pytest.raises(ValueError, match=BAD_URLS[url]) as raised:
        check_url(url, allow_http=False)
    line = str(raised.value)
    assert "\n" not in line
    assert "example.net" not in line


def test_denied_networks_override_allowed_networks() -> None:
    denied = [ip_network("1.1.1.0/24"), ip_network("10.1.0.0/16")]
    for text in ("1.1.1.1", "::ffff:1.1.1.1", "64:ff9b::101:101", "10.1.0.1"):
        assert is_refused(ip_address(text), [ip_network("10.0.0.0/8")], denied)
    for text in ("1.1.2.1", "10.2.0.1"):
        assert not is_refused(ip_address(text), [ip_network("10.0.0.0/8")], denied)


@pytest.mark.parametrize("text", ["0.0.0.0", "::", "::ffff:0.0.0.0"])  # noqa: S104 - nothing listens here
def test_denying_loopback_also_denies_the_unspecified_address(text: str) -> None:
    """Regression: Linux connects it to loopback, so a tenant could post to the service's own machine."""
    everything = [ip_network("0.0.0.0/0"), ip_network("::/0")]
    assert is_refused(ip_address(text), everything, [ip_network("127.0.0.0/8"), ip_network("::1/128")])
