//! Plugins that users want on hosts before an operation needs them, or off them.

use std::time::Duration;

use conclave_store::{AgentRow, PluginHost, PluginRow, patiently};
use conclave_types::Wagon;
use futures::StreamExt;
use serde_json::json;
use tokio::sync::mpsc;

use crate::{Fleet, FleetError};

pub(crate) const WAITING_MAX: usize = 4096;
const AT_ONCE: usize = 16;
const LIMIT: Duration = Duration::from_secs(600);

pub(crate) struct Errand {
    agent: AgentRow,
    plugin: PluginRow,
    install: bool,
}

impl Fleet {
    /// Has an agent install a plugin soon, or remove it. The plugin's state says how that has ended.
    ///
    /// # Errors
    /// [`FleetError::Unreachable`] when too many wait.
    pub fn change_plugin(&self, agent: AgentRow, plugin: PluginRow, install: bool) -> Result<(), FleetError> {
        let full = |_| {
            FleetError::Unreachable(format!(
                "{WAITING_MAX} plugin installations on agents are already pending: try again later"
            ))
        };
        self.errands.try_send(Errand { agent, plugin, install }).map_err(full)
    }

    pub(crate) async fn run_errands(&self, mut errands: mpsc::Receiver<Errand>) {
        futures::stream::poll_fn(|context| errands.poll_recv(context))
            .for_each_concurrent(AT_ONCE, |errand| self.run(errand))
            .await;
    }

    async fn run(&self, Errand { agent, plugin, install }: Errand) {
        let (id, task) = (plugin.id, if install { "install-plugin" } else { "uninstall-plugin" });
        let mut done = self
            .ask(&agent, task, json!({"plugin": Wagon::from(plugin)}), LIMIT)
            .await;
        if install {
            let (host, why) = (PluginHost::Agent(agent.name), done.err().map(|error| error.to_string()));
            let state = if why.is_some() { "error" } else { "installed" };
            done = patiently(|| self.options.store.plugin_state_set(id, &host, state, why.as_deref()))
                .await
                .map_err(Into::into);
        }
        if let Err(error) = done {
            tracing::info!(%error, plugin = %id, task);
        }
    }
}
