//! Installs plugins on agents before an operation needs them, and uninstalls them, at a user's request.

use std::time::Duration;

use conclave_store::{AgentRow, PluginHost, PluginRow, retry_on_unavailable};
use conclave_types::Wagon;
use futures::StreamExt;
use serde_json::json;
use tokio::sync::mpsc;

use crate::{AgentManager, AgentManagerError};

pub(crate) const MAX_PENDING_JOBS: usize = 4096;
const MAX_CONCURRENT_JOBS: usize = 16;
const JOB_TIMEOUT: Duration = Duration::from_secs(600);

pub(crate) struct PluginJob {
    agent: AgentRow,
    plugin: PluginRow,
    install: bool,
}

impl AgentManager {
    /// Queues the installation or removal of a plugin on an agent. The result of an installation is stored in the
    /// plugin's state.
    ///
    /// # Errors
    /// [`AgentManagerError::Unreachable`] if the queue is full.
    pub fn queue_plugin_change(
        &self,
        agent: AgentRow,
        plugin: PluginRow,
        install: bool,
    ) -> Result<(), AgentManagerError> {
        let full = |_| {
            AgentManagerError::Unreachable(format!(
                "{MAX_PENDING_JOBS} plugin installations on agents are already pending: try again later"
            ))
        };
        self.plugin_jobs
            .try_send(PluginJob { agent, plugin, install })
            .map_err(full)
    }

    pub(crate) async fn run_plugin_jobs(&self, mut jobs: mpsc::Receiver<PluginJob>) {
        futures::stream::poll_fn(|context| jobs.poll_recv(context))
            .for_each_concurrent(MAX_CONCURRENT_JOBS, |job| self.run_plugin_job(job))
            .await;
    }

    async fn run_plugin_job(&self, PluginJob { agent, plugin, install }: PluginJob) {
        let id = plugin.id;
        let task = if install { "install-plugin" } else { "uninstall-plugin" };
        let mut result = self
            .run_service_task(&agent, task, json!({"plugin": Wagon::from(plugin)}), JOB_TIMEOUT)
            .await;
        if install {
            let host = PluginHost::Agent(agent.name);
            let failure = result.err().map(|error| error.to_string());
            let state = if failure.is_some() { "error" } else { "installed" };
            result = retry_on_unavailable(|| {
                self.options
                    .store
                    .plugin_state_set(id, &host, state, failure.as_deref())
            })
            .await
            .map_err(Into::into);
        }
        if let Err(error) = result {
            tracing::info!(%error, plugin = %id, task);
        }
    }
}
