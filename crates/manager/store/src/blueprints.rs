//! Blueprints.

use conclave_types::ExecutionId;
use serde_json::Value;
use tokio_postgres::types::FromSqlOwned;

use crate::access::{claim, seen_row, widen};
use crate::events::insert_system_execution;
use crate::{JsonText, Own, Reader, Resource, Store, StoreError, Visibility};

/// A blueprint whose files are in place and whose plan is known.
#[derive(Debug, Clone)]
pub struct NewBlueprint {
    /// Its tenant.
    pub tenant: String,
    /// Its id, unique in the tenant.
    pub id: String,
    /// Who sees it.
    pub visibility: Visibility,
    /// The user's row.
    pub creator: i32,
    /// The YAML file that was parsed.
    pub main_file_name: String,
    /// From the blueprint.
    pub description: Option<String>,
    /// The parsed plan.
    pub plan: Value,
    /// As the API shows them.
    pub labels: Value,
    /// The execution that clients follow the upload by.
    pub upload_execution: ExecutionId,
}

/// A blueprint that others may import.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredBlueprint {
    /// Its tenant.
    pub tenant: String,
    /// Its id.
    pub id: String,
    /// The YAML file that was parsed, below its folder.
    pub main_file_name: String,
}

/// What people change of a blueprint that is there; what is `None` stays.
#[derive(Debug, Clone, Default)]
pub struct BlueprintChange {
    /// As the API shows them.
    pub labels: Option<Value>,
    /// For people.
    pub description: Option<String>,
    /// The row of its owner.
    pub creator: Option<i32>,
    /// Who sees it: not fewer than before.
    pub visibility: Option<Visibility>,
}

impl Store {
    /// The blueprints that those of the reader may import: what he sees.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn blueprints_importable(&self, reader: &Reader) -> Result<Vec<StoredBlueprint>, StoreError> {
        let client = self.client().await?;
        let sql = format!(
            "SELECT tenant_name, id, main_file_name FROM blueprints b
            WHERE state = 'uploaded' AND main_file_name IS NOT NULL AND {}",
            seen_row("b", "$1", "$2")
        );
        let rows = client.query(&sql, &[&reader.tenant, &reader.user]).await;
        let blueprint = |row: tokio_postgres::Row| StoredBlueprint {
            tenant: row.get(0),
            id: row.get(1),
            main_file_name: row.get(2),
        };
        Ok(rows.map_err(StoreError::reading)?.into_iter().map(blueprint).collect())
    }

    /// A blueprint that a name space of another one stands for; `None` when the name space is no blueprint's.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn blueprint_imported(
        &self,
        importer: &StoredBlueprint,
        namespace: &str,
    ) -> Result<Option<StoredBlueprint>, StoreError> {
        let client = self.client().await?;
        // Parts of a blueprint that are in name spaces of their own lie in its folder: the longest name that fits is meant.
        let sql = "WITH imported AS (
                SELECT value AS id FROM blueprints b, jsonb_each_text(b.plan -> 'namespaces_mapping')
                WHERE b.tenant_name = $1 AND b.id = $2 AND starts_with($3 || '--', key || '--') ORDER BY length(key) DESC LIMIT 1)
            SELECT b.tenant_name, b.id, coalesce(b.main_file_name, '') FROM blueprints b JOIN imported USING (id)
            WHERE b.tenant_name = $1 OR b.visibility = 'global' ORDER BY b.tenant_name <> $1 LIMIT 1";
        let found = client
            .query_opt(sql, &[&importer.tenant, &importer.id, &namespace])
            .await;
        Ok(found.map_err(StoreError::reading)?.map(|row| StoredBlueprint {
            tenant: row.get(0),
            id: row.get(1),
            main_file_name: row.get(2),
        }))
    }

    /// Whether a blueprint of this id is in the way of another one of the tenant.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn blueprint_exists(&self, tenant: &str, id: &str) -> Result<bool, StoreError> {
        let client = self.client().await?;
        let sql =
            "SELECT EXISTS (SELECT FROM blueprints WHERE id = $2 AND (tenant_name = $1 OR visibility = 'global'))";
        Ok(client
            .query_one(sql, &[&tenant, &id])
            .await
            .map_err(StoreError::reading)?
            .get(0))
    }

    /// Stores a blueprint in state `uploaded`, with the ended execution of its upload: whole or not at all.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] when the id is taken.
    pub async fn blueprint_create(&self, new: &NewBlueprint) -> Result<(), StoreError> {
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        claim(&transaction, Resource::BLUEPRINTS, &new.tenant, &new.id, new.visibility).await?;
        insert_system_execution(
            &transaction,
            new.upload_execution,
            &new.tenant,
            None,
            Some(&new.id),
            "upload_blueprint",
            new.creator,
        )
        .await?;
        let sql =
            "INSERT INTO blueprints (tenant_name, id, visibility, created_by, main_file_name, description, plan, state,
                labels, upload_execution_id) VALUES ($1, $2, $3, $4, $5, $6, $7, 'uploaded', $8, $9)";
        let exists = |error: tokio_postgres::Error| match StoreError::writing(error) {
            StoreError::Conflict(_) => StoreError::Conflict(format!(
                "blueprint with id={} already exists on tenant `{}`",
                new.id, new.tenant
            )),
            other => other,
        };
        transaction
            .execute(
                sql,
                &[
                    &new.tenant,
                    &new.id,
                    &new.visibility.as_str(),
                    &new.creator,
                    &new.main_file_name,
                    &new.description,
                    &new.plan,
                    &new.labels,
                    &new.upload_execution.0,
                ],
            )
            .await
            .map_err(exists)?;
        transaction.commit().await.map_err(StoreError::writing)
    }

    /// The plan of a blueprint, as it is stored.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] when there is no such blueprint.
    pub async fn blueprint_plan_get(&self, tenant: &str, id: &str) -> Result<Value, StoreError> {
        self.plan(tenant, id).await
    }

    /// The same as a text, for who reads it elsewhere than on this thread.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] when there is no such blueprint.
    pub async fn blueprint_plan_text(&self, tenant: &str, id: &str) -> Result<String, StoreError> {
        self.plan(tenant, id).await.map(|JsonText(text)| text)
    }

    async fn plan<T: FromSqlOwned>(&self, tenant: &str, id: &str) -> Result<T, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT plan FROM blueprints WHERE id = $2 AND (tenant_name = $1 OR visibility = 'global')
            ORDER BY tenant_name <> $1 LIMIT 1";
        let row = client
            .query_opt(sql, &[&tenant, &id])
            .await
            .map_err(StoreError::reading)?;
        let plan: Option<T> = row.and_then(|row| row.get(0));
        plan.ok_or_else(|| StoreError::unknown("Blueprint", id))
    }

    /// Changes what is given of a blueprint.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] when it is gone; as [`Store::visibility_set`] when it is to be seen by others.
    pub async fn blueprint_change(&self, own: &Own, change: &BlueprintChange) -> Result<(), StoreError> {
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        if let Some(visibility) = change.visibility {
            widen(&transaction, own, visibility).await?;
        }
        let sql = "UPDATE blueprints SET labels = coalesce($3, labels), description = coalesce($4, description),
                created_by = coalesce($5, created_by), updated_at = now() WHERE tenant_name = $1 AND id = $2";
        let BlueprintChange {
            labels,
            description,
            creator,
            ..
        } = change;
        let changed = transaction
            .execute(sql, &[&own.tenant(), &own.id(), labels, description, creator])
            .await;
        match changed.map_err(StoreError::writing)? {
            0 => Err(own.unknown()),
            _ => transaction.commit().await.map_err(StoreError::writing),
        }
    }

    /// Deletes a blueprint that no deployment is made of; with `force` also one that other blueprints import.
    ///
    /// # Errors
    /// [`StoreError::NotFound`]; [`StoreError::InUse`] with the deployments, [`StoreError::Imported`] with the blueprints that need it.
    pub async fn blueprint_delete(&self, own: &Own, force: bool) -> Result<(), StoreError> {
        let (tenant, id) = (own.tenant(), own.id());
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        let find = "SELECT row_id FROM blueprints WHERE tenant_name = $1 AND id = $2 FOR UPDATE";
        let row = transaction
            .query_opt(find, &[&tenant, &id])
            .await
            .map_err(StoreError::reading)?;
        let row_id: i64 = row
            .map(|row| row.get(0))
            .ok_or_else(|| StoreError::unknown("Blueprint", id))?;
        // An update that fails goes back to the former blueprint.
        let names = "SELECT string_agg(id, ',' ORDER BY created_at) FROM deployments WHERE blueprint_row_id = $1
            OR row_id IN (SELECT deployment_row_id FROM deployment_updates WHERE former_blueprint_row_id = $1)";
        let row = transaction.query_one(names, &[&row_id]).await;
        if let Some(deployments) = row.map_err(StoreError::reading)?.get::<_, Option<String>>(0) {
            return Err(StoreError::InUse(format!(
                "Can't delete blueprint {id} - There exist deployments for this blueprint; Deployments ids: {deployments}"
            )));
        }
        let names = "SELECT string_agg(b.id, ', ' ORDER BY b.created_at) FROM blueprints b JOIN blueprints own ON own.row_id = $1
            WHERE b.plan -> 'imported_blueprints' ? own.id AND (b.tenant_name = own.tenant_name OR own.visibility = 'global')";
        let row = transaction.query_one(names, &[&row_id]).await;
        let importing: Option<String> = row.map_err(StoreError::reading)?.get(0);
        if let Some(importing) = importing.filter(|_| !force) {
            return Err(StoreError::Imported(format!(
                "Blueprint {id} is currently in use: {importing} imports it. You can \"force\" blueprint removal."
            )));
        }
        let delete = "DELETE FROM blueprints WHERE row_id = $1";
        transaction
            .execute(delete, &[&row_id])
            .await
            .map_err(StoreError::writing)?;
        transaction.commit().await.map_err(StoreError::writing)
    }
}
