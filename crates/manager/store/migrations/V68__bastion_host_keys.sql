-- The fingerprint that each SSH bastion has shown on the way to an agent's host, by the bastion's address.
ALTER TABLE agents ADD COLUMN bastion_host_keys jsonb;
