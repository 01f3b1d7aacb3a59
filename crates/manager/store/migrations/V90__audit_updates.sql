CREATE INDEX CONCURRENTLY audit_log_updated ON audit_log (updated_at, entry_key) WHERE updated_at IS NOT NULL;
