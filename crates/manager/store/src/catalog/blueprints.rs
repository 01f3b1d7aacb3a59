//! Blueprints.

use conclave_model::{BlueprintId, Label, TenantName};
use conclave_runtime::clock;
use conclave_types::{EventKind, EventRecord, ExecutionId};
use serde_json::Value;
use tokio_postgres::types::{FromSqlOwned, Json};
use uuid::Uuid;

use crate::connection::Transaction;
use crate::executions::events::{insert_events, insert_system_execution};
use crate::references::{lock_blueprints, unfinished_updates_sql};
use crate::users::access::id_if_visible;
use crate::users::access::{reserve_id, row_visible_condition, widen_visibility};
use crate::{JsonText, Resource, Store, StoreError, TenantUser, Visibility, WritableResource, WritableTenant};

/// A blueprint to insert. Its files are already stored and its plan is parsed.
#[derive(Debug, Clone)]
pub struct NewBlueprint {
    pub tenant: WritableTenant,
    /// Blueprint ID, unique within the tenant.
    pub id: BlueprintId,
    pub visibility: Visibility,
    /// The YAML file that was parsed.
    pub main_file_name: String,
    /// Description from the blueprint.
    pub description: Option<String>,
    /// The parsed blueprint, or the reason why it is invalid.
    pub plan: Result<Value, String>,
    /// Labels in API format.
    pub labels: Vec<Label>,
    /// The execution that clients use to track the upload.
    pub upload_execution: ExecutionId,
}

/// A blueprint that other blueprints may import.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct StoredBlueprint {
    pub tenant: TenantName,
    pub id: BlueprintId,
    /// Path of the parsed YAML file, relative to the blueprint's directory.
    pub main_file_name: String,
}

/// Changes to an existing blueprint. Fields that are `None` are left unchanged.
#[derive(Debug, Clone, Default)]
pub struct BlueprintChange {
    /// Labels in API format.
    pub labels: Option<Vec<Label>>,
    pub description: Option<String>,
    /// Row ID of the new owner.
    pub creator: Option<i32>,
    /// New visibility, which must not be narrower than the current one.
    pub visibility: Option<Visibility>,
}

impl NewBlueprint {
    fn imported_blueprints(&self) -> Vec<&str> {
        let imported = self
            .plan
            .iter()
            .filter_map(|plan| plan["imported_blueprints"].as_array());
        imported.flatten().filter_map(Value::as_str).collect()
    }
}

/// Stores the finished execution of an upload or a validation, with the event that clients wait for.
async fn insert_upload_execution(transaction: &Transaction<'_>, new: &NewBlueprint) -> Result<(), StoreError> {
    let id = new.upload_execution;
    let workflow = "upload_blueprint";
    insert_system_execution(
        transaction,
        id,
        new.tenant.name(),
        None,
        Some(&new.id),
        workflow,
        new.tenant.user_id(),
    )
    .await?;
    // Cloudify lists an upload like any other execution, although it has no deployment.
    let sql = "UPDATE executions SET is_system_workflow = false,
            parameters = jsonb_build_object('blueprint_id', blueprint_id),
        visibility = CASE WHEN $2 THEN 'private' ELSE visibility END WHERE id = $1";
    transaction
        .write(sql, &[&id.0, &(new.visibility == Visibility::PRIVATE)])
        .await?;
    let (event_type, outcome) = match &new.plan {
        Ok(_) => ("workflow_succeeded".into(), "succeeded".to_owned()),
        Err(error) => {
            let sql = "UPDATE executions SET status = 'failed', error = $2 WHERE id = $1";
            transaction.write(sql, &[&id.0, error]).await?;
            ("workflow_failed".into(), format!("failed: {error}"))
        }
    };
    let event = EventRecord {
        message: format!("'{workflow}' workflow execution {outcome}"),
        ..EventRecord::new(Uuid::now_v7(), id, EventKind::Event { event_type }, clock::now())
    };
    insert_events(transaction, &[event]).await.map(drop)
}

/// The result of reading a blueprint's plan for a cache.
#[derive(Debug, PartialEq, Eq)]
pub enum PlanRead {
    /// The blueprint still has the version that the caller knows.
    Unchanged,
    Changed {
        version: String,
        json: String,
    },
    /// The upload of the blueprint has failed.
    Invalid,
}

impl Store {
    /// Stores the execution of a validation, but not the blueprint.
    pub async fn blueprint_validation_record(&self, validated: &NewBlueprint) -> Result<(), StoreError> {
        let mut client = self.writer(&validated.tenant).await?;
        let transaction = client.transaction().await?;
        insert_upload_execution(&transaction, validated).await?;
        transaction.commit().await
    }

    /// Returns the blueprints that the user's blueprints may import, which are those visible to the user.
    pub async fn blueprints_importable(&self, reader: &TenantUser) -> Result<Vec<StoredBlueprint>, StoreError> {
        let client = self.client().await?;
        let sql = format!(
            "SELECT tenant_name AS tenant, id, main_file_name FROM blueprints b
            WHERE state = 'uploaded' AND main_file_name IS NOT NULL AND {}",
            row_visible_condition("b", "$1", "$2")
        );
        let rows = client.read(&sql, &[&reader.tenant, &reader.user]).await?;
        let blueprint = |row: tokio_postgres::Row| {
            from_row! { row => StoredBlueprint,
                tenant, id, main_file_name
            }
        };
        Ok(rows.into_iter().map(blueprint).collect())
    }

    /// Returns the location of the tenant's blueprint with this ID, or else of the global one.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the blueprint does not exist.
    pub async fn blueprint_locate(&self, tenant: &TenantName, id: &BlueprintId) -> Result<StoredBlueprint, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT tenant_name AS tenant, id, coalesce(main_file_name, '') AS main_file_name FROM blueprints
            WHERE id = $2 AND (tenant_name = $1 OR visibility = 'global') ORDER BY tenant_name <> $1 LIMIT 1";
        let row = client.read_opt(sql, &[&tenant, &id]).await?;
        let row = row.ok_or_else(|| StoreError::not_found("Blueprint", id))?;
        Ok(from_row! { row => StoredBlueprint,
            tenant, id, main_file_name
        })
    }

    /// Returns the blueprint that `importer` imports under `namespace`, or `None` if the namespace does not refer to a
    /// blueprint.
    pub async fn blueprint_imported(
        &self,
        importer: &StoredBlueprint,
        namespace: &str,
    ) -> Result<Option<StoredBlueprint>, StoreError> {
        let client = self.client().await?;
        // The files of a blueprint's nested namespaces are stored in that blueprint's directory, so the longest
        // matching prefix wins.
        let sql = "WITH imported AS (
                SELECT value AS id FROM blueprints b, jsonb_each_text(b.plan -> 'namespaces_mapping')
                WHERE b.tenant_name = $1 AND b.id = $2 AND starts_with($3 || '--', key || '--')
                ORDER BY length(key) DESC LIMIT 1)
            SELECT b.tenant_name AS tenant, b.id, coalesce(b.main_file_name, '') AS main_file_name
            FROM blueprints b JOIN imported USING (id)
            WHERE b.tenant_name = $1 OR b.visibility = 'global' ORDER BY b.tenant_name <> $1 LIMIT 1";
        let found = client
            .read_opt(sql, &[&importer.tenant, &importer.id, &namespace])
            .await?;
        Ok(found.map(|row| {
            from_row! { row => StoredBlueprint,
                tenant, id, main_file_name
            }
        }))
    }

    /// Returns whether this ID is taken by a blueprint of the tenant or by a global blueprint.
    pub async fn blueprint_exists(&self, tenant: &TenantName, id: &BlueprintId) -> Result<bool, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT EXISTS (SELECT FROM blueprints WHERE id = $2 AND (tenant_name = $1 OR visibility = 'global')
                AND state <> 'invalid')";
        Ok(client.read_one(sql, &[&tenant, &id]).await?.get(0))
    }

    /// Atomically stores a blueprint in state `uploaded` and the finished execution that represents its upload.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] if the ID is taken; [`StoreError::NotFound`] if an imported blueprint has been deleted.
    pub async fn blueprint_create(&self, new: &NewBlueprint) -> Result<(), StoreError> {
        let mut client = self.writer(&new.tenant).await?;
        let transaction = client.transaction().await?;
        reserve_id(
            &transaction,
            Resource::BLUEPRINTS,
            new.tenant.name(),
            &new.id,
            new.visibility,
        )
        .await?;
        lock_blueprints(&transaction, new.tenant.name(), &new.imported_blueprints()).await?;
        let replace = "DELETE FROM blueprints WHERE tenant_name = $1 AND id = $2 AND state = 'invalid'";
        transaction.write(replace, &[new.tenant.name(), &new.id]).await?;
        insert_upload_execution(&transaction, new).await?;
        let sql =
            "INSERT INTO blueprints (tenant_name, id, visibility, created_by, main_file_name, description, plan, state,
                labels, upload_execution_id, error)
            VALUES ($1, $2, $3, $4, $5, $6, $7,
                CASE WHEN $10::text IS NULL THEN 'uploaded' ELSE 'invalid' END, $8, $9, $10)";
        let describe_conflict = |error: tokio_postgres::Error| match StoreError::from_write(error) {
            StoreError::Conflict(_) => StoreError::Conflict(format!(
                "blueprint with id={} already exists on tenant `{}`",
                new.id,
                new.tenant.name()
            )),
            other => other,
        };
        transaction
            .execute(
                sql,
                &[
                    new.tenant.name(),
                    &new.id,
                    &new.visibility.as_str(),
                    &new.tenant.user_id(),
                    &new.main_file_name,
                    &new.description,
                    &new.plan.as_ref().ok(),
                    &Json(&new.labels),
                    &new.upload_execution.0,
                    &new.plan.as_ref().err(),
                ],
            )
            .await
            .map_err(describe_conflict)?;
        transaction.commit().await
    }

    /// Returns the stored plan of a blueprint.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the blueprint does not exist.
    pub async fn blueprint_plan_get(&self, tenant: &TenantName, id: &BlueprintId) -> Result<Value, StoreError> {
        self.stored_plan(tenant, id).await
    }

    /// Returns the stored plan as a JSON string, so that the caller can parse it on another thread.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the blueprint does not exist.
    pub async fn blueprint_plan_text(&self, tenant: &TenantName, id: &BlueprintId) -> Result<String, StoreError> {
        self.stored_plan(tenant, id).await.map(|JsonText(text)| text)
    }

    /// Returns the plan of a blueprint that a user can see, unless it still has `known_version`.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the user sees no such blueprint.
    pub async fn blueprint_plan_if_changed(
        &self,
        reader: &TenantUser,
        id: &BlueprintId,
        known_version: Option<&str>,
    ) -> Result<PlanRead, StoreError> {
        // Every write changes the row's transaction or position. The time distinguishes a restored database.
        let version = "concat_ws(' ', b.xmin, b.ctid, b.row_id, b.created_at, b.updated_at)";
        let visible = row_visible_condition("b", "$1", "$2");
        let sql = format!(
            "SELECT {version} AS version, state = 'invalid' OR plan IS NULL AS is_invalid,
                CASE WHEN {version} IS DISTINCT FROM $4 THEN plan END AS plan
            FROM blueprints b WHERE id = $3 AND {visible} ORDER BY tenant_name <> $1 LIMIT 1"
        );
        let client = self.client().await?;
        let row = client
            .read_opt(&sql, &[&reader.tenant, &reader.user, &id, &known_version])
            .await?;
        let row = row.ok_or_else(|| StoreError::not_found("Blueprint", id))?;
        if row.get("is_invalid") {
            return Ok(PlanRead::Invalid);
        }
        let version = row.get("version");
        Ok(match row.get("plan") {
            Some(JsonText(json)) => PlanRead::Changed { version, json },
            None => PlanRead::Unchanged,
        })
    }

    async fn stored_plan<T: FromSqlOwned>(&self, tenant: &TenantName, id: &BlueprintId) -> Result<T, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT plan FROM blueprints WHERE id = $2 AND (tenant_name = $1 OR visibility = 'global')
            ORDER BY tenant_name <> $1 LIMIT 1";
        let row = client.read_opt(sql, &[&tenant, &id]).await?;
        let stored_plan: Option<T> = row.and_then(|row| row.get(0));
        stored_plan.ok_or_else(|| StoreError::not_found("Blueprint", id))
    }

    /// Applies the fields of `change` that are set.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the blueprint no longer exists. A visibility change can fail like
    /// [`Store::visibility_set`].
    pub async fn blueprint_change(
        &self,
        target: &WritableResource<BlueprintId>,
        change: &BlueprintChange,
    ) -> Result<(), StoreError> {
        let mut client = self.writer(target).await?;
        let transaction = client.transaction().await?;
        if let Some(visibility) = change.visibility {
            widen_visibility(&transaction, target, visibility).await?;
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
            .write(
                sql,
                &[
                    &target.tenant(),
                    &target.id(),
                    &labels.as_ref().map(Json),
                    description,
                    creator,
                ],
            )
            .await?;
        match changed {
            0 => Err(target.not_found()),
            _ => transaction.commit().await,
        }
    }

    /// Deletes a blueprint that no deployment has or is being updated to. With `force`, it is deleted even if other
    /// blueprints import it.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the blueprint does not exist; [`StoreError::InUse`], listing its deployments;
    /// [`StoreError::Imported`], listing the blueprints that import it.
    pub async fn blueprint_delete(
        &self,
        target: &WritableResource<BlueprintId>,
        force: bool,
    ) -> Result<(), StoreError> {
        let tenant = target.tenant();
        let id = target.id();
        let mut client = self.writer(target).await?;
        let transaction = client.transaction().await?;
        let find = "SELECT row_id FROM blueprints WHERE tenant_name = $1 AND id = $2 FOR UPDATE";
        let row = transaction.read_opt(find, &[&tenant, &id]).await?;
        let row_id: i64 = row
            .map(|row| row.get(0))
            .ok_or_else(|| StoreError::not_found("Blueprint", id))?;
        // A deployment that is being updated still needs its previous blueprint, because a failed update rolls back to
        // it.
        let user = &target.reader().user;
        let name = id_if_visible("d", "$2", "$3");
        let names = format!(
            "SELECT string_agg({name}, ',' ORDER BY created_at) FROM deployments d WHERE blueprint_row_id = $1
            OR row_id IN (SELECT deployment_row_id FROM deployment_updates WHERE former_blueprint_row_id = $1
                UNION ALL SELECT u.deployment_row_id FROM {} JOIN blueprints new ON new.id = u.new_blueprint_id
                WHERE new.row_id = $1 AND (new.tenant_name = e.tenant_name OR new.visibility = 'global'))",
            unfinished_updates_sql()
        );
        let row = transaction.read_one(&names, &[&row_id, &tenant, &user]).await?;
        if let Some(deployments) = row.get::<_, Option<String>>(0) {
            return Err(StoreError::InUse(format!(
                "Can't delete blueprint {id} - There exist deployments for this blueprint; \
                 Deployments ids: {deployments}"
            )));
        }
        let name = id_if_visible("b", "$2", "$3");
        let names = format!(
            "SELECT string_agg({name}, ', ' ORDER BY b.created_at)
            FROM blueprints b JOIN blueprints own ON own.row_id = $1
            WHERE b.plan -> 'imported_blueprints' ? own.id
                AND (b.tenant_name = own.tenant_name OR own.visibility = 'global')"
        );
        let row = transaction.read_one(&names, &[&row_id, &tenant, &user]).await?;
        let importing: Option<String> = row.get(0);
        if let Some(importing) = importing.filter(|_| !force) {
            return Err(StoreError::Imported(format!(
                "Blueprint {id} is currently in use: {importing} imports it. You can \"force\" blueprint removal."
            )));
        }
        let delete = "WITH deleted AS (DELETE FROM blueprints WHERE row_id = $1 RETURNING upload_execution_id)
            DELETE FROM executions WHERE id IN (SELECT upload_execution_id FROM deleted)";
        transaction.write(delete, &[&row_id]).await?;
        transaction.commit().await
    }
}
