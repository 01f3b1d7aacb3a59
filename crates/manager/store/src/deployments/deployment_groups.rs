//! Deployment groups.

use std::collections::BTreeSet;

use conclave_model::{DeploymentGroupId, DeploymentId, Label};
use serde_json::Value;
use uuid::Uuid;

use crate::connection::Transaction;
use crate::deployments::ancestry::reject_parent_cycle;
use crate::deployments::insert_deployment;
use crate::references::lock_new_parents;
use crate::users::access::{reserve_id, row_visible_condition};
use crate::{NewDeployment, Resource, Store, StoreError, TenantUser, Visibility, WritableResource, WritableTenant};

/// Selects the members of the group `$1` as `d`.
const MEMBERS: &str = "SELECT d.row_id, d.id FROM deployment_group_members m
    JOIN deployments d ON d.row_id = m.deployment_row_id WHERE m.group_row_id = $1";

/// A set of deployments, specified by ID or as the members of other groups.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GroupMembers {
    /// Deployment IDs.
    pub deployments: Vec<String>,
    /// IDs of the groups whose members are included.
    pub of_groups: Vec<DeploymentGroupId>,
}

/// Changes to a deployment group. Fields that are `None` are left unchanged.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct GroupChange {
    pub visibility: Option<Visibility>,
    pub description: Option<String>,
    /// Default blueprint for deployments that are created in the group.
    pub blueprint: Option<String>,
    /// Default inputs for deployments that are created in the group.
    pub default_inputs: Option<Value>,
    /// Labels in API format. The group's deployments get these labels and lose those that were removed from the group.
    pub labels: Option<Vec<Label>>,
    /// Replaces all current members.
    pub members: Option<GroupMembers>,
}

/// A member of a deployment group, with the capabilities that it declares.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupMember {
    /// Deployment ID.
    pub deployment: DeploymentId,
    /// Capability names.
    pub capabilities: Vec<String>,
    /// The order in which the members were added. Version 0.6 has not recorded it.
    pub position: Option<i64>,
}

impl Store {
    /// Creates or updates a deployment group. The visibility of an existing group only changes if `global` is
    /// requested, because clients send `tenant` with every update.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if a referenced blueprint, deployment or group is not visible; [`StoreError::Conflict`]
    /// if the ID is taken, or if a group label would make a deployment its own ancestor.
    pub async fn deployment_group_put(
        &self,
        by: &WritableTenant,
        id: &DeploymentGroupId,
        change: &GroupChange,
    ) -> Result<(), StoreError> {
        let reader = by.reader();
        let creator = by.user_id();
        let tenant = &reader.tenant;
        let user = &reader.user;
        let mut client = self.writer(by).await?;
        let transaction = client.transaction().await?;
        let visibility = change.visibility.unwrap_or_default();
        reserve_id(&transaction, Resource::DEPLOYMENT_GROUPS, tenant, id, visibility).await?;
        let find = format!(
            "SELECT {} FROM deployment_groups g WHERE g.tenant_name = $1 AND g.id = $2",
            row_visible_condition("g", "$1", "$3")
        );
        let existing = transaction.read_opt(&find, &[tenant, &id, user]).await?;
        if existing.is_some_and(|row| !row.get::<_, bool>(0)) {
            let message = format!("deployment group with id={id} already exists on tenant `{tenant}`");
            return Err(StoreError::Conflict(message));
        }
        let mut blueprint: Option<i64> = None;
        if let Some(blueprint_id) = &change.blueprint {
            let find = format!(
                "SELECT row_id FROM blueprints b WHERE id = $2 AND {} ORDER BY tenant_name <> $1 LIMIT 1
                FOR KEY SHARE",
                row_visible_condition("b", "$1", "$3")
            );
            let found = transaction.read_opt(&find, &[tenant, blueprint_id, user]).await?;
            blueprint = Some(
                found
                    .ok_or_else(|| StoreError::not_found("Blueprint", blueprint_id))?
                    .get(0),
            );
        }
        let put = "INSERT INTO deployment_groups AS g (tenant_name, id, created_by, visibility, description,
                blueprint_row_id, default_inputs)
            VALUES ($1, $2, $3, coalesce($4, 'tenant'), $5, $6, coalesce($7::jsonb, '{}'))
            ON CONFLICT (tenant_name, id)
                DO UPDATE SET visibility = CASE $4 WHEN 'global' THEN $4 ELSE g.visibility END,
                description = coalesce($5, g.description), blueprint_row_id = coalesce($6, g.blueprint_row_id),
                default_inputs = coalesce($7, g.default_inputs)
            RETURNING row_id, labels";
        let visibility = change.visibility.map(Visibility::as_str);
        let description = &change.description;
        let inputs = &change.default_inputs;
        let row = transaction
            .write_one(
                put,
                &[tenant, &id, &creator, &visibility, description, &blueprint, inputs],
            )
            .await?;
        let group: i64 = row.get(0);
        let before: Value = row.get(1);
        if let Some(labels) = &change.labels {
            relabel(&transaction, reader, group, &before, &serde_json::json!(labels)).await?;
        }
        if let Some(members) = &change.members {
            let all = "DELETE FROM deployment_group_members WHERE group_row_id = $1";
            transaction.write(all, &[&group]).await?;
            add_members(&transaction, reader, group, members).await?;
        }
        label_members(&transaction, reader, group, &[]).await?;
        transaction.commit().await
    }

    /// Adds deployments to a group and removes others.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the group, or a referenced deployment or group, does not exist or is not visible.
    pub async fn deployment_group_members_change(
        &self,
        target: &WritableResource<DeploymentGroupId>,
        added: &GroupMembers,
        removed: &GroupMembers,
    ) -> Result<(), StoreError> {
        let reader = target.reader();
        let mut client = self.writer(target).await?;
        let transaction = client.transaction().await?;
        let group = lock_group(&transaction, reader, target.id()).await?;
        add_members(&transaction, reader, group, added).await?;
        let removed = member_rows(&transaction, reader, removed).await?;
        let remove = "DELETE FROM deployment_group_members WHERE group_row_id = $1 AND deployment_row_id = ANY($2)";
        transaction.write(remove, &[&group, &removed]).await?;
        label_members(&transaction, reader, group, &[]).await?;
        transaction.commit().await
    }

    /// Atomically creates deployments and adds them to a group.
    /// Their `create_deployment_environment` executions join `execution_group`, which is created if necessary.
    ///
    /// # Errors
    /// Fails like [`Store::deployment_create`], and with [`StoreError::NotFound`] if the group does not exist.
    pub async fn deployment_group_extend(
        &self,
        target: &WritableResource<DeploymentGroupId>,
        new: &[NewDeployment],
        execution_group: Uuid,
    ) -> Result<(), StoreError> {
        let mut client = self.writer(target).await?;
        let transaction = client.transaction().await?;
        let group = lock_group(&transaction, target.reader(), target.id()).await?;
        let mut row_ids = Vec::with_capacity(new.len());
        for deployment in new {
            row_ids.push(insert_deployment(&transaction, deployment).await?);
        }
        insert_members(&transaction, group, &row_ids).await?;
        let count = "UPDATE deployment_groups SET creation_counter = creation_counter + cardinality($2::bigint[])
            WHERE row_id = $1";
        transaction.write(count, &[&group, &row_ids]).await?;
        if let Some(first) = new.first() {
            let sql = "WITH created AS (
                    INSERT INTO execution_groups (id, tenant_name, visibility, created_by, workflow_id,
                        deployment_group_row_id, concurrency)
                    SELECT $1, tenant_name, visibility, $3, 'create_deployment_environment', row_id, 1
                    FROM deployment_groups WHERE row_id = $2
                    ON CONFLICT DO NOTHING)
                UPDATE executions SET execution_group_id = $1 WHERE id = ANY ($4)";
            let executions: Vec<Uuid> = new.iter().map(|deployment| deployment.create_execution.0).collect();
            transaction
                .write(sql, &[&execution_group, &group, &first.creator, &executions])
                .await?;
        }
        transaction.commit().await
    }

    /// Deletes a group but not its deployments.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the group does not exist.
    pub async fn deployment_group_delete(
        &self,
        target: &WritableResource<DeploymentGroupId>,
    ) -> Result<(), StoreError> {
        let client = self.writer(target).await?;
        let sql = "DELETE FROM deployment_groups WHERE tenant_name = $1 AND id = $2";
        let deleted = client.write(sql, &[&target.tenant(), &target.id()]).await?;
        match deleted {
            0 => Err(target.not_found()),
            _ => Ok(()),
        }
    }

    /// Returns the members of a group that are visible to the user, sorted by ID.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the group does not exist or is not visible.
    pub async fn deployment_group_members(
        &self,
        reader: &TenantUser,
        id: &DeploymentGroupId,
    ) -> Result<Vec<GroupMember>, StoreError> {
        let client = self.client().await?;
        let find = format!(
            "SELECT row_id FROM deployment_groups g WHERE id = $2 AND {} ORDER BY tenant_name <> $1 LIMIT 1",
            row_visible_condition("g", "$1", "$3")
        );
        let found = client.read_opt(&find, &[&reader.tenant, &id, &reader.user]).await?;
        let group: i64 = found
            .ok_or_else(|| StoreError::not_found("DeploymentGroup", id))?
            .get(0);
        let members = format!(
            "SELECT d.id AS deployment, ARRAY(SELECT jsonb_object_keys(d.capabilities)) AS capabilities, m.position
            FROM deployment_group_members m
                JOIN deployments d ON d.row_id = m.deployment_row_id
            WHERE m.group_row_id = $2 AND {} ORDER BY d.id",
            row_visible_condition("d", "$1", "$3")
        );
        let result = client.read(&members, &[&reader.tenant, &group, &reader.user]).await?;
        let member = |row: tokio_postgres::Row| {
            from_row! { row => GroupMember,
                deployment, capabilities, position
            }
        };
        Ok(result.into_iter().map(member).collect())
    }
}

async fn lock_group(
    transaction: &Transaction<'_>,
    reader: &TenantUser,
    id: &DeploymentGroupId,
) -> Result<i64, StoreError> {
    let sql = format!(
        "SELECT row_id FROM deployment_groups g WHERE tenant_name = $1 AND id = $2 AND {} FOR UPDATE",
        row_visible_condition("g", "$1", "$3")
    );
    let row = transaction.read_opt(&sql, &[&reader.tenant, &id, &reader.user]).await?;
    Ok(row.ok_or_else(|| StoreError::not_found("DeploymentGroup", id))?.get(0))
}

/// Adds a new deployment to a default group that its blueprint declares, creating the group if necessary.
pub(crate) async fn join_default_group(
    transaction: &Transaction<'_>,
    id: &DeploymentGroupId,
    new: &NewDeployment,
    deployment: i64,
) -> Result<(), StoreError> {
    reserve_id(
        transaction,
        Resource::DEPLOYMENT_GROUPS,
        new.tenant.name(),
        id,
        Visibility::TENANT,
    )
    .await?;
    let sql = "WITH made AS (INSERT INTO deployment_groups (tenant_name, id, created_by, visibility, default_inputs)
            VALUES ($1, $2, $3, 'tenant', '{}') ON CONFLICT DO NOTHING)
        SELECT username FROM users WHERE id = $3";
    let user = transaction
        .write_one(sql, &[new.tenant.name(), &id, &new.creator])
        .await?;
    let reader = TenantUser {
        tenant: new.tenant.name().clone(),
        user: user.get(0),
    };
    let group = lock_group(transaction, &reader, id).await?;
    insert_members(transaction, group, &[deployment]).await?;
    label_members(transaction, &reader, group, &[new.id.as_str()]).await
}

async fn add_members(
    transaction: &Transaction<'_>,
    reader: &TenantUser,
    group: i64,
    members: &GroupMembers,
) -> Result<(), StoreError> {
    let row_ids = member_rows(transaction, reader, members).await?;
    insert_members(transaction, group, &row_ids).await
}

async fn insert_members(transaction: &Transaction<'_>, group: i64, deployments: &[i64]) -> Result<(), StoreError> {
    let sql = "INSERT INTO deployment_group_members (group_row_id, deployment_row_id, position)
        SELECT $1, added.row_id,
            added.place + (SELECT coalesce(max(position), 0) FROM deployment_group_members WHERE group_row_id = $1)
        FROM unnest($2::bigint[]) WITH ORDINALITY added (row_id, place) ORDER BY added.place
        ON CONFLICT DO NOTHING";
    transaction.write(sql, &[&group, &deployments]).await.map(drop)
}

/// Stores a group's labels. Labels that the group no longer has are also removed from its deployments, except for
/// those of deletion protection and approvals.
async fn relabel(
    transaction: &Transaction<'_>,
    reader: &TenantUser,
    group: i64,
    before: &Value,
    labels: &Value,
) -> Result<(), StoreError> {
    let pairs = |labels: &Value| -> BTreeSet<_> {
        let labels = labels.as_array().into_iter().flatten();
        labels
            .map(|label| (label["key"].to_string(), label["value"].to_string()))
            .collect()
    };
    let hidden = format!("{MEMBERS} AND NOT {} LIMIT 1", row_visible_condition("d", "$2", "$3"));
    let hidden = transaction
        .read_opt(&hidden, &[&group, &reader.tenant, &reader.user])
        .await?;
    if hidden.is_some() && pairs(before) != pairs(labels) {
        let reason = "the group's labels cannot be changed, because it contains another user's private deployment";
        return Err(StoreError::Forbidden(reason.into()));
    }
    let store = "UPDATE deployment_groups SET labels = $2 WHERE row_id = $1";
    transaction.write(store, &[&group, &labels]).await?;
    let remove_sql = "WITH lost AS (SELECT l ->> 'key' AS key, l ->> 'value' AS value FROM jsonb_array_elements($2) l
                WHERE l ->> 'key' <> ALL($4)
            EXCEPT SELECT l ->> 'key', l ->> 'value' FROM jsonb_array_elements($3) l)
        UPDATE deployments d SET labels = (SELECT coalesce(jsonb_agg(l.label ORDER BY l.place), '[]')
                FROM jsonb_array_elements(d.labels) WITH ORDINALITY l (label, place)
                WHERE (l.label ->> 'key', l.label ->> 'value') NOT IN (SELECT key, value FROM lost))
        WHERE EXISTS (SELECT FROM lost)
            AND d.row_id IN (SELECT m.deployment_row_id FROM deployment_group_members m WHERE m.group_row_id = $1)";
    let kept_keys = [crate::PROTECTION_LABEL, conclave_types::APPROVAL_LABEL].as_slice();
    transaction
        .write(remove_sql, &[&group, &before, &labels, &kept_keys])
        .await
        .map(drop)
}

/// Adds a group's labels to those of its visible deployments that lack them. This request has `created` some of them.
async fn label_members(
    transaction: &Transaction<'_>,
    reader: &TenantUser,
    group: i64,
    created: &[&str],
) -> Result<(), StoreError> {
    let tenant = &reader.tenant;
    let is_visible = row_visible_condition("d", "$2", "$3");
    let find = format!(
        "SELECT labels, ARRAY(SELECT id FROM ({MEMBERS} AND {is_visible}) v) FROM deployment_groups WHERE row_id = $1"
    );
    let row = transaction.read_one(&find, &[&group, tenant, &reader.user]).await?;
    let labels: Value = row.get(0);
    let members: Vec<String> = row.get(1);
    // A new deployment has no past that a second user would have to protect.
    let existing = Vec::from_iter(members.iter().filter(|id| !created.contains(&id.as_str())).cloned());
    crate::executions::approvals::reject_unapproved_labels(transaction, tenant, &existing, &labels, &[]).await?;
    lock_new_parents(transaction, tenant, &labels, &members).await?;
    let add_sql = "UPDATE deployments d SET labels = d.labels || lacking.labels
        FROM (SELECT m.row_id, jsonb_agg(l) AS labels FROM deployments m, jsonb_array_elements($3) l
            WHERE m.tenant_name = $1 AND m.id = ANY($2)
                AND NOT m.labels @> jsonb_build_array(jsonb_build_object('key', l -> 'key', 'value', l -> 'value'))
            GROUP BY m.row_id) lacking
        WHERE d.row_id = lacking.row_id";
    transaction.write(add_sql, &[&tenant, &members, &labels]).await?;
    reject_parent_cycle(transaction, tenant, &labels, &members).await
}

/// Resolves `members` to deployment row IDs. The error names any deployment that is not visible.
async fn member_rows(
    transaction: &Transaction<'_>,
    reader: &TenantUser,
    members: &GroupMembers,
) -> Result<Vec<i64>, StoreError> {
    let sql = format!(
        "SELECT asked.id, d.row_id FROM unnest($2::text[]) WITH ORDINALITY asked (id, place)
        LEFT JOIN deployments d ON d.tenant_name = $1 AND d.id = asked.id AND {} ORDER BY asked.place",
        row_visible_condition("d", "$1", "$3")
    );
    let found = transaction
        .read(&sql, &[&reader.tenant, &members.deployments, &reader.user])
        .await?;
    let mut member_rows = Vec::new();
    for row in found {
        let id: String = row.get(0);
        let found: Option<i64> = row.get(1);
        member_rows.push(found.ok_or_else(|| StoreError::not_found("Deployment", &id))?);
    }
    for other in &members.of_groups {
        let other = lock_group(transaction, reader, other).await?;
        let is_visible = row_visible_condition("d", "$2", "$3");
        let sql = format!("{MEMBERS} AND {is_visible} ORDER BY m.position NULLS FIRST, d.id");
        let found = transaction.read(&sql, &[&other, &reader.tenant, &reader.user]).await?;
        member_rows.extend(found.into_iter().map(|row| row.get::<_, i64>(0)));
    }
    Ok(member_rows)
}
