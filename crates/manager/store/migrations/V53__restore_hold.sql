-- The hold of a cluster that was restored from another cluster's backups (docs/operations/recovery.md). The tables have
-- their own schema because snapshots must not contain them. A restore also runs this file, in a database of any
-- release.
CREATE SCHEMA IF NOT EXISTS recovery;

-- It has a row while schedules, policies and hooks must not run.
CREATE TABLE IF NOT EXISTS recovery.hold (singleton boolean PRIMARY KEY DEFAULT true CHECK (singleton));

-- The executions that had not ended at the restore point. No manager runs or starts them.
CREATE TABLE IF NOT EXISTS recovery.held_executions (execution_id uuid PRIMARY KEY);
