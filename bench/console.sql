-- The rows for console.py. Device d has stream d and the pull destination 1000000 + d. Webhook w is 2000000 + w.

-- Event n of the feed is sequence n / :devices + 1 of device n % :devices + 1. The events span 100 hours.
INSERT INTO identities (tenant, stream, sequence, event_id, idempotency_hash, event_identity, keyid, accepted_at)
SELECT 'bench', n / 100 + 1, n % 100 + 1, id, id, uuid_send(id) || uuid_send(id), lpad((n / 100 + 1)::text, 43, '0'),
       now() - (100 - n % 100) * interval '1 hour'
FROM (SELECT generate_series(0, 100 * :devices - 1) AS n) AS numbers, LATERAL (SELECT lpad(to_hex(n), 32, '0')::uuid AS id OFFSET 0) AS ids;

INSERT INTO payloads (tenant, stream, sequence, expires_at, payload, signature)
SELECT 'bench', n / 100 + 1, n % 100 + 1, now() + interval '30 days',
       '{"data":{"celsius":-18.5,"humidity":61,"kind":"store.reading","watts":1200},"issuedAtMs":1767225600000}',
       sha512('')
FROM (SELECT generate_series(0, 100 * :devices - 1) AS n) AS numbers;

-- The oldest audit event is a revocation, followed by the enrolments. One envelope in 101 is refused.
INSERT INTO audit_events (tenant, at, project, account, device, action, outcome, reason, detail, correlation_id)
SELECT 'bench', now(), 'main', 'bench', 'device-' || lpad((n % :devices + 1)::text, 6, '0'),
       CASE WHEN n = 0 THEN 'key.revoke' WHEN n <= :devices THEN 'device.enrol' ELSE 'envelope' END,
       CASE WHEN n <= :devices THEN 'done' WHEN n % 101 = 0 THEN 'refused' ELSE 'accepted' END,
       CASE WHEN n > :devices AND n % 101 = 0 THEN 'payload_invalid' END,
       CASE WHEN n <= :devices THEN jsonb_build_object('keyid', lpad(n::text, 43, '0'), 'projects', ARRAY['main']) END,
       md5('')::uuid
FROM (SELECT generate_series(0, 102 * :devices) AS n) AS numbers;

WITH head AS (INSERT INTO feeds (tenant, project, head) VALUES ('bench', 'main', 100 * :devices))
INSERT INTO feed_ranges (tenant, project, last_position, stream, first_sequence, last_sequence, appended_at, closed)
SELECT 'bench', 'main', n + 1, n % :devices + 1, n / :devices + 1, n / :devices + 1,
       now() - (100 - n / :devices) * interval '1 hour', false
FROM (SELECT generate_series(0, 100 * :devices - 1) AS n) AS numbers;

-- 20 webhooks share the deliveries. The newest 10% are pending, and 5% of the others are dead.
WITH numbered AS (
    SELECT 2000001 + n % 20 AS stream, n / 20 + 1 AS sequence, lpad(to_hex(n), 32, '0')::uuid AS id,
           now() - (10 * :devices - n) * interval '100 ms' AS at, n >= 9 * :devices AS is_pending,
           CASE WHEN n % 19 = 0 THEN 'status_5xx' END AS code
    FROM generate_series(0, 10 * :devices - 1) AS n
), queued AS (
    INSERT INTO queue (tenant, stream, sequence, mode, stage, due_at, attempt, attempt_limit, code)
    SELECT 'bench', stream, sequence, 'push', 'retry', now() + interval '1 day', 1, 100, 'status_5xx'
    FROM numbered WHERE is_pending
), settled AS (
    INSERT INTO settlements (tenant, stream, sequence, state, code, project, attempt, attempt_limit, settled_at, has_expiry)
    SELECT 'bench', stream, sequence, CASE WHEN code IS NULL THEN 'delivered' ELSE 'dead' END, code,
           CASE WHEN code IS NOT NULL THEN 'main' END, 1, 100, at, true
    FROM numbered WHERE NOT is_pending
)
INSERT INTO deliveries (tenant, stream, sequence, delivery, event_id, idempotency_key, content_hash, event_identity,
                        keyid, signed_at)
SELECT 'bench', stream, sequence, id, id, id::text, sha256(''), sha256(''), repeat('0', 43), at FROM numbered;

WITH created AS (
    INSERT INTO destinations (tenant, stream, project, destination, mode, url, max_pending, highest)
    SELECT 'bench', 1000000 + d, 'main', 'device-' || lpad(d::text, 6, '0'), 'pull', NULL, 100000, 0
    FROM generate_series(1, :devices) AS d
    UNION ALL
    SELECT 'bench', 2000000 + w, 'main', 'hook-' || w, 'push', 'https://example.net/', 100000, :devices / 2
    FROM generate_series(1, 20) AS w
    RETURNING *
)
INSERT INTO destination_health (tenant, stream, settled, failing_since, last_code)
SELECT tenant, stream, highest * 9 / 10, CASE WHEN mode = 'push' THEN now() END,
       CASE WHEN mode = 'push' THEN 'status_5xx' END
FROM created;

INSERT INTO counters (tenant, project, width_s, at, outcome, count)
SELECT 'bench', 'main', width_s, date_bin(width_s * interval '1 s', now() - n * width_s * interval '1 s', 'epoch'),
       outcome, 1000 * random()
FROM unnest(ARRAY[60, 1800]) AS width_s, generate_series(0, 1440) AS n,
     unnest(ARRAY['accepted', 'duplicate', 'gap', 'payload_invalid', 'delivered', 'retry', 'dead']) AS outcome;

-- One device in 100 is silent. The others count as seen for as long as the benchmark can take.
WITH named AS (
    SELECT d, 'device-' || lpad(d::text, 6, '0') AS device FROM generate_series(1, :devices) AS d
), keyed AS (
    INSERT INTO keys (tenant, keyid, device, public_key)
    SELECT 'bench', lpad(d::text, 43, '0'), device, sha256(device::bytea) FROM named
), streaming AS (
    INSERT INTO streams (tenant, stream, project, producer, contiguous, highest)
    SELECT 'bench', d, 'main', device, 100, 100 FROM named
), credited AS (
    INSERT INTO credentials (credential_id, secret_hash, tenant, account, device, role, projects, expires_at)
    SELECT gen_random_uuid(), sha256(''), 'bench', device, device, 'device', '{main}', now() + interval '90 days'
    FROM named
), seen AS (
    INSERT INTO presence (tenant, device, project, last_seen_at)
    SELECT 'bench', device, 'main', now() + CASE WHEN d % 100 = 0 THEN -1 ELSE 1 END * interval '2 hours' FROM named
)
INSERT INTO devices (tenant, device, account) SELECT 'bench', device, device FROM named
