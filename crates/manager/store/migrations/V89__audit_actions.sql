ALTER TABLE audit_log
    -- The action, such as `remove member`. Entries of version 0.6 and earlier have none.
    ADD COLUMN action text,
    -- These two are set for an entry that is written later than its event, or more than once.
    ADD COLUMN entry_key uuid,
    ADD COLUMN updated_at timestamptz;
