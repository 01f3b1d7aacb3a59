-- An agent sends a heartbeat, another one restarts, a policy fires, and an hour passes for the directories.
UPDATE agents SET last_seen = now() WHERE queue = 'copy-10';
UPDATE agents SET life = gen_random_uuid() WHERE queue = 'copy-20';
INSERT INTO policy_firings SELECT row_id, gen_random_uuid() FROM deployments WHERE id = 'copy-30';
UPDATE directories.state SET collected_at = '2000-01-01';
