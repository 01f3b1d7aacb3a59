-- How many events executions have: the sum of their rows here. A statement adds rows and changes none, so writers don't wait for each other.
CREATE TABLE event_counts (
    execution_id    uuid NOT NULL,
    tenant_name     text NOT NULL,
    type            text NOT NULL,
    count           bigint NOT NULL
);
CREATE INDEX event_counts_execution ON event_counts (execution_id);

CREATE FUNCTION count_events() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO event_counts SELECT execution_id, tenant_name, type, count(*) * TG_ARGV[0]::int FROM changed GROUP BY 1, 2, 3;
    RETURN NULL;
END $$;
CREATE TRIGGER more_events AFTER INSERT ON events REFERENCING NEW TABLE AS changed FOR EACH STATEMENT EXECUTE FUNCTION count_events('1');
CREATE TRIGGER fewer_events AFTER DELETE ON events REFERENCING OLD TABLE AS changed FOR EACH STATEMENT EXECUTE FUNCTION count_events('-1');
INSERT INTO event_counts SELECT execution_id, tenant_name, type, count(*) FROM events GROUP BY 1, 2, 3;

CREATE OR REPLACE FUNCTION delete_events() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    DELETE FROM events WHERE execution_id = ANY(ARRAY(SELECT id FROM gone));
    DELETE FROM event_counts WHERE execution_id = ANY(ARRAY(SELECT id FROM gone));
    RETURN NULL;
END $$;

-- With the columns of `api_events`, so that the same conditions hold.
CREATE VIEW api_event_counts AS
SELECT c.count, c.type, c.tenant_name, c.execution_id AS execution_id_uuid, e.execution_group_id AS execution_group_id_uuid,
    d.id AS deployment_id, b.id AS blueprint_id, e.workflow_id
FROM event_counts c
LEFT JOIN executions e ON e.id = c.execution_id
LEFT JOIN deployments d ON d.row_id = e.deployment_row_id
LEFT JOIN blueprints b ON b.row_id = d.blueprint_row_id;
