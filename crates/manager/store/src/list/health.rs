//! Reads what the health of deployments is derived from.

use conclave_model::{DeploymentSummary, VisibilityLevel};
use tokio_postgres::Row;

use super::{ListQuery, Resource, classify_query_error, conditions};
use crate::connection::decode;
use crate::{HealthRecord, JsonText, Store, StoreError, TenantScope, Visibility};

/// Built-in workflows that leave the states of instances unchanged.
pub(crate) const CHECKS: &str =
    "'check_status', 'check_drift', 'execute_operation', 'validate_agents', 'create_deployment_environment'";
/// The trigger `service_states` maintains this property.
const SERVICE_STATE: &str = "system_properties ->> 'service_state'";

/// The state of a deployment that its assessment needs. A trigger must mark the deployment when any of it changes.
#[derive(Debug)]
pub struct HealthFacts {
    pub row_id: i64,
    pub summary: DeploymentSummary,
    pub visibility: VisibilityLevel,
    /// The row IDs of the components that exist.
    pub components: Vec<i64>,
    /// The health that the leader has last recorded.
    pub record: Option<HealthRecord>,
}

fn decode_facts(row: &Row) -> Result<HealthFacts, StoreError> {
    let record: Option<JsonText> = row.get("record");
    Ok(HealthFacts {
        row_id: row.get("row_id"),
        summary: decode(row)?,
        visibility: Visibility::from_stored(row.get("visibility")).level(),
        components: row.get("components"),
        record: record.map(|record| record.decode()).transpose()?,
    })
}

impl Store {
    /// Returns the facts of those of the deployments that exist in the scope.
    pub async fn health_facts(&self, scope: &TenantScope, row_ids: &[i64]) -> Result<Vec<HealthFacts>, StoreError> {
        let mut conditions = conditions(Resource::DEPLOYMENTS, &ListQuery::all(scope.clone()))?;
        let row_ids = conditions.bind(row_ids.to_vec());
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
        // An execution without operations, such as one with a wrong parameter, has changed nothing. An update does
        // not complete an install, so the failed install stays the change to resume.
        let last_change = newest(&format!(
            "e.ended_at IS NOT NULL AND e.total_operations > 0 AND e.workflow_id NOT IN ({CHECKS})
            AND (e.workflow_id <> 'update' OR e.status <> 'terminated' OR NOT EXISTS (
                SELECT FROM node_instances WHERE deployment_row_id = d.row_id AND state <> 'started'))"
        ));
        let sql = format!(
            "SELECT json_build_object('id', d.id, 'tenant_name', d.tenant_name, 'display_name', d.display_name,
                'blueprint_id', (SELECT id FROM blueprints WHERE row_id = d.blueprint_row_id),
                'site_name', d.site_name, 'labels', d.labels,
                'created_at', api_time(d.created_at),
                'instances', (SELECT json_build_object('total', count(*),
                        'started', count(*) FILTER (WHERE state = 'started'),
                        'absent', count(*) FILTER (WHERE state IN ('uninitialized', 'deleted')),
                        'stopped', count(*) FILTER (WHERE state = 'started' AND {SERVICE_STATE} = 'stopped'),
                        'interrupted', count(*) FILTER (WHERE state = 'started' AND {SERVICE_STATE} = 'failed'),
                        'unavailable', count(*) FILTER (WHERE state = 'started' AND {SERVICE_STATE} IS NULL
                            AND has_failed_status_check(system_properties)),
                        'drifted', count(*) FILTER (WHERE state = 'started'
                            AND has_configuration_drift(system_properties)),
                        'unknown', count(*) FILTER (WHERE state = 'started' AND has_unknown_check(system_properties)),
                        'not_rolled_back', count(*) FILTER (WHERE state NOT IN ('uninitialized', 'deleted')
                            AND system_properties @> '{{\"pending_rollback\": true}}'))
                    FROM node_instances WHERE deployment_row_id = d.row_id),
                'components', component.ids,
                'nonresponsive_hosts',
                    ARRAY(SELECT h.id FROM nonresponsive_hosts h WHERE h.deployment_row_id = d.row_id ORDER BY 1),
                'policy_hold', (SELECT min(format('policy %s is held: %s', r.policy, r.record ->> 'reason'))
                    FROM health.heal_records r WHERE r.deployment_row_id = d.row_id AND r.record ->> 'state' = 'held'),
                'execution', (SELECT object FROM api_executions WHERE id_uuid = coalesce({running}, {queued}, {ended})),
                'last_change', (SELECT object FROM api_executions WHERE id_uuid = {last_change})),
                d.row_id, d.visibility,
                ARRAY(SELECT c.row_id FROM unnest(component.ids) wanted (id), LATERAL (SELECT row_id FROM deployments
                    WHERE tenant_name = d.tenant_name AND id = wanted.id OFFSET 0) c ORDER BY wanted.id) AS components,
                (SELECT to_json(r) FROM health.deployments r WHERE r.tenant_name = d.tenant_name AND r.id = d.id)
                    AS record
            FROM unnest(${row_ids}::bigint[]) wanted (row_id),
                LATERAL (SELECT * FROM deployments WHERE row_id = wanted.row_id OFFSET 0) d,
                LATERAL (SELECT d.tenant_name, d.visibility,
                    (SELECT username FROM users WHERE id = d.created_by) AS created_by) api_deployments,
                LATERAL (SELECT ARRAY(SELECT DISTINCT target_id FROM inter_deployment_dependencies
                    WHERE source_row_id = d.row_id AND dependency_creator LIKE 'component.%'
                        AND target_id IS NOT NULL AND external_target IS NULL) AS ids OFFSET 0) component{}",
            conditions.where_clause()
        );
        let rows = self
            .client()
            .await?
            .query(&sql, &conditions.parameters())
            .await
            .map_err(classify_query_error)?;
        conclave_runtime::compute(move || rows.iter().map(decode_facts).collect())
            .await
            .map_err(|error| StoreError::Unavailable(error.to_string()))?
    }
}
