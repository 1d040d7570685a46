"""The database's invariants, and the queries that find violations.

Each query returns one row per violation: invariant, tenant, project, producer, destination, sequence and detail.
Per-stream lookups use lateral joins, which get index scans even when the planner has no statistics.
A service role can store any value that fits a column, so casts are guarded, and arithmetic uses a wider type.
"""

from enum import StrEnum
from typing import LiteralString


class Invariant(StrEnum):
    """The stable codes of violations."""

    SCHEMA = "schema"
    GRANTS = "grants"
    CHECK_FAILED = "check_failed"
    # the database
    STREAM_ID_SHARED = "stream_id_shared"
    NUMBERS_BEHIND = "numbers_behind"
    REFERENCE_BROKEN = "reference_broken"
    KEY_MISNAMED = "key_misnamed"
    # inbound
    IDENTITY_MISSING = "identity_missing"
    IDENTITY_UNMARKED = "identity_unmarked"
    HIGHEST_WRONG = "highest_wrong"
    BITMAP_MALFORMED = "bitmap_malformed"
    FLOOR_UNEXPLAINED = "floor_unexplained"
    ARCHIVE_BROKEN = "archive_broken"
    FEED_BROKEN = "feed_broken"
    SUBSCRIPTION_BROKEN = "subscription_broken"
    # outbound
    DELIVERY_MISSING = "delivery_missing"
    DELIVERY_UNNUMBERED = "delivery_unnumbered"
    DELIVERY_NOWHERE = "delivery_nowhere"
    DELIVERY_TWICE = "delivery_twice"
    DELIVERY_UNKNOWN = "delivery_unknown"
    DELIVERY_IMPOSSIBLE = "delivery_impossible"
    SETTLED_WRONG = "settled_wrong"
    # both
    KEY_UNKNOWN = "key_unknown"
    AUDIT_MISSING = "audit_missing"
    ACCEPTED_LOST = "accepted_lost"
    ACCEPTED_TWICE = "accepted_twice"
    PAYLOAD_ORPHANED = "payload_orphaned"
    PAYLOAD_MISSING = "payload_missing"
    PAYLOAD_EXPIRY = "payload_expiry"
    EVENT_IDENTITY_WRONG = "event_identity_wrong"
    CONTENT_WRONG = "content_wrong"
    SIGNATURE_WRONG = "signature_wrong"


CHECKS: dict[str, LiteralString] = {}

# Returns a name and a query for the checks that apply to every table, so that a new table needs no entry here.
# * No PostgreSQL sequence is behind a column that it fills. Sequences ignore snapshots, so being ahead is normal.
#   Stream ids from the range of another cell arrived with a moved tenant, and do not count.
# * Each row's tenant exists. Intents are exempt, because the database's owner may insert them for any tenant name.
#   Nonces are exempt, because a change to all tenants has an empty tenant.
# A table is left out if the login cannot scan it: row security applies, or the table belongs to another role.
# The check of the grants reports such an owner.
_COLUMNS: LiteralString = """
WITH columns AS (
    SELECT c.relname, a.attname, a.attnotnull,
           CASE WHEN a.attidentity <> '' THEN pg_get_serial_sequence(c.oid::regclass::text, a.attname)
                ELSE substring(pg_get_expr(d.adbin, d.adrelid) FROM '^nextval[(]''(.+)''') END::regclass AS generator
    FROM pg_class c JOIN pg_attribute a ON a.attrelid = c.oid AND NOT a.attisdropped
    LEFT JOIN pg_attrdef d ON d.adrelid = c.oid AND d.adnum = a.attnum
    JOIN pg_namespace n ON n.oid = c.relnamespace
    WHERE n.nspname = 'postseal' AND c.relkind = 'r' AND NOT row_security_active(c.oid)
      AND (c.relowner = n.nspowner OR has_table_privilege(c.oid, 'SELECT'))
)
"""
_SEQUENCES_BEHIND: LiteralString = """string_agg(format($$
    SELECT {result}
    FROM %1$s, (SELECT max(%2$I) AS used FROM %3$I WHERE %4$s) AS t WHERE last_value + is_called::int <= used
$$, generator, attname, relname, CASE generator
    WHEN 'stream_ids'::regclass THEN 'stream >> 40 = (SELECT last_value >> 40 FROM stream_ids)'
    ELSE 'true'
END), 'UNION ALL') FROM columns WHERE generator IS NOT NULL
"""
_NUMBERS_BEHIND: LiteralString = """'numbers_behind', NULL, NULL, NULL, NULL, NULL,
    concat('the next value of ', %1$L, ' is ', last_value + is_called::int, ', but ', used, ' is in use')
"""
# The service may call nextval between our nextval and setval. The margin keeps setval from moving the sequence back.
_ADVANCE: LiteralString = "%1$L, setval(%1$L, greatest(nextval(%1$L), used) + 1000000)"
ADVANCE_SEQUENCES: LiteralString = f"{_COLUMNS} SELECT {_SEQUENCES_BEHIND.replace('{result}', _ADVANCE)}"
"""Builds a statement that repairs every `numbers_behind`. That statement returns each sequence and its new value."""
# A refusal's audit event may name an unknown tenant or project, because a custom verifier can return any name.
# The same applies to the cancellation of an intent that the database's owner has mistyped.
_HAS_CHECKED_NAMES: LiteralString = "outcome <> 'refused' AND action <> 'intent.cancel'"
CATALOGUE_CHECKS: LiteralString = f"""{_COLUMNS}
SELECT 'id sequences', {_SEQUENCES_BEHIND.replace("{result}", _NUMBERS_BEHIND)}
UNION ALL
SELECT 'tenants', string_agg(format($$
    SELECT 'reference_broken', tenant, NULL, NULL, NULL, NULL, concat(%1$L, ' refers to an unknown tenant')
    FROM (SELECT tenant FROM %1$I %2$s EXCEPT SELECT tenant FROM tenants) AS t
$$, relname, CASE relname WHEN 'audit_events' THEN $$WHERE {_HAS_CHECKED_NAMES}$$ END), 'UNION ALL')
FROM columns WHERE attname = 'tenant' AND attnotnull AND relname NOT IN ('intents', 'nonces')
"""  # noqa: S608 - constants

# Inbound and outbound streams share one range of ids.
_ALL_STREAMS: LiteralString = """
    SELECT tenant, stream, project, producer, NULL AS destination FROM streams
    UNION ALL
    SELECT tenant, stream, project, NULL, destination FROM destinations
"""

CHECKS["stream ids"] = """
WITH all_streams AS ({all_streams})
SELECT 'stream_id_shared', p.tenant, p.project, p.producer, p.destination, NULL::bigint,
       format('stream id %s is not unique', p.stream)
FROM (SELECT *, count(*) OVER (PARTITION BY stream) AS number FROM all_streams) AS p WHERE p.number > 1
""".replace("{all_streams}", _ALL_STREAMS)

# References without a foreign key: busy tables have none, and arrays cannot have one.
CHECKS["references"] = """
SELECT 'reference_broken', s.tenant, s.project, s.producer, NULL, NULL::bigint,
       CASE WHEN p.project IS NULL THEN 'the tenant has no such project' ELSE 'the tenant has no such device' END
FROM streams s LEFT JOIN projects p USING (tenant, project)
LEFT JOIN devices d ON d.tenant = s.tenant AND d.device = s.producer
WHERE p.project IS NULL OR d.device IS NULL
UNION ALL
SELECT 'reference_broken', h.tenant, NULL, NULL, NULL, NULL,
       format('destination_health has stream %s, which is not a destination of the tenant', h.stream)
FROM destination_health h LEFT JOIN destinations d USING (tenant, stream) WHERE d.stream IS NULL
UNION ALL
SELECT 'reference_broken', c.tenant, NULL, NULL, NULL, NULL,
       format('credential %s belongs to device %s, which the tenant does not have', c.credential_id, c.device)
FROM credentials c LEFT JOIN devices d USING (tenant, device) WHERE c.device IS NOT NULL AND d.device IS NULL
UNION ALL
SELECT 'reference_broken', n.tenant, n.project, NULL, NULL, NULL,
       format('%s names this project, which the tenant does not have', n.what)
FROM (
    SELECT tenant, unnest(projects) AS project, format('credential %s', credential_id) AS what FROM credentials
    UNION ALL
    SELECT tenant, unnest(projects || reach), format('an invitation of device %s', device) FROM invitations
    UNION ALL
    SELECT tenant, unnest(projects), format('fleet code %s', fleet) FROM fleet_codes
    UNION ALL
    SELECT tenant, unnest(projects), format('login %s', login) FROM enqueue_logins
    UNION ALL
    SELECT DISTINCT tenant, project, 'an audit event' FROM audit_events
    WHERE project IS NOT NULL AND {has_checked_names}
) AS n LEFT JOIN projects p USING (tenant, project) WHERE p.project IS NULL
""".replace("{has_checked_names}", _HAS_CHECKED_NAMES)

# Computes the same value as `ed25519.thumbprint`.
CHECKS["key ids"] = """
SELECT 'key_misnamed', k.tenant, NULL, k.device, NULL, NULL::bigint,
       format('key %s is not the thumbprint of its public key', k.keyid)
FROM (
    SELECT tenant, device, keyid, public_key FROM keys
    UNION ALL
    SELECT tenant, NULL, keyid, public_key FROM signing_keys
) AS k
WHERE k.keyid <> rtrim(translate(encode(sha256(convert_to(format(
    '{"crv":"Ed25519","kty":"OKP","x":"%s"}', rtrim(translate(encode(k.public_key, 'base64'), '+/', '-_'), '=')
), 'UTF8')), 'base64'), '+/', '-_'), '=')
"""

CHECKS["payloads"] = """
WITH all_streams AS ({all_streams})
SELECT 'payload_orphaned', o.tenant, p.project, p.producer, p.destination, o.sequence,
       CASE WHEN p.destination IS NOT NULL THEN 'a payload without a delivery'
            WHEN p.producer IS NOT NULL THEN 'a payload without an identity'
            ELSE format('a payload of stream %s, which the tenant does not have', o.stream) END
FROM (
    SELECT p.tenant, p.stream, p.sequence FROM payloads p
    LEFT JOIN identities i USING (tenant, stream, sequence)
    LEFT JOIN deliveries v USING (tenant, stream, sequence)
    WHERE i.sequence IS NULL AND v.sequence IS NULL
) AS o LEFT JOIN all_streams p USING (tenant, stream)
""".replace("{all_streams}", _ALL_STREAMS)

# Whether identity i is marked in the bitmap of stream s. CASE keeps get_bit from reading out of range.
_MARKED: LiteralString = """
CASE WHEN i.sequence > s.contiguous AND i.sequence <= s.contiguous + 8 * octet_length(s.above)
     THEN get_bit(s.above, i.sequence - s.contiguous - 1) = 1 ELSE false END
"""
_OF_STREAM: LiteralString = "i.tenant = s.tenant AND i.stream = s.stream"

# Sequences are unique per stream, so a count shows whether any is missing. Only streams with a wrong count are searched
# for the first missing sequence. Identities at or below the replay floor are ignored.
CHECKS["cursors"] = """
WITH counted AS MATERIALIZED (
    SELECT s.*, i.*
    FROM streams s
    CROSS JOIN LATERAL (
        SELECT count(*) FILTER (WHERE i.sequence <= s.contiguous) AS below,
               count(*) FILTER (WHERE i.sequence > s.contiguous) AS beyond,
               count(*) FILTER (WHERE {marked}) AS marked,
               coalesce(max(i.sequence), s.floor) AS last
        FROM identities i WHERE {of_stream} AND i.sequence > s.floor
    ) AS i
    WHERE i.below <> s.contiguous - s.floor OR i.beyond <> i.marked OR i.marked <> bit_count(s.above)
       OR i.last <> s.highest OR substr(s.above, octet_length(s.above)) = '\\x00'
       OR CASE WHEN s.above <> '' THEN get_bit(s.above, 0) = 1 ELSE false END
)
SELECT 'identity_missing', s.tenant, s.project, s.producer, NULL, (
           SELECT p.at + 1
           FROM (
               SELECT s.floor AS at
               UNION ALL
               SELECT i.sequence FROM identities i
               WHERE {of_stream} AND i.sequence > s.floor AND i.sequence < s.contiguous
           ) AS p
           WHERE NOT EXISTS (SELECT FROM identities i WHERE {of_stream} AND i.sequence = p.at + 1)
           ORDER BY p.at LIMIT 1
       ), format('expected %s identities between the floor and the cursor, found %s',
                 s.contiguous - s.floor, s.below)
FROM counted s WHERE s.below <> s.contiguous - s.floor
UNION ALL
SELECT 'identity_missing', s.tenant, s.project, s.producer, NULL, (
           SELECT s.contiguous + 1 + bit FROM generate_series(0, 8 * octet_length(s.above)::bigint - 1) AS bit
           WHERE get_bit(s.above, bit) = 1
             AND NOT EXISTS (SELECT FROM identities i WHERE {of_stream} AND i.sequence = s.contiguous + 1 + bit)
           ORDER BY bit LIMIT 1
       ), format('the bitmap marks %s sequences, but %s are stored', bit_count(s.above), s.marked)
FROM counted s WHERE s.marked <> bit_count(s.above)
UNION ALL
SELECT 'identity_unmarked', s.tenant, s.project, s.producer, NULL, (
           SELECT i.sequence FROM identities i WHERE {of_stream} AND i.sequence > s.contiguous AND NOT {marked}
           ORDER BY i.sequence LIMIT 1
       ), format('%s identities are above the cursor, but the bitmap marks %s', s.beyond, s.marked)
FROM counted s WHERE s.beyond <> s.marked
UNION ALL
SELECT 'highest_wrong', s.tenant, s.project, s.producer, NULL, s.highest,
       format('the highest stored sequence is %s', s.last)
FROM counted s WHERE s.highest <> s.last
UNION ALL
SELECT 'bitmap_malformed', s.tenant, s.project, s.producer, NULL, s.contiguous + 1,
       'the bitmap starts with a set bit or ends with a zero byte'
FROM counted s
WHERE substr(s.above, octet_length(s.above)) = '\\x00'
   OR CASE WHEN s.above <> '' THEN get_bit(s.above, 0) = 1 ELSE false END
""".replace("{marked}", _MARKED).replace("{of_stream}", _OF_STREAM)

# The sequences `from` and `to` of an audit event. A malformed value is NULL, so its event explains nothing.
_AUDITED_RANGE: LiteralString = """LATERAL (
    SELECT CASE WHEN detail->>'from' ~ '^[0123456789]{1,16}$' THEN (detail->>'from')::bigint END AS after,
           CASE WHEN detail->>'to' ~ '^[0123456789]{1,16}$' THEN (detail->>'to')::bigint END AS through
) AS audited"""

CHECKS["floors"] = """
SELECT 'floor_unexplained', s.tenant, s.project, s.producer, NULL, s.floor,
       format('the audited floor is %s', coalesce(a.floor, 0))
FROM streams s
LEFT JOIN (
    SELECT tenant, project, detail->>'producer' AS producer, max(through) AS floor
    FROM audit_events, {audited_range} WHERE action = 'stream.raise-floor' GROUP BY 1, 2, 3
) AS a USING (tenant, project, producer)
WHERE s.floor <> greatest(a.floor, s.archived)
""".replace("{audited_range}", _AUDITED_RANGE)

CHECKS["fingerprints"] = """
SELECT 'archive_broken', tenant, NULL, NULL, NULL, NULL::bigint,
       format('%s archived events have %s fingerprints instead of three each', coalesce(a.number, 0),
              coalesce(f.number, 0))
FROM (SELECT tenant, sum(identities) AS number FROM archive_parts GROUP BY tenant) AS a
FULL JOIN (
    SELECT tenant, sum(cardinality(members)) AS number FROM fingerprints JOIN streams USING (tenant, stream)
    WHERE archived > 0 GROUP BY tenant
) AS f USING (tenant)
WHERE 3 * coalesce(a.number, 0) <> coalesce(f.number, 0)
"""

CHECKS["signers"] = """
SELECT CASE WHEN s.stream IS NULL THEN 'reference_broken' ELSE 'key_unknown' END,
       e.tenant, s.project, s.producer, s.destination, e.sequence,
       CASE WHEN s.stream IS NULL
            THEN format('%s %s of stream %s, which the tenant does not have', e.number, e.kind, e.stream)
            ELSE format('%s %s by key %s, which the sender never had', e.number, e.kind, e.keyid) END
FROM (
    SELECT tenant, stream, keyid, 'identities', min(sequence), count(*) FROM identities GROUP BY 1, 2, 3
    UNION ALL
    SELECT tenant, stream, keyid, 'deliveries', min(sequence), count(*) FROM deliveries GROUP BY 1, 2, 3
) AS e (tenant, stream, keyid, kind, sequence, number)
LEFT JOIN ({all_streams}) AS s
       ON s.tenant = e.tenant AND s.stream = e.stream AND (s.producer IS NULL) = (e.kind = 'deliveries')
LEFT JOIN keys k ON k.tenant = e.tenant AND k.keyid = e.keyid AND k.device = s.producer
LEFT JOIN signing_keys g ON g.tenant = e.tenant AND g.keyid = e.keyid AND s.destination IS NOT NULL
WHERE k.keyid IS NULL AND g.keyid IS NULL
""".replace("{all_streams}", _ALL_STREAMS)

# An identity and its audit event are committed together. If one is missing, data was lost. If either exists twice, the
# event took effect twice.
CHECKS["event acceptance"] = """
SELECT CASE WHEN f.kept = 0 THEN 'accepted_lost' WHEN f.audited = 0 THEN 'audit_missing' ELSE 'accepted_twice' END,
       f.tenant, s.project, s.producer, NULL, f.sequence,
       format('event %s is stored %s times and was accepted %s times', encode(f.event_identity, 'hex'), f.kept,
              f.audited)
FROM (
    SELECT tenant, stream, event_identity, sum(kept) AS kept, sum(audited) AS audited, max(sequence) AS sequence
    FROM (
        SELECT tenant, stream, event_identity, sequence, 1 AS kept, 0 AS audited FROM identities
        UNION ALL
        SELECT a.tenant, s.stream, a.event_identity, NULL, 0, 1
        FROM audit_events a
        LEFT JOIN streams s ON s.tenant = a.tenant AND s.project = a.project AND s.producer = a.device
        WHERE a.action = 'envelope' AND a.outcome IN ('accepted', 'reordered', 'gap')
    ) AS each
    GROUP BY tenant, stream, event_identity
    HAVING sum(kept) <> 1 OR sum(audited) <> 1
) AS f
LEFT JOIN streams s USING (tenant, stream)
"""

CHECKS["expiry"] = """
SELECT 'payload_expiry', s.tenant, s.project, s.producer, NULL, p.sequence, 'a payload that never expires'
FROM payloads p JOIN streams s USING (tenant, stream) WHERE p.expires_at IS NULL
"""

# `skipped` has the audited ranges of skipped sequences, (after, through]. `passed` has their total size per stream, and
# the number of deliveries that wrongly lie inside them.
_SKIPPED: LiteralString = """
skipped AS MATERIALIZED (
    SELECT d.tenant, d.stream, a.after, a.through
    FROM destinations d
    JOIN (
        SELECT tenant, project, detail->>'destination' AS destination, after, through
        FROM audit_events, {audited_range} WHERE action = 'destination.skip' AND after <= through
    ) AS a USING (tenant, project, destination)
), passed AS MATERIALIZED (
    SELECT s.tenant, s.stream, sum(s.through - s.after) AS number, sum(v.number) AS signed
    FROM skipped s
    CROSS JOIN LATERAL (
        SELECT count(*) AS number FROM deliveries v
        WHERE v.tenant = s.tenant AND v.stream = s.stream AND v.sequence BETWEEN s.after + 1 AND s.through
    ) AS v
    GROUP BY s.tenant, s.stream
)
""".replace("{audited_range}", _AUDITED_RANGE)

CHECKS["sequences"] = """
WITH {skipped}, counted AS MATERIALIZED (
    SELECT d.*, v.number, v.last, v.numbered - coalesce(p.signed, 0) AS numbered,
           d.highest - coalesce(p.number, 0) AS assigned
    FROM destinations d
    LEFT JOIN passed p USING (tenant, stream)
    CROSS JOIN LATERAL (
        SELECT count(*) AS number, count(*) FILTER (WHERE v.sequence BETWEEN 1 AND d.highest) AS numbered,
               max(v.sequence) AS last
        FROM deliveries v WHERE v.tenant = d.tenant AND v.stream = d.stream
    ) AS v
    WHERE v.number <> v.numbered OR p.signed <> 0 OR v.numbered <> d.highest - coalesce(p.number, 0)
)
SELECT 'delivery_missing', d.tenant, d.project, NULL, d.destination, (
           SELECT p.at + 1
           FROM (
               SELECT 0 AS at
               UNION ALL
               SELECT v.sequence FROM deliveries v
               WHERE v.tenant = d.tenant AND v.stream = d.stream AND v.sequence BETWEEN 1 AND d.highest - 1
               UNION ALL
               SELECT s.through FROM skipped s
               WHERE s.tenant = d.tenant AND s.stream = d.stream AND s.through < d.highest
           ) AS p
           WHERE NOT EXISTS (
               SELECT FROM deliveries v WHERE v.tenant = d.tenant AND v.stream = d.stream AND v.sequence = p.at + 1
           ) AND NOT EXISTS (
               SELECT FROM skipped s WHERE s.tenant = d.tenant AND s.stream = d.stream AND s.after = p.at
           )
           ORDER BY p.at LIMIT 1
       ), format('%s sequences were assigned, but %s have a delivery', d.assigned, d.numbered)
FROM counted d WHERE d.numbered <> d.assigned
UNION ALL
SELECT 'delivery_unnumbered', d.tenant, d.project, NULL, d.destination, d.last,
       format('%s deliveries have sequences that were never assigned', d.number - d.numbered)
FROM counted d WHERE d.number <> d.numbered
""".replace("{skipped}", _SKIPPED)

CHECKS["delivery states"] = """
SELECT CASE WHEN f.signed = 0 THEN 'delivery_unknown' WHEN f.queued + f.settled = 0 THEN 'delivery_nowhere'
            ELSE 'delivery_twice' END,
       f.tenant, d.project, NULL, d.destination, f.sequence,
       CASE WHEN f.signed = 0 THEN format('queued or settled in stream %s without a delivery', f.stream)
            WHEN f.queued + f.settled = 0 THEN 'neither queued nor settled'
            ELSE 'both queued and settled' END
FROM (
    SELECT tenant, stream, sequence, sum(signed) AS signed, sum(queued) AS queued, sum(settled) AS settled
    FROM (
        SELECT tenant, stream, sequence, 1 AS signed, 0 AS queued, 0 AS settled FROM deliveries
        UNION ALL
        SELECT tenant, stream, sequence, 0, 1, 0 FROM queue
        UNION ALL
        SELECT tenant, stream, sequence, 0, 0, 1 FROM settlements
    ) AS each
    GROUP BY tenant, stream, sequence
    HAVING sum(signed) <> 1 OR sum(queued + settled) <> 1
) AS f
LEFT JOIN destinations d USING (tenant, stream)
"""

CHECKS["counters"] = """
WITH {skipped}
SELECT 'settled_wrong', d.tenant, d.project, NULL, d.destination, NULL::bigint,
       format('the settled counter is %s, with %s settled, %s skipped, %s assigned and %s queued',
              coalesce(h.settled::text, 'none'), s.number, n.passed, d.highest - n.passed, q.number)
FROM destinations d
LEFT JOIN destination_health h USING (tenant, stream)
LEFT JOIN passed p USING (tenant, stream)
CROSS JOIN LATERAL (SELECT coalesce(p.number, 0) AS passed) AS n
CROSS JOIN LATERAL (
    SELECT count(*) AS number FROM settlements s WHERE s.tenant = d.tenant AND s.stream = d.stream
) AS s
CROSS JOIN LATERAL (
    SELECT count(*) AS number FROM queue q WHERE q.tenant = d.tenant AND q.stream = d.stream
) AS q
WHERE h.settled IS DISTINCT FROM s.number + n.passed OR d.highest - h.settled::numeric IS DISTINCT FROM q.number
""".replace("{skipped}", _SKIPPED)

CHECKS["queue"] = """
SELECT f.invariant, q.tenant, d.project, NULL, d.destination, q.sequence, f.detail
FROM queue q
JOIN destinations d USING (tenant, stream)
JOIN deliveries v USING (tenant, stream, sequence)
LEFT JOIN payloads p USING (tenant, stream, sequence)
CROSS JOIN LATERAL (VALUES
    ('payload_missing', p.sequence IS NULL, 'queued without a payload'),
    ('payload_expiry', p.expires_at IS NOT NULL, 'queued with an expiring payload'),
    ('delivery_impossible', p.sequence IS NOT NULL AND (p.delivery, p.keyid) IS DISTINCT FROM (v.delivery, v.keyid),
     'the payload has a different delivery id or key id'),
    ('delivery_impossible', (q.stage = 'leased') <> (q.token IS NOT NULL),
     'a lease without a token, or a token without a lease'),
    ('delivery_impossible', q.attempt < 0 OR q.attempt > q.attempt_limit,
     format('attempt %s of %s', q.attempt, q.attempt_limit)),
    ('delivery_impossible', q.stage <> 'leased' AND q.attempt >= q.attempt_limit,
     format('queued for attempt %s of %s', q.attempt::bigint + 1, q.attempt_limit)),
    ('delivery_impossible', q.stage = 'leased' AND q.attempt = 0, 'leased without an attempt'),
    ('delivery_impossible', q.stage NOT IN ('fresh', 'retry', 'leased'), format('stage %s', q.stage)),
    ('delivery_impossible', q.mode <> d.mode,
     format('queued for %s, but the destination mode is %s', q.mode, d.mode)),
    ('delivery_impossible', q.expires_at IS DISTINCT FROM v.expires_at AND v.replace_key IS NULL,
     'the expiry differs from the signed one'),
    ('delivery_impossible', q.stage <> 'leased' AND q.due_at > nullif(q.expires_at, 'epoch'), 'due after its expiry')
) AS f (invariant, broken, detail)
WHERE f.broken
"""

CHECKS["settlements"] = """
SELECT 'delivery_impossible', s.tenant, d.project, NULL, d.destination, s.sequence, f.detail
FROM settlements s
JOIN destinations d USING (tenant, stream)
CROSS JOIN LATERAL (VALUES
    (s.state NOT IN ('delivered', 'dead', 'expired', 'cancelled'), format('state %s', s.state)),
    (s.attempt < 0 OR s.attempt > s.attempt_limit, format('attempt %s of %s', s.attempt, s.attempt_limit)),
    (s.state = 'delivered' AND s.attempt = 0, 'delivered without an attempt'),
    ((s.state = 'dead') <> (s.code IS NOT NULL), 'dead without a code, or has a code but is not dead'),
    (s.project IS DISTINCT FROM CASE WHEN s.state = 'dead' THEN d.project END,
     'the dead letter project is wrong')
) AS f (broken, detail)
WHERE f.broken
"""

CHECKS["attempts"] = """
SELECT 'delivery_impossible', a.tenant, d.project, NULL, d.destination, a.sequence,
       format('attempt %s is recorded as failed, but %s', a.attempt,
              CASE WHEN q.sequence IS NULL AND s.sequence IS NULL THEN 'there is no such delivery'
                   WHEN a.attempt > coalesce(q.attempt, s.attempt) THEN 'was never made'
                   ELSE 'is in flight or succeeded' END)
FROM attempts a
LEFT JOIN destinations d USING (tenant, stream)
LEFT JOIN queue q USING (tenant, stream, sequence)
LEFT JOIN settlements s USING (tenant, stream, sequence)
WHERE (q.sequence IS NULL AND s.sequence IS NULL)
   OR a.attempt < 1 OR a.attempt > coalesce(q.attempt, s.attempt)
   OR (a.attempt = q.attempt AND q.stage = 'leased')
   OR (a.attempt = s.attempt AND s.state = 'delivered')
"""

# Like "event acceptance". The event identity covers the destination, so grouping by project is enough.
CHECKS["delivery acceptance"] = """
SELECT CASE WHEN f.kept = 0 THEN 'accepted_lost' WHEN f.audited = 0 THEN 'audit_missing' ELSE 'accepted_twice' END,
       f.tenant, f.project, NULL, f.destination, f.sequence,
       format('event %s is stored %s times and was accepted %s times', encode(f.event_identity, 'hex'), f.kept,
              f.audited)
FROM (
    SELECT tenant, project, event_identity, sum(kept) AS kept, sum(audited) AS audited, max(destination) AS destination,
           max(sequence) AS sequence
    FROM (
        SELECT v.tenant, d.project, v.event_identity, d.destination, v.sequence, 1 AS kept, 0 AS audited
        FROM deliveries v JOIN destinations d USING (tenant, stream)
        UNION ALL
        SELECT tenant, project, event_identity, NULL, NULL, 0, 1 FROM audit_events
        WHERE action = 'enqueue' AND outcome = 'accepted'
    ) AS each
    GROUP BY tenant, project, event_identity
    HAVING sum(kept) <> 1 OR sum(audited) <> 1
) AS f
"""

# Each range ends where the next one starts, and the last one ends at the head. The sweep removes the first ones.
CHECKS["feed positions"] = """
SELECT 'feed_broken', tenant, project, NULL, NULL, NULL::bigint,
       format('position %s is followed by position %s', r.last_position,
              coalesce(r.following, f.head::numeric + 1, 1))
FROM (
    SELECT tenant, project, last_position,
           lead(last_position - CASE WHEN closed THEN 0 ELSE last_sequence::numeric - first_sequence END)
               OVER (PARTITION BY tenant, project ORDER BY last_position) AS following
    FROM feed_ranges
) AS r LEFT JOIN feeds f USING (tenant, project)
WHERE r.last_position::numeric + 1 <> coalesce(r.following, f.head::numeric + 1, 1)
"""

# A stream's ranges are consecutive and end at its cursor. Sequences before the first range have no payload left.
CHECKS["feed sequences"] = """
SELECT 'feed_broken', tenant, project, s.producer, NULL, r.first_sequence,
       CASE WHEN s.producer IS NULL THEN format('the feed has stream %s, which the project does not have', stream)
            WHEN NOT r.is_consecutive THEN 'the feed skips or repeats sequences of the stream'
            ELSE format('the feed should have the stored events up to sequence %s', s.through) END
FROM (SELECT *, CASE WHEN retired THEN highest ELSE contiguous END AS through FROM streams) AS s
FULL JOIN (
    SELECT tenant, project, stream, min(first_sequence) AS first_sequence, max(last_sequence) AS last_sequence,
           bool_and(first_sequence = previous::numeric + 1) AS is_consecutive
    FROM (
        SELECT *, lag(last_sequence) OVER (PARTITION BY tenant, stream ORDER BY last_position) AS previous
        FROM feed_ranges
    ) AS ordered
    GROUP BY tenant, project, stream
) AS r USING (tenant, project, stream)
WHERE s.producer IS NULL OR NOT r.is_consecutive OR r.last_sequence <> s.through OR (
    SELECT min(p.sequence) FROM payloads p WHERE p.tenant = s.tenant AND p.stream = s.stream
) < coalesce(r.first_sequence, s.through + 1)
"""

CHECKS["subscriptions"] = """
SELECT 'subscription_broken', tenant, project, NULL, NULL, NULL::bigint,
       format('subscription %s lacks a cursor, or has one beyond the end of the feed', subscription)
FROM subscriptions s
LEFT JOIN subscription_cursors c USING (tenant, project, subscription) LEFT JOIN feeds f USING (tenant, project)
GROUP BY tenant, project, subscription, s.partitions, f.head
HAVING count(*) FILTER (WHERE c.partition BETWEEN 1 AND s.partitions AND c.position <= coalesce(f.head, 0))
       <> s.partitions
"""
