"""docs/production.md on a minimal Debian that boots in its own network namespace. `ARGS=-s` prints the timings."""

import json
import os
import shlex
import shutil
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from built import BUILD, CHECK_PYTHON, DIST, read_steps, run, running, wait_for

STEPS = read_steps("production.md")
NAMES = "DOMAIN=localhost ALERT_URL=http://127.0.0.1:9999/alerts COLLECTOR_URL=http://127.0.0.1:9999"
RECEIVER = """
import http.server
class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        with open("/run/" + self.path.split("/")[-1], "ab") as file:
            file.write(self.rfile.read(int(self.headers["Content-Length"])))
        self.send_response(200)
        self.end_headers()
http.server.HTTPServer(("127.0.0.1", 9999), Handler).serve_forever()
"""
LOSE_DATA = """
systemctl stop postseal postgresql@15-main
rm -r /var/lib/postseal/*
pg_dropcluster --stop 15 main
pg_createcluster --start 15 main
"""
END_GRACE_PERIOD = """
echo "UPDATE postseal.timelines SET began_at = began_at - interval '25 hours'" |
    runuser --login postgres -c 'psql --set ON_ERROR_STOP=1 postseal'
"""
# These commands stand in for the outside world: a receiver of alerts and traces, a lost server, and a day that passes.
AFTER_STEP = {
    "monitor": f"systemd-run python3.15 -c {shlex.quote(RECEIVER)}",
    "alert": "until grep -s 'firing.*PostsealDown' /run/alerts; do sleep 1; done",
    "update": LOSE_DATA + STEPS["database"],
    "restore": END_GRACE_PERIOD,
}
# Debian's nginx serves the shipped file on another port, with Caddy's certificate.
START_NGINX = """
CERTIFICATE=/var/lib/caddy/.local/share/caddy/certificates/local/localhost/localhost
install -D $CERTIFICATE.crt /etc/postseal/tls/fullchain.pem
install $CERTIFICATE.key /etc/postseal/tls/key.pem
sed 's/listen 443/listen 8443/' nginx.conf > /etc/nginx/sites-enabled/default
systemctl start nginx
"""
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin"
ENVIRONMENT = {"PATH": PATH, "HOME": "/root", "DEBIAN_FRONTEND": "noninteractive"}


@dataclass(frozen=True)
class Server:
    """A booted system, identified by the process id of its systemd."""

    pid: str

    def shell(self, script: str, *, is_online: bool = False) -> str:
        """Run commands as root in dist/. Variables and functions persist. `is_online` uses the host's network."""
        enter = ["nsenter", "--target", self.pid, "--mount", "--pid", "--ipc", "--uts", *([] if is_online else ["-n"])]
        script = f"cd /srv/dist; . /srv/shell; set -ea -o pipefail\n{script}\n(export -p; declare -f) > /srv/shell"
        return run(*enter, "timeout", "900", "bash", "-c", script, env=ENVIRONMENT, input="")

    def status(self, arguments: str) -> int:
        """Return the status of a request by curl."""
        return int(self.shell(f"curl -sS --http1.1 --path-as-is -o /dev/null -w '%{{http_code}}' {arguments}"))

    def query(self, expression: str) -> list[object]:
        """Return the result of a Prometheus query."""
        response = self.shell(f"curl -fsS localhost:9090/api/v1/query --data-urlencode query={shlex.quote(expression)}")
        return json.loads(response)["data"]["result"]


@pytest.fixture(scope="module")
def bare_server() -> Iterator[Server]:
    """Debian with systemd, micromamba and a copy of dist/."""
    with tempfile.TemporaryDirectory() as folder:
        root = Path(folder, "server")
        run("cp", "-a", BUILD / "debian", root)
        shutil.copytree(DIST, root / "srv/dist", ignore=shutil.ignore_patterns("*.tar"))
        shutil.copy(shutil.which("micromamba") or "micromamba", root / "usr/local/bin")
        shutil.copy("/etc/resolv.conf", root / "etc")
        (root / "etc/hosts").write_text("127.0.0.1 localhost server\n")
        (root / "srv/shell").touch()
        if authorities := os.environ.get("PIP_CERT"):
            shutil.copy(authorities, root / "srv/ca.pem")
            (root / "srv/shell").write_text("export PIP_CERT=/srv/ca.pem MAMBA_SSL_VERIFY=/srv/ca.pem")
        nspawn = ["systemd-nspawn", "--quiet", "--register=no", "--keep-unit", "--resolv-conf=off", "--directory", root]
        run(*nspawn, "--pipe", "sh", "-c", "apt-get update && apt-get install -y --no-install-recommends systemd dbus")
        with running(*nspawn, "--private-network", "--console=passive", "--boot", "--", "--show-status=no") as process:
            children = Path(f"/proc/{process.pid}/task/{process.pid}/children")
            wait_for(lambda: any(root.glob("var/log/journal/*/system.journal")))
            server = Server(children.read_text().strip())
            server.shell("systemctl start multi-user.target")
            yield server


@pytest.fixture(scope="module")
def server(bare_server: Server) -> Server:
    """The server after every step of the page."""
    began_s = time.monotonic()
    for name, commands in (STEPS | {"names": NAMES}).items():
        try:
            bare_server.shell(commands + AFTER_STEP.get(name, ""), is_online=name.startswith("install"))
        except AssertionError as error:
            error.add_note(bare_server.shell("journalctl --lines 40"))
            raise
        print(f"{time.monotonic() - began_s:4.0f} s  {name}")
    return bare_server


@pytest.fixture(scope="module", params=["caddy", "nginx"])
def url(server: Server, request: pytest.FixtureRequest) -> str:
    """The address of each proxy."""
    if request.param == "caddy":
        return "https://localhost"
    server.shell("apt-get install --yes --no-install-recommends nginx", is_online=True)
    server.shell(START_NGINX)
    return "https://localhost:8443"


def test_units_are_valid_and_never_crashed(server: Server):
    assert server.shell("systemd-analyze verify systemd/* 2>&1") == ""
    wait_for(lambda: "postseal[" in server.shell("journalctl -u postseal-worker"))
    for unit in ("postseal", "postseal-worker", "postseal-device", "postseal-backup.timer"):
        server.shell(f"systemctl is-active {unit}")
        assert "Failed with result" not in server.shell(f"journalctl -u {unit}")


def test_everything_starts_at_boot(server: Server):
    monitoring = ("prometheus", "prometheus-alertmanager", "prometheus-node-exporter")
    for unit in ("postgresql", "postseal", "postseal-backup.timer", "caddy", *monitoring):
        assert server.shell(f"systemctl is-enabled {unit}") == "enabled\n"


def test_service_runs_the_updated_release_without_the_owners_password(server: Server):
    process = server.shell("cat /proc/$(systemctl show -P MainPID postseal)/{cmdline,environ}")
    assert server.shell("readlink -n /usr/local/lib/postseal/current") in process
    assert server.shell("printf $PASSWORD") not in process + server.shell("journalctl")


@pytest.mark.parametrize("command", ["postseal verify", "systemctl start postseal-backup"])
def test_services_user_cannot_read_the_owners_password_from_a_command(server: Server, command: str):
    spy = "touch /tmp/spying; while [ -e /tmp/spying ]; do cat /proc/[0-9]*/environ; done"
    seen = server.shell(f"""
        env -i /usr/sbin/runuser --user postseal -- sh -c '{spy}' 2>/dev/null | sort -zu &
        until [ -e /tmp/spying ]; do sleep 0.1; done
        {command} || FAILED=1
        rm /tmp/spying; wait; test -z "$FAILED"
    """)
    assert "POSTSEAL_CONFIG=" in seen  # from the service itself
    assert server.shell("printf $PASSWORD") not in seen


def test_services_user_cannot_log_in_as_the_owner_without_a_password(server: Server):
    """Regression: the owner had the user's name, and Debian's PostgreSQL admits such a user through its socket."""
    owner = server.shell("""runuser --login postgres -c "psql -Atl" | awk -F '|' '$1 == "postseal" { printf $2 }'""")
    refusal = server.shell(f"runuser --user postseal -- psql -w -U {owner} -c '' postseal 2>&1 || :")
    assert "Peer authentication failed" in refusal


def test_only_the_proxy_listens_beyond_loopback(server: Server):
    sockets = server.shell("awk '$4 == \"0A\" { print $2 }' /proc/net/tcp*").split()
    public = {int(port, 16) for address, port in (socket.split(":") for socket in sockets) if int(address, 16) == 0}
    assert public - {8443} == {80, 443}


def test_old_backups_are_deleted_only_after_a_successful_backup(server: Server):
    server.shell("""
        cd /var/backups/postseal
        while test -e $(date -u +%Y%m%dT%H%M%SZ); do sleep 0.1; done  # An earlier test's backup has this second's name.
        install -d -o postseal 20200101T000000Z 20200103T000000Z 20200101T000000Z{.unfinished,-kept} by-hand
        touch -d '15 days ago' 20200101T000000Z* by-hand
        touch -d '13 days ago' 20200103T000000Z
        echo POSTSEAL_DATABASE_URL=postgresql://127.0.0.1:1/none >> /etc/postseal/owner.env
        systemctl start postseal-backup && exit 1
        sed -i '$d' /etc/postseal/owner.env
        test -d 20200101T000000Z
        systemctl start postseal-backup
    """)
    left = server.shell("cd /var/backups/postseal; echo 2020* by-*").split()
    assert left == ["20200101T000000Z-kept", "20200103T000000Z", "by-hand"]


def test_service_and_device_export_traces(server: Server):
    server.shell("""
        cp -r /etc/systemd/system/postseal{,-device}.service.d
        systemctl daemon-reload
        systemctl restart postseal-device
    """)
    wait_for(
        lambda: {"sync", "http.route"} <= set(server.shell("grep -aoE 'sync|http.route' /run/traces || :").split())
    )


def test_archive_reaches_a_bucket_with_the_variables_in_owner_env(server: Server):
    with running("nsenter", "--target", server.pid, "--net", "moto_server", "--port", "5555"):
        server.shell("""
            ready http://127.0.0.1:5555
            curl -fsS -X PUT http://127.0.0.1:5555/bucket
            printf 'AWS_%s\\n' ACCESS_KEY_ID=a SECRET_ACCESS_KEY=b ALLOW_HTTP=true ENDPOINT_URL=http://127.0.0.1:5555 \\
                >> /etc/postseal/owner.env
            postseal archive --to s3://bucket --older-than-days 180
        """)


def test_dashboard_queries_return_data_and_the_alerts_clear(server: Server):
    for panel in json.loads((DIST / "monitoring/dashboard.json").read_text())["panels"]:
        for target in panel.get("targets", []):
            query = target["expr"].replace("$job", "postseal").replace("$__rate_interval", "5m").removesuffix(" > 0")
            wait_for(lambda query=query: server.query(query))
    wait_for(lambda: server.query('node_filesystem_avail_bytes{job="postseal-host"}'))
    # The disk is the host's, and the page restarts the service several times.
    wait_for(lambda: not server.query('ALERTS{alertname!~"PostsealDiskLow|PostsealRestarting"}'))


def test_proxy_hides_metrics(server: Server, url: str):
    for path in ("/metrics", "/metrics?x", "/metrics/", "//metrics", "/%6detrics", "/v1/../metrics"):
        assert server.status(f"'{url}{path}'") == 404, path


def test_proxy_limits_administration_to_listed_addresses(server: Server, url: str):
    assert server.status(f"{url}/v1/admin/devices") == 401
    for path in ("/v1/admin/devices", "/v1/%61dmin/devices", "/v1%2fadmin/devices", "/v1/admin/projects/a/streams"):
        assert server.status(f"--interface 127.0.0.2 -H 'X-Forwarded-For: 127.0.0.1' {url}{path}") == 403, path


def test_proxy_passes_the_largest_batch_and_no_more(server: Server, url: str):
    enrol = "postseal device enroll acme device-$$ --project apollo --generate --key-out /tmp/$$.pem --json"
    token = json.loads(server.shell(enrol))["credential"]
    post = f"--oauth2-bearer {token} -H 'Content-Type: application/x-ndjson' {url}/v1/envelopes/batch --data-binary"
    assert server.status(f"{post} @<(head -c 1048576 /dev/zero)") == 200
    assert server.status(f"{post} @<(head -c 1048577 /dev/zero)") == 413


def test_proxy_waits_for_the_longest_poll(server: Server, url: str):
    created = json.loads(server.shell("postseal credential create acme --role consumer --project apollo --json"))
    poll = f"{url}/v1/projects/apollo/streams/device-01/envelopes?after=1&wait=30"
    began_s = time.monotonic()
    assert server.status(f"--oauth2-bearer {created['credential']} '{poll}'") == 200
    assert time.monotonic() - began_s > 29


def test_repeating_the_database_step_keeps_the_owners_password(server: Server):
    server.shell(f"set +e\n{STEPS['database']}")
    assert "up to date" in server.shell("postseal migrate")


def test_restoring_a_mistyped_backup_changes_nothing(server: Server):
    server.shell(f"set +e\nBACKUP=/var/backups/postseal/typo\n{STEPS['restore']}")
    server.shell("systemctl is-active postseal")
    assert "acme" in server.shell("postseal tenant list")


def test_unreadable_signing_keys_do_not_stop_other_requests(server: Server):
    server.shell("chown root /var/lib/postseal/signing/acme/*; systemctl restart postseal")
    try:
        server.shell("ready https://localhost/healthz")
        assert "signing key" in server.shell("curl -sS https://localhost/readyz")
        assert server.status("https://localhost/v1/admin/devices") == 401
        assert "must own the file" in server.shell("postseal key rotate acme 2>&1 || :")
    finally:
        server.shell("chown postseal /var/lib/postseal/signing/acme/*; ready https://localhost/readyz")


def test_install_refuses_debians_python_before_it_creates_a_release(server: Server):
    server.shell("apt-get install --yes --no-install-recommends python3-venv", is_online=True)
    releases = server.shell("ls /usr/local/lib/postseal")
    with pytest.raises(AssertionError, match=r"python3 is not Python 3\.14 or newer"):
        server.shell("PYTHON=python3 ./install")
    assert server.shell("ls /usr/local/lib/postseal") == releases


def test_python_updates_under_an_installed_release_and_keeps_the_systems_authorities(server: Server):
    """A new version of conda-forge's ca-certificates replaces the link to the system's file."""
    prefix = "/usr/local/lib/postseal-python3.15"
    downgrade = f"micromamba install -qy --override-channels -c conda-forge -p {prefix}"
    server.shell(f"{downgrade} python=3.15.0 ca-certificates=2026.7.22\n./install-python", is_online=True)
    python = "runuser --user postseal -- /usr/local/lib/postseal/current/bin/python"
    assert server.shell(f"{python} --version") != "Python 3.15.0\n"
    server.shell(f"{python} -c {shlex.quote(CHECK_PYTHON)}")
    server.shell("systemctl restart postseal; ready https://localhost/readyz")


def test_caddy_restarts_after_a_crash(server: Server):
    server.shell("systemctl kill --signal=KILL caddy")
    wait_for(lambda: server.shell("systemctl show -P NRestarts caddy") != "0\n")
    server.shell("ready https://localhost/readyz")
