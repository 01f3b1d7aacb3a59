//! Uploaded plugins, and where their environments are.

use conclave_types::{Package, Wagon};
use jiff::Timestamp;
use serde_json::Value;
use tokio_postgres::Row;
use tokio_postgres::types::ToSql;
use uuid::Uuid;

use crate::access::seen_row;
use crate::connection::Transaction;
use crate::{Own, Reader, Store, StoreError, Visibility};

/// An uploaded plugin.
#[derive(Debug, Clone, PartialEq)]
pub struct PluginRow {
    /// Names it, and its folder of resource files.
    pub id: Uuid,
    /// Its tenant.
    pub tenant: String,
    /// Who sees it.
    pub visibility: Visibility,
    /// For people.
    pub title: String,
    /// What its wagon says of itself.
    pub package: Package,
    /// Names of its YAML files.
    pub yaml_files: Vec<String>,
    /// What it gives to the deployments of blueprints that import it, by key.
    pub labels: Option<Value>,
    /// What it gives to blueprints that import it, by key.
    pub blueprint_labels: Option<Value>,
    /// Any values by name.
    pub resource_tags: Option<Value>,
}

impl From<PluginRow> for Wagon {
    fn from(row: PluginRow) -> Self {
        Self {
            id: row.id,
            tenant: row.tenant,
            visibility: row.visibility.as_str().to_owned(),
            package: row.package,
        }
    }
}

/// A plugin whose files are in place.
#[derive(Debug, Clone, PartialEq)]
pub struct NewPlugin {
    /// All that is known of it.
    pub plugin: PluginRow,
    /// Row id of who uploads it.
    pub creator: i32,
    /// When it was uploaded; now when absent.
    pub uploaded_at: Option<Timestamp>,
}

/// What is changed of a plugin; what is absent stays.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct PluginPatch {
    /// The name of its new owner.
    pub creator: Option<String>,
    /// See [`PluginRow::labels`].
    pub labels: Option<Value>,
    /// See [`PluginRow::blueprint_labels`].
    pub blueprint_labels: Option<Value>,
    /// See [`PluginRow::resource_tags`].
    pub resource_tags: Option<Value>,
}

/// Who has an environment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PluginHost {
    /// A manager, by its name.
    Manager(String),
    /// An agent, by its name.
    Agent(String),
}

const COLUMNS: &str = "id, tenant_name, visibility, title, package_name, package_version, archive_name, package_source,
    supported_platform, supported_py_versions, distribution, distribution_version, distribution_release, wheels,
    excluded_wheels, yaml_files, labels, blueprint_labels, resource_tags";

fn plugin(row: &Row) -> PluginRow {
    PluginRow {
        id: row.get(0),
        tenant: row.get(1),
        visibility: Visibility::stored(row.get(2)),
        title: row.get(3),
        package: Package {
            name: row.get(4),
            version: row.get(5),
            archive_name: row.get(6),
            source: row.get(7),
            platform: row.get(8),
            python_versions: row.get(9),
            distribution: row.get(10),
            distribution_version: row.get(11),
            distribution_release: row.get(12),
            wheels: row.get(13),
            excluded_wheels: row.get(14),
        },
        yaml_files: row.get(15),
        labels: row.get(16),
        blueprint_labels: row.get(17),
        resource_tags: row.get(18),
    }
}

async fn insert(transaction: &Transaction<'_>, new: &NewPlugin) -> Result<(), StoreError> {
    let sql = format!(
        "INSERT INTO plugins ({COLUMNS}, created_by, uploaded_at) VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11,
                $12, $13, $14, $15, $16, $17, $18, $19, $20, coalesce($21, now()))"
    );
    let (plugin, package) = (&new.plugin, &new.plugin.package);
    let visibility = plugin.visibility.as_str();
    let values: [&(dyn ToSql + Sync); 21] = [
        &plugin.id,
        &plugin.tenant,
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
        &new.creator,
        &new.uploaded_at,
    ];
    let inserted = transaction.execute(&sql, &values).await;
    inserted.map(drop).map_err(|error| match StoreError::writing(error) {
        StoreError::Conflict(_) => StoreError::Conflict(format!(
            "a plugin archive by the name of {} already exists for package with name {} and version {}",
            package.archive_name, package.name, package.version
        )),
        other => other,
    })
}

impl Store {
    /// Stores uploaded plugins, whose files are in place: all or none.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] when the tenant has one of the wagons.
    pub async fn plugins_create(&self, new: &[NewPlugin]) -> Result<(), StoreError> {
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        for plugin in new {
            insert(&transaction, plugin).await?;
        }
        transaction.commit().await.map_err(StoreError::writing)
    }

    /// A plugin that the reader sees.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] when there is none.
    pub async fn plugin_get(&self, reader: &Reader, id: Uuid) -> Result<PluginRow, StoreError> {
        let client = self.client().await?;
        let seen = seen_row("p", "$1", "$3");
        let sql = format!("SELECT {COLUMNS} FROM plugins p WHERE id = $2 AND {seen}");
        let found = client.query_opt(&sql, &[&reader.tenant, &id, &reader.user]).await;
        let found = found.map_err(StoreError::reading)?;
        found
            .map(|row| plugin(&row))
            .ok_or_else(|| StoreError::unknown("Plugin", id))
    }

    /// The plugins that the tenant may use, its own before those of others; of one package if it is named.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn plugins_usable(&self, tenant: &str, package: Option<&str>) -> Result<Vec<PluginRow>, StoreError> {
        let client = self.client().await?;
        let sql = format!(
            "SELECT {COLUMNS} FROM plugins
             WHERE (tenant_name = $1 OR visibility = 'global') AND ($2::text IS NULL OR package_name = $2)
             ORDER BY tenant_name <> $1, uploaded_at DESC"
        );
        let found = client.query(&sql, &[&tenant, &package]).await;
        Ok(found.map_err(StoreError::reading)?.iter().map(plugin).collect())
    }

    /// The plugins that the reader may import: what he sees, his tenant's before those of others.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn plugins_importable(&self, reader: &Reader) -> Result<Vec<PluginRow>, StoreError> {
        let client = self.client().await?;
        let seen = seen_row("p", "$1", "$2");
        let sql = format!("SELECT {COLUMNS} FROM plugins p WHERE {seen} ORDER BY tenant_name <> $1, uploaded_at DESC");
        let found = client.query(&sql, &[&reader.tenant, &reader.user]).await;
        Ok(found.map_err(StoreError::reading)?.iter().map(plugin).collect())
    }

    /// Changes a plugin.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] when it or its new owner is not there.
    pub async fn plugin_patch(&self, own: &Own, patch: &PluginPatch) -> Result<(), StoreError> {
        let mut creator: Option<i32> = None;
        if let Some(name) = &patch.creator {
            let user = self.user_find(name).await?;
            creator = Some(user.ok_or_else(|| StoreError::NotFound(format!("user {name:?}")))?.id);
        }
        let client = self.client().await?;
        let sql = "UPDATE plugins SET created_by = coalesce($3, created_by), labels = coalesce($4, labels),
                blueprint_labels = coalesce($5, blueprint_labels), resource_tags = coalesce($6, resource_tags)
            WHERE tenant_name = $1 AND id::text = $2";
        let values: [&(dyn ToSql + Sync); 6] = [
            &own.tenant(),
            &own.id(),
            &creator,
            &patch.labels,
            &patch.blueprint_labels,
            &patch.resource_tags,
        ];
        match client.execute(sql, &values).await.map_err(StoreError::writing)? {
            0 => Err(own.unknown()),
            _ => Ok(()),
        }
    }

    /// Forgets a plugin.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] when there is none.
    pub async fn plugin_delete(&self, own: &Own) -> Result<(), StoreError> {
        let client = self.client().await?;
        let sql = "DELETE FROM plugins WHERE tenant_name = $1 AND id::text = $2";
        let deleted = client.execute(sql, &[&own.tenant(), &own.id()]).await;
        match deleted.map_err(StoreError::writing)? {
            0 => Err(own.unknown()),
            _ => Ok(()),
        }
    }

    /// The blueprints whose plans name a plugin's package in its version, as `id`, or `tenant/id` where it is another tenant's.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn plugin_users(&self, plugin: &PluginRow) -> Result<Vec<String>, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT CASE WHEN tenant_name = $1 THEN id ELSE tenant_name || '/' || id END FROM blueprints
            WHERE (tenant_name = $1 OR $2) AND (plan->'deployment_plugins_to_install' @> $3
                OR plan->'workflow_plugins_to_install' @> $3 OR plan->'host_agent_plugins_to_install' @> $3)
            ORDER BY 1";
        let (name, version) = (&plugin.package.name, &plugin.package.version);
        let entry = serde_json::json!([{"package_name": name, "package_version": version}]);
        let is_global = plugin.visibility.is_global();
        let found = client.query(sql, &[&plugin.tenant, &is_global, &entry]).await;
        Ok(found
            .map_err(StoreError::reading)?
            .iter()
            .map(|row| row.get(0))
            .collect())
    }

    /// Writes down how a plugin's environment is doing on a host.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] when there is no such plugin.
    pub async fn plugin_state_set(
        &self,
        id: Uuid,
        host: &PluginHost,
        state: &str,
        error: Option<&str>,
    ) -> Result<(), StoreError> {
        let client = self.client().await?;
        let (name, is_agent) = match host {
            PluginHost::Manager(name) => (name, false),
            PluginHost::Agent(name) => (name, true),
        };
        let sql = "INSERT INTO plugin_states (plugin_id, host, is_agent, state, error)
            SELECT id, $2, $3, $4, $5 FROM plugins WHERE id = $1
            ON CONFLICT (plugin_id, is_agent, host) DO UPDATE SET state = EXCLUDED.state, error = EXCLUDED.error";
        let written = client.execute(sql, &[&id, &name, &is_agent, &state, &error]).await;
        match written.map_err(StoreError::writing)? {
            0 => Err(StoreError::unknown("Plugin", id)),
            _ => Ok(()),
        }
    }

    /// Those that users want a manager to install.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn plugins_pending(&self, manager: &str) -> Result<Vec<PluginRow>, StoreError> {
        let sql = format!(
            "SELECT {COLUMNS} FROM plugins p WHERE id IN (SELECT plugin_id FROM plugin_states WHERE host = $1 AND NOT is_agent AND state = 'pending-install')"
        );
        Ok(self
            .client()
            .await?
            .query(&sql, &[&manager])
            .await
            .map_err(StoreError::reading)?
            .iter()
            .map(plugin)
            .collect())
    }

    /// Which rows of deployments are still there: a deployment that was deleted and made again has another one.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn deployments_known(&self, rows: &[i64]) -> Result<Vec<i64>, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT row_id FROM deployments WHERE row_id = ANY($1)";
        let found = client.query(sql, &[&rows]).await.map_err(StoreError::reading)?;
        Ok(found.iter().map(|row| row.get(0)).collect())
    }

    /// The row of a deployment.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] when there is none.
    pub async fn deployment_row(&self, tenant: &str, id: &str) -> Result<i64, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT row_id FROM deployments WHERE tenant_name = $1 AND id = $2";
        let found = client
            .query_opt(sql, &[&tenant, &id])
            .await
            .map_err(StoreError::reading)?;
        let unknown = || StoreError::unknown("Deployment", id);
        found.map(|row| row.get(0)).ok_or_else(unknown)
    }
}
