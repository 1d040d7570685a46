"""deploy/nginx.conf in a real nginx, in front of a real server."""

import http.client
import os
import select
import shutil
import socket
import ssl
import subprocess
import tempfile
from collections.abc import Generator, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
from raw_http import ANSWER_S, get, post, post_batch
from served import Site, running_site

from postseal.database.access import Access
from postseal.http.server import bind
from postseal.ingest.receive import MAX_BATCH_BYTES
from postseal.settings import Settings

CONFIG = Path(__file__).parents[2] / "deploy" / "nginx.conf"
CREATE_CERTIFICATE = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=localhost -keyout key.pem -out fullchain.pem"


@dataclass(frozen=True)
class Proxy:
    """A running nginx."""

    port: int
    tls: ssl.SSLContext

    def send(self, raw: bytes, source: str = "127.0.0.1") -> ssl.SSLSocket:
        """Send bytes on a new connection from the address `source`."""
        plain = socket.create_connection(("127.0.0.1", self.port), ANSWER_S, (source, 0))
        client = self.tls.wrap_socket(plain, server_hostname="localhost")
        client.sendall(raw)
        return client

    def status(self, raw: bytes, source: str = "127.0.0.1") -> int:
        """Send a request and return the response status."""
        with self.send(raw, source) as client, http.client.HTTPResponse(client) as response:
            response.begin()
            return response.status


@contextmanager
def running_nginx(site: Site, changes: dict[str, str]) -> Generator[Proxy]:
    """Run the shipped configuration with local ports and paths, and with the text replacements in `changes`."""
    nginx = shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin")
    assert nginx, "The tests need nginx. Install it, for example with `apt-get install nginx`."
    with tempfile.TemporaryDirectory() as folder, bind("127.0.0.1", 0) as listener:
        Path(folder).chmod(0o711)  # Under root, the nginx worker runs as another user.
        port, config = listener.getsockname()[1], CONFIG.read_text()
        local = {":8080": f":{site.port}", "listen 443": f"listen 127.0.0.1:{port}", "/etc/postseal/tls": folder}
        for old, new in (local | changes).items():
            assert old in config
            config = config.replace(old, new)
        paths = "".join(f"{name}_temp_path {name};" for name in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
        Path(folder, "nginx.conf").write_text(
            f"daemon off; pid pid; events {{}} http {{ access_log off; {paths}\n{config} }}"
        )
        subprocess.run(CREATE_CERTIFICATE.split(), cwd=folder, check=True, capture_output=True)
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.load_verify_locations(f"{folder}/fullchain.pem")
        tls.maximum_version = ssl.TLSVersion.TLSv1_2  # TLS 1.3 session tickets would look like a response to select().
        # nginx inherits the socket, so there is no race for the port and no need to wait for startup.
        listener.settimeout(0)
        command = [nginx, "-p", folder, "-c", "nginx.conf", "-e", "stderr"]
        with subprocess.Popen(command, env={"NGINX": f"{listener.fileno()};"}, pass_fds=[listener.fileno()]) as process:
            try:
                yield Proxy(port, tls)
            finally:
                process.terminate()


@pytest.fixture(scope="module")
def site(shared_access: Access) -> Iterator[Site]:
    """A server that trusts the proxy and allows two failed logins per address."""
    settings = Settings(trusted_proxies=("127.0.0.1/32",), peer_burst=2, peer_permits_per_s=0.01)
    with running_site(shared_access, settings) as site:
        yield site


@pytest.fixture(scope="module")
def proxy(site: Site) -> Iterator[Proxy]:
    """Nginx with the shipped limits."""
    with running_nginx(site, {}) as proxy:
        yield proxy


def test_envelopes_pass_up_to_the_largest_batch(site: Site, proxy: Proxy) -> None:
    token = site.device.token.reveal()
    assert proxy.status(post(token, site.device.envelope(1))) == 201
    assert proxy.status(post_batch(token, b"x" * MAX_BATCH_BYTES)) == 200
    assert proxy.status(post_batch(token, b"", content_length=str(MAX_BATCH_BYTES + 1))) == 413


@pytest.mark.parametrize("path", ["/metrics", "/metrics?x", "//metrics", "/%6detrics", "/v1/../metrics"])
def test_metrics_are_not_public(proxy: Proxy, path: str) -> None:
    assert proxy.status(get(path)) == 404


def test_administration_is_limited_to_listed_addresses(proxy: Proxy) -> None:
    assert proxy.status(get("/v1/admin/devices")) == 401
    assert proxy.status(get("/v1/admin/devices"), "127.0.0.4") == 403
    assert proxy.status(get("/v1/%61dmin/devices"), "127.0.0.4") == 403


def test_client_address_is_forwarded_and_cannot_be_forged(proxy: Proxy) -> None:
    forged = [post("wrong", b"{}", x_forwarded_for=f"203.0.113.{number}") for number in range(3)]
    assert [proxy.status(raw, "127.0.0.2") for raw in forged] == [401, 401, 429]
    assert proxy.status(forged[0], "127.0.0.3") == 401


def test_ambiguous_and_oversized_heads_are_rejected(proxy: Proxy) -> None:
    assert proxy.status(post(None, b"0\r\n\r\n" + get("/healthz"), transfer_encoding="chunked")) == 400
    assert proxy.status(get("/healthz", x="a" * 9000)) == 400


@pytest.mark.parametrize(
    ("setting", "raw"), [("header_timeout 60s", b"GET /"), ("body_timeout 60s", post(None, b"{}")[:-1])]
)
def test_stalled_client_is_disconnected(site: Site, setting: str, raw: bytes) -> None:
    with running_nginx(site, {setting: f"{setting.split(maxsplit=1)[0]} 2s"}) as proxy, pytest.raises(ConnectionError):
        proxy.status(raw)


def test_the_request_rate_is_limited_per_address(site: Site) -> None:
    """A flood of abandoned requests filled the service's accept queue, and delayed other clients by seconds."""
    with running_nginx(site, {"rate=500r/s": "rate=1r/m", "burst=500": "burst=1"}) as proxy:
        assert [proxy.status(get("/healthz")) for _ in range(3)] == [200, 200, 503]
        assert proxy.status(get("/healthz"), "127.0.0.2") == 200


def test_concurrent_requests_are_limited_per_address(site: Site) -> None:
    with running_nginx(site, {"postseal_clients 256": "postseal_clients 2"}) as proxy, ExitStack() as stack:
        clients = [stack.enter_context(proxy.send(post(None, b"{}")[:-1])) for _ in range(3)]
        [rejected], _, _ = select.select(clients, [], [], ANSWER_S)
        assert rejected.recv(12) == b"HTTP/1.1 503"
        assert proxy.status(get("/healthz"), "127.0.0.2") == 200
