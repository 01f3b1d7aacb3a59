-- Lists the deployments whose agents or policies have changed since the snapshot $1 of the server $2, or all that have
-- any if that is not known. $3 is whether a heartbeat counts as a change.
WITH present AS MATERIALIZED (
    -- Transaction IDs can repeat after a failover, a restore or a crash. A crash resets the statistics.
    SELECT pg_current_snapshot() AS snapshot, $1::text::pg_snapshot AS previous, concat_ws(' ',
        extract(epoch FROM pg_postmaster_start_time()), extract(epoch FROM stats_reset)) AS server
    FROM pg_stat_bgwriter),
bounds AS MATERIALIZED (
    SELECT *, pg_snapshot_xmin(previous) AS low, pg_snapshot_xmax(snapshot) AS high,
        (server = $2 AND pg_snapshot_xmin(previous) >= health.oldest_kept_change()) IS NOT TRUE AS is_reload
    FROM present)
SELECT snapshot::text, server, is_reload, extract(epoch FROM now())::float8 AS unix_time,
    CASE WHEN is_reload THEN ARRAY(
        SELECT deployment_row_id FROM health.agent_contacts
        UNION SELECT deployment_row_id FROM health.heal_records
        UNION SELECT row_id FROM deployments WHERE groups @? '$.*.policies.*')
    ELSE ARRAY(
        SELECT deployment_row_id FROM health.host_changes
        WHERE changed_by BETWEEN low AND high AND NOT pg_visible_in_snapshot(changed_by, previous)
        UNION SELECT deployment_row_id FROM health.agent_contacts
        WHERE $3 AND changed_by BETWEEN low AND high AND NOT pg_visible_in_snapshot(changed_by, previous))
    END AS deployments
FROM bounds
