//! Uploaded plugins and their installation state on each host.

use conclave_model::{DeploymentId, PluginId, TenantName, Username};
use conclave_types::{Package, Wagon};
use jiff::Timestamp;
use serde_json::Value;
use tokio_postgres::Row;
use tokio_postgres::types::ToSql;
use uuid::Uuid;

use crate::connection::Transaction;
use crate::users::access::id_if_visible;
use crate::users::access::row_visible_condition;
use crate::users::authority::Bookkeeping;
use crate::{Authority, Store, StoreError, TenantUser, Visibility, WritableResource, WritableTenant};

/// An uploaded plugin.
#[derive(Debug, Clone, PartialEq)]
pub struct PluginRow {
    /// Plugin ID, which is also the name of its resource directory.
    pub id: Uuid,
    pub tenant: TenantName,
    pub visibility: Visibility,
    /// Display name.
    pub title: String,
    /// Package metadata from the wagon.
    pub package: Package,
    /// Names of the plugin's YAML files.
    pub yaml_files: Vec<String>,
    /// Labels for the deployments of blueprints that import the plugin, by key.
    pub labels: Option<Value>,
    /// Labels for blueprints that import the plugin, by key.
    pub blueprint_labels: Option<Value>,
    /// Arbitrary values by name.
    pub resource_tags: Option<Value>,
}

impl From<PluginRow> for Wagon {
    fn from(row: PluginRow) -> Self {
        Self {
            id: row.id,
            tenant: row.tenant.0,
            visibility: row.visibility.as_str().to_owned(),
            package: row.package,
        }
    }
}

/// A plugin to insert. Its files are already stored.
#[derive(Debug, Clone, PartialEq)]
pub struct NewPlugin {
    pub plugin: PluginRow,
    /// Upload time. Defaults to the current time.
    pub uploaded_at: Option<Timestamp>,
}

/// Changes to a plugin. Fields that are `None` are left unchanged.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct PluginPatch {
    /// Name of the new owner.
    pub creator: Option<Username>,
    /// See [`PluginRow::labels`].
    pub labels: Option<Value>,
    /// See [`PluginRow::blueprint_labels`].
    pub blueprint_labels: Option<Value>,
    /// See [`PluginRow::resource_tags`].
    pub resource_tags: Option<Value>,
}

/// A host on which a plugin's environment is installed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PluginHost {
    /// A manager, by name.
    Manager(String),
    /// An agent, by name.
    Agent(String),
}

const COLUMNS: &str = "id, tenant_name, visibility, title, package_name, package_version, archive_name, package_source,
    supported_platform, supported_py_versions, distribution, distribution_version, distribution_release, wheels,
    excluded_wheels, yaml_files, labels, blueprint_labels, resource_tags";

fn plugin(row: &Row) -> PluginRow {
    let package = from_row! { row => Package,
        archive_name, distribution, distribution_version, distribution_release, wheels, excluded_wheels,
        name: row.get("package_name"), version: row.get("package_version"), source: row.get("package_source"),
        platform: row.get("supported_platform"), python_versions: row.get("supported_py_versions")
    };
    from_row! { row => PluginRow,
        id, title, yaml_files, labels, blueprint_labels, resource_tags,
        package: package, tenant: row.get("tenant_name"), visibility: Visibility::from_stored(row.get("visibility"))
    }
}

async fn insert(transaction: &Transaction<'_>, tenant: &WritableTenant, new: &NewPlugin) -> Result<(), StoreError> {
    let sql = format!(
        "INSERT INTO plugins ({COLUMNS}, created_by, uploaded_at) VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11,
                $12, $13, $14, $15, $16, $17, $18, $19, $20, coalesce($21, now()))"
    );
    let plugin = &new.plugin;
    let package = &new.plugin.package;
    let visibility = plugin.visibility.as_str();
    let values: [&(dyn ToSql + Sync); 21] = [
        &plugin.id,
        tenant.name(),
        &visibility,
        &plugin.title,
        &package.name,
        &package.version,
        &package.archive_name,
        &package.source,
        &package.platform,
        &package.python_versions,
        &package.distribution,
        &package.distribution_version,
        &package.distribution_release,
        &package.wheels,
        &package.excluded_wheels,
        &plugin.yaml_files,
        &plugin.labels,
        &plugin.blueprint_labels,
        &plugin.resource_tags,
        &tenant.user_id(),
        &new.uploaded_at,
    ];
    let inserted = transaction.execute(&sql, &values).await;
    inserted.map(drop).map_err(|error| match StoreError::from_write(error) {
        StoreError::Conflict(_) => StoreError::Conflict(format!(
            "a plugin archive by the name of {} already exists for package with name {} and version {}",
            package.archive_name, package.name, package.version
        )),
        other => other,
    })
}

impl Store {
    /// Atomically stores uploaded plugins whose files are already stored.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] if the tenant already has one of the wagons.
    pub async fn plugins_create(&self, tenant: &WritableTenant, new: &[NewPlugin]) -> Result<(), StoreError> {
        let mut client = self.writer(tenant).await?;
        let transaction = client.transaction().await?;
        for plugin in new {
            insert(&transaction, tenant, plugin).await?;
        }
        transaction.commit().await
    }

    /// Returns a plugin that is visible to the user.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the plugin does not exist or is not visible.
    pub async fn plugin_get(&self, reader: &TenantUser, id: Uuid) -> Result<PluginRow, StoreError> {
        let client = self.client().await?;
        let visible = row_visible_condition("p", "$1", "$3");
        let sql = format!("SELECT {COLUMNS} FROM plugins p WHERE id = $2 AND {visible}");
        let found = client.read_opt(&sql, &[&reader.tenant, &id, &reader.user]).await?;
        found
            .map(|row| plugin(&row))
            .ok_or_else(|| StoreError::not_found("Plugin", id))
    }

    /// Returns the plugins that a tenant may use, with its own first. If `package` is set, only plugins of that package
    /// are returned.
    pub async fn plugins_usable(
        &self,
        tenant: &TenantName,
        package: Option<&str>,
    ) -> Result<Vec<PluginRow>, StoreError> {
        let client = self.client().await?;
        let by_package = package.map_or("$2::text IS NULL", |_| "package_name = $2");
        let sql = format!(
            "SELECT {COLUMNS} FROM plugins
             WHERE (tenant_name = $1 OR visibility = 'global') AND {by_package}
             ORDER BY tenant_name <> $1, uploaded_at DESC"
        );
        let found = client.read(&sql, &[&tenant, &package]).await?;
        Ok(found.iter().map(plugin).collect())
    }

    /// Returns the plugins that the user may import, which are those visible to the user. The plugins of the user's
    /// tenant come first.
    pub async fn plugins_importable(&self, reader: &TenantUser) -> Result<Vec<PluginRow>, StoreError> {
        let client = self.client().await?;
        let visible = row_visible_condition("p", "$1", "$2");
        let sql =
            format!("SELECT {COLUMNS} FROM plugins p WHERE {visible} ORDER BY tenant_name <> $1, uploaded_at DESC");
        let found = client.read(&sql, &[&reader.tenant, &reader.user]).await?;
        Ok(found.iter().map(plugin).collect())
    }

    /// Updates a plugin.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the plugin or its new owner does not exist.
    pub async fn plugin_patch(
        &self,
        target: &WritableResource<PluginId>,
        patch: &PluginPatch,
    ) -> Result<(), StoreError> {
        let mut creator: Option<i32> = None;
        if let Some(name) = &patch.creator {
            let user = self.user_find(name).await?;
            let name = name.as_str();
            creator = Some(user.ok_or_else(|| StoreError::NotFound(format!("user {name:?}")))?.id);
        }
        let client = self.writer(target).await?;
        let sql = "UPDATE plugins SET created_by = coalesce($3, created_by), labels = coalesce($4, labels),
                blueprint_labels = coalesce($5, blueprint_labels), resource_tags = coalesce($6, resource_tags)
            WHERE tenant_name = $1 AND id::text = $2";
        let values: [&(dyn ToSql + Sync); 6] = [
            &target.tenant(),
            &target.key(),
            &creator,
            &patch.labels,
            &patch.blueprint_labels,
            &patch.resource_tags,
        ];
        match client.write(sql, &values).await? {
            0 => Err(target.not_found()),
            _ => Ok(()),
        }
    }

    /// Deletes a plugin's row. Without `force`, nothing may use the plugin, because a manager that has no environment
    /// for it yet could not run its operations.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the plugin does not exist; [`StoreError::InUse`], naming what uses it.
    pub async fn plugin_delete(&self, target: &WritableResource<PluginId>, force: bool) -> Result<(), StoreError> {
        let mut client = self.writer(target).await?;
        let transaction = client.transaction().await?;
        let lock = format!("SELECT {COLUMNS} FROM plugins WHERE tenant_name = $1 AND id::text = $2 FOR UPDATE");
        let row = transaction.read_opt(&lock, &[&target.tenant(), &target.key()]).await?;
        let plugin = plugin(&row.ok_or_else(|| target.not_found())?);
        match force {
            true => reject_if_used_with_approvals(&transaction, &plugin).await?,
            false => reject_if_used(&transaction, &plugin, &target.reader().user).await?,
        }
        transaction
            .write("DELETE FROM plugins WHERE id = $1", &[&plugin.id])
            .await?;
        transaction.commit().await
    }

    /// Returns the uploads of a package that a tenant may use and that only a system administrator can have
    /// provided.
    pub async fn plugins_of_administrators(&self, tenant: &TenantName, package: &str) -> Result<Vec<Uuid>, StoreError> {
        let sql = "SELECT p.id FROM plugins p LEFT JOIN users u ON u.id = p.created_by
            WHERE p.package_name = $2 AND (p.visibility = 'global' OR p.tenant_name = $1 AND u.role = 'sys_admin')";
        let rows = self.client().await?.read(sql, &[&tenant, &package]).await?;
        Ok(rows.iter().map(|row| row.get(0)).collect())
    }

    /// Records the installation state of a plugin on a host.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the plugin does not exist.
    pub async fn plugin_state_set(
        &self,
        id: Uuid,
        host: &PluginHost,
        state: &str,
        error: Option<&str>,
    ) -> Result<(), StoreError> {
        self.plugin_state_write(&Bookkeeping, id, host, state, error).await
    }

    /// Like [`Store::plugin_state_set`], for a user who can see the plugin.
    pub async fn plugin_state_change(
        &self,
        tenant: &WritableTenant,
        id: Uuid,
        host: &PluginHost,
        state: &str,
        error: Option<&str>,
    ) -> Result<(), StoreError> {
        self.plugin_get(tenant.reader(), id).await?;
        self.plugin_state_write(tenant, id, host, state, error).await
    }

    async fn plugin_state_write(
        &self,
        by: &dyn Authority,
        id: Uuid,
        host: &PluginHost,
        state: &str,
        error: Option<&str>,
    ) -> Result<(), StoreError> {
        let client = self.writer(by).await?;
        let (name, is_agent) = match host {
            PluginHost::Manager(name) => (name, false),
            PluginHost::Agent(name) => (name, true),
        };
        let sql = "INSERT INTO plugin_states (plugin_id, host, is_agent, state, error)
            SELECT id, $2, $3, $4, $5 FROM plugins WHERE id = $1
            ON CONFLICT (plugin_id, is_agent, host) DO UPDATE SET state = EXCLUDED.state, error = EXCLUDED.error";
        let written = client.write(sql, &[&id, &name, &is_agent, &state, &error]).await?;
        match written {
            0 => Err(StoreError::not_found("Plugin", id)),
            _ => Ok(()),
        }
    }

    /// Returns the plugins that users have requested to install on a manager.
    pub async fn plugins_pending(&self, manager: &str) -> Result<Vec<PluginRow>, StoreError> {
        let sql = format!(
            "SELECT {COLUMNS} FROM plugins p WHERE id IN (SELECT plugin_id FROM plugin_states
                WHERE host = $1 AND NOT is_agent AND state = 'pending-install')"
        );
        Ok(self
            .client()
            .await?
            .read(&sql, &[&manager])
            .await?
            .iter()
            .map(plugin)
            .collect())
    }

    /// Returns those of the given deployment row IDs that still exist. A deployment that was deleted and recreated has
    /// a new row ID.
    pub async fn deployments_existing(&self, rows: &[i64]) -> Result<Vec<i64>, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT row_id FROM deployments WHERE row_id = ANY($1)";
        let found = client.read(sql, &[&rows]).await?;
        Ok(found.iter().map(|row| row.get(0)).collect())
    }

    /// Returns the row ID of a deployment.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the deployment does not exist.
    pub async fn deployment_row(&self, tenant: &TenantName, id: &DeploymentId) -> Result<i64, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT row_id FROM deployments WHERE tenant_name = $1 AND id = $2";
        let found = client.read_opt(sql, &[&tenant, &id]).await?;
        let not_found = || StoreError::not_found("Deployment", id);
        found.map(|row| row.get(0)).ok_or_else(not_found)
    }
}

async fn reject_if_used(transaction: &Transaction<'_>, plugin: &PluginRow, user: &Username) -> Result<(), StoreError> {
    let mut kind = "blueprints";
    let mut users = blueprints_using(transaction, plugin, user).await?;
    if users.is_empty() {
        kind = "deployments";
        users = deployments_using(transaction, plugin).await?;
    }
    if users.is_empty() {
        return Ok(());
    }
    Err(StoreError::InUse(format!(
        "Plugin \"{}\" is currently in use in {kind}: {}. You can \"force\" plugin removal if needed.",
        plugin.id,
        users.join(", ")
    )))
}

/// Returns the JSON that a list of plugins in a plan contains if it names this package and version.
fn plan_entry(package: &Package) -> Value {
    serde_json::json!([{"package_name": package.name, "package_version": package.version}])
}

/// Returns the blueprints that have this plugin's package and version, or whose plugins are being updated to it. Each
/// is given as `id`, or as `tenant/id` if it belongs to another tenant.
async fn blueprints_using(
    transaction: &Transaction<'_>,
    plugin: &PluginRow,
    user: &Username,
) -> Result<Vec<String>, StoreError> {
    let name = id_if_visible("b", "$1", "$4");
    let has_plugin = |plan: &str| {
        format!(
            "({plan} -> 'deployment_plugins_to_install' @> $3 OR {plan} -> 'workflow_plugins_to_install' @> $3
                OR {plan} -> 'host_agent_plugins_to_install' @> $3)"
        )
    };
    let sql = format!(
        "SELECT CASE WHEN tenant_name = $1 THEN {name}
            WHEN tenant_name = ANY(tenants_managed_by($4)) THEN tenant_name || '/' || id ELSE '(hidden)' END
        FROM blueprints b
        WHERE (tenant_name = $1 OR $2) AND ({} OR b.row_id IN (
            SELECT p.blueprint_row_id FROM plugins_updates p WHERE p.state = 'executing_workflow' AND {}))
        ORDER BY 1",
        has_plugin("b.plan"),
        has_plugin("p.plan")
    );
    let entry = plan_entry(&plugin.package);
    let is_global = plugin.visibility.is_global();
    let found = transaction
        .read(&sql, &[&plugin.tenant, &is_global, &entry, &user])
        .await?;
    Ok(found.iter().map(|row| row.get(0)).collect())
}

/// Describes how many deployments of each tenant use this plugin's package and version. A tenant that has another
/// upload of that version does not need this one.
async fn deployments_using(transaction: &Transaction<'_>, plugin: &PluginRow) -> Result<Vec<String>, StoreError> {
    let found = query_users(
        transaction,
        plugin,
        "count(*) || ' in tenant ' || d.tenant_name",
        "d.tenant_name",
    )
    .await?;
    Ok(found.iter().map(|row| row.get(0)).collect())
}

/// Rejects even a forced deletion, because another upload of the same version would replace code that was approved.
async fn reject_if_used_with_approvals(transaction: &Transaction<'_>, plugin: &PluginRow) -> Result<(), StoreError> {
    for deployment in query_users(transaction, plugin, "d.row_id", "d.row_id").await? {
        if crate::executions::approvals::needs_approval(transaction, deployment.get(0), &[]).await? {
            return Err(StoreError::Forbidden(format!(
                "cannot delete plugin {}, because a deployment uses it whose changes require the approval of a second \
                 user. Upload a new version, and update the deployment's plugins",
                plugin.id
            )));
        }
    }
    Ok(())
}

/// Selects a column for each group of the deployments `d` that use a plugin.
async fn query_users(
    transaction: &Transaction<'_>,
    plugin: &PluginRow,
    column: &str,
    group_by: &str,
) -> Result<Vec<tokio_postgres::Row>, StoreError> {
    let sql = format!(
        "SELECT {column} FROM deployments d
        WHERE (d.tenant_name = $1 OR $2 AND NOT EXISTS (SELECT FROM plugins own
            WHERE own.tenant_name = d.tenant_name AND own.package_name = $4 AND own.package_version = $5))
            AND EXISTS (SELECT FROM nodes n
                WHERE n.deployment_row_id = d.row_id AND (n.plugins @> $3 OR n.plugins_to_install @> $3))
        GROUP BY {group_by} ORDER BY {group_by}"
    );
    let package = &plugin.package;
    let entry = plan_entry(package);
    let is_global = plugin.visibility.is_global();
    transaction
        .read(
            &sql,
            &[&plugin.tenant, &is_global, &entry, &package.name, &package.version],
        )
        .await
}
