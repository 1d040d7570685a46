"""Settings, read from a TOML file, `POSTSEAL_*` variables and the command line. Later sources override earlier ones."""

import re
import tomllib
from collections.abc import Iterable, Mapping
from ipaddress import IPv4Network, IPv6Network, ip_network
from pathlib import Path
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Struct

from postseal.errors import StartupError, plain_rule

ENVIRONMENT_PREFIX = "POSTSEAL_"
OTHER_VARIABLES = {
    "CONFIG",
    "CREDENTIAL",
    "DEVICE_CODE",
    "DEVICE_HOME",
    "DEVICE_NATS",
    "DEVICE_TENANT",
    "PG_BIN",
    "PG_BUFFERS_MB",
    "URL",
}
"""Variables that share the prefix but are not settings. `POSTSEAL_TEST_*` is ignored too."""

MAX_PORT = 65_535
SECONDS_PER_HOUR, SECONDS_PER_DAY = 3_600, 86_400
MAX_RETENTION_DAYS = 36_500
MAX_ATTEMPTS = 100
MAX_BURST = 1_000_000_000
PATHS = {"data_dir", "roles_file", "kinds_dir", "signing_keys_dir", "deployment_key_file", "ca_file"}
LOCATIONS = {"database_url", "data_dir", "roles_file", "signing_keys_dir", "deployment_key_file"}
"""An empty variable is an error for these settings, because a container would lose the data in the default location."""

_UNKNOWN = re.compile(r"unknown field `([^`]*)`")


def _meta(description: str, **constraints: Any) -> Meta:
    return Meta(description=description, **constraints)


class Settings(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The configuration of a deployment. Names include the unit."""

    # Database
    data_dir: Annotated[
        str | None, _meta("Directory for keys, state and the embedded database; defaults to the user's data directory")
    ] = None
    database_url: Annotated[
        str | None, _meta("URL of an external PostgreSQL 15 to 18: postgresql://owner@host/name")
    ] = None
    roles_file: Annotated[
        str | None,
        _meta("Password file (0600) of an external database's roles; defaults to roles.pgpass in `data_dir`"),
    ] = None
    role_prefix: Annotated[str, _meta("Prefix of database role names", pattern=r"^[a-z_][a-z0-9_]{0,39}\Z")] = (
        "postseal"
    )
    prepared_statements: Annotated[bool, _meta("Use prepared statements; disabled automatically behind PgBouncer")] = (
        True
    )

    # HTTP and ingest
    host: Annotated[str, _meta("Address to listen on")] = "127.0.0.1"
    port: Annotated[int, _meta("Port to listen on; 0 picks a free port", ge=0, le=MAX_PORT)] = 8080
    trusted_proxies: Annotated[tuple[str, ...], _meta("CIDRs of proxies whose X-Forwarded-For is trusted")] = ()
    window: Annotated[int, _meta("Maximum distance of a sequence from the contiguous cursor", ge=1, le=8192)] = 1024
    max_payload_bytes: Annotated[int, _meta("Maximum payload of an event or a delivery", ge=4096, le=262_144)] = 65_536
    kinds_dir: Annotated[str | None, _meta("Directory of JSON Schemas for the custom kinds that all tenants share")] = (
        None
    )
    sync_permits_per_s: Annotated[
        float,
        _meta("Envelopes per device, including refusals. Claims have a separate limit of this size", gt=0, le=1e6),
    ] = 500.0
    sync_burst: Annotated[int, _meta("Burst size for `sync_permits_per_s`", ge=100, le=MAX_BURST)] = 5000
    peer_permits_per_s: Annotated[float, _meta("Failed authentications or enrolments per peer", gt=0, le=1e6)] = 20.0
    peer_burst: Annotated[int, _meta("Burst size for `peer_permits_per_s`", ge=1, le=MAX_BURST)] = 200
    receive_deadline_s: Annotated[float, _meta("Time limit for receiving a whole request", gt=0, le=600)] = 15.0
    max_pending_body_bytes: Annotated[
        int, _meta("Memory for request bodies, once for authenticated callers and once for all others", ge=1 << 20)
    ] = 64 << 20
    nats_url: Annotated[str | None, _meta("NATS servers for events: tls://user@host:4222,…")] = None
    nats_deliveries_url: Annotated[str | None, _meta("NATS servers for deliveries, with another account")] = None

    # Console
    console: Annotated[bool, _meta("Serve the web console in `serve`")] = True
    console_host: Annotated[str, _meta("Address of the console")] = "127.0.0.1"
    console_port: Annotated[int, _meta("Port of the console; 0 picks a free port", ge=0, le=MAX_PORT)] = 8081
    console_url: Annotated[
        Annotated[str, Meta(pattern=r"^https?://[^/\s]+\Z")] | None,
        _meta("The console's origin behind a proxy, without a path: https://console.example.net"),
    ] = None
    console_read_only: Annotated[bool, _meta("Refuse all changes in the console")] = False
    console_payloads: Annotated[bool, _meta("Allow console sessions to see payloads")] = True

    # Retention and lifetimes
    payload_retention_days: Annotated[int, _meta("Default payload retention", ge=1, le=MAX_RETENTION_DAYS)] = 90
    key_removal_days: Annotated[
        int,
        _meta(
            "Minimum time between a key's last use and its removal; 0 uses `payload_retention_days`",
            ge=0,
            le=MAX_RETENTION_DAYS,
        ),
    ] = 0
    rotation_overlap_hours: Annotated[int, _meta("Default time that a replaced key stays valid", ge=1, le=8760)] = 168
    sweep: Annotated[bool, _meta("Delete expired payloads in `serve`")] = True
    sweep_pause_s: Annotated[float, _meta("Pause between sweep batches of up to 1,000 payloads", ge=0.01, le=60)] = 0.1
    sweep_grace_hours: Annotated[
        int, _meta("Time without deletion or archiving after a failover or a restore", ge=0, le=720)
    ] = 24
    credential_days: Annotated[int, _meta("Lifetime of a credential", ge=1, le=3650)] = 90
    invitation_minutes: Annotated[int, _meta("Lifetime of an enrolment code", ge=1, le=10_080)] = 60

    # Capacity
    commit_connections: Annotated[int, _meta("Group commit connections per process", ge=1, le=16)] = 1
    max_waiting_reads: Annotated[int, _meta("Long polls for events or command results per process", ge=0)] = 500
    min_free_disk_mb: Annotated[
        int, _meta("Free MiB on the embedded database's disk below which envelopes are `unavailable`", ge=0)
    ] = 256

    # Delivery
    signing_keys_dir: Annotated[
        str | None,
        _meta("Directory of private keys, `<tenant>/<key id>.pem` (0600); defaults to signing in `data_dir`"),
    ] = None
    deployment_key_file: Annotated[
        str | None,
        _meta("Key file (0600) that encrypts the secrets of pushes; defaults to deployment.key in `data_dir`"),
    ] = None
    max_pending: Annotated[int, _meta("Pending delivery limit of a new destination", ge=1, le=100_000_000)] = 100_000
    attempt_limit: Annotated[
        int, _meta("Default attempts per delivery; 100 take three days", ge=1, le=MAX_ATTEMPTS)
    ] = 100
    lease_s: Annotated[float, _meta("Lease duration of a claimed delivery", ge=5, le=3600)] = 60.0
    send_timeout_s: Annotated[float, _meta("Time limit for one push", gt=0, le=600)] = 15.0
    destination_concurrency: Annotated[int, _meta("Concurrent pushes per destination and process", ge=1, le=1000)] = 16
    worker_concurrency: Annotated[int, _meta("Tenants that a worker serves concurrently", ge=1, le=100)] = 4
    stop_grace_s: Annotated[float, _meta("Time for in-flight pushes to finish at shutdown", ge=0, le=600)] = 5.0
    worker: Annotated[bool, _meta("Run the outbox relay and the delivery worker in `serve`")] = True
    poll_s: Annotated[float, _meta("Maximum polling interval for intents and due deliveries", gt=0, le=60)] = 0.5
    allowed_cidrs: Annotated[tuple[str, ...], _meta("Private or reserved CIDRs that pushes may reach")] = ()
    denied_cidrs: Annotated[tuple[str, ...], _meta("CIDRs that pushes never reach; overrides `allowed_cidrs`")] = ()
    allow_http: Annotated[bool, _meta("Allow pushes to `http://` URLs")] = False
    egress_proxy: Annotated[str | None, _meta("HTTP proxy for pushes: http://proxy.example.net:3128")] = None
    egress_proxy_resolves: Annotated[
        bool,
        _meta("Trust the proxy to resolve names and refuse internal addresses; CIDRs then apply only to IP literals"),
    ] = False
    ca_file: Annotated[str | None, _meta("PEM file of additional certificate authorities for pushes")] = None

    # Logging
    log_level: Annotated[str, _meta("Minimum level to log", pattern=r"^(debug|info|warning|error)\Z")] = "info"

    @property
    def max_envelope_bytes(self) -> int:
        """The maximum size of an envelope, with room for base64 and white space."""
        return 2 * self.max_payload_bytes

    @property
    def payload_retention_s(self) -> int:
        """The default payload retention."""
        return self.payload_retention_days * SECONDS_PER_DAY

    @property
    def key_window_s(self) -> int:
        """The minimum time between a key's last use and its removal."""
        return (self.key_removal_days or self.payload_retention_days) * SECONDS_PER_DAY

    @property
    def rotation_overlap_s(self) -> int:
        """The default time that a replaced key stays valid."""
        return self.rotation_overlap_hours * SECONDS_PER_HOUR

    @property
    def credential_lifetime_s(self) -> int:
        """The lifetime of a new credential."""
        return self.credential_days * SECONDS_PER_DAY

    def __repr__(self) -> str:
        """Hide the values, because a database URL may contain a password."""
        return "Settings(…)"


def load_settings(
    environment: Mapping[str, str], file: Path | None = None, overrides: Mapping[str, Any] | None = None
) -> Settings:
    """Load and validate the settings. `overrides` that are not None take precedence. `~` in a path is expanded.

    Raises StartupError, which names the setting but never its value.
    """
    if file is None and (named := environment.get(ENVIRONMENT_PREFIX + "CONFIG")) is not None:
        if not named:
            raise StartupError("the variable POSTSEAL_CONFIG is empty: name a settings file, or unset it")
        file = Path(named)
    values = (_from_file(file) if file else {}) | _from_environment(environment)
    values |= {name: value for name, value in (overrides or {}).items() if value is not None}
    for name in Settings.__struct_fields__:
        if values.get(name) == "":  # An unset shell variable must not select another database, folder or address.
            advice = f"give it a value, or remove the empty option, line or variable POSTSEAL_{name.upper()}"
            raise StartupError(f"setting {name} is empty: {advice}")
        if isinstance(value := values.get(name), str) and "\0" in value:
            raise StartupError(f"setting {name} is not valid: remove its NUL character")
    values |= {name: _expand_home(name, values[name]) for name in PATHS & values.keys()}
    try:
        return msgspec.convert(values, Settings, strict=False)
    except msgspec.ValidationError as error:
        if unknown := _UNKNOWN.search(str(error)):
            raise StartupError(f"unknown setting {unknown[1]!r}: correct or remove it") from None
        location = str(error).rpartition(" - at `$.")[2].rstrip("`")
        raise StartupError(f"setting {location or '?'} is not valid: {plain_rule(str(error))}") from None


def read_networks(setting: str, cidrs: Iterable[str]) -> tuple[IPv4Network | IPv6Network, ...]:
    """Parse the CIDRs of a setting. Raises StartupError."""
    try:
        networks = tuple(map(ip_network, cidrs))
    except ValueError as error:
        raise StartupError(f"{setting}: {error}. Use CIDRs such as 10.20.0.0/16 or fd00::/8.") from None
    for network in networks:  # Addresses are compared in their IPv4 form, so a mapped network would never match.
        if isinstance(network, IPv6Network) and (mapped := network.network_address.ipv4_mapped):
            ipv4 = f"{mapped}/{network.prefixlen - 96}"
            raise StartupError(f"{setting}: a network is IPv4-mapped. Use CIDRs in their IPv4 form: {ipv4}.")
    return networks


def _from_file(file: Path) -> dict[str, Any]:
    try:
        return tomllib.loads(file.read_text("utf-8-sig"))
    except OSError as error:
        raise StartupError(f"cannot read the settings file {file}: {error.strerror}") from None
    except (ValueError, RecursionError) as error:  # The rest of the message may quote a secret.
        line = re.search(r"\(at (line \d+), column \d+\)\Z", str(error))
        advice = f"check {line[1]}" if line else "check its end, and that it is UTF-8"
        raise StartupError(f"the settings file {file} is not valid TOML: {advice}") from None


def _from_environment(environment: Mapping[str, str]) -> dict[str, Any]:
    values: dict[str, Any] = {}
    for variable, text in environment.items():
        name = variable.removeprefix(ENVIRONMENT_PREFIX)
        if name == variable or name in OTHER_VARIABLES or name.startswith("TEST_"):
            continue
        if name.lower() not in Settings.__struct_fields__ or not name.isupper():
            raise StartupError(f"the variable {variable} is not a setting: correct or remove it")
        if text or name.lower() in LOCATIONS:
            is_list = isinstance(getattr(Settings(), name.lower()), tuple)
            values[name.lower()] = [part.strip() for part in text.split(",")] if is_list else text
    return values


def _expand_home(name: str, value: Any) -> Any:
    if not (isinstance(value, str) and value.startswith("~")):
        return value
    try:
        return str(Path(value).expanduser())
    except RuntimeError:
        raise StartupError(f"setting {name} is not valid: there is no home folder for its `~`") from None
