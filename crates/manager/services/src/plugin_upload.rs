//! Validates and stores uploaded plugins (docs/applications/plugins.md).

use std::path::PathBuf;

use conclave_filesync::Expected;
use conclave_model::{List, PluginId, UploadPlugin, UploadedPlugins};
use conclave_plugins::{UploadJob, UploadedPlugin};
use conclave_store::{NewPlugin, PluginHost, PluginRow, ResourceWithFiles};
use uuid::Uuid;

use crate::isolated::in_parser_slot;
use crate::{Result, Session};

impl Session {
    /// Parses, replicates and stores the plugins of an upload. Either all of them are stored or none.
    pub async fn plugin_upload(&self, upload: UploadPlugin, archive: PathBuf) -> Result<UploadedPlugins> {
        let work_dir = self.create_work_dir()?;
        let job = UploadJob {
            source: archive,
            work: work_dir.path().to_owned(),
        };
        let parsed = in_parser_slot(self.tenant()?, move || job.read()).await??;
        self.plugins_store(upload, parsed).await
    }

    pub(crate) async fn plugins_store(
        &self,
        upload: UploadPlugin,
        parsed: Vec<UploadedPlugin>,
    ) -> Result<UploadedPlugins> {
        let tenant = self.writable_tenant()?;
        let visibility = self.visibility(&upload.visibility)?.unwrap_or_default();
        let directories = parsed.iter().map(|plugin| plugin.dir.clone());
        self.check_storage_quota(directories.collect()).await?;
        let is_bundle = !matches!(parsed.as_slice(), [single] if !single.is_bundled);
        let mut trees = Vec::new();
        let mut new = Vec::new();
        let mut for_managers = Vec::new();
        for plugin in parsed {
            let id = upload.id.filter(|_| !is_bundle).map_or_else(Uuid::new_v4, |id| id.0);
            self.remove_files_unless_created(ResourceWithFiles::Plugin { id })
                .await?;
            trees.push((format!("plugins/{id}").into_bytes(), plugin.dir, Expected::Nothing));
            for_managers.extend(plugin.runs_on_managers.then_some(id));
            let plugin = PluginRow {
                id,
                tenant: tenant.name().clone(),
                visibility,
                title: upload.title.clone().unwrap_or_else(|| plugin.package.name.clone()),
                package: plugin.package,
                yaml_files: plugin.yaml_files,
                labels: plugin.labels,
                blueprint_labels: plugin.blueprint_labels,
                resource_tags: plugin.resource_tags,
            };
            new.push(NewPlugin {
                plugin,
                uploaded_at: None,
            });
        }
        self.files.put_trees(trees).await?;
        let ids: Vec<Uuid> = new.iter().map(|new| new.plugin.id).collect();
        self.store.plugins_create(&tenant, &new).await?;
        // The managers build the environments now, so that the first operation on each does not wait for that.
        for id in for_managers {
            let managers = self.node_names().into_iter().map(PluginHost::Manager);
            self.request_installation(id, managers.collect()).await?;
        }
        let mut stored = Vec::new();
        for id in ids {
            stored.push(self.get(PluginId(id)).await?);
        }
        Ok(if is_bundle {
            UploadedPlugins::Bundle(List::complete(stored))
        } else {
            UploadedPlugins::One(stored.remove(0).into())
        })
    }
}
