//! How plugins come in (docs/plugins.md).

use std::path::PathBuf;

use conclave_filesync::Expected;
use conclave_plugins::read_upload;
use conclave_store::{NewPlugin, PluginRow, StoreError, Visibility};
use uuid::Uuid;

use crate::error::IntakeError;
use crate::{Creator, Intake};

/// Plugins that have arrived on this node.
#[derive(Debug)]
pub struct PluginUpload {
    /// A wagon, a zip of one with its YAML files, or a bundle of several.
    pub archive: PathBuf,
    /// Who sees them.
    pub visibility: Visibility,
    /// In place of the package's name.
    pub title: Option<String>,
    /// In place of a new one, unless it is a bundle.
    pub id: Option<Uuid>,
}

/// What an upload has brought.
#[derive(Debug)]
pub struct StoredPlugins {
    /// Exactly one, unless it was a bundle.
    pub ids: Vec<Uuid>,
    /// Whether it was one.
    pub is_bundle: bool,
}

impl Intake {
    /// Reads, replicates and stores plugins: all of them or none.
    ///
    /// # Errors
    /// [`IntakeError::Plugin`]; [`StoreError::Conflict`] when one is there already.
    pub async fn upload_plugins(&self, by: &Creator, upload: PluginUpload) -> Result<StoredPlugins, IntakeError> {
        let work = self.work()?;
        let (archive, folder) = (upload.archive, work.path().to_owned());
        let read = tokio::task::spawn_blocking(move || read_upload(&archive, &folder)).await;
        let read = read.map_err(|error| IntakeError::defect(error.to_string()))??;
        let is_bundle = !matches!(read.as_slice(), [one] if !one.is_bundled);
        let (mut trees, mut new) = (Vec::new(), Vec::new());
        for plugin in read {
            let id = upload.id.filter(|_| !is_bundle).unwrap_or_else(Uuid::new_v4);
            trees.push((format!("plugins/{id}").into_bytes(), plugin.folder, Expected::Nothing));
            let plugin = PluginRow {
                id,
                tenant: by.reader.tenant.clone(),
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
                creator: by.id,
                uploaded_at: None,
            });
        }
        self.files.put_trees(trees).await?;
        let ids: Vec<Uuid> = new.iter().map(|new| new.plugin.id).collect();
        if let Err(error) = self.store.plugins_create(&new).await {
            // An unknown outcome may have stored them: their files must stay then.
            if !matches!(error, StoreError::UnknownOutcome) {
                for id in ids {
                    self.remove_plugin_files(id).await;
                }
            }
            return Err(error.into());
        }
        Ok(StoredPlugins { ids, is_bundle })
    }

    /// Removes the files of a plugin that the record does not know. If that fails, the log says so.
    pub async fn remove_plugin_files(&self, id: Uuid) {
        if let Err(error) = self.files.remove(format!("plugins/{id}")).await {
            tracing::warn!(plugin = %id, %error, "failed to remove a plugin's files");
        }
    }
}
