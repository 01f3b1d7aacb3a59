//! Validates and stores uploaded plugins (docs/plugins.md).

use std::path::PathBuf;

use conclave_filesync::Expected;
use conclave_plugins::read_upload;
use conclave_store::{NewPlugin, PluginRow, StoreError, Visibility};
use uuid::Uuid;

use crate::error::ResourceServiceError;
use crate::{Creator, ResourceService};

/// A plugin upload that this node has received.
#[derive(Debug)]
pub struct PluginUpload {
    /// A wagon, a zip of a wagon with its YAML files, or a bundle of several plugins.
    pub archive: PathBuf,
    pub visibility: Visibility,
    /// Overrides the default title, which is the package name.
    pub title: Option<String>,
    /// The ID to use instead of a generated one. Ignored for a bundle.
    pub id: Option<Uuid>,
}

/// The result of a plugin upload.
#[derive(Debug)]
pub struct StoredPlugins {
    /// IDs of the stored plugins. There is exactly one unless the upload was a bundle.
    pub ids: Vec<Uuid>,
    pub is_bundle: bool,
}

impl ResourceService {
    /// Parses, replicates and stores the plugins of an upload. Either all of them are stored or none.
    ///
    /// # Errors
    /// [`ResourceServiceError::Plugin`] if the upload is invalid; [`StoreError::Conflict`] if a plugin already exists.
    pub async fn upload_plugins(
        &self,
        creator: &Creator,
        upload: PluginUpload,
    ) -> Result<StoredPlugins, ResourceServiceError> {
        let work_dir = self.create_work_dir()?;
        let (archive, dir) = (upload.archive, work_dir.path().to_owned());
        let parsed = tokio::task::spawn_blocking(move || read_upload(&archive, &dir)).await;
        let parsed = parsed.map_err(|error| ResourceServiceError::internal(error.to_string()))??;
        let is_bundle = !matches!(parsed.as_slice(), [single] if !single.is_bundled);
        let (mut trees, mut new) = (Vec::new(), Vec::new());
        for plugin in parsed {
            let id = upload.id.filter(|_| !is_bundle).unwrap_or_else(Uuid::new_v4);
            trees.push((format!("plugins/{id}").into_bytes(), plugin.dir, Expected::Nothing));
            let plugin = PluginRow {
                id,
                tenant: creator.reader.tenant.clone(),
                visibility: upload.visibility,
                title: upload.title.clone().unwrap_or_else(|| plugin.package.name.clone()),
                package: plugin.package,
                yaml_files: plugin.yaml_files,
                labels: plugin.labels,
                blueprint_labels: plugin.blueprint_labels,
                resource_tags: plugin.resource_tags,
            };
            new.push(NewPlugin {
                plugin,
                creator: creator.id,
                uploaded_at: None,
            });
        }
        self.files.put_trees(trees).await?;
        let ids: Vec<Uuid> = new.iter().map(|new| new.plugin.id).collect();
        if let Err(error) = self.store.plugins_create(&new).await {
            // If the outcome is unknown, the plugins may have been stored, so their files must be kept.
            if !matches!(error, StoreError::UnknownOutcome) {
                for id in ids {
                    self.remove_plugin_files(id).await;
                }
            }
            return Err(error.into());
        }
        Ok(StoredPlugins { ids, is_bundle })
    }

    /// Removes the files of a plugin that is not in the database. A failure is only logged.
    pub async fn remove_plugin_files(&self, id: Uuid) {
        if let Err(error) = self.files.remove(format!("plugins/{id}")).await {
            tracing::warn!(plugin = %id, %error, "failed to remove a plugin's files");
        }
    }
}
