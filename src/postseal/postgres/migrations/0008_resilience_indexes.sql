-- These tables are in use, so their indexes are built without blocking writes.

CREATE INDEX CONCURRENTLY credentials_renewed ON credentials (tenant, renewed_from) WHERE renewed_from IS NOT NULL;

CREATE UNIQUE INDEX CONCURRENTLY signing_keys_one_next ON signing_keys (tenant) WHERE state = 'next';

CREATE INDEX CONCURRENTLY queue_expiry ON queue (expires_at) WHERE expires_at IS NOT NULL;
