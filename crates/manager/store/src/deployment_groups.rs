//! Groups of deployments.

use serde_json::Value;

use crate::access::{claim, seen_row};
use crate::children::refuse_ring;
use crate::connection::Transaction;
use crate::deployments::insert_deployment;
use crate::{NewDeployment, Own, Reader, Resource, Store, StoreError, Visibility};

/// Deployments that are named one by one, and those of other groups.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GroupMembers {
    /// Their ids.
    pub deployments: Vec<String>,
    /// The other groups' ids.
    pub of_groups: Vec<String>,
}

/// What is to be said of a group. What is absent stays as it is.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct GroupChange {
    /// Who sees it.
    pub visibility: Option<Visibility>,
    /// For people.
    pub description: Option<String>,
    /// The blueprint of deployments that are made for it.
    pub blueprint: Option<String>,
    /// Their inputs.
    pub default_inputs: Option<Value>,
    /// As the API shows them: its deployments get them, and lose those that it has no more.
    pub labels: Option<Value>,
    /// Takes the place of all members that it has.
    pub members: Option<GroupMembers>,
}

/// A deployment of a group, and the capabilities that it declares.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupMember {
    /// Its id.
    pub deployment: String,
    /// By name.
    pub capabilities: Vec<String>,
}

impl Store {
    /// Changes a group, which is made first where there is none. One that is there becomes global when that is asked for, and stays as visible
    /// as it is otherwise: clients ask for `tenant` with every change.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] for a blueprint, a deployment or another group that is named and not seen; [`StoreError::Conflict`] when the id
    /// is taken, or a deployment would belong to itself by a label of the group.
    pub async fn deployment_group_put(
        &self,
        reader: &Reader,
        id: &str,
        creator: i32,
        change: &GroupChange,
    ) -> Result<(), StoreError> {
        let (tenant, user) = (&reader.tenant, &reader.user);
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        let visibility = change.visibility.unwrap_or_default();
        claim(&transaction, Resource::DEPLOYMENT_GROUPS, tenant, id, visibility).await?;
        let find = format!(
            "SELECT {} FROM deployment_groups g WHERE g.tenant_name = $1 AND g.id = $2",
            seen_row("g", "$1", "$3")
        );
        let there = transaction.query_opt(&find, &[tenant, &id, user]).await;
        if there
            .map_err(StoreError::reading)?
            .is_some_and(|row| !row.get::<_, bool>(0))
        {
            let message = format!("deployment group with id={id} already exists on tenant `{tenant}`");
            return Err(StoreError::Conflict(message));
        }
        let mut blueprint: Option<i64> = None;
        if let Some(named) = &change.blueprint {
            let find = format!(
                "SELECT row_id FROM blueprints b WHERE id = $2 AND {} ORDER BY tenant_name <> $1 LIMIT 1",
                seen_row("b", "$1", "$3")
            );
            let found = transaction.query_opt(&find, &[tenant, named, user]).await;
            let found = found.map_err(StoreError::reading)?;
            blueprint = Some(found.ok_or_else(|| StoreError::unknown("Blueprint", named))?.get(0));
        }
        let put = "INSERT INTO deployment_groups AS g (tenant_name, id, created_by, visibility, description, blueprint_row_id,
                default_inputs)
            VALUES ($1, $2, $3, coalesce($4, 'tenant'), $5, $6, coalesce($7::jsonb, '{}'))
            ON CONFLICT (tenant_name, id) DO UPDATE SET visibility = CASE $4 WHEN 'global' THEN $4 ELSE g.visibility END,
                description = coalesce($5, g.description), blueprint_row_id = coalesce($6, g.blueprint_row_id),
                default_inputs = coalesce($7, g.default_inputs)
            RETURNING row_id, labels";
        let visibility = change.visibility.map(Visibility::as_str);
        let (description, inputs) = (&change.description, &change.default_inputs);
        let row = transaction
            .query_one(
                put,
                &[tenant, &id, &creator, &visibility, description, &blueprint, inputs],
            )
            .await
            .map_err(StoreError::writing)?;
        let (group, before): (i64, Value) = (row.get(0), row.get(1));
        if let Some(labels) = &change.labels {
            relabel(&transaction, group, &before, labels).await?;
        }
        if let Some(members) = &change.members {
            let all = "DELETE FROM deployment_group_members WHERE group_row_id = $1";
            transaction.execute(all, &[&group]).await.map_err(StoreError::writing)?;
            add(&transaction, reader, group, members).await?;
        }
        label_members(&transaction, tenant, group).await?;
        transaction.commit().await.map_err(StoreError::writing)
    }

    /// Takes deployments into a group, and others out of it.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] for the group, or for a deployment or another group that is named, also when they are not seen.
    pub async fn deployment_group_members_change(
        &self,
        reader: &Reader,
        id: &str,
        added: &GroupMembers,
        removed: &GroupMembers,
    ) -> Result<(), StoreError> {
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        let group = group_row(&transaction, reader, id).await?;
        add(&transaction, reader, group, added).await?;
        let removed = rows(&transaction, reader, removed).await?;
        let remove = "DELETE FROM deployment_group_members WHERE group_row_id = $1 AND deployment_row_id = ANY($2)";
        transaction
            .execute(remove, &[&group, &removed])
            .await
            .map_err(StoreError::writing)?;
        label_members(&transaction, &reader.tenant, group).await?;
        transaction.commit().await.map_err(StoreError::writing)
    }

    /// Stores new deployments of a group: all of them or none.
    ///
    /// # Errors
    /// As [`Store::deployment_create`], and [`StoreError::NotFound`] for the group.
    pub async fn deployment_group_extend(
        &self,
        reader: &Reader,
        id: &str,
        new: &[NewDeployment],
    ) -> Result<(), StoreError> {
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        let group = group_row(&transaction, reader, id).await?;
        let mut rows = Vec::with_capacity(new.len());
        for deployment in new {
            rows.push(insert_deployment(&transaction, deployment).await?);
        }
        insert_members(&transaction, group, &rows).await?;
        let count = "UPDATE deployment_groups SET creation_counter = creation_counter + cardinality($2::bigint[]) WHERE row_id = $1";
        let counted = transaction.execute(count, &[&group, &rows]).await;
        counted.map_err(StoreError::writing)?;
        transaction.commit().await.map_err(StoreError::writing)
    }

    /// Deletes a group; its deployments stay.
    ///
    /// # Errors
    /// [`StoreError::NotFound`].
    pub async fn deployment_group_delete(&self, own: &Own) -> Result<(), StoreError> {
        let client = self.client().await?;
        let sql = "DELETE FROM deployment_groups WHERE tenant_name = $1 AND id = $2";
        let deleted = client.execute(sql, &[&own.tenant(), &own.id()]).await;
        match deleted.map_err(StoreError::writing)? {
            0 => Err(own.unknown()),
            _ => Ok(()),
        }
    }

    /// The deployments of a group that this user may see from his tenant, by id.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] for the group, also when he may not see it.
    pub async fn deployment_group_members(&self, reader: &Reader, id: &str) -> Result<Vec<GroupMember>, StoreError> {
        let client = self.client().await?;
        let find = format!(
            "SELECT row_id FROM deployment_groups g WHERE id = $2 AND {} ORDER BY tenant_name <> $1 LIMIT 1",
            seen_row("g", "$1", "$3")
        );
        let found = client.query_opt(&find, &[&reader.tenant, &id, &reader.user]).await;
        let found = found.map_err(StoreError::reading)?;
        let group: i64 = found.ok_or_else(|| StoreError::unknown("DeploymentGroup", id))?.get(0);
        let members = format!(
            "SELECT d.id, ARRAY(SELECT jsonb_object_keys(d.capabilities)) FROM deployment_group_members m
                JOIN deployments d ON d.row_id = m.deployment_row_id
            WHERE m.group_row_id = $2 AND {} ORDER BY d.id",
            seen_row("d", "$1", "$3")
        );
        let rows = client.query(&members, &[&reader.tenant, &group, &reader.user]).await;
        let member = |row: tokio_postgres::Row| GroupMember {
            deployment: row.get(0),
            capabilities: row.get(1),
        };
        Ok(rows.map_err(StoreError::reading)?.into_iter().map(member).collect())
    }
}

async fn group_row(transaction: &Transaction<'_>, reader: &Reader, id: &str) -> Result<i64, StoreError> {
    let sql = format!(
        "SELECT row_id FROM deployment_groups g WHERE tenant_name = $1 AND id = $2 AND {} FOR UPDATE",
        seen_row("g", "$1", "$3")
    );
    let row = transaction.query_opt(&sql, &[&reader.tenant, &id, &reader.user]).await;
    let row = row.map_err(StoreError::reading)?;
    Ok(row.ok_or_else(|| StoreError::unknown("DeploymentGroup", id))?.get(0))
}

/// Takes a new deployment into a group that its blueprint names.
pub(crate) async fn join(
    transaction: &Transaction<'_>,
    id: &str,
    new: &NewDeployment,
    deployment: i64,
) -> Result<(), StoreError> {
    claim(
        transaction,
        Resource::DEPLOYMENT_GROUPS,
        &new.tenant,
        id,
        Visibility::TENANT,
    )
    .await?;
    let sql = "WITH made AS (INSERT INTO deployment_groups (tenant_name, id, created_by, visibility, default_inputs)
            VALUES ($1, $2, $3, 'tenant', '{}') ON CONFLICT DO NOTHING)
        SELECT username FROM users WHERE id = $3";
    let user = transaction.query_one(sql, &[&new.tenant, &id, &new.creator]).await;
    let reader = Reader {
        tenant: new.tenant.clone(),
        user: user.map_err(StoreError::writing)?.get(0),
    };
    let group = group_row(transaction, &reader, id).await?;
    insert_members(transaction, group, &[deployment]).await?;
    label_members(transaction, &new.tenant, group).await
}

async fn add(
    transaction: &Transaction<'_>,
    reader: &Reader,
    group: i64,
    members: &GroupMembers,
) -> Result<(), StoreError> {
    let rows = rows(transaction, reader, members).await?;
    insert_members(transaction, group, &rows).await
}

async fn insert_members(transaction: &Transaction<'_>, group: i64, deployments: &[i64]) -> Result<(), StoreError> {
    let sql = "INSERT INTO deployment_group_members (group_row_id, deployment_row_id) SELECT $1, unnest($2::bigint[])
        ON CONFLICT DO NOTHING";
    let added = transaction.execute(sql, &[&group, &deployments]).await;
    added.map(drop).map_err(StoreError::writing)
}

/// Stores a group's labels, and takes those from its deployments that it had before and has no more.
async fn relabel(transaction: &Transaction<'_>, group: i64, before: &Value, labels: &Value) -> Result<(), StoreError> {
    let store = "UPDATE deployment_groups SET labels = $2 WHERE row_id = $1";
    let stored = transaction.execute(store, &[&group, &labels]).await;
    stored.map_err(StoreError::writing)?;
    let take = "WITH lost AS (SELECT l ->> 'key' AS key, l ->> 'value' AS value FROM jsonb_array_elements($2) l
            EXCEPT SELECT l ->> 'key', l ->> 'value' FROM jsonb_array_elements($3) l)
        UPDATE deployments d SET labels = (SELECT coalesce(jsonb_agg(l.label ORDER BY l.place), '[]')
                FROM jsonb_array_elements(d.labels) WITH ORDINALITY l (label, place)
                WHERE (l.label ->> 'key', l.label ->> 'value') NOT IN (SELECT key, value FROM lost))
        WHERE EXISTS (SELECT FROM lost)
            AND d.row_id IN (SELECT m.deployment_row_id FROM deployment_group_members m WHERE m.group_row_id = $1)";
    let taken = transaction.execute(take, &[&group, &before, &labels]).await;
    taken.map(drop).map_err(StoreError::writing)
}

/// Gives a group's deployments the labels of it that they lack.
async fn label_members(transaction: &Transaction<'_>, tenant: &str, group: i64) -> Result<(), StoreError> {
    let find = "SELECT g.labels, ARRAY(SELECT d.id FROM deployment_group_members m JOIN deployments d ON d.row_id = m.deployment_row_id
            WHERE m.group_row_id = g.row_id) FROM deployment_groups g WHERE g.row_id = $1";
    let row = transaction.query_one(find, &[&group]).await;
    let row = row.map_err(StoreError::reading)?;
    let (labels, members): (Value, Vec<String>) = (row.get(0), row.get(1));
    refuse_ring(transaction, tenant, &labels, &members).await?;
    let give = "UPDATE deployments d SET labels = d.labels || lacking.labels
        FROM (SELECT m.row_id, jsonb_agg(l) AS labels FROM deployments m, jsonb_array_elements($3) l
            WHERE m.tenant_name = $1 AND m.id = ANY($2)
                AND NOT m.labels @> jsonb_build_array(jsonb_build_object('key', l -> 'key', 'value', l -> 'value'))
            GROUP BY m.row_id) lacking
        WHERE d.row_id = lacking.row_id";
    let given = transaction.execute(give, &[&tenant, &members, &labels]).await;
    given.map(drop).map_err(StoreError::writing)
}

/// The deployments that are meant; one that is not seen is named.
async fn rows(transaction: &Transaction<'_>, reader: &Reader, members: &GroupMembers) -> Result<Vec<i64>, StoreError> {
    let sql = format!(
        "SELECT asked.id, d.row_id FROM unnest($2::text[]) asked (id)
        LEFT JOIN deployments d ON d.tenant_name = $1 AND d.id = asked.id AND {}",
        seen_row("d", "$1", "$3")
    );
    let found = transaction
        .query(&sql, &[&reader.tenant, &members.deployments, &reader.user])
        .await;
    let mut rows = Vec::new();
    for row in found.map_err(StoreError::reading)? {
        let (id, found): (String, Option<i64>) = (row.get(0), row.get(1));
        rows.push(found.ok_or_else(|| StoreError::unknown("Deployment", &id))?);
    }
    for other in &members.of_groups {
        let other = group_row(transaction, reader, other).await?;
        let sql = "SELECT deployment_row_id FROM deployment_group_members WHERE group_row_id = $1";
        let found = transaction.query(sql, &[&other]).await.map_err(StoreError::reading)?;
        rows.extend(found.into_iter().map(|row| row.get::<_, i64>(0)));
    }
    Ok(rows)
}
