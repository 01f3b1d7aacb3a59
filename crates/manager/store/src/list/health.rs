//! Reads what the health of deployments is derived from.

use conclave_model::DeploymentSummary;

use super::{ListQuery, Resource, classify_query_error, conditions};
use crate::{JsonText, Store, StoreError};

/// Built-in workflows that leave the states of instances unchanged.
const CHECKS: &str =
    "'check_status', 'check_drift', 'execute_operation', 'validate_agents', 'create_deployment_environment'";
/// The trigger `service_states` maintains this property.
const SERVICE_STATE: &str = "system_properties ->> 'service_state'";

impl Store {
    /// Returns a [`DeploymentSummary`] of every deployment that matches the query's conditions.
    ///
    /// # Errors
    /// [`StoreError::BadQuery`] if the query uses an unsupported field.
    pub async fn deployment_summaries(&self, query: &ListQuery) -> Result<Vec<DeploymentSummary>, StoreError> {
        let conditions = conditions(Resource::DEPLOYMENTS, query)?;
        let newest = |condition: &str| {
            format!(
                "(SELECT e.id FROM executions e
                    WHERE e.deployment_row_id = d.row_id AND NOT e.is_dry_run AND {condition}
                    ORDER BY e.created_at DESC LIMIT 1)"
            )
        };
        let running = newest(concat!("e.status NOT IN ", inactive!()));
        let queued = newest("e.status = 'queued'");
        let ended = newest("e.ended_at IS NOT NULL");
        // An execution without operations, such as one with a wrong parameter, has changed nothing.
        let last_change = newest(&format!(
            "e.ended_at IS NOT NULL AND e.total_operations > 0 AND e.workflow_id NOT IN ({CHECKS})"
        ));
        let sql = format!(
            "SELECT json_build_object('id', d.id, 'tenant_name', d.tenant_name, 'display_name', d.display_name,
                'blueprint_id', chosen.blueprint_id, 'site_name', d.site_name, 'labels', d.labels,
                'created_at', api_time(d.created_at),
                'instances', (SELECT json_build_object('total', count(*),
                        'started', count(*) FILTER (WHERE state = 'started'),
                        'absent', count(*) FILTER (WHERE state IN ('uninitialized', 'deleted')),
                        'stopped', count(*) FILTER (WHERE state = 'started' AND {SERVICE_STATE} = 'stopped'),
                        'interrupted', count(*) FILTER (WHERE state = 'started' AND {SERVICE_STATE} = 'failed'),
                        'unavailable', count(*) FILTER (WHERE state = 'started' AND {SERVICE_STATE} IS NULL
                            AND is_unavailable(system_properties)),
                        'drifted', count(*) FILTER (WHERE state = 'started' AND has_drifted(system_properties)))
                    FROM node_instances WHERE deployment_row_id = d.row_id),
                'components', ARRAY(SELECT DISTINCT target_id FROM inter_deployment_dependencies
                    WHERE source_row_id = d.row_id AND dependency_creator LIKE 'component.%'
                        AND target_id IS NOT NULL AND external_target IS NULL),
                'nonresponsive_hosts',
                    ARRAY(SELECT h.id FROM nonresponsive_hosts h WHERE h.deployment_row_id = d.row_id ORDER BY 1),
                'policy_hold', (SELECT min(format('policy %s is held: %s', r.policy, r.record ->> 'reason'))
                    FROM health.heal_records r WHERE r.deployment_row_id = d.row_id AND r.record ->> 'state' = 'held'),
                'execution', (SELECT object FROM api_executions WHERE id_uuid = coalesce({running}, {queued}, {ended})),
                'last_change', (SELECT object FROM api_executions WHERE id_uuid = {last_change}))
            FROM (SELECT tenant_name, id, blueprint_id FROM api_deployments{}) chosen
            JOIN deployments d USING (tenant_name, id)",
            conditions.where_clause()
        );
        let rows = self
            .client()
            .await?
            .query(&sql, &conditions.parameters())
            .await
            .map_err(classify_query_error)?;
        let decode = move || rows.iter().map(|row| row.get::<_, JsonText>(0).decode()).collect();
        conclave_runtime::compute(decode)
            .await
            .map_err(|error| StoreError::Unavailable(error.to_string()))?
    }
}
