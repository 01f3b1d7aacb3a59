-- The key rotation checks every minute whether any agent's settings are encrypted with another key.
CREATE INDEX agents_key_id ON agents (substring(settings FROM 1 FOR 16));
