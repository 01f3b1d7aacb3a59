-- In version 0.4, an update reinstalled each instance whose update operation had failed. A cluster that already has
-- users keeps that behaviour until an administrator changes the setting.
INSERT INTO settings (scope, name, value, updated_by)
SELECT 'workflow', 'reinstall_on_update_failure', 'true', 'admin'
WHERE EXISTS (SELECT FROM users)
ON CONFLICT DO NOTHING;
