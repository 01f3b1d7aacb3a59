-- The deployment whose operation created a secret, as its `create_execution_id`, which is never reused. Its operations
-- may read and change the secret even if it is hidden and another user started them.
ALTER TABLE secrets ADD COLUMN created_in uuid;
