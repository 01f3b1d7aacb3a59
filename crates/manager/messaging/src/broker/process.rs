//! Starts, finds and stops the `rabbitmq-server` process.

use std::process::Stdio;
use std::time::Duration;

use conclave_runtime::account::Account;
use conclave_runtime::process::{Process, Signal, detached_command};
use serde::{Deserialize, Serialize};
use tokio::process::Child;

use super::installation::Installation;
use super::layout::{Layout, write_if_changed};
use super::settings::LaunchSettings;
use crate::error::MessagingError;

/// A server that this manager process or an earlier one has started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Server {
    #[serde(flatten)]
    pub(crate) process: Process,
    /// The hash of the settings that the server was started with.
    pub(crate) fingerprint: String,
}

impl Server {
    /// Returns the server that the process file identifies, or `None` if it has exited.
    pub(crate) fn find_running(layout: &Layout) -> Option<Self> {
        let server: Self = serde_json::from_slice(&std::fs::read(&layout.process_file).ok()?).ok()?;
        (server.process.is_running() && server.process.command_line_contains(&layout.base)).then_some(server)
    }

    /// Writes the configuration, starts a server, and records it in the process file. The returned [`Child`] provides
    /// its exit status.
    pub(crate) fn start(
        layout: &Layout,
        programs: &Installation,
        launch: &LaunchSettings,
        account: &Account,
    ) -> Result<(Self, Child), MessagingError> {
        write_if_changed(
            &layout.config_stem().with_extension("config"),
            &launch.config,
            0o600,
            account,
        )?;
        write_if_changed(&layout.definitions(), &launch.definitions, 0o600, account)?;
        let output = std::fs::File::create(layout.output()).map_err(MessagingError::file("write", layout.output()))?;
        let errors = output
            .try_clone()
            .map_err(MessagingError::file("share", layout.output()))?;
        let mut command = detached_command(&programs.erl);
        command
            .args(&launch.arguments)
            .env_clear()
            .envs(launch.environment.iter().map(|(key, value)| (key, value)))
            .current_dir(&layout.base)
            .stdin(Stdio::null())
            .stdout(output)
            .stderr(errors);
        account.apply(&mut command);
        let failed = |source| MessagingError::Spawn {
            program: programs.erl.clone(),
            source,
        };
        let child = command.spawn().map_err(failed)?;
        // The launcher programs `exec` each other, so the child's process ID is also the server's.
        let server = Self {
            process: Process::from_child(&child).map_err(failed)?,
            fingerprint: launch.fingerprint(),
        };
        let text = serde_json::to_vec(&server).unwrap_or_default();
        std::fs::write(&layout.process_file, text).map_err(MessagingError::file("write", &layout.process_file))?;
        Ok((server, child))
    }

    /// Returns whether the server runs with other settings or files than a new one would. The fingerprint covers the
    /// Erlang modules, which are not mapped into memory. This function blocks.
    pub(crate) fn is_outdated(&self, fingerprint: &str) -> bool {
        self.fingerprint != fingerprint || self.has_replaced_files()
    }

    fn has_replaced_files(&self) -> bool {
        match self.process.replaced_files() {
            Ok(files) => !files.is_empty(),
            Err(error) => {
                tracing::debug!(%error, "failed to check the libraries of rabbitmq-server");
                false
            }
        }
    }

    /// Resolves when the server has exited. This is for an adopted server: a caller that has the [`Child`] waits on
    /// that instead.
    pub(crate) async fn exited(&self) {
        self.process.wait_for_exit().await;
        self.process.reap();
    }

    /// Sends SIGTERM, and kills the server if it has not exited within `grace`.
    pub(crate) async fn stop(&self, grace: Duration) {
        if let Err(error) = self.process.terminate(Signal::SIGTERM, grace).await {
            tracing::error!(%error, "failed to stop rabbitmq-server");
        }
        self.process.reap();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_server_with_the_same_settings_is_adopted() {
        // This is the format that released builds have written.
        let server: Server = serde_json::from_str(r#"{"pid":1,"started":2,"fingerprint":"a"}"#).unwrap();
        assert!(!server.is_outdated("a"));
        assert!(server.is_outdated("b"));
    }
}
