//! Follows the parent labels of deployments to any depth, and rejects cycles. The SQL functions `deployments_above` and
//! `deployments_below` cannot do this, because they stop after 50 levels.

use std::collections::{BTreeMap, HashMap};

use conclave_model::{DeploymentId, Label, TenantName};
use serde_json::Value;
use tokio_postgres::types::Json;

use crate::connection::Transaction;
use crate::{Store, StoreError};

const PARENT_LABEL: &str = "csys-obj-parent";
/// Selects one of the deployments `$3` that is an ancestor of a deployment with the labels `$2`. `UNION` ends the query
/// even if a cycle already exists.
const OWN_ANCESTOR: &str = "WITH RECURSIVE ancestors (id) AS (
        SELECT l ->> 'value' FROM jsonb_array_elements($2::jsonb) l WHERE l ->> 'key' = 'csys-obj-parent'
        UNION
        SELECT l ->> 'value' FROM ancestors a JOIN deployments d ON d.tenant_name = $1 AND d.id = a.id
            CROSS JOIN jsonb_array_elements(d.labels) l WHERE l ->> 'key' = 'csys-obj-parent')
    SELECT id FROM ancestors WHERE id = ANY($3) ORDER BY id LIMIT 1";

impl Store {
    /// Returns all descendants of a deployment, with children before their parents.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] if their labels form a cycle, in which an ancestor would count as a descendant.
    pub async fn deployment_descendants(
        &self,
        tenant: &TenantName,
        id: &DeploymentId,
    ) -> Result<Vec<DeploymentId>, StoreError> {
        // `UNION` ends this query even if a cycle exists.
        let sql = "WITH RECURSIVE edges (parent, child) AS (
                SELECT NULL::text, $2::text
                UNION
                SELECT e.child, c.id FROM edges e
                    JOIN deployment_parents c ON c.tenant_name = $1 AND c.parents ? e.child)
            SELECT parent, child FROM edges WHERE parent <> child";
        let rows = self.client().await?.read(sql, &[&tenant, &id]).await?;
        let edges: Vec<(&str, &str)> = rows.iter().map(|row| (row.get("parent"), row.get("child"))).collect();
        let descendants = sort_deepest_first(id.as_str(), &edges)?;
        Ok(descendants.into_iter().map(DeploymentId::from).collect())
    }

    /// Checks labels that a deployment will get later.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] if they would make it its own ancestor.
    pub async fn deployment_parents_check(
        &self,
        tenant: &TenantName,
        id: &DeploymentId,
        labels: &[Label],
    ) -> Result<(), StoreError> {
        let client = self.client().await?;
        let cycle = client
            .read_opt(OWN_ANCESTOR, &[&tenant, &Json(labels), &vec![id.as_str()]])
            .await?;
        cycle.map_or(Ok(()), |row| Err(new_cycle(row.get(0))))
    }
}

/// Sorts the descendants of `root` by their longest distance from it, and then by ID. An edge is a parent and a child.
fn sort_deepest_first<'a>(root: &'a str, edges: &[(&'a str, &'a str)]) -> Result<Vec<&'a str>, StoreError> {
    let mut children: HashMap<&str, Vec<&str>> = HashMap::new();
    let mut unvisited_parents: BTreeMap<&str, usize> = BTreeMap::new();
    for &(parent, child) in edges {
        children.entry(parent).or_default().push(child);
        *unvisited_parents.entry(child).or_default() += 1;
    }
    if unvisited_parents.contains_key(root) {
        return Err(existing_cycle(root));
    }
    let mut levels = Vec::new();
    let mut level = vec![root];
    while !level.is_empty() {
        let mut next_level = Vec::new();
        for &child in level.iter().filter_map(|parent| children.get(parent)).flatten() {
            let count = unvisited_parents.entry(child).or_default();
            *count -= 1;
            if *count == 0 {
                unvisited_parents.remove(child);
                next_level.push(child);
            }
        }
        next_level.sort_unstable();
        levels.push(next_level.clone());
        level = next_level;
    }
    match unvisited_parents.keys().next() {
        Some(unreached) => Err(existing_cycle(unreached)),
        None => Ok(levels.into_iter().rev().flatten().collect()),
    }
}

fn existing_cycle(deployment: &str) -> StoreError {
    StoreError::Conflict(format!(
        "the {PARENT_LABEL} labels of deployment {deployment} or its ancestors form a cycle; remove one of them"
    ))
}

pub(crate) fn parent_labels(labels: &Value) -> impl Iterator<Item = &Value> {
    let labels = labels.as_array().into_iter().flatten();
    labels.filter(|label| label["key"] == PARENT_LABEL)
}

/// Serializes the changes of parents in a tenant until the end of the transaction. Two changes of different deployments
/// could otherwise each add a half of a cycle. The caller locks its deployments first, to avoid a deadlock.
async fn lock_parents(transaction: &Transaction<'_>, tenant: &TenantName) -> Result<(), StoreError> {
    let sql = "SELECT pg_advisory_xact_lock(hashtextextended('deployment parents ' || $1, 0))";
    transaction.write(sql, &[&tenant]).await.map(drop)
}

/// Rejects labels that make one of `deployments` its own ancestor. The caller has locked or changed their rows.
pub(crate) async fn reject_parent_cycle(
    transaction: &Transaction<'_>,
    tenant: &TenantName,
    labels: &Value,
    deployments: &[String],
) -> Result<(), StoreError> {
    if parent_labels(labels).next().is_none() {
        return Ok(());
    }
    lock_parents(transaction, tenant).await?;
    let cycle = transaction
        .read_opt(OWN_ANCESTOR, &[&tenant, &labels, &deployments])
        .await?;
    cycle.map_or(Ok(()), |row| Err(new_cycle(row.get(0))))
}

/// Like [`reject_parent_cycle`], for a new deployment. One without children needs no lock, so a tenant's components
/// are created concurrently.
pub(crate) async fn reject_parent_cycle_of_new(
    transaction: &Transaction<'_>,
    tenant: &TenantName,
    labels: &Value,
    id: &DeploymentId,
) -> Result<(), StoreError> {
    if parent_labels(labels).next().is_none() {
        return Ok(());
    }
    let is_own_parent = parent_labels(labels).any(|label| label["value"] == id.as_str());
    let child = "SELECT FROM deployment_parents WHERE tenant_name = $1 AND parents ? $2 LIMIT 1";
    if is_own_parent || transaction.read_opt(child, &[&tenant, &id]).await?.is_some() {
        reject_parent_cycle(transaction, tenant, labels, &[id.to_string()]).await?;
    }
    Ok(())
}

/// Removes the parent labels that a rollback has brought back, if those parents have become descendants meanwhile.
pub(crate) async fn remove_cyclic_parents(transaction: &Transaction<'_>, deployment: i64) -> Result<(), StoreError> {
    let find = "SELECT tenant_name, id, labels FROM deployments WHERE row_id = $1";
    let row = transaction.read_one(find, &[&deployment]).await?;
    let tenant: TenantName = row.get("tenant_name");
    let ids: Vec<String> = vec![row.get("id")];
    let labels: Value = row.get("labels");
    let parents: Vec<&Value> = parent_labels(&labels).collect();
    for label in parents {
        lock_parents(transaction, &tenant).await?;
        let cycle = transaction
            .read_opt(OWN_ANCESTOR, &[&tenant, &Json([label]), &ids])
            .await?;
        if cycle.is_some() {
            let remove = "UPDATE deployments SET labels = jsonb_path_query_array(labels,
                '$[*] ? (@.key != $key || @.value != $value)', $2) WHERE row_id = $1";
            transaction.write(remove, &[&deployment, label]).await?;
        }
    }
    Ok(())
}

fn new_cycle(deployment: &str) -> StoreError {
    StoreError::Conflict(format!(
        "the label {PARENT_LABEL} results in cyclic deployment-labels dependencies: {deployment} would be its own \
         ancestor"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_child_precedes_all_of_its_parents() {
        let edges = [("root", "a"), ("root", "c"), ("root", "b"), ("c", "a"), ("a", "z")];
        assert_eq!(sort_deepest_first("root", &edges).unwrap(), ["z", "a", "b", "c"]);
        assert_eq!(sort_deepest_first("root", &[]).unwrap(), [""; 0]);
    }

    #[test]
    fn a_cycle_through_or_below_the_root_is_an_error() {
        for closed_at in ["root", "a"] {
            let edges = [("root", "a"), ("a", "b"), ("b", closed_at)];
            let error = sort_deepest_first("root", &edges).unwrap_err().to_string();
            assert!(error.contains(&format!("deployment {closed_at} or")), "{error}");
        }
    }
}
