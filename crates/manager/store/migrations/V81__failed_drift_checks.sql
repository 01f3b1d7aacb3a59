-- Many plugins report a drift by raising an error, so a failed check counts too. A check that could not run or timed
-- out has the key `unknown`, and proves nothing.
CREATE FUNCTION has_configuration_drift(found jsonb) RETURNS boolean LANGUAGE sql IMMUTABLE PARALLEL SAFE
    RETURN found <> '{}' AND (has_drifted(found)
        OR jsonb_path_exists(found, '$.configuration_drift ? (@.ok == false && !exists(@.unknown))')
        OR jsonb_path_exists(found,
            '$.source_relationships_configuration_drift.* ? (@.ok == false && !exists(@.unknown))')
        OR jsonb_path_exists(found,
            '$.target_relationships_configuration_drift.* ? (@.ok == false && !exists(@.unknown))'));

-- The first condition lets a query use the index `node_instances_unavailable`.
CREATE FUNCTION has_failed_status_check(found jsonb) RETURNS boolean LANGUAGE sql IMMUTABLE PARALLEL SAFE
    RETURN is_unavailable(found) AND NOT found @> '{"status": {"unknown": true}}';

CREATE FUNCTION has_unknown_check(found jsonb) RETURNS boolean LANGUAGE sql IMMUTABLE PARALLEL SAFE
    RETURN found <> '{}' AND (found @> '{"status": {"unknown": true}}'
        OR found @> '{"configuration_drift": {"unknown": true}}'
        OR jsonb_path_exists(found, '$.source_relationships_configuration_drift.*.unknown')
        OR jsonb_path_exists(found, '$.target_relationships_configuration_drift.*.unknown'));

-- The stored health of these deployments was assessed without their failed drift checks.
INSERT INTO health.stale_marks (deployment_row_id)
SELECT DISTINCT deployment_row_id FROM node_instances WHERE has_configuration_drift(system_properties);
