//! The fields of executions and their events.

use super::Fields;

pub(in crate::schema) const API_EVENTS: Fields = Fields::Columns(&[
    ("_storage_id", "v.storage_id"),
    ("timestamp", "api_time(v.timestamp)"),
    ("reported_timestamp", "api_time(v.reported_timestamp)"),
    ("type", "v.type"),
    ("message", "v.message"),
    ("blueprint_id", "coalesce(b.id, e.blueprint_id)"),
    ("deployment_id", "d.id"),
    ("deployment_display_name", "d.display_name"),
    ("execution_id", "v.execution_id"),
    ("execution_group_id", "e.execution_group_id"),
    ("workflow_id", "e.workflow_id"),
    ("operation", "v.operation"),
    ("node_name", "v.node_name"),
    ("node_instance_id", "v.node_instance_id"),
    ("source_id", "v.source_id"),
    ("target_id", "v.target_id"),
    ("error_causes", "v.error_causes"),
    ("manager_name", "v.manager_name"),
    ("agent_name", "v.agent_name"),
]);

pub(in crate::schema) const API_EXECUTION_GROUPS: Fields = Fields::Pairs(&[
    ("id", "g.id"),
    ("tenant_name", "g.tenant_name"),
    ("visibility", "g.visibility"),
    ("resource_availability", "g.visibility"),
    ("private_resource", "g.visibility = 'private'"),
    ("created_by", "u.username"),
    ("created_at", "api_time(g.created_at)"),
    ("workflow_id", "g.workflow_id"),
    ("deployment_group_id", "d.id"),
    ("concurrency", "g.concurrency"),
    ("max_failures", "g.max_failures"),
    (
        "paused_concurrency",
        "CASE g.concurrency WHEN 0 THEN g.paused_concurrency END",
    ),
    ("success_group_id", "s.id"),
    ("failure_group_id", "f.id"),
    ("execution_ids", "members.ids"),
    ("status", "members.status"),
]);

pub(in crate::schema) const API_EXECUTION_SCHEDULES: Fields = Fields::Pairs(&[
    ("id", "s.id"),
    ("tenant_name", "d.tenant_name"),
    ("visibility", "d.visibility"),
    ("resource_availability", "d.visibility"),
    ("private_resource", "d.visibility = 'private'"),
    ("created_by", "u.username"),
    ("created_at", "api_time(s.created_at)"),
    ("deployment_id", "d.id"),
    ("workflow_id", "s.workflow_id"),
    ("parameters", "s.parameters"),
    ("execution_arguments", "s.execution_arguments"),
    ("since", "api_time(s.since)"),
    ("until", "api_time(s.until)"),
    ("rule", "s.rule"),
    ("slip", "s.slip"),
    ("stop_on_fail", "s.stop_on_fail"),
    ("enabled", "s.enabled"),
    ("next_occurrence", "api_time(s.next_occurrence)"),
    ("latest_execution_status", "latest.status"),
    ("latest_error", "s.latest_error"),
]);

pub(in crate::schema) const API_EXECUTIONS: Fields = Fields::Pairs(&[
    ("id", "e.id"),
    ("tenant_name", "e.tenant_name"),
    ("visibility", "e.visibility"),
    ("resource_availability", "e.visibility"),
    ("private_resource", "e.visibility = 'private'"),
    ("created_by", "u.username"),
    ("created_at", "api_time(e.created_at)"),
    ("workflow_id", "e.workflow_id"),
    ("deployment_id", "d.id"),
    ("deployment_display_name", "d.display_name"),
    ("blueprint_id", "coalesce(b.id, e.blueprint_id)"),
    ("status", "e.status"),
    (
        "status_display",
        concat!(
            "CASE WHEN e.status = 'terminated' THEN 'completed' WHEN ",
            awaits_approval!("e"),
            " THEN 'waiting_for_approval' ELSE e.status END"
        ),
    ),
    ("error", "coalesce(e.error, '')"),
    ("parameters", "e.parameters"),
    ("is_system_workflow", "e.is_system_workflow"),
    ("started_at", "api_time(e.started_at)"),
    ("ended_at", "api_time(e.ended_at)"),
    ("scheduled_for", "api_time(e.scheduled_for)"),
    ("is_dry_run", "e.is_dry_run"),
    ("resume", "e.resume"),
    ("total_operations", "e.total_operations"),
    ("finished_operations", "e.finished_operations"),
    ("allow_custom_parameters", "e.allow_custom_parameters"),
    ("execution_group_id", "e.execution_group_id"),
    ("retry", "CASE e.status WHEN 'started' THEN execution_retry(e.id) END"),
]);

pub(in crate::schema) const API_OPERATIONS: Fields = Fields::Pairs(&[
    ("id", "o.id"),
    ("name", "o.name"),
    ("state", "o.state"),
    ("type", "o.type"),
    ("dependencies", "to_jsonb(o.dependencies)"),
    ("parameters", "o.parameters"),
    ("tasks_graph_id", "o.tasks_graph_id"),
    ("manager_name", "o.manager_name"),
    ("agent_name", "o.agent_name"),
    ("created_at", "api_time(o.created_at)"),
    ("tenant_name", "e.tenant_name"),
    (
        "attempt",
        "1 + coalesce(nullif(o.parameters -> 'retry_number', 'null'),
        nullif(o.parameters -> 'current_retries', 'null'), '0')::int",
    ),
    ("started_at", "api_time(o.started_at)"),
    ("ended_at", "api_time(o.ended_at)"),
    (
        "execute_after",
        "CASE WHEN o.state = 'pending' AND (o.parameters -> 'execute_after_ms')::bigint > 0
        THEN api_time(to_timestamp((o.parameters -> 'execute_after_ms')::bigint / 1000.0)) END",
    ),
    ("error", "o.error ->> 'message'"),
]);

pub(in crate::schema) const API_TASKS_GRAPHS: Fields = Fields::Pairs(&[
    ("id", "g.id"),
    ("name", "g.name"),
    ("execution_id", "g.execution_id"),
    ("created_at", "api_time(g.created_at)"),
    ("tenant_name", "e.tenant_name"),
]);

pub(in crate::schema) const API_WEBHOOKS: Fields = Fields::Pairs(&[
    ("name", "w.name"),
    ("tenant_name", "w.tenant_name"),
    ("created_by", "u.username"),
    ("created_at", "api_time(w.created_at)"),
    ("host", "w.host"),
    ("format", "w.format"),
    ("events", "w.events"),
    ("workflows", "w.workflows"),
    ("labels", "w.labels"),
    ("console_url", "w.console_url"),
    ("secret", "NULL"),
    (
        "pending",
        "(SELECT count(*) FROM health.webhook_deliveries WHERE webhook_row_id = w.row_id AND state = 'pending')",
    ),
    (
        "recent_deliveries",
        "ARRAY(SELECT api_webhook_delivery(d) FROM health.webhook_deliveries d
        WHERE position IN (SELECT webhook_log(w.row_id, 10)) ORDER BY position DESC)",
    ),
]);
