//! Which deployment uses which, and what that forbids.

use serde_json::Value;
use uuid::Uuid;

use crate::connection::Transaction;
use crate::{Store, StoreError};

/// That a deployment uses another one.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NewDependency {
    /// What makes it so: the place of a function in the plan, or `component.<node>`.
    pub creator: String,
    /// The deployment that is used, when it is known.
    pub target: Option<String>,
    /// The function that will name it, with its context.
    pub target_function: Option<Value>,
    /// Where the using deployment is, when it is on another manager.
    pub external_source: Option<Value>,
    /// Where the used one is, likewise.
    pub external_target: Option<Value>,
}

/// Workflows that take a deployment away from those that use it.
const TAKING_AWAY: [&str; 5] = ["stop", "uninstall", "update", "csys_new_deployment_update", "heal"];
/// Users that a refusal names.
const SHOWN: i64 = 3;

impl Store {
    /// Stores dependencies of a deployment, or of one on another manager; with `replace` in place of those that it has.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] for the source, [`StoreError::Conflict`] when deployments would use each other in a circle.
    pub async fn dependencies_create(
        &self,
        tenant: &str,
        creator: i32,
        source: Option<&str>,
        new: &[NewDependency],
        replace: bool,
    ) -> Result<Vec<Uuid>, StoreError> {
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        let mut source_row: Option<i64> = None;
        if let Some(source) = source {
            let find = "SELECT row_id FROM deployments WHERE tenant_name = $1 AND id = $2 FOR UPDATE";
            let row = transaction.query_opt(find, &[&tenant, &source]).await;
            let missing = || StoreError::NotFound(format!("Given source deployment with ID `{source}`"));
            source_row = Some(row.map_err(StoreError::reading)?.ok_or_else(missing)?.get(0));
            if replace {
                let delete = "DELETE FROM inter_deployment_dependencies WHERE source_row_id = $1";
                transaction
                    .execute(delete, &[&source_row])
                    .await
                    .map_err(StoreError::writing)?;
            }
            refuse_circle(&transaction, tenant, source, new).await?;
        }
        let ids = insert_dependencies(&transaction, tenant, creator, source_row, new).await?;
        transaction.commit().await.map_err(StoreError::writing)?;
        Ok(ids)
    }

    /// Notes that a deployment has used another one, unless that is known.
    ///
    /// # Errors
    /// When the database cannot be written.
    pub async fn dependency_note(&self, source_row: i64, creator: &str, target: &str) -> Result<(), StoreError> {
        let client = self.client().await?;
        let sql = "INSERT INTO inter_deployment_dependencies (tenant_name, created_by, dependency_creator, source_row_id, target_id)
            SELECT tenant_name, created_by, $2, row_id, $3 FROM deployments WHERE row_id = $1 AND NOT EXISTS (
                SELECT FROM inter_deployment_dependencies WHERE source_row_id = $1 AND target_id = $3)";
        let done = client.execute(sql, &[&source_row, &creator, &target]).await;
        done.map(drop).map_err(StoreError::writing)
    }

    /// The deployments that use this one or have it as their environment: their ids, and their names for people.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn deployment_consumers(&self, deployment_row: i64) -> Result<Vec<(String, String)>, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT s.id, s.display_name FROM deployments t
                JOIN inter_deployment_dependencies i ON i.target_id = t.id AND (i.tenant_name = t.tenant_name OR t.visibility = 'global')
                JOIN deployments s ON s.row_id = i.source_row_id
            WHERE t.row_id = $1 AND s.row_id <> $1
            UNION SELECT s.id, s.display_name FROM deployments t JOIN deployments s ON s.tenant_name = t.tenant_name
                AND s.labels @> jsonb_build_array(jsonb_build_object('key', 'csys-obj-parent', 'value', t.id))
            WHERE t.row_id = $1 AND s.row_id <> $1 ORDER BY 1";
        let rows = client
            .query(sql, &[&deployment_row])
            .await
            .map_err(StoreError::reading)?;
        Ok(rows.into_iter().map(|row| (row.get(0), row.get(1))).collect())
    }

    /// Deletes the dependencies of a source that this creator has made, on the given target if there is one.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] when there are none.
    pub async fn dependency_delete(
        &self,
        tenant: &str,
        creator: &str,
        source: Option<&str>,
        target: Option<&str>,
    ) -> Result<(), StoreError> {
        let client = self.client().await?;
        let sql = "DELETE FROM inter_deployment_dependencies i WHERE tenant_name = $1 AND dependency_creator = $2
            AND ($4::text IS NULL OR target_id = $4) AND source_row_id IS NOT DISTINCT FROM (
                SELECT row_id FROM deployments WHERE tenant_name = $1 AND id = $3)";
        let deleted = client.execute(sql, &[&tenant, &creator, &source, &target]).await;
        if deleted.map_err(StoreError::writing)? == 0 {
            return Err(StoreError::NotFound(format!("Requested dependency of `{creator}`")));
        }
        Ok(())
    }
}

/// What is used must not lead back to who uses it.
async fn refuse_circle(
    transaction: &Transaction<'_>,
    tenant: &str,
    source: &str,
    new: &[NewDependency],
) -> Result<(), StoreError> {
    let targets: Vec<&str> = new
        .iter()
        .filter_map(|dependency| dependency.target.as_deref())
        .collect();
    let sql = "WITH RECURSIVE used (origin, id) AS (
            SELECT t, t FROM unnest($2::text[]) t
            UNION SELECT u.origin, i.target_id FROM used u JOIN deployments d ON d.tenant_name = $1 AND d.id = u.id
                JOIN inter_deployment_dependencies i ON i.source_row_id = d.row_id WHERE i.target_id IS NOT NULL)
        SELECT origin FROM used WHERE id = $3 LIMIT 1";
    let found = transaction.query_opt(sql, &[&tenant, &targets, &source]).await;
    match found.map_err(StoreError::reading)? {
        None => Ok(()),
        Some(row) => {
            let target: String = row.get(0);
            let text = format!("cyclic dependency between deployments {source} and {target}");
            Err(StoreError::Conflict(text))
        }
    }
}

pub(crate) async fn insert_dependencies(
    transaction: &Transaction<'_>,
    tenant: &str,
    creator: i32,
    source_row: Option<i64>,
    new: &[NewDependency],
) -> Result<Vec<Uuid>, StoreError> {
    let texts = |field: fn(&NewDependency) -> Option<&str>| -> Vec<Option<&str>> { new.iter().map(field).collect() };
    let values =
        |field: fn(&NewDependency) -> &Option<Value>| -> Vec<&Option<Value>> { new.iter().map(field).collect() };
    let sql = "INSERT INTO inter_deployment_dependencies (tenant_name, created_by, source_row_id, dependency_creator, target_id,
            target_deployment_func, external_source, external_target)
        SELECT $1, $2, $3, r.* FROM unnest($4::text[], $5::text[], $6::jsonb[], $7::jsonb[], $8::jsonb[]) AS r RETURNING id";
    let rows = transaction
        .query(
            sql,
            &[
                &tenant,
                &creator,
                &source_row,
                &texts(|new| Some(&new.creator)),
                &texts(|new| new.target.as_deref()),
                &values(|new| &new.target_function),
                &values(|new| &new.external_source),
                &values(|new| &new.external_target),
            ],
        )
        .await
        .map_err(StoreError::writing)?;
    Ok(rows.into_iter().map(|row| row.get(0)).collect())
}

/// Refuses what would take a deployment away from those that use it: its deletion, or a workflow that stops it. Whoever is being
/// stopped himself is no obstacle, nor for an uninstall one that reads capabilities and is not installed, nor children that go as well.
pub(crate) async fn refuse_while_used(
    transaction: &Transaction<'_>,
    (deployment_row, deployment): (i64, &str),
    workflow: Option<&str>,
    with_children: bool,
) -> Result<(), StoreError> {
    if workflow.is_some_and(|workflow| !TAKING_AWAY.contains(&workflow)) {
        return Ok(());
    }
    let children = "SELECT t.id, c.id FROM deployments t JOIN deployments c ON c.tenant_name = t.tenant_name AND c.row_id <> t.row_id
            AND c.labels @> jsonb_build_array(jsonb_build_object('key', 'csys-obj-parent', 'value', t.id))
        WHERE t.row_id = $1 AND NOT $3 ORDER BY c.created_at LIMIT $2";
    let children = transaction
        .query(children, &[&deployment_row, &SHOWN, &with_children])
        .await;
    let mut users: Vec<String> = children
        .map_err(StoreError::reading)?
        .iter()
        .map(|row| {
            let (parent, child): (String, String) = (row.get(0), row.get(1));
            format!("Deployment `{parent}` is the parent of deployment {child}")
        })
        .collect();
    let using = "SELECT i.dependency_creator, coalesce(s.id, 'EXTERNAL:' || i.external_source::text)
        FROM deployments t JOIN inter_deployment_dependencies i ON i.target_id = t.id
            AND (i.tenant_name = t.tenant_name OR t.visibility = 'global')
        LEFT JOIN deployments s ON s.row_id = i.source_row_id
        WHERE t.row_id = $1 AND i.source_row_id IS DISTINCT FROM t.row_id
            AND NOT EXISTS (SELECT FROM executions e WHERE e.deployment_row_id = i.source_row_id
                AND e.status IN ('started', 'pending', 'queued') AND e.workflow_id = ANY($2))
            AND NOT ($3 AND i.dependency_creator LIKE '%.get_capability' AND s.row_id IS NOT NULL AND NOT EXISTS (
                SELECT FROM node_instances n WHERE n.deployment_row_id = s.row_id AND n.state NOT IN ('uninitialized', 'deleted')))
        GROUP BY 1, 2 ORDER BY min(i.created_at), 1, 2 LIMIT $4";
    let is_uninstall = workflow == Some("uninstall");
    let parameters: [&(dyn tokio_postgres::types::ToSql + Sync); 4] =
        [&deployment_row, &TAKING_AWAY.as_slice(), &is_uninstall, &SHOWN];
    let using = transaction
        .query(using, &parameters)
        .await
        .map_err(StoreError::reading)?;
    users.extend(using.iter().map(|row| described(row.get(0), row.get(1))));
    if users.is_empty() {
        return Ok(());
    }
    let numbered = users
        .iter()
        .enumerate()
        .map(|(index, user)| format!("[{}] {user}", index + 1));
    let numbered = numbered.collect::<Vec<_>>().join("\n");
    Err(StoreError::InUse(match workflow {
        Some(workflow) => format!(
            "Can't execute workflow `{workflow}` on deployment {deployment} - existing installations depend on it:\n{numbered}"
        ),
        None => format!(
            "Can't delete deployment {deployment} - the following existing installations depend on it:\n{numbered}"
        ),
    }))
}

/// Who uses the deployment, and where.
fn described(creator: &str, source: &str) -> String {
    let mut parts = creator.split('.');
    let (kind, node) = (
        parts.next().unwrap_or_default(),
        parts.next().unwrap_or("<unknown node>"),
    );
    let uses = match kind {
        "component" => "contains",
        "sharedresource" => "uses a shared resource from",
        _ => "uses capabilities of",
    };
    format!("Deployment `{source}` {uses} the current deployment in its node `{node}`")
}
