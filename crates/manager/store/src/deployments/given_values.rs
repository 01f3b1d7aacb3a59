//! The inputs, the name and the labels that users have given to a deployment. An update derives everything else again.

use conclave_model::{DeploymentId, Label, TenantName};
use serde_json::{Value, json};
use tokio_postgres::types::Json;

use crate::connection::Transaction;
use crate::{DeploymentChange, Store, StoreError, WritableResource};

/// SQL for the digest of the blueprint and the resolved inputs of the deployment `d`.
const INPUTS_DIGEST: &str = "sha256(convert_to(jsonb_build_array(d.blueprint_row_id, d.inputs)::text, 'UTF8'))";

/// What users have given to a deployment.
#[derive(Debug, Clone, PartialEq)]
pub struct GivenValues {
    /// The inputs by name, before their conversion, completion and evaluation.
    pub inputs: Value,
    pub display_name: Option<String>,
    /// Labels as they were stored. A label that was deleted and added again has another creation time.
    pub labels: Vec<Label>,
}

impl Default for GivenValues {
    fn default() -> Self {
        Self {
            inputs: json!({}),
            display_name: None,
            labels: Vec::new(),
        }
    }
}

/// The stored record of a deployment's given values. It lacks whatever users did on another release.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct GivenRecord {
    pub values: GivenValues,
    /// Whether the deployment's present inputs were resolved from those in `values`.
    pub has_current_inputs: bool,
}

impl Store {
    /// Returns a deployment's given values, which are empty if none are stored.
    pub async fn given_record_get(&self, tenant: &TenantName, id: &DeploymentId) -> Result<GivenRecord, StoreError> {
        let sql = format!(
            "SELECT g.inputs, g.display_name, g.labels, (g.inputs_digest = {INPUTS_DIGEST}) IS TRUE AS is_current
            FROM deployments d JOIN given_values g ON g.deployment_row_id = d.row_id
            WHERE d.tenant_name = $1 AND d.id = $2"
        );
        let Some(row) = self.client().await?.read_opt(&sql, &[&tenant, &id]).await? else {
            return Ok(GivenRecord::default());
        };
        let Json(labels) = row.get("labels");
        Ok(GivenRecord {
            values: GivenValues {
                inputs: row.get("inputs"),
                display_name: row.get("display_name"),
                labels,
            },
            has_current_inputs: row.get("is_current"),
        })
    }
}

/// Stores the given values of a new deployment.
pub(super) async fn insert_given_values(
    transaction: &Transaction<'_>,
    deployment: i64,
    given: &GivenValues,
) -> Result<(), StoreError> {
    let sql = format!(
        "INSERT INTO given_values (deployment_row_id, inputs, inputs_digest, display_name, labels)
        SELECT d.row_id, $2, {INPUTS_DIGEST}, $3, $4 FROM deployments d WHERE d.row_id = $1"
    );
    let labels = Json(&given.labels);
    transaction
        .write(&sql, &[&deployment, &given.inputs, &given.display_name, &labels])
        .await
        .map(drop)
}

/// Records the given inputs from which the deployment's present inputs were resolved.
pub(super) async fn record_inputs(
    transaction: &Transaction<'_>,
    deployment: i64,
    inputs: &Value,
) -> Result<(), StoreError> {
    let sql = format!(
        "INSERT INTO given_values (deployment_row_id, inputs, inputs_digest)
        SELECT d.row_id, $2, {INPUTS_DIGEST} FROM deployments d WHERE d.row_id = $1
        ON CONFLICT (deployment_row_id) DO UPDATE SET inputs = EXCLUDED.inputs, inputs_digest = EXCLUDED.inputs_digest"
    );
    transaction.write(&sql, &[&deployment, inputs]).await.map(drop)
}

/// Adds labels that the deployment already has to its given ones.
pub(super) async fn record_labels(
    transaction: &Transaction<'_>,
    deployment: i64,
    labels: &[Label],
) -> Result<(), StoreError> {
    let sql = "INSERT INTO given_values AS g (deployment_row_id, labels) VALUES ($1, $2)
        ON CONFLICT (deployment_row_id) DO UPDATE SET labels = (
            SELECT jsonb_agg(DISTINCT label) FROM jsonb_array_elements(g.labels || EXCLUDED.labels) label)";
    if !labels.is_empty() {
        transaction.write(sql, &[&deployment, &Json(labels)]).await?;
    }
    Ok(())
}

/// Records the name and the labels that a user's change is about to set. Clients send back what they have read, so an
/// unchanged name or label does not count.
pub(super) async fn record_change(
    transaction: &Transaction<'_>,
    target: &WritableResource<DeploymentId>,
    change: &DeploymentChange,
) -> Result<(), StoreError> {
    let sql = "INSERT INTO given_values AS g (deployment_row_id, display_name, labels)
        SELECT d.row_id, nullif($3, d.display_name), (SELECT coalesce(jsonb_agg(label), '[]')
            FROM jsonb_array_elements($4::jsonb) label WHERE NOT d.labels @> jsonb_build_array(label))
        FROM deployments d WHERE d.tenant_name = $1 AND d.id = $2 FOR NO KEY UPDATE OF d
        ON CONFLICT (deployment_row_id) DO UPDATE SET display_name = coalesce(EXCLUDED.display_name, g.display_name),
            labels = EXCLUDED.labels || (SELECT coalesce(jsonb_agg(label), '[]')
                FROM jsonb_array_elements(g.labels) label WHERE $4 IS NULL OR $4 @> jsonb_build_array(label))";
    let labels = change.labels.as_ref().map(Json);
    transaction
        .write(sql, &[&target.tenant(), &target.id(), &change.display_name, &labels])
        .await
        .map(drop)
}
