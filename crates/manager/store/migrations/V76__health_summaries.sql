-- The health of deployments is assessed only after they change (docs/development/costs.md).

-- The deployments to assess. Each change adds a row, so that no two writers wait for each other's commit.
CREATE TABLE health.stale_marks (
    number              bigint GENERATED ALWAYS AS IDENTITY,
    deployment_row_id   bigint NOT NULL,
    -- A request has updated the summary, but the leader has not reported the change yet.
    is_summarized       boolean NOT NULL DEFAULT false,
    PRIMARY KEY (is_summarized, number)
);

-- An assessment is stored only if no other one was stored since it began.
CREATE TABLE health.assessments (
    singleton   boolean PRIMARY KEY DEFAULT true CHECK (singleton),
    version     uuid NOT NULL DEFAULT gen_random_uuid()
);
INSERT INTO health.assessments DEFAULT VALUES;

-- The values by which the list of deployments is filtered and sorted.
CREATE TABLE health.summaries (
    deployment_row_id   bigint PRIMARY KEY,
    tenant_name         text NOT NULL,
    id                  text NOT NULL,
    visibility          text NOT NULL,
    owner_id            integer NOT NULL,
    audience            text NOT NULL,      -- The tenant, or empty for a global deployment.
    urgency             smallint NOT NULL,  -- The position of the status, from most to least urgent.
    depends_on_viewer   boolean NOT NULL,   -- The status comes from components that some viewers cannot see.
    has_silent_host     boolean NOT NULL,
    facets              bigint[] NOT NULL,  -- The filters that select the deployment. See health.facet.
    name_key            text COLLATE "C" NOT NULL,
    instances_key       integer NOT NULL,
    execution_key       timestamptz NOT NULL,
    blueprint_key       text COLLATE "C" NOT NULL,
    site_key            text COLLATE "C" NOT NULL
);
CREATE INDEX summaries_id ON health.summaries (id, tenant_name);
CREATE INDEX summaries_name ON health.summaries (audience, name_key, deployment_row_id);
CREATE INDEX summaries_urgency ON health.summaries (audience, urgency, name_key, deployment_row_id);
CREATE INDEX summaries_instances ON health.summaries (audience, instances_key, name_key, deployment_row_id);
CREATE INDEX summaries_execution ON health.summaries (audience, execution_key, name_key, deployment_row_id);
CREATE INDEX summaries_blueprint ON health.summaries (audience, blueprint_key, name_key, deployment_row_id);
CREATE INDEX summaries_site ON health.summaries (audience, site_key, name_key, deployment_row_id);
CREATE INDEX summaries_facets ON health.summaries USING gin (facets) WITH (fastupdate = off);
CREATE INDEX summaries_viewer ON health.summaries (deployment_row_id) WHERE depends_on_viewer;
CREATE INDEX summaries_silent ON health.summaries (deployment_row_id) WHERE has_silent_host;

-- Identifies a filter such as `site_name=paris`. The empty filter selects every deployment.
CREATE FUNCTION health.facet(filter text) RETURNS bigint LANGUAGE sql IMMUTABLE STRICT PARALLEL SAFE
    RETURN hashtextextended(filter COLLATE "C", 0);

-- The number of summaries that each filter selects.
CREATE TABLE health.summary_counts (
    facet       bigint NOT NULL,
    tenant_name text NOT NULL,
    visibility  text NOT NULL,
    owner_id    integer NOT NULL,
    urgency     smallint NOT NULL,
    count       bigint NOT NULL,
    PRIMARY KEY (facet, tenant_name, visibility, owner_id, urgency)
);

-- Consecutive changes of one deployment in one transaction share a mark.
CREATE FUNCTION health.mark_stale(deployment bigint) RETURNS void LANGUAGE plpgsql STRICT AS $$
BEGIN
    IF current_setting('conclave.stale_deployment', true) IS DISTINCT FROM deployment::text THEN
        INSERT INTO health.stale_marks (deployment_row_id)
        VALUES (set_config('conclave.stale_deployment', deployment::text, true)::bigint);
    END IF;
END $$;

-- Marks the deployment that a changed row belongs to.
CREATE FUNCTION health.mark_owner() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    CASE TG_TABLE_NAME
    WHEN 'deployments' THEN
        PERFORM health.mark_stale(coalesce(NEW.row_id, OLD.row_id));
        IF TG_OP = 'DELETE' THEN
            PERFORM health.mark_stale(source_row_id) FROM inter_deployment_dependencies
            WHERE target_id = OLD.id AND tenant_name = OLD.tenant_name;
        END IF;
    WHEN 'inter_deployment_dependencies' THEN
        PERFORM health.mark_stale(OLD.source_row_id), health.mark_stale(NEW.source_row_id);
    WHEN 'operations' THEN
        PERFORM health.mark_stale(e.deployment_row_id)
        FROM tasks_graphs g JOIN executions e ON e.id = g.execution_id WHERE g.id = NEW.tasks_graph_id;
    ELSE
        PERFORM health.mark_stale(OLD.deployment_row_id), health.mark_stale(NEW.deployment_row_id);
    END CASE;
    RETURN NULL;
END $$;

CREATE TRIGGER stale_health AFTER INSERT OR UPDATE OR DELETE ON deployments
    FOR EACH ROW EXECUTE FUNCTION health.mark_owner();
CREATE TRIGGER stale_health AFTER INSERT OR UPDATE OR DELETE ON inter_deployment_dependencies
    FOR EACH ROW EXECUTE FUNCTION health.mark_owner();
CREATE TRIGGER stale_health AFTER INSERT OR DELETE ON executions FOR EACH ROW EXECUTE FUNCTION health.mark_owner();
CREATE TRIGGER changed_health AFTER UPDATE OF status, created_at, ended_at, deployment_row_id, total_operations
    ON executions FOR EACH ROW
    WHEN (NEW.ended_at IS NOT NULL OR (NEW.status, NEW.created_at, NEW.ended_at, NEW.deployment_row_id)
        IS DISTINCT FROM (OLD.status, OLD.created_at, OLD.ended_at, OLD.deployment_row_id))
    EXECUTE FUNCTION health.mark_owner();
CREATE TRIGGER stale_health AFTER INSERT OR DELETE ON node_instances FOR EACH ROW EXECUTE FUNCTION health.mark_owner();
CREATE TRIGGER changed_health AFTER UPDATE OF state, system_properties ON node_instances FOR EACH ROW
    WHEN (NEW.state <> OLD.state OR NEW.system_properties <> OLD.system_properties)
    EXECUTE FUNCTION health.mark_owner();
CREATE TRIGGER stale_health AFTER INSERT ON operations FOR EACH ROW
    WHEN (NEW.parameters -> 'retry_number' > '0') EXECUTE FUNCTION health.mark_owner();
CREATE TRIGGER changed_health AFTER UPDATE OF state, parameters ON operations FOR EACH ROW
    WHEN (NEW.parameters -> 'retry_number' > '0' OR OLD.parameters -> 'retry_number' > '0')
    EXECUTE FUNCTION health.mark_owner();
CREATE TRIGGER stale_health AFTER INSERT OR DELETE ON health.heal_records
    FOR EACH ROW EXECUTE FUNCTION health.mark_owner();
CREATE TRIGGER changed_health AFTER UPDATE OF record ON health.heal_records FOR EACH ROW
    WHEN (NEW.record ->> 'state' IS DISTINCT FROM OLD.record ->> 'state') EXECUTE FUNCTION health.mark_owner();

-- A leader of version 0.4 assesses health by older rules, so a later leader must check what it has recorded.
CREATE FUNCTION health.mark_recorded() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    PERFORM health.mark_stale(row_id) FROM deployments WHERE tenant_name = NEW.tenant_name AND id = NEW.id;
    RETURN NULL;
END $$;
CREATE TRIGGER stale_health AFTER INSERT OR UPDATE ON health.deployments FOR EACH ROW
    WHEN (current_setting('conclave.is_assessing', true) IS DISTINCT FROM 'on') EXECUTE FUNCTION health.mark_recorded();

-- Such a leader consumes no marks, but ends each round with a DELETE statement. That statement merges the marks, which
-- bounds their number after a rollback. A merged mark gets a new number, because a reader may have seen the old ones.
CREATE FUNCTION health.merge_marks() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    WITH removed AS (
        DELETE FROM health.stale_marks WHERE ctid = ANY(ARRAY(
            SELECT ctid FROM health.stale_marks
            WHERE deployment_row_id IN (SELECT deployment_row_id FROM health.stale_marks GROUP BY 1 HAVING count(*) > 1)
                AND NOT EXISTS (SELECT FROM restoration)
            FOR UPDATE SKIP LOCKED))
        RETURNING deployment_row_id)
    INSERT INTO health.stale_marks (deployment_row_id)
    SELECT DISTINCT r.deployment_row_id FROM removed r
    WHERE EXISTS (SELECT FROM deployments d WHERE d.row_id = r.deployment_row_id)
        OR EXISTS (SELECT FROM health.summaries s WHERE s.deployment_row_id = r.deployment_row_id);
    RETURN NULL;
END $$;
CREATE TRIGGER merge_marks AFTER DELETE ON health.deployments FOR EACH STATEMENT
    WHEN (current_setting('conclave.is_assessing', true) IS DISTINCT FROM 'on') EXECUTE FUNCTION health.merge_marks();

INSERT INTO health.stale_marks (deployment_row_id) SELECT row_id FROM deployments;
DELETE FROM health.deployments h
WHERE NOT EXISTS (SELECT FROM deployments d WHERE d.tenant_name = h.tenant_name AND d.id = h.id);

-- The merge of the totals reads only the rows that were added since the last one.
ALTER TABLE health.execution_counts ADD COLUMN is_merged boolean NOT NULL DEFAULT false;
CREATE INDEX execution_counts_unmerged ON health.execution_counts (deployment_row_id) WHERE NOT is_merged;

-- The cleanup of working copies reads only the latest deletions.
CREATE INDEX deletions_epoch ON directories.deletions (epoch);

-- ANALYZE and truncation are transactions, which would change the revision of an idle database.
ALTER TABLE health.probes SET (autovacuum_analyze_threshold = 2000000000, vacuum_truncate = false);
ALTER TABLE health.clock SET (autovacuum_analyze_threshold = 2000000000, vacuum_truncate = false);
ALTER TABLE health.heartbeat SET (autovacuum_analyze_threshold = 2000000000, vacuum_truncate = false);
