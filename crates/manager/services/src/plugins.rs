//! Stored plugins, and their installation on managers and agents (docs/applications/plugins.md).

use conclave_auth::Permission;
use conclave_model::{
    DownloadPluginYaml, ErrorCode, Force, InstallPlugin, InstallationState, Plugin, PluginId, PluginInstallation,
    TenantName, UpdatePlugin, non_empty,
};
use conclave_store::{AgentRow, PluginHost, PluginPatch, PluginRow, ResourceWithFiles, StoreError, WritableTenant};

use crate::{Error, Result, Session};

impl Session {
    async fn plugin_row(&self, id: PluginId) -> Result<PluginRow> {
        Ok(self.store.plugin_get(&self.reader()?, id.0).await?)
    }

    /// Returns the names of a plugin's YAML files and, last, its wagon.
    pub async fn plugin_file_names(&self, id: PluginId) -> Result<Vec<String>> {
        let plugin = self.plugin_row(id).await?;
        Ok([plugin.yaml_files, vec![plugin.package.archive_name]].concat())
    }

    /// Returns the name of the YAML file for a DSL version. Falls back to `plugin.yaml`, and then to the first file.
    pub async fn plugin_yaml_name(&self, id: PluginId, options: DownloadPluginYaml) -> Result<String> {
        let files = self.plugin_row(id).await?.yaml_files;
        let suffix = options
            .dsl_version
            .map(|version| format!("{}.yaml", version.trim_start_matches("cloudify_dsl_")));
        let versioned = suffix.and_then(|suffix| files.iter().find(|name| name.ends_with(&suffix)));
        let chosen = versioned
            .or(files.iter().find(|name| *name == "plugin.yaml"))
            .or(files.first());
        chosen
            .cloned()
            .ok_or_else(|| Error::not_found(format!("plugin `{id}` was uploaded without a YAML file")))
    }

    pub async fn plugin_update(&self, id: PluginId, request: UpdatePlugin) -> Result<Plugin> {
        if request.creator.is_some() {
            self.authorize(Permission::SetOwner)?;
        }
        let patch = PluginPatch {
            creator: request.creator,
            labels: request.labels.map(Into::into),
            blueprint_labels: request.blueprint_labels.map(Into::into),
            resource_tags: request.resource_tags.map(Into::into),
        };
        let target = self.modifiable(&id).await?;
        self.store.plugin_patch(&target, &patch).await?;
        self.get(id).await
    }

    pub async fn plugin_delete(&self, id: PluginId, options: Force) -> Result<Plugin> {
        let target = self.modifiable(&id).await?;
        let row = self.plugin_row(id).await?;
        let plugin: Plugin = self.get(id).await?;
        match self.store.plugin_delete(&target, options.force).await {
            Err(StoreError::InUse(message)) => return Err(Error::new(ErrorCode::PluginInUse, message)),
            deleted => deleted?,
        }
        // Managers detect the deletion automatically, but agents must be told.
        for name in plugin
            .installation_state
            .iter()
            .filter_map(|state| state.agent.as_ref())
        {
            if let Some(agent) = self.started_agent(&row.tenant, name).await? {
                self.agent_manager.queue_plugin_change(agent, row.clone(), false)?;
            }
        }
        self.remove_files_on_commit(vec![ResourceWithFiles::Plugin { id: id.0 }])
            .await?;
        Ok(plugin)
    }

    /// Returns an agent that has started and is not a Python agent.
    async fn started_agent(&self, tenant: &TenantName, name: &str) -> Result<Option<AgentRow>> {
        Ok(self
            .store
            .agent_get(tenant, name)
            .await?
            .filter(|agent| agent.incarnation.is_some()))
    }

    /// An execution may report the state of any plugin that it can use.
    pub fn authorize_plugin_state(&self) -> Result<WritableTenant> {
        let permission = match self.principal.execution {
            Some(_) => Permission::PluginGet,
            None => Permission::PluginUpload,
        };
        Ok(self.principal.authorize_in(permission, self.tenant()?)?)
    }

    /// Stores the state of a plugin's environment, as reported by an agent or another program that installs plugins.
    pub async fn plugin_state_set(&self, id: PluginId, report: PluginInstallation) -> Result<Plugin> {
        let reporter = self.authorize_plugin_state()?;
        let host = match (non_empty(report.manager), non_empty(report.agent)) {
            (Some(manager), None) => PluginHost::Manager(manager),
            (None, Some(agent)) => PluginHost::Agent(agent),
            (Some(_), Some(_)) => return Err(Error::conflict("Expected agent or manager, got both")),
            (None, None) => return Err(Error::conflict("Expected agent or manager, got none")),
        };
        let plugin = self.plugin_row(id).await?;
        let tenant = self.tenant()?;
        // Another tenant reports the state of a global plugin only for its own agents.
        if plugin.tenant != *tenant {
            let agent = match &host {
                PluginHost::Agent(name) => self.store.agent_get(tenant, name).await?,
                PluginHost::Manager(_) => None,
            };
            if agent.is_none() {
                return Err(Error::illegal_action(format!(
                    "the state of the global plugin `{id}` can only be changed from its own tenant"
                )));
            }
        }
        self.store
            .plugin_state_change(
                &reporter,
                id.0,
                &host,
                report.state.as_str(),
                non_empty(report.error.as_deref()),
            )
            .await?;
        self.get(id).await
    }

    pub async fn plugin_install(&self, id: PluginId, request: InstallPlugin) -> Result<Plugin> {
        let plugin = self.plugin_row(id).await?;
        if request.action != "install" {
            return Err(Error::new(ErrorCode::UnknownAction, "action: install is expected"));
        }
        let mut agents = Vec::new();
        for name in request.agents {
            let target = self.modifiable(&name).await?;
            agents.push(self.started_agent(target.tenant(), &name).await?.ok_or_else(|| {
                Error::illegal_action(format!(
                    "agent {name} has not started, or is a Python agent: it will install the plugin on first use"
                ))
            })?);
        }
        let all_managers = self.node_names();
        if let Some(name) = request.managers.iter().find(|name| !all_managers.contains(name)) {
            return Err(StoreError::not_found("Manager", name).into());
        }
        let managers = if request.managers.is_empty() && agents.is_empty() {
            all_managers
        } else {
            request.managers
        };
        let agent_hosts = agents.iter().map(|agent| PluginHost::Agent(agent.name.clone()));
        let hosts = managers.into_iter().map(PluginHost::Manager).chain(agent_hosts);
        self.request_installation(id.0, hosts.collect()).await?;
        for agent in agents {
            self.agent_manager.queue_plugin_change(agent, plugin.clone(), true)?;
        }
        self.get(id).await
    }

    pub(crate) async fn request_installation(&self, id: uuid::Uuid, hosts: Vec<PluginHost>) -> Result<()> {
        let tenant = self.writable_tenant()?;
        let state = InstallationState::PendingInstall.as_str();
        for host in &hosts {
            self.store.plugin_state_change(&tenant, id, host, state, None).await?;
        }
        Ok(())
    }
}
