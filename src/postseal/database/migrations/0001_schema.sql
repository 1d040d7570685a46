-- The schema, by subject. Each table is followed by its indexes and grants.
--
-- * Every key starts with the tenant, so no key links two tenants. The schema test lists the exceptions.
-- * Tables that are written for each envelope have no foreign keys, because each insert would lock the referenced row.
-- * Tables with frequent updates leave half of each page free (fillfactor), which allows heap-only updates.
-- * Some primary keys are added after the other indexes. When two indexes cost the same, as in a table that was never
--   analysed, the planner takes the newer one.
-- * `postseal verify` compares the database with the GRANT and CREATE POLICY statements of the migrations.
-- * No role may write an identity column, because a restore and a move continue from its highest value.
-- * Only `intents` may have row-level security. See ROW_SECURITY in transaction.py.
--
-- Roles: `ingest` accepts and reads events, `delivery` signs, claims and settles deliveries, `admin` runs operations and
-- enrolment, `sweep` deletes expired payloads, and applications insert intents as members of `enqueue`.

GRANT USAGE ON SCHEMA postseal TO {prefix}_admin, {prefix}_delivery, {prefix}_enqueue, {prefix}_ingest, {prefix}_sweep;

CREATE TABLE schema_migrations (
    version     integer PRIMARY KEY,
    name        text NOT NULL,
    applied_at  timestamptz NOT NULL DEFAULT clock_timestamp(),
    -- The first row's secret authenticates advisory locks. `postseal backup` omits this table.
    lock_secret uuid NOT NULL DEFAULT gen_random_uuid()
);
GRANT SELECT (version, name, applied_at) ON schema_migrations
    TO {prefix}_admin, {prefix}_delivery, {prefix}_enqueue, {prefix}_ingest, {prefix}_sweep;


-- JSON

-- A restore parses the text again, so it must be valid UTF-8 and JSON whichever function built it. PostgreSQL's parser
-- fails at about 14,000 levels of nesting, depending on the server's stack. Data with up to 4,000 opening brackets is
-- therefore safe. Other data must match the pattern, which allows 100 levels and ignores brackets in strings. The
-- checks are slow for large data, so they belong to a domain: a table's checks run again on every update of a row.
CREATE DOMAIN bounded_json AS json
    CONSTRAINT json_at_most_512_kib CHECK (
        octet_length(convert_to(VALUE::text, 'UTF8')) <= 524288 AND VALUE::text::json IS NOT NULL
    )
    CONSTRAINT json_nested_at_most_100_levels CHECK (
        octet_length(VALUE::text) - octet_length(translate(VALUE::text, '[{', '')) <= 4000
        OR VALUE::text ~ (
            '^' || repeat('(?:[^][{}"]|"(?:[^"\\]|\\.)*"|[[{]', 100)
                || '(?:[^][{}"]|"(?:[^"\\]|\\.)*")*' || repeat('[]}])*', 100) || '$'
        )
    );

-- A backup prints this type as text, and PostgreSQL and Python parse that text again. A stored value can be too deep for
-- both parsers, and a number of a few bytes can print as thousands of digits. The service stays far below these limits.
CREATE DOMAIN bounded_jsonb AS jsonb
    CONSTRAINT jsonb_nested_at_most_32_levels CHECK (NOT VALUE @? 'strict $.**{33}')
    CONSTRAINT jsonb_numbers_at_most_1e100 CHECK (NOT VALUE @? 'strict $.** ? (@.abs() > 1e100)')
    CONSTRAINT jsonb_text_at_most_16_mib CHECK (octet_length(convert_to(VALUE::text, 'UTF8')) <= 16777216);
CREATE DOMAIN audit_detail AS bounded_jsonb CHECK (jsonb_typeof(VALUE) = 'object');


-- Tenants and projects

CREATE TABLE tenants (
    tenant            text COLLATE "C" PRIMARY KEY CHECK (tenant ~ '^[a-z0-9][a-z0-9._-]{0,62}$'),
    payload_retention interval CHECK (payload_retention >= interval '1 day'),
    created_at        timestamptz NOT NULL DEFAULT clock_timestamp(),
    -- The number of days after a credential's expiry in which the device can still get a new one with its key.
    recovery_days     integer NOT NULL DEFAULT 730 CHECK (recovery_days >= 0),
    -- Never written. The sweep locks this row, and PostgreSQL requires an UPDATE privilege for that.
    sweep_lock        boolean,
    -- When the tenant last lost commits that this cell's `timelines` does not show: in a forced move, or in a restore
    -- or failover of an earlier cell. Only `postseal tenant move` writes this.
    went_back_at      timestamptz
);
GRANT SELECT, INSERT (tenant), UPDATE (payload_retention, recovery_days) ON tenants TO {prefix}_admin;
GRANT SELECT ON tenants TO {prefix}_ingest;
GRANT SELECT (tenant) ON tenants TO {prefix}_delivery;
GRANT SELECT (tenant, went_back_at), UPDATE (sweep_lock) ON tenants TO {prefix}_sweep;

-- Tenants that this cell must not serve. Only `postseal tenant move` and `postseal tenant delete` write here.
CREATE TABLE fences (
    tenant text COLLATE "C" PRIMARY KEY,
    state  text NOT NULL CHECK (state IN ('leaving', 'arriving', 'moved', 'deleting', 'deleted')),
    move   uuid CHECK ((move IS NULL) = (state IN ('deleting', 'deleted'))),
    -- The number of the other cell.
    peer   integer CHECK ((peer IS NULL) = (move IS NULL)),
    -- When the tenant entered this state.
    since  timestamptz NOT NULL DEFAULT now()
);
GRANT SELECT ON fences TO {prefix}_admin, {prefix}_delivery, {prefix}_ingest, {prefix}_sweep;

-- Raises an error if the tenant has a row in `fences`. A client that sends its statements and COMMIT in one round trip
-- cannot check that itself.
CREATE FUNCTION require_active(wanted_tenant text) RETURNS boolean LANGUAGE plpgsql STABLE AS $$
BEGIN
    IF EXISTS (SELECT FROM postseal.fences WHERE tenant = wanted_tenant) THEN
        RAISE object_in_use
            USING MESSAGE = 'the tenant is moving, has moved to another cell, is being deleted, or was deleted',
                  HINT = 'Retry later if the tenant is moving. If it has moved, connect to its new cell.';
    END IF;
    RETURN true;
END $$;
REVOKE ALL ON FUNCTION require_active FROM PUBLIC;
GRANT EXECUTE ON FUNCTION require_active(text) TO {prefix}_delivery, {prefix}_ingest;

CREATE TABLE projects (
    tenant            text COLLATE "C" NOT NULL REFERENCES tenants,
    project           text COLLATE "C" NOT NULL CHECK (project ~ '^[a-z0-9][a-z0-9._-]{0,62}$'),
    payload_retention interval CHECK (payload_retention >= interval '1 day'),
    created_at        timestamptz NOT NULL DEFAULT clock_timestamp(),
    -- A device counts as silent after this time without a request. If null, no device counts as silent.
    max_silence       interval DEFAULT '15 minutes' CHECK (max_silence > interval '0'),
    PRIMARY KEY (tenant, project)
);
GRANT SELECT, INSERT, UPDATE (payload_retention, max_silence) ON projects TO {prefix}_admin;
GRANT SELECT ON projects TO {prefix}_ingest;


-- Devices and credentials

-- A retired device keeps its row, so its name is never reused.
CREATE TABLE devices (
    tenant     text COLLATE "C" NOT NULL REFERENCES tenants,
    device     text COLLATE "C" NOT NULL
               CHECK (device ~ '^[a-z0-9][a-z0-9._-]{0,62}$' AND device <> 'controlplane'),
    account    text COLLATE "C" NOT NULL CHECK (account ~ '^[a-z0-9][a-z0-9._-]{0,62}$'),
    created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    retired_at timestamptz,
    -- The projects that the latest enrolment omitted. The device keeps its streams and destinations there.
    left_projects text[] NOT NULL DEFAULT ARRAY[]::text[],
    PRIMARY KEY (tenant, device)
);
GRANT SELECT, INSERT, UPDATE (retired_at, left_projects) ON devices TO {prefix}_admin;
GRANT SELECT (tenant, device, left_projects) ON devices TO {prefix}_delivery;
GRANT SELECT ON devices TO {prefix}_ingest;

-- One-time enrolment codes. A code is used once `keyid` is set. The response can be lost, so the device may repeat the
-- request with the same key and proof until the code expires.
CREATE TABLE invitations (
    code_hash     bytea PRIMARY KEY CHECK (octet_length(code_hash) = 32),
    tenant        text COLLATE "C" NOT NULL REFERENCES tenants,
    device        text COLLATE "C" NOT NULL,
    account       text COLLATE "C" NOT NULL,
    projects      text[] NOT NULL CHECK (cardinality(projects) > 0),
    adds_key      boolean NOT NULL,
    -- The invited projects and the device's earlier ones. The inviting operator was authorised for these, so the code
    -- is refused if the device has joined another project since.
    reach         text[] NOT NULL,
    created_at    timestamptz NOT NULL DEFAULT clock_timestamp(),
    expires_at    timestamptz NOT NULL,
    keyid         text COLLATE "C",
    proof_hash    bytea,
    credential_id uuid
);
CREATE INDEX invitations_by_device ON invitations (tenant, device, code_hash);
GRANT SELECT, INSERT, UPDATE (expires_at, keyid, proof_hash, credential_id) ON invitations TO {prefix}_admin;

-- Codes that enrol many devices. Each enrolment locks the code's row, creates an invitation and uses it at once.
CREATE TABLE fleet_codes (
    tenant      text COLLATE "C" NOT NULL REFERENCES tenants,
    fleet       text COLLATE "C" NOT NULL CHECK (fleet ~ '^[a-z0-9][a-z0-9._-]{0,62}$'),
    code_hash   bytea NOT NULL UNIQUE CHECK (octet_length(code_hash) = 32),
    projects    text[] NOT NULL CHECK (cardinality(projects) > 0),
    max_devices integer NOT NULL,
    enrolled    integer NOT NULL DEFAULT 0 CHECK (enrolled BETWEEN 0 AND max_devices),
    expires_at  timestamptz NOT NULL,
    revoked_at  timestamptz,
    PRIMARY KEY (tenant, fleet)
);
GRANT SELECT, INSERT, UPDATE (enrolled, revoked_at) ON fleet_codes TO {prefix}_admin;

-- Only the SHA-256 of a credential's 256 random bits is stored.
CREATE TABLE credentials (
    credential_id uuid PRIMARY KEY,
    secret_hash   bytea NOT NULL CHECK (octet_length(secret_hash) = 32),
    tenant        text COLLATE "C" NOT NULL REFERENCES tenants,
    account       text COLLATE "C" NOT NULL CHECK (account ~ '^[a-z0-9][a-z0-9._-]{0,62}$'),
    device        text COLLATE "C",
    role          text NOT NULL CHECK (role IN ('device', 'consumer', 'sender', 'operator')),
    projects      text[] NOT NULL,
    created_at    timestamptz NOT NULL DEFAULT clock_timestamp(),
    expires_at    timestamptz NOT NULL,
    revoked_at    timestamptz,
    -- Links the credential from an enrolment to its successors: repeats, renewals and recoveries.
    chain         uuid NOT NULL DEFAULT gen_random_uuid(),
    -- Orders the credentials of a device. `created_at` cannot, because the clock may have been wrong.
    generation    bigint NOT NULL DEFAULT 1,
    -- The device's newest generation when this credential was revoked. No credential up to it can be recovered.
    revoked_at_generation bigint,
    -- The newest row of `timelines` when the credential was issued. If a newer row exists, a restore or failover may
    -- have lost the credential's renewals.
    timeline      bigint NOT NULL DEFAULT 1,
    CHECK ((role = 'device') = (device IS NOT NULL))
);
CREATE INDEX credentials_by_tenant ON credentials (tenant, created_at);
CREATE INDEX credentials_by_device ON credentials (tenant, device, expires_at) WHERE device IS NOT NULL;
GRANT SELECT (credential_id, tenant, account, device, role, projects, created_at, expires_at, revoked_at, chain,
    timeline, generation, revoked_at_generation),
    INSERT, UPDATE (expires_at, revoked_at, revoked_at_generation), DELETE ON credentials TO {prefix}_admin;
GRANT SELECT ON credentials TO {prefix}_ingest;

-- The activity of a device in each of its projects. No index contains a column that changes.
CREATE TABLE presence (
    tenant            text COLLATE "C" NOT NULL,
    device            text COLLATE "C" NOT NULL,
    project           text COLLATE "C" NOT NULL,
    last_seen_at      timestamptz NOT NULL DEFAULT clock_timestamp(),
    last_event_at     timestamptz,
    -- When the service last saw evidence that a second copy of the device is running.
    cloned_at         timestamptz,
    -- `accepted` and `refused` count the envelopes of this day, in UTC.
    day               date,
    accepted          bigint NOT NULL DEFAULT 0,
    refused           bigint NOT NULL DEFAULT 0,
    -- The remaining columns come from the device's reports.
    reported_at       timestamptz,
    oldest_waiting_at timestamptz,
    disk_free_bytes   bigint,
    waiting           integer,
    rejected          integer,
    blocked           text,
    client_version    text,
    instances         text[],
    rejected_events   bounded_jsonb,
    lost_events       integer,
    PRIMARY KEY (tenant, device, project)
) WITH (fillfactor = 50);
GRANT SELECT, INSERT, UPDATE (last_seen_at, last_event_at, cloned_at) ON presence TO {prefix}_admin;
GRANT SELECT, UPDATE (last_seen_at, last_event_at, cloned_at, day, accepted, refused, reported_at, oldest_waiting_at,
    disk_free_bytes, waiting, rejected, blocked, client_version, instances, rejected_events, lost_events)
    ON presence TO {prefix}_ingest;


-- Keys

-- The public keys of devices.
CREATE TABLE keys (
    tenant        text COLLATE "C" NOT NULL,
    keyid         text COLLATE "C" NOT NULL CHECK (length(keyid) = 43),
    device        text COLLATE "C" NOT NULL,
    public_key    bytea NOT NULL CHECK (octet_length(public_key) = 32),
    state         text NOT NULL DEFAULT 'active'
                  CHECK (state IN ('active', 'retiring', 'verify-only', 'revoked', 'removed')),
    accept_until  timestamptz,
    registered_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    changed_at    timestamptz NOT NULL DEFAULT clock_timestamp(),
    -- Orders the keys of a device, like `credentials.generation`.
    generation    integer NOT NULL DEFAULT 1,
    PRIMARY KEY (tenant, keyid),
    FOREIGN KEY (tenant, device) REFERENCES devices,
    CHECK ((state = 'retiring') = (accept_until IS NOT NULL))
);
CREATE INDEX keys_by_device ON keys (tenant, device);
GRANT SELECT, INSERT, UPDATE (state, accept_until, changed_at) ON keys TO {prefix}_admin;
GRANT SELECT ON keys TO {prefix}_ingest;

-- `last_at` is when a device key last signed a new event of the stream. `kept_until` is when the last of those payloads
-- expires. A commit connection updates a row about once a minute, under the stream's lock.
CREATE TABLE key_uses (
    tenant     text COLLATE "C" NOT NULL,
    keyid      text COLLATE "C" NOT NULL,
    stream     bigint NOT NULL,
    last_at    timestamptz NOT NULL,
    kept_until timestamptz NOT NULL,
    PRIMARY KEY (tenant, keyid, stream)
) WITH (fillfactor = 50);
GRANT SELECT ON key_uses TO {prefix}_admin;
GRANT SELECT, INSERT, UPDATE (last_at, kept_until) ON key_uses TO {prefix}_ingest;

-- The public keys that verify a tenant's deliveries. Devices learn the `next` key before it signs anything.
CREATE TABLE signing_keys (
    tenant        text COLLATE "C" NOT NULL REFERENCES tenants,
    keyid         text COLLATE "C" NOT NULL CHECK (length(keyid) = 43),
    public_key    bytea NOT NULL CHECK (octet_length(public_key) = 32),
    state         text NOT NULL DEFAULT 'active'
                  CHECK (state IN ('next', 'active', 'retiring', 'verify-only', 'revoked', 'removed')),
    registered_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    changed_at    timestamptz NOT NULL DEFAULT clock_timestamp(),
    accept_until  timestamptz,
    PRIMARY KEY (tenant, keyid),
    CHECK ((state = 'retiring') = (accept_until IS NOT NULL))
);
CREATE UNIQUE INDEX signing_keys_one_active ON signing_keys (tenant) WHERE state = 'active';
CREATE UNIQUE INDEX signing_keys_one_next ON signing_keys (tenant) WHERE state = 'next';
GRANT SELECT, INSERT, UPDATE (state, accept_until, changed_at) ON signing_keys TO {prefix}_admin;
GRANT SELECT ON signing_keys TO {prefix}_delivery;

-- The version of a tenant's set of signing keys. Every change of a signing key locks this row first.
CREATE TABLE keysets (
    tenant  text COLLATE "C" PRIMARY KEY REFERENCES tenants,
    version bigint NOT NULL CHECK (version BETWEEN 1 AND 9007199254740991)
);
GRANT SELECT, INSERT, UPDATE (version) ON keysets TO {prefix}_admin;
GRANT SELECT ON keysets TO {prefix}_delivery;


-- Streams and events

-- Shared by streams and destinations, because both store their envelopes in `payloads`. The bits above the
-- lowest 40 are the number of the cell, so a tenant keeps its ids when it moves.
CREATE SEQUENCE stream_ids AS bigint;
GRANT USAGE ON SEQUENCE stream_ids TO {prefix}_admin;

-- A stream is the unit of ordering, locking and deduplication. No index contains a column that changes.
CREATE TABLE streams (
    tenant     text COLLATE "C" NOT NULL,
    stream     bigint NOT NULL DEFAULT nextval('stream_ids'),
    project    text COLLATE "C" NOT NULL,
    producer   text COLLATE "C" NOT NULL,
    retired    boolean NOT NULL DEFAULT false,
    floor      bigint NOT NULL DEFAULT 0,
    contiguous bigint NOT NULL DEFAULT 0,
    highest    bigint NOT NULL DEFAULT 0,
    -- A bitmap of the stored sequences above `contiguous`: least significant byte first, no trailing zero bytes.
    above      bytea NOT NULL DEFAULT '',
    created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    -- The highest sequence whose identity was archived.
    archived   bigint NOT NULL DEFAULT 0,
    UNIQUE (tenant, project, producer),
    CHECK (0 <= floor AND floor <= contiguous AND contiguous <= highest AND highest <= 9007199254740991)
) WITH (fillfactor = 50);
ALTER TABLE streams ADD PRIMARY KEY (tenant, stream);
-- The condition is always true. Only a statement that repeats it can use the index, so other plans do not change.
-- Without `project`, the planner would prefer an index-only scan of the whole tenant after a vacuum.
CREATE INDEX streams_by_device ON streams (tenant, producer, project) WHERE length(producer) > 0;
GRANT SELECT, INSERT, UPDATE (retired, floor, contiguous, highest, above) ON streams TO {prefix}_admin;
GRANT SELECT, UPDATE (contiguous, highest, above) ON streams TO {prefix}_ingest;

-- One row for each stored event, until it is archived. Event ids and idempotency keys are unique within their stream, so
-- the stream's lock is the only lock needed.
CREATE TABLE identities (
    tenant           text COLLATE "C" NOT NULL,
    stream           bigint NOT NULL,
    sequence         bigint NOT NULL,
    event_id         uuid NOT NULL,
    -- The first 16 bytes of the idempotency key's SHA-256.
    idempotency_hash uuid NOT NULL,
    event_identity   bytea NOT NULL,
    keyid            text COLLATE "C" NOT NULL,
    accepted_at      timestamptz NOT NULL,
    PRIMARY KEY (tenant, stream, sequence),
    UNIQUE (tenant, stream, event_id),
    UNIQUE (tenant, stream, idempotency_hash)
);
GRANT SELECT, INSERT ON identities TO {prefix}_ingest;

-- An archived event leaves three fingerprints of 16 bytes: its event id (e), its idempotency hash (k), and the start of
-- its event identity (i). A row holds the fingerprints from its `first` up to the next row's `first`, so that many
-- fingerprints share one row header and one index entry.
CREATE TABLE fingerprints (
    tenant  text COLLATE "C" NOT NULL,
    stream  bigint NOT NULL,
    kind    "char" NOT NULL CHECK (kind IN ('e', 'k', 'i')),
    first   uuid NOT NULL,
    members uuid[] NOT NULL,
    PRIMARY KEY (tenant, stream, kind, first)
);
GRANT SELECT ON fingerprints TO {prefix}_ingest;

-- The folders that `postseal archive` wrote. `sha256` is the digest of the folder's manifest.
CREATE TABLE archive_parts (
    tenant     text COLLATE "C" NOT NULL REFERENCES tenants,
    part       text COLLATE "C" NOT NULL CHECK (part ~ '^[0-9TZ]+-[0-9a-f]+$'),
    sha256     text NOT NULL,
    identities bigint NOT NULL,
    PRIMARY KEY (tenant, part)
);


-- Feeds and subscriptions

-- The last position of a project's feed. Transactions lock this row last, in key order.
CREATE TABLE feeds (
    tenant  text COLLATE "C" NOT NULL,
    project text COLLATE "C" NOT NULL,
    head    bigint NOT NULL,
    PRIMARY KEY (tenant, project)
) WITH (fillfactor = 50);
GRANT SELECT, INSERT, UPDATE (head) ON feeds TO {prefix}_admin, {prefix}_ingest;
GRANT SELECT ON feeds TO {prefix}_sweep;

-- Consecutive sequences of a stream that entered a feed together. Each event takes one position. A `closed` range is a
-- gap that was closed without its events, and takes one position in total.
CREATE TABLE feed_ranges (
    tenant         text COLLATE "C" NOT NULL,
    project        text COLLATE "C" NOT NULL,
    last_position  bigint NOT NULL,
    stream         bigint NOT NULL,
    first_sequence bigint NOT NULL,
    last_sequence  bigint NOT NULL,
    -- Readers get this time as `check`. If a restore assigns a position again, the different time reveals it.
    appended_at    timestamptz NOT NULL DEFAULT clock_timestamp(),
    closed         boolean NOT NULL,
    PRIMARY KEY (tenant, project, last_position)
);
GRANT SELECT, INSERT ON feed_ranges TO {prefix}_admin, {prefix}_ingest;
GRANT SELECT ON feed_ranges TO {prefix}_sweep;
-- The interval is MIN_AGE in registry/feed.py.
CREATE VIEW old_feed_ranges AS SELECT ctid AS row_id FROM feed_ranges WHERE now() - appended_at >= '7 days';
GRANT SELECT, DELETE ON old_feed_ranges TO {prefix}_sweep;

CREATE TABLE subscriptions (
    tenant       text COLLATE "C" NOT NULL,
    project      text COLLATE "C" NOT NULL,
    subscription text COLLATE "C" NOT NULL CHECK (subscription ~ '^[a-z0-9][a-z0-9._-]{0,62}$'),
    partitions   integer NOT NULL CHECK (partitions BETWEEN 1 AND 64),
    device       text COLLATE "C",
    kind         text COLLATE "C",
    created_at   timestamptz NOT NULL DEFAULT clock_timestamp(),
    PRIMARY KEY (tenant, project, subscription),
    FOREIGN KEY (tenant, project) REFERENCES projects
);
GRANT SELECT, INSERT, DELETE ON subscriptions TO {prefix}_admin;
GRANT SELECT, INSERT ON subscriptions TO {prefix}_ingest;

CREATE TABLE subscription_cursors (
    tenant          text COLLATE "C" NOT NULL,
    project         text COLLATE "C" NOT NULL,
    subscription    text COLLATE "C" NOT NULL,
    partition       integer NOT NULL,
    position        bigint NOT NULL DEFAULT 0 CHECK (position >= 0),
    -- The token of the reader that claimed the partition last. Earlier readers are fenced.
    reader          uuid,
    acknowledged_at timestamptz,
    -- The tokens of the latest claims, newest first. A delayed copy of one of these claims changes nothing.
    recent_claims   uuid[] NOT NULL DEFAULT '{}',
    PRIMARY KEY (tenant, project, subscription, partition),
    FOREIGN KEY (tenant, project, subscription) REFERENCES subscriptions ON DELETE CASCADE
) WITH (fillfactor = 50);
GRANT SELECT, INSERT, UPDATE (position, reader) ON subscription_cursors TO {prefix}_admin;
GRANT SELECT, INSERT, UPDATE (position, reader, acknowledged_at, recent_claims) ON subscription_cursors
    TO {prefix}_ingest;
GRANT SELECT (tenant, project, position) ON subscription_cursors TO {prefix}_sweep;

-- Locking a subscription requires the right to update one of its columns.
GRANT UPDATE (created_at) ON subscriptions TO {prefix}_admin;

-- A subscription that the service pushes to a URL.
CREATE TABLE webhooks (
    tenant          text COLLATE "C" NOT NULL,
    project         text COLLATE "C" NOT NULL,
    subscription    text COLLATE "C" NOT NULL,
    -- Identifies the webhook's rows in `destination_secrets`.
    stream          bigint NOT NULL DEFAULT nextval('stream_ids'),
    url             text NOT NULL CHECK (length(url) <= 2048),
    format          text NOT NULL CHECK (format IN ('json', 'cloudevents')),
    envelopes       boolean NOT NULL,
    max_items       integer NOT NULL,
    batch_items     integer NOT NULL CHECK (batch_items BETWEEN 1 AND max_items),
    too_large_at    timestamptz,
    -- The last lease.
    token           uuid,
    claimed_at      timestamptz NOT NULL DEFAULT '-infinity',
    leased_until    timestamptz,
    -- The id of the batch that the receiver has not accepted yet. `batch_end` is the feed's head at the batch's first
    -- attempt, so that a retry includes no newer events.
    batch           uuid,
    batch_end       bigint,
    retry_at        timestamptz,
    -- Whether a rate limit may have caused the wait until `retry_at`.
    is_throttled    boolean NOT NULL DEFAULT false,
    failures        integer NOT NULL DEFAULT 0,
    failing_since   timestamptz,
    last_code       text,
    last_status     integer,
    -- The position of the item on which the receiver last failed, if that item was the whole batch.
    failed_position bigint,
    last_success_at timestamptz,
    -- How many more quick requests the webhook needs until it no longer counts as slow. Slow webhooks share half of a
    -- pusher's concurrency.
    slowness        integer NOT NULL DEFAULT 0,
    PRIMARY KEY (tenant, project, subscription),
    UNIQUE (tenant, stream),
    FOREIGN KEY (tenant, project, subscription) REFERENCES subscriptions ON DELETE CASCADE
) WITH (fillfactor = 50);
GRANT SELECT, INSERT, UPDATE (url, max_items, batch_items, too_large_at, retry_at, failures, slowness), DELETE
    ON webhooks TO {prefix}_admin;
GRANT SELECT (tenant, project, subscription, failing_since) ON webhooks TO {prefix}_ingest;
GRANT SELECT, UPDATE (batch_items, token, claimed_at, leased_until, batch, batch_end, retry_at, failures, failing_since,
    last_code, last_status, last_success_at, slowness, too_large_at, is_throttled, failed_position)
    ON webhooks TO {prefix}_delivery;
-- The pusher reads the feed and moves the cursor. A broadcast lists the current devices of a project.
GRANT SELECT (tenant, stream, project, producer, retired) ON streams TO {prefix}_delivery;
GRANT SELECT ON identities TO {prefix}_delivery;
GRANT SELECT ON feeds TO {prefix}_delivery;
GRANT SELECT ON feed_ranges TO {prefix}_delivery;
GRANT SELECT ON subscriptions TO {prefix}_delivery;
GRANT SELECT, UPDATE (position, reader, acknowledged_at) ON subscription_cursors TO {prefix}_delivery;


-- Payloads and retention

-- The signed bytes of events and deliveries. A payload without `expires_at` does not expire.
CREATE TABLE payloads (
    tenant     text COLLATE "C" NOT NULL,
    stream     bigint NOT NULL,
    sequence   bigint NOT NULL,
    expires_at timestamptz,
    payload    bytea NOT NULL,
    signature  bytea NOT NULL,
    -- Set for deliveries only, so that a claim finds the whole envelope in this row.
    delivery   uuid,
    keyid      text COLLATE "C",
    -- The trace span in which the row was stored, if it was sampled. Deliveries and webhooks continue that trace.
    traceparent text,
    -- Set for deliveries only, so that a poll of a command need not parse its payload.
    kind       text COLLATE "C",
    PRIMARY KEY (tenant, stream, sequence)
);
-- A payload stays in its row if it fits a page after compression, which avoids writes to the TOAST table and its index.
ALTER TABLE payloads ALTER payload SET STORAGE MAIN, ALTER signature SET STORAGE PLAIN;
DO $$ BEGIN
    ALTER TABLE payloads ALTER payload SET COMPRESSION lz4;
EXCEPTION WHEN feature_not_supported THEN
    -- The default compression is too slow for ingest, so a payload that fits a page stays in its row uncompressed.
    ALTER TABLE payloads ALTER payload SET STORAGE EXTERNAL, SET (toast_tuple_target = 8160);
END $$;
-- The index starts with the tenant, so the sweep can skip a tenant under legal hold without reading its expired rows.
CREATE INDEX payloads_by_tenant_and_expiry ON payloads (tenant, expires_at) WHERE expires_at IS NOT NULL;
GRANT SELECT, INSERT ON payloads TO {prefix}_ingest, {prefix}_delivery;
GRANT SELECT (tenant, stream, sequence, expires_at) ON payloads TO {prefix}_admin, {prefix}_sweep;

-- No role can change the expiry of an event.
CREATE VIEW delivery_expiries AS SELECT tenant, stream, sequence, expires_at FROM payloads WHERE delivery IS NOT NULL;
GRANT SELECT, UPDATE (expires_at) ON delivery_expiries TO {prefix}_admin;

-- A tenant's own payload kinds. A schema is checked before it is stored.
CREATE TABLE kinds (
    tenant     text COLLATE "C" NOT NULL REFERENCES tenants,
    kind       text COLLATE "C" NOT NULL,
    schema     bounded_json NOT NULL,
    account    text COLLATE "C" NOT NULL,
    changed_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    PRIMARY KEY (tenant, kind)
);
GRANT SELECT, INSERT, UPDATE (schema, account, changed_at), DELETE ON kinds TO {prefix}_admin;
GRANT SELECT ON kinds TO {prefix}_ingest, {prefix}_delivery;

-- Legal holds. The sweep deletes no payload of a tenant that has a hold. Releasing a hold deletes its row.
CREATE TABLE holds (
    tenant    text COLLATE "C" NOT NULL REFERENCES tenants,
    hold      text COLLATE "C" NOT NULL CHECK (hold ~ '^[a-z0-9][a-z0-9._-]{0,62}$'),
    reason    text NOT NULL,
    account   text COLLATE "C" NOT NULL,
    placed_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    PRIMARY KEY (tenant, hold)
);
GRANT SELECT, INSERT, DELETE ON holds TO {prefix}_admin;
GRANT SELECT (tenant, hold) ON holds TO {prefix}_sweep;
-- Consumers can read expired payloads that a hold keeps.
GRANT SELECT (tenant) ON holds TO {prefix}_ingest, {prefix}_delivery;

-- The only payloads that a role can delete. The time is the transaction's start, so a snapshot from before a legal hold
-- cannot delete a payload that expires later. `coalesce` hides the condition from the expiry index, or on a table
-- without statistics the planner would scan all expired payloads for each row.
CREATE VIEW expired_payloads AS
    SELECT tenant, stream, sequence FROM payloads p
    WHERE coalesce(expires_at <= now(), false)
      AND (SELECT true FROM holds h WHERE h.tenant = p.tenant ORDER BY h.hold LIMIT 1) IS NULL;
GRANT SELECT, DELETE ON expired_payloads TO {prefix}_sweep;


-- Destinations

-- A database loses commits when an asynchronous standby takes over or a backup is restored. Receivers remember the lost
-- sequences, which must not be assigned again. The service therefore adds a row whenever commits may have been lost,
-- with the identity of the current server (compare PostgreSQL's timelines). It also writes the first row. Other tables
-- must refer to a timeline by its number, not its time: `postseal tenant move` can translate only numbers.
CREATE TABLE timelines (
    -- The limit rises with the clock, so that even the highest number that a role can forge has a successor.
    timeline bigint PRIMARY KEY CHECK (timeline BETWEEN 1 AND extract(epoch FROM began_at) * 1000000),
    server   text NOT NULL,
    began_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    -- A recent reading of the database's clock. If the clock later shows an earlier time, it was set back.
    seen_at  timestamptz NOT NULL DEFAULT clock_timestamp(),
    -- Rises with each regular update of `seen_at`. A process that sees it fall knows that the database was restored.
    ticks    bigint NOT NULL DEFAULT 0
);
GRANT SELECT ON timelines TO {prefix}_admin, {prefix}_sweep;
GRANT SELECT, INSERT (timeline, server, seen_at), UPDATE (seen_at, ticks) ON timelines TO {prefix}_delivery;

-- A destination is an outbound stream. A deleted destination keeps its row, so a new one with the same name continues
-- after its last sequence.
CREATE TABLE destinations (
    tenant          text COLLATE "C" NOT NULL,
    stream          bigint NOT NULL DEFAULT nextval('stream_ids'),
    project         text COLLATE "C" NOT NULL,
    -- Every enqueue updates the row and repeats this check. `length` is much faster than a length limit in the pattern.
    destination     text COLLATE "C" NOT NULL
                    CHECK (destination ~ '^[a-z0-9][a-z0-9._-]*$' AND length(destination) <= 63),
    mode            text NOT NULL CHECK (mode IN ('push', 'pull')),
    url             text CHECK (length(url) <= 2048),
    max_pending     bigint NOT NULL CHECK (max_pending > 0),
    -- If false, a delivery waits until all earlier ones are settled. A device's destination starts with false.
    unordered       boolean NOT NULL DEFAULT true,
    disabled_at     timestamptz,
    disabled_reason text CHECK (disabled_reason IN ('operator', 'gone', 'retired', 'deleted')),
    created_at      timestamptz NOT NULL DEFAULT clock_timestamp(),
    -- The last assigned sequence. It is read and incremented under this row's lock.
    highest         bigint NOT NULL DEFAULT 0 CHECK (highest BETWEEN 0 AND 9007199254740991),
    -- If this is not the newest timeline, `highest` skips ahead before the next sequence is assigned.
    timeline        bigint NOT NULL DEFAULT 1,
    UNIQUE (tenant, project, destination),
    FOREIGN KEY (tenant, project) REFERENCES projects,
    CHECK ((mode = 'push' AND disabled_reason IS DISTINCT FROM 'deleted') = (url IS NOT NULL)),
    CHECK ((disabled_at IS NULL) = (disabled_reason IS NULL))
) WITH (fillfactor = 50);
-- Every device is a destination, so push destinations would be hard to find among them.
CREATE INDEX destinations_push ON destinations (tenant, project, destination) WHERE mode = 'push';
ALTER TABLE destinations ADD PRIMARY KEY (tenant, stream);
GRANT SELECT, INSERT, UPDATE (mode, url, max_pending, unordered, disabled_at, disabled_reason, created_at, highest)
    ON destinations TO {prefix}_admin;
GRANT SELECT, UPDATE (disabled_at, disabled_reason, highest, timeline) ON destinations TO {prefix}_delivery;
GRANT SELECT (tenant, stream, project, destination) ON destinations TO {prefix}_ingest;

-- Transactions update this table last, in stream order. Assigning sequences never locks it.
CREATE TABLE destination_health (
    tenant          text COLLATE "C" NOT NULL,
    stream          bigint NOT NULL,
    -- `destinations.highest - settled` is the number of pending deliveries.
    settled         bigint NOT NULL DEFAULT 0,
    failing_since   timestamptz,
    last_failure_at timestamptz,
    last_code       text,
    last_success_at timestamptz,
    -- Workers claim nothing for the destination before this time.
    paused_until    timestamptz,
    -- Rises when an operation ends a pause. Workers also keep pauses in memory, and drop them when this number changes.
    resumes         bigint NOT NULL DEFAULT 0,
    -- The random id of the worker with the latest success, if that worker wants to send alone. Otherwise 0.
    sole_worker     bigint NOT NULL DEFAULT 0,
    -- The latest success that showed a rate limit. For a while, 503s and timeouts then cost no attempt.
    limited_at      timestamptz,
    PRIMARY KEY (tenant, stream)
) WITH (fillfactor = 50);
GRANT INSERT ON destination_health TO {prefix}_admin;
GRANT SELECT, UPDATE (settled, failing_since, last_failure_at, last_code, last_success_at, paused_until, resumes,
    sole_worker, limited_at) ON destination_health TO {prefix}_admin, {prefix}_delivery;

-- Webhook secrets, encrypted with the deployment key. After a rotation the old secret also signs until `sign_until`.
-- `stream` belongs to a row of `destinations` or of `webhooks`.
CREATE TABLE destination_secrets (
    tenant     text COLLATE "C" NOT NULL,
    stream     bigint NOT NULL,
    secret     uuid NOT NULL DEFAULT gen_random_uuid(),
    scheme     text NOT NULL CHECK (scheme IN ('v1', 'v1a')),
    encrypted  bytea NOT NULL,
    created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    sign_until timestamptz,
    PRIMARY KEY (tenant, stream, secret)
);
GRANT SELECT (tenant, stream, secret, scheme, created_at, sign_until), INSERT, UPDATE (sign_until), DELETE
    ON destination_secrets TO {prefix}_admin;
GRANT SELECT ON destination_secrets TO {prefix}_delivery;

-- The fingerprint of the deployment key. The only row is written with the first webhook secret.
CREATE TABLE deployment_key (
    is_only_row boolean PRIMARY KEY DEFAULT true CHECK (is_only_row),
    fingerprint bytea NOT NULL
);
GRANT SELECT, INSERT ON deployment_key TO {prefix}_admin;
GRANT SELECT ON deployment_key TO {prefix}_delivery;


-- Intents

-- The projects for which an application's database login may insert intents. A row is void unless `role` still has the
-- name `login`, so a new role does not inherit the rows of a dropped one. A dump or a move copies `role` as its name,
-- or as a number if it was dropped. That number can belong to any role in another cluster, so `login` must match too.
CREATE TABLE enqueue_logins (
    login    text COLLATE "C" NOT NULL,
    tenant   text COLLATE "C" NOT NULL REFERENCES tenants,
    projects text[] NOT NULL CHECK (cardinality(projects) > 0),
    role     regrole,
    PRIMARY KEY (tenant, login)
);
GRANT SELECT, INSERT, DELETE ON enqueue_logins TO {prefix}_admin;

-- An application inserts an intent in its own transaction, and the outbox relay turns it into a delivery with the same
-- id. The relay reads in batches, so every value from the application is bounded (tenant and project by the policy).
CREATE TABLE intents (
    tenant          text COLLATE "C" NOT NULL,
    delivery        uuid NOT NULL DEFAULT gen_random_uuid(),
    project         text COLLATE "C" NOT NULL,
    destination     text COLLATE "C" NOT NULL CHECK (destination ~ '^[a-z0-9][a-z0-9._-]{0,62}$'),
    idempotency_key text COLLATE "C" NOT NULL CHECK (idempotency_key ~ '^[A-Za-z0-9._:-]{1,128}$'),
    data            bounded_json NOT NULL,
    attempt_limit   integer CHECK (attempt_limit BETWEEN 1 AND 100),
    expires_at      timestamptz CHECK (expires_at BETWEEN '1970-01-01Z' AND '2100-01-01Z'),
    created_at      timestamptz NOT NULL DEFAULT clock_timestamp(),
    login           text COLLATE "C" NOT NULL DEFAULT session_user,
    -- The order of insertion. The clock cannot give it, because it may be set back.
    number          bigint GENERATED ALWAYS AS IDENTITY,
    -- The time of the next try. It is ignored while `code` is null, because a new intent is due at once. It is infinity
    -- if the intent is abandoned or waits for an earlier one.
    due_at          timestamptz NOT NULL DEFAULT clock_timestamp(),
    tries           integer NOT NULL DEFAULT 0 CHECK (tries >= 0),
    code            text,
    -- Why the data was rejected. The text repeats none of the data.
    detail          text
);
-- New intents and retries are read separately, so that retries cannot fill a batch.
CREATE INDEX intents_fresh ON intents (tenant, project, number) WHERE code IS NULL;
CREATE INDEX intents_again ON intents (tenant, due_at, number) WHERE code IS NOT NULL;
-- Finds the refused intents that hold back later intents for the same ordered destination.
CREATE INDEX intents_blocking ON intents (tenant, project, destination, number)
    WHERE code IN ('destination_unknown', 'destination_full', 'signing_key_missing', 'signing_failed');
-- For alerts. An intent without tries is new, or only carries the code of the intent that it waits for.
CREATE INDEX intents_refused ON intents (tenant, project, code) WHERE tries > 0;
ALTER TABLE intents ADD PRIMARY KEY (tenant, delivery);
GRANT INSERT (tenant, delivery, project, destination, idempotency_key, data, attempt_limit, expires_at)
    ON intents TO {prefix}_enqueue;
GRANT SELECT, UPDATE (due_at, tries, code, detail), DELETE ON intents TO {prefix}_delivery;
GRANT SELECT (tenant, delivery, project, destination, idempotency_key, expires_at, created_at, number, due_at, tries,
    code, detail), DELETE ON intents TO {prefix}_admin;

-- The key of the advisory lock that a transaction holds while it has an uncommitted intent of the tenant. The lock
-- survives PREPARE TRANSACTION and a restart. The secret keeps other logins from forging or predicting the key.
CREATE FUNCTION intent_lock(wanted_tenant text, wanted_transaction xid) RETURNS bigint LANGUAGE plpgsql STABLE AS $$
DECLARE
    subject bytea := convert_to(wanted_tenant || ' ' || wanted_transaction::text, 'UTF8');
BEGIN
    RETURN (
        SELECT ('x' || encode(sha256(uuid_send(lock_secret) || subject), 'hex'))::bit(64)::bigint
        FROM postseal.schema_migrations WHERE version = 1
    );
END $$;
REVOKE ALL ON FUNCTION intent_lock FROM PUBLIC;

-- An application reads nothing, and inserts only into its own projects.
CREATE FUNCTION may_enqueue(wanted_tenant text, wanted_project text) RETURNS boolean
    LANGUAGE plpgsql SECURITY DEFINER SET search_path = postseal, pg_temp SET row_security = off
    -- A client that does not read its debug messages could stop the function while it holds the lock.
    SET client_min_messages = error AS $$
BEGIN
    PERFORM FROM enqueue_logins
    WHERE tenant = wanted_tenant AND login = session_user AND login = pg_get_userbyid(role)
      AND wanted_project = ANY (projects);
    IF NOT FOUND THEN
        RAISE insufficient_privilege
            USING MESSAGE = 'row-level security does not allow this login to insert intents for this project',
                  HINT = 'Check the tenant and the project, or run `postseal login allow`.';
    END IF;
    -- A pause commits its fence and then looks for this lock. So the pause sees the lock, or we see the fence.
    -- Another session can know the key only if this transaction has rolled back an intent to a savepoint.
    IF pg_try_advisory_xact_lock_shared(intent_lock(wanted_tenant, pg_current_xact_id()::xid)) IS NOT TRUE THEN
        RAISE serialization_failure
            USING MESSAGE = 'another session holds the advisory lock for the intents of this transaction',
                  HINT = 'Retry the transaction.';
    END IF;
    PERFORM require_active(wanted_tenant);
    IF current_setting('transaction_isolation') = 'read committed' THEN
        RETURN true;
    END IF;
    -- The transaction's snapshot may show a deleted row, or hide a fence. Setting a fence updates the row, so in both
    -- cases locking the row raises a serialization failure.
    -- The rollback releases the lock at once, so that an open transaction cannot delay `postseal login disallow`.
    BEGIN
        PERFORM FROM enqueue_logins WHERE tenant = wanted_tenant AND login = session_user FOR SHARE;
        RAISE raise_exception;
    EXCEPTION WHEN raise_exception THEN
        RETURN true;
    END;
END $$;
REVOKE ALL ON FUNCTION may_enqueue FROM PUBLIC;
GRANT EXECUTE ON FUNCTION may_enqueue(text, text) TO {prefix}_enqueue;
ALTER TABLE intents ENABLE ROW LEVEL SECURITY;
CREATE POLICY intents_of_a_login ON intents FOR INSERT TO {prefix}_enqueue WITH CHECK (may_enqueue(tenant, project));
CREATE POLICY intents_to_seal ON intents FOR ALL TO {prefix}_delivery USING (true) WITH CHECK (true);
CREATE POLICY intents_to_see ON intents FOR SELECT TO {prefix}_admin USING (true);
CREATE POLICY intents_to_cancel ON intents FOR DELETE TO {prefix}_admin USING (true);

-- Policies do not apply to a login with BYPASSRLS, or inside a SECURITY DEFINER function of the owner or a superuser.
-- The trigger makes the same check there. In the function, `current_user` is the owner role.
CREATE FUNCTION check_intent() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path = postseal, pg_temp AS $$
BEGIN
    -- A restore and a move use SET ROLE. Their login may be dropped while they run.
    IF current_setting('role') = current_user THEN
        -- An advisory lock for each restored tenant could fill the lock table. With this lock, a prepared transaction
        -- blocks the move of every tenant instead.
        LOCK TABLE tenants IN ROW SHARE MODE;
        RETURN NEW;
    END IF;
    IF NOT pg_has_role(session_user, current_user, 'MEMBER')
       OR EXISTS (SELECT FROM enqueue_logins WHERE login = session_user) THEN
        PERFORM may_enqueue(NEW.tenant, NEW.project);
    ELSE  -- The owner's login needs no permission, but a move must wait for its intents too.
        PERFORM pg_try_advisory_xact_lock_shared(intent_lock(NEW.tenant, pg_current_xact_id()::xid));
    END IF;
    RETURN NEW;
END $$;
REVOKE ALL ON FUNCTION check_intent FROM PUBLIC;
CREATE TRIGGER intents_without_policy BEFORE INSERT ON intents FOR EACH ROW
    WHEN (NOT row_security_active('intents'::regclass))
    EXECUTE FUNCTION check_intent();


-- Broadcasts

CREATE TABLE broadcasts (
    tenant          text COLLATE "C" NOT NULL,
    project         text COLLATE "C" NOT NULL,
    broadcast       uuid NOT NULL,
    -- A device gets its broadcasts in this order.
    number          bigint GENERATED ALWAYS AS IDENTITY,
    idempotency_key text COLLATE "C" NOT NULL,
    -- Covers the data and the listed devices.
    content_hash    bytea NOT NULL,
    -- Covers only the data, so it equals the `content_hash` of the broadcast's deliveries.
    data_hash       bytea NOT NULL,
    account         text COLLATE "C" NOT NULL,
    -- The delivery request as JSON. It is erased once the broadcast has no rows in `broadcast_queue`.
    request         bytea,
    kind            text COLLATE "C" NOT NULL DEFAULT '',
    devices         integer NOT NULL DEFAULT 0,
    -- The addressed names that have no pull destination in the project, or whose device is retired.
    unknown         text[] NOT NULL DEFAULT ARRAY[]::text[],
    created_at      timestamptz NOT NULL DEFAULT clock_timestamp(),
    PRIMARY KEY (tenant, project, broadcast),
    UNIQUE (tenant, project, idempotency_key),
    FOREIGN KEY (tenant, project) REFERENCES projects
);
CREATE INDEX broadcasts_unfinished ON broadcasts (tenant, number) WHERE request IS NOT NULL;
GRANT SELECT (tenant, project, broadcast, number, idempotency_key, kind, data_hash, devices, unknown, created_at)
    ON broadcasts TO {prefix}_admin;
GRANT SELECT, INSERT (tenant, project, broadcast, idempotency_key, content_hash, data_hash, account, request),
    UPDATE (request, kind, devices, unknown) ON broadcasts TO {prefix}_delivery;

-- Each device of a broadcast has a row here until its command is signed or refused, and then in `broadcast_results`.
CREATE TABLE broadcast_queue (
    tenant text COLLATE "C" NOT NULL,
    stream bigint NOT NULL,
    number bigint NOT NULL,
    PRIMARY KEY (tenant, stream, number)
);
-- The condition is always true. It keeps the planner from using this index for lookups by stream.
CREATE INDEX broadcast_queue_by_number ON broadcast_queue (tenant, number, stream) WHERE number > 0;
GRANT SELECT, INSERT, DELETE ON broadcast_queue TO {prefix}_delivery;
GRANT SELECT, DELETE ON broadcast_queue TO {prefix}_admin;

CREATE TABLE broadcast_results (
    tenant   text COLLATE "C" NOT NULL,
    number   bigint NOT NULL,
    stream   bigint NOT NULL,
    sequence bigint NOT NULL,
    code     text,
    PRIMARY KEY (tenant, number, stream),
    CHECK ((sequence = 0) = (code IS NOT NULL))
);
GRANT SELECT, INSERT ON broadcast_results TO {prefix}_admin, {prefix}_delivery;


-- Deliveries

-- A signed delivery never changes. It has a row in `queue` until it is settled, and then a row in `settlements`.
CREATE TABLE deliveries (
    tenant          text COLLATE "C" NOT NULL,
    stream          bigint NOT NULL,
    sequence        bigint NOT NULL,
    delivery        uuid NOT NULL,
    event_id        uuid NOT NULL,
    idempotency_key text COLLATE "C" NOT NULL,
    -- Shows whether a repeated idempotency key comes with the same content.
    content_hash    bytea NOT NULL CHECK (octet_length(content_hash) = 32),
    event_identity  bytea NOT NULL CHECK (octet_length(event_identity) = 32),
    keyid           text COLLATE "C" NOT NULL,
    signed_at       timestamptz NOT NULL,
    -- Set by the sender. It still applies after a redrive.
    expires_at      timestamptz,
    -- A later delivery with the same `replace_key` makes this one expire if it is still queued.
    replace_key     text COLLATE "C",
    UNIQUE (tenant, delivery),
    UNIQUE (tenant, stream, idempotency_key),
    UNIQUE (tenant, stream, event_id)
);
CREATE INDEX deliveries_by_replace_key ON deliveries (tenant, stream, replace_key, sequence)
    WHERE replace_key IS NOT NULL;
-- For the console. The condition is always true, and keeps all other statements from using this index.
CREATE INDEX deliveries_by_time ON deliveries (tenant, signed_at, stream, sequence) WHERE isfinite(signed_at);
ALTER TABLE deliveries ADD PRIMARY KEY (tenant, stream, sequence);
GRANT SELECT ON deliveries TO {prefix}_admin;
GRANT SELECT, INSERT ON deliveries TO {prefix}_delivery;
-- Ingest checks that a result does not name the command of another device.
GRANT SELECT (tenant, stream, delivery, event_identity) ON deliveries TO {prefix}_ingest;

-- The admin role cannot read payloads. This function reveals only a command's kind and its result: the device's event
-- with the idempotency key `result:<event identity>`.
CREATE FUNCTION read_command(
    wanted_tenant text, wanted_project text, wanted_device text, wanted_stream bigint, wanted_sequence bigint,
    wanted_identity bytea, OUT kind text, OUT answered_at timestamptz, OUT result bytea
) LANGUAGE plpgsql STABLE SECURITY DEFINER SET search_path = postseal, pg_temp AS $$
DECLARE
    result_key bytea := convert_to('result:' || encode(wanted_identity, 'hex'), 'UTF8');
    key_hash uuid := encode(substr(sha256(result_key), 1, 16), 'hex');
BEGIN
    SELECT p.kind INTO kind FROM payloads p
    WHERE p.tenant = wanted_tenant AND p.stream = wanted_stream AND p.sequence = wanted_sequence;

    SELECT i.accepted_at, p.payload INTO answered_at, result
    FROM (
        SELECT s.tenant, s.stream FROM streams s
        WHERE s.tenant = wanted_tenant AND s.project = wanted_project
          AND s.producer BETWEEN wanted_device AND wanted_device
        ORDER BY s.producer LIMIT 1
    ) AS s
    CROSS JOIN LATERAL (
        SELECT * FROM identities i
        WHERE i.tenant = s.tenant AND i.stream = s.stream AND i.idempotency_hash BETWEEN key_hash AND key_hash
        ORDER BY i.idempotency_hash LIMIT 1
    ) AS i
    LEFT JOIN payloads p
        ON p.tenant = ANY (ARRAY[i.tenant]) AND p.stream = i.stream AND p.sequence = i.sequence
       AND (p.expires_at <= now() IS NOT TRUE OR EXISTS (SELECT FROM holds h WHERE h.tenant = wanted_tenant));

    -- An archived result has no time, so the time of the command stands in for it.
    IF NOT FOUND AND (
        SELECT key_hash = ANY (f.members) FROM fingerprints f
        WHERE f.tenant = wanted_tenant AND f.kind = 'k' AND f.first <= key_hash AND f.stream = (
            SELECT s.stream FROM streams s
            WHERE s.tenant = wanted_tenant AND s.project = wanted_project
              AND s.producer BETWEEN wanted_device AND wanted_device
            ORDER BY s.producer LIMIT 1
        )
        ORDER BY f.first DESC LIMIT 1
    ) THEN
        SELECT v.signed_at INTO answered_at FROM deliveries v
        WHERE v.tenant = wanted_tenant AND v.stream = wanted_stream AND v.sequence = wanted_sequence;
    END IF;
END $$;
REVOKE ALL ON FUNCTION read_command FROM PUBLIC;
GRANT EXECUTE ON FUNCTION read_command(text, text, text, bigint, bigint, bytea) TO {prefix}_admin, {prefix}_delivery;

-- Deliveries that are pending or in flight.
CREATE TABLE queue (
    tenant           text COLLATE "C" NOT NULL,
    stream           bigint NOT NULL,
    sequence         bigint NOT NULL,
    -- The destination's mode. Keeps pulled deliveries out of the workers' index.
    mode             text COLLATE "C" NOT NULL CHECK (mode IN ('push', 'pull')),
    -- Claims scan each stage separately in the indexes, for two reasons. Retries have their own concurrency limit.
    -- Also, each finished lease leaves a dead index entry, which the scans of the other stages then do not have to
    -- skip.
    stage            text COLLATE "C" NOT NULL DEFAULT 'fresh' CHECK (stage IN ('fresh', 'retry', 'leased')),
    -- The end of the lease, or the time of the next attempt. The next attempt is never later than `expires_at`, so a
    -- claim finds an expired delivery and settles it. A replaced delivery expires at 'epoch' and is due at once.
    due_at           timestamptz NOT NULL,
    attempt          integer NOT NULL DEFAULT 0,
    attempt_limit    integer NOT NULL,
    token            uuid,
    expires_at       timestamptz,
    code             text,
    -- The value of `attempt` when the retry schedule last restarted, for example in a redrive.
    schedule_attempt integer NOT NULL DEFAULT 0,
    -- Whether a retry was brought forward because the destination recovered or was enabled.
    expedited        boolean NOT NULL DEFAULT false,
    -- When a redrive queued the delivery again. An earlier confirmation of a bulk cancellation does not cover it.
    redriven_at      timestamptz,
    CHECK (attempt >= 0 AND attempt_limit >= 1),
    CHECK ((stage = 'leased') = (token IS NOT NULL)),
    CHECK (schedule_attempt BETWEEN 0 AND attempt)
) WITH (fillfactor = 50);
CREATE INDEX queue_push ON queue (tenant, stream, stage, due_at) WHERE mode = 'push';
CREATE INDEX queue_pull ON queue (tenant, stream, stage, due_at) WHERE mode = 'pull';
-- A device can hold many leases, and can name any token in a claim.
CREATE INDEX queue_by_token ON queue (tenant, stream, token, due_at) WHERE mode = 'pull' AND token IS NOT NULL;
ALTER TABLE queue ADD PRIMARY KEY (tenant, stream, sequence);
CREATE INDEX queue_expiry ON queue (tenant, expires_at) WHERE expires_at IS NOT NULL;
GRANT SELECT, INSERT, UPDATE (due_at, attempt_limit, schedule_attempt, expedited), DELETE ON queue TO {prefix}_admin;
GRANT SELECT, INSERT, UPDATE (stage, due_at, attempt, attempt_limit, token, expires_at, code, schedule_attempt,
    expedited), DELETE ON queue TO {prefix}_delivery;

-- The highest claim number that a device key has signed. A claim without a higher number is a replay. Each key counts
-- separately, so a device that has used up its numbers can continue with a new key.
CREATE TABLE claim_numbers (
    tenant text COLLATE "C" NOT NULL,
    device text COLLATE "C" NOT NULL,
    keyid  text COLLATE "C" NOT NULL,
    number bigint NOT NULL,
    PRIMARY KEY (tenant, device, keyid)
) WITH (fillfactor = 50);
GRANT SELECT, INSERT, UPDATE (number) ON claim_numbers TO {prefix}_delivery;

-- Failed attempts. A redrive keeps them.
CREATE TABLE attempts (
    tenant   text COLLATE "C" NOT NULL,
    stream   bigint NOT NULL,
    sequence bigint NOT NULL,
    attempt  integer NOT NULL,
    ended_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    code     text NOT NULL,
    status   smallint,  -- of the HTTP response, if there was one
    PRIMARY KEY (tenant, stream, sequence, attempt)
);
GRANT SELECT ON attempts TO {prefix}_admin;
GRANT SELECT, INSERT ON attempts TO {prefix}_delivery;

-- The final state of a delivery. Redriving a dead letter deletes its row. Dismissing it makes it `cancelled`.
CREATE TABLE settlements (
    tenant        text COLLATE "C" NOT NULL,
    stream        bigint NOT NULL,
    sequence      bigint NOT NULL,
    state         text COLLATE "C" NOT NULL CHECK (state IN ('delivered', 'dead', 'expired', 'cancelled')),
    code          text,
    -- Set for dead letters only, which are listed by project.
    project       text COLLATE "C",
    attempt       integer NOT NULL,
    attempt_limit integer NOT NULL,
    settled_at    timestamptz NOT NULL DEFAULT clock_timestamp(),
    -- Whether the expiry of the delivery's payload has been set.
    has_expiry    boolean NOT NULL DEFAULT false,
    CHECK ((state = 'dead') = (code IS NOT NULL)),
    CHECK ((state = 'dead') = (project IS NOT NULL))
);
CREATE INDEX settlements_dead ON settlements (tenant, project, settled_at, stream, sequence) WHERE state = 'dead';
CREATE INDEX settlements_dead_by_stream ON settlements (tenant, stream, settled_at, sequence) WHERE state = 'dead';
-- Both conditions select the dead letters, since only they have a code and a project. The conditions differ so that a
-- statement can choose an index by repeating its condition.
CREATE INDEX settlements_dead_by_code ON settlements (tenant, project, code, settled_at, stream, sequence)
    WHERE length(code) > 0;
CREATE INDEX settlements_dead_by_stream_and_code ON settlements (tenant, stream, code, settled_at, sequence)
    WHERE length(project) > 0;
ALTER TABLE settlements ADD PRIMARY KEY (tenant, stream, sequence);
CREATE INDEX settlements_without_expiry ON settlements (settled_at) WHERE NOT has_expiry;
GRANT SELECT, INSERT (tenant, stream, sequence, state, code, project, attempt, attempt_limit)
    ON settlements TO {prefix}_admin, {prefix}_delivery;
GRANT UPDATE (state, code, project, has_expiry), DELETE ON settlements TO {prefix}_admin;


-- Alerts

-- The newest position of a tenant's alert feed. Evaluating a rule locks this row first.
CREATE TABLE alert_feeds (
    tenant       text COLLATE "C" PRIMARY KEY REFERENCES tenants,
    head         bigint NOT NULL DEFAULT 0,
    evaluated_at timestamptz NOT NULL DEFAULT '-infinity',
    -- When the evaluations last resumed after an outage of the service.
    resumed_at   timestamptz NOT NULL DEFAULT '-infinity',
    -- The destination that receives the alerts. `pushed` is the last position that was enqueued for it.
    project      text COLLATE "C",
    destination  text COLLATE "C",
    pushed       bigint NOT NULL DEFAULT 0 CHECK (pushed <= head),
    -- The alert kinds whose rules could not be evaluated the last time.
    failed_kinds text[] NOT NULL DEFAULT ARRAY[]::text[]
) WITH (fillfactor = 50);
GRANT SELECT, INSERT, UPDATE (head, evaluated_at, resumed_at, project, destination, pushed, failed_kinds)
    ON alert_feeds TO {prefix}_admin;

-- Problems from their first observation until they are resolved. An empty project stands for the whole tenant.
CREATE TABLE incidents (
    tenant     text COLLATE "C" NOT NULL,
    kind       text COLLATE "C" NOT NULL,
    project    text COLLATE "C" NOT NULL,
    subject    text COLLATE "C" NOT NULL,
    incident   uuid NOT NULL DEFAULT gen_random_uuid(),
    detail     text NOT NULL,
    -- Whether the last evaluation found the problem, and when that changed.
    is_present boolean NOT NULL,
    changed_at timestamptz NOT NULL DEFAULT now(),
    fired_at   timestamptz,
    PRIMARY KEY (tenant, kind, project, subject)
);
GRANT SELECT, INSERT, UPDATE (detail, is_present, changed_at, fired_at), DELETE ON incidents TO {prefix}_admin;

-- One entry when an incident fires, and one when it is resolved. Entries are deleted after 90 days.
CREATE TABLE alert_entries (
    tenant      text COLLATE "C" NOT NULL,
    position    bigint NOT NULL,
    incident    uuid NOT NULL,
    kind        text COLLATE "C" NOT NULL,
    project     text COLLATE "C" NOT NULL,
    subject     text COLLATE "C" NOT NULL,
    detail      text NOT NULL,
    fired_at    timestamptz NOT NULL,
    resolved_at timestamptz,
    PRIMARY KEY (tenant, position)
);
GRANT SELECT, INSERT, DELETE ON alert_entries TO {prefix}_admin;


-- Console

-- Sessions and one-time sign-in links. A row without a tenant gives access to all tenants.
CREATE TABLE console_sessions (
    secret_hash          bytea PRIMARY KEY CHECK (octet_length(secret_hash) = 32),
    is_link              boolean NOT NULL,
    tenant               text COLLATE "C" REFERENCES tenants,
    account              text COLLATE "C" NOT NULL,
    may_write            boolean NOT NULL,
    may_read_payloads    boolean NOT NULL,
    -- The operator's credential. Its encryption key is derived from the session's cookie, which is not stored.
    encrypted_credential bytea,
    expires_at           timestamptz NOT NULL
);
GRANT SELECT, INSERT, DELETE ON console_sessions TO {prefix}_admin;

-- The nonces of recent changes through the console and the admin API. `tenant` is empty for a change to all tenants.
CREATE TABLE nonces (
    tenant  text COLLATE "C" NOT NULL,
    digest  bytea NOT NULL CHECK (octet_length(digest) = 32),
    used_at timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (tenant, digest)
);
CREATE INDEX nonces_by_age ON nonces (tenant, used_at);
-- A row lock needs UPDATE.
GRANT SELECT, INSERT (tenant, digest), UPDATE (used_at), DELETE ON nonces TO {prefix}_admin;

-- How often an outcome occurred in the `width_s` seconds from `at`. `project` is empty if it was unknown.
CREATE TABLE counters (
    tenant  text COLLATE "C" NOT NULL,
    project text COLLATE "C" NOT NULL,
    width_s integer NOT NULL,
    at      timestamptz NOT NULL,
    outcome text COLLATE "C" NOT NULL,
    count   bigint NOT NULL,
    PRIMARY KEY (tenant, project, width_s, at, outcome)
) WITH (fillfactor = 50);
GRANT SELECT ON counters TO {prefix}_admin;
GRANT SELECT, INSERT, UPDATE (count), DELETE ON counters TO {prefix}_delivery;


-- Audit events

-- Append-only: no role may update or delete, or choose `id` or `at`.
CREATE TABLE audit_events (
    tenant         text COLLATE "C" NOT NULL,
    id             bigint GENERATED ALWAYS AS IDENTITY,
    at             timestamptz NOT NULL DEFAULT clock_timestamp(),
    project        text COLLATE "C",
    account        text COLLATE "C" NOT NULL,
    device         text COLLATE "C",
    action         text NOT NULL,
    outcome        text NOT NULL,
    reason         text,
    event_identity bytea,
    undecodable    boolean NOT NULL DEFAULT false,
    occurrences    bigint NOT NULL DEFAULT 1,
    detail         audit_detail,
    correlation_id uuid NOT NULL,
    PRIMARY KEY (tenant, id)
);
-- Almost all rows record acknowledged envelopes. These indexes omit those rows, which keeps ingest fast.
CREATE INDEX audit_events_refused ON audit_events (tenant, id) WHERE outcome = 'refused';
CREATE INDEX audit_events_done ON audit_events (tenant, id) WHERE outcome = 'done';
CREATE INDEX audit_events_by_action ON audit_events (tenant, action, id) WHERE outcome = 'done';
GRANT SELECT ON audit_events TO {prefix}_admin;
GRANT SELECT ON SEQUENCE audit_events_id_seq TO {prefix}_admin;
GRANT INSERT (tenant, project, account, device, action, outcome, reason, event_identity, undecodable, occurrences,
              detail, correlation_id) ON audit_events TO {prefix}_admin, {prefix}_ingest, {prefix}_delivery;

-- Operations on the whole deployment, which belong to no tenant.
CREATE TABLE platform_audit_events (
    id             bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    at             timestamptz NOT NULL DEFAULT clock_timestamp(),
    account        text COLLATE "C" NOT NULL,
    action         text NOT NULL,
    detail         audit_detail,
    correlation_id uuid NOT NULL
);
GRANT SELECT, INSERT (account, action, detail, correlation_id) ON platform_audit_events TO {prefix}_admin;
