-- The reason why a stopped execution cannot be resumed. It is stored only before the later executions that show it are
-- deleted.
ALTER TABLE execution_admissions ADD COLUMN superseded_reason text;
