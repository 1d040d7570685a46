-- State that lets devices and deliveries recover from failures.
--
-- `key_challenges` and `credentials.successor` are no longer used. They stay, because older processes keep running
-- during a migration.

-- A database goes back when an asynchronous standby takes over or a backup is restored. Receivers remember the sequences
-- that were given out since, so they must not be used again. Each row is one history of this database, and names the
-- server on which it began (compare PostgreSQL's timelines). The service writes the first one. `seen_at` is the last time
-- that it read from the database's clock, which can be set back.
CREATE TABLE timelines (
    timeline bigint PRIMARY KEY,
    server   text NOT NULL,
    began_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    seen_at  timestamptz NOT NULL DEFAULT clock_timestamp()
);
GRANT SELECT, INSERT, UPDATE (seen_at) ON timelines TO {prefix}_delivery;
GRANT SELECT ON timelines TO {prefix}_admin;

-- The fingerprint of the key that encrypts destinations' secrets. The only row is written with the first new secret.
CREATE TABLE deployment_key (
    is_only_row boolean PRIMARY KEY DEFAULT true CHECK (is_only_row),
    fingerprint bytea NOT NULL
);
GRANT SELECT ON deployment_key TO {prefix}_delivery;
GRANT SELECT, INSERT ON deployment_key TO {prefix}_admin;

-- The greatest number that a claim signed by this key had. A claim with a smaller number is a replay.
-- Each key counts for itself, so a new key helps a device whose numbers were used up.
CREATE TABLE claim_numbers (
    tenant text COLLATE "C" NOT NULL,
    device text COLLATE "C" NOT NULL,
    keyid  text COLLATE "C" NOT NULL,
    number bigint NOT NULL,
    PRIMARY KEY (tenant, device, keyid)
) WITH (fillfactor = 50);
GRANT SELECT, INSERT, UPDATE (number) ON claim_numbers TO {prefix}_delivery;

-- Why the intent's data was refused. The text repeats none of the data.
ALTER TABLE intents ADD detail text;
GRANT UPDATE (detail) ON intents TO {prefix}_delivery;
GRANT SELECT (detail) ON intents TO {prefix}_admin;

-- A destination whose `timeline` is not the newest one skips ahead before it gives out another sequence. The row of a
-- deleted destination stays, so that a new one with its name continues after its last sequence.
ALTER TABLE destinations
    ADD timeline bigint NOT NULL DEFAULT 1,
    DROP CONSTRAINT destinations_check,
    ADD CONSTRAINT destinations_check
        CHECK ((mode = 'push' AND disabled_reason IS DISTINCT FROM 'deleted') = (url IS NOT NULL)),
    DROP CONSTRAINT destinations_disabled_reason_check,
    ADD CONSTRAINT destinations_disabled_reason_check
        CHECK (disabled_reason IN ('operator', 'gone', 'retired', 'deleted'));
GRANT UPDATE (timeline) ON destinations TO {prefix}_delivery;
GRANT UPDATE (mode, created_at) ON destinations TO {prefix}_admin;

-- Devices learn a tenant's next signing key before it signs.
ALTER TABLE signing_keys
    DROP CONSTRAINT signing_keys_state_check,
    ADD CONSTRAINT signing_keys_state_check
        CHECK (state IN ('next', 'active', 'retiring', 'verify-only', 'revoked', 'removed'));

-- How many attempts were made before the retry schedule began. A redrive restarts the schedule.
ALTER TABLE queue ADD schedule_attempt integer NOT NULL DEFAULT 0, ADD CHECK (schedule_attempt BETWEEN 0 AND attempt);
GRANT UPDATE (schedule_attempt) ON queue TO {prefix}_delivery, {prefix}_admin;

-- Workers claim nothing for a destination before this time. Operators can end the pause.
ALTER TABLE destination_health ADD paused_until timestamptz;
GRANT UPDATE (paused_until) ON destination_health TO {prefix}_delivery;
GRANT UPDATE (failing_since, last_failure_at, last_code, last_success_at, paused_until) ON destination_health
    TO {prefix}_admin;

-- The credential with which a device asked for this one.
ALTER TABLE credentials ADD renewed_from uuid;
GRANT SELECT (renewed_from) ON credentials TO {prefix}_admin;

-- Nothing writes this column. The sweep locks the rows of tenants, and PostgreSQL requires an UPDATE privilege for that.
ALTER TABLE tenants ADD sweep_lock boolean;
GRANT UPDATE (sweep_lock) ON tenants TO {prefix}_sweep;
GRANT SELECT (tenant) ON tenants TO {prefix}_delivery;

-- Operators withdraw invitations, and dismiss dead letters, which then count as cancelled.
GRANT UPDATE (expires_at) ON invitations TO {prefix}_admin;
GRANT UPDATE (state, code, project) ON settlements TO {prefix}_admin;
