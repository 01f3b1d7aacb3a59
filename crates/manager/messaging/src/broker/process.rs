//! The server's process, and what it was started with.

use std::process::Stdio;
use std::time::Duration;

use conclave_runtime::account::Account;
use conclave_runtime::process::{Process, Signal, own_session};
use serde::{Deserialize, Serialize};
use tokio::process::Child;

use super::layout::{Layout, put};
use super::programs::Programs;
use super::settings::Launch;
use crate::error::MessagingError;

/// A server that was started, by this program or an earlier one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Server {
    #[serde(flatten)]
    pub(crate) process: Process,
    /// What it was started with.
    pub(crate) fingerprint: String,
}

/// What to do about the server that should run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    /// The running one is as it should be.
    Adopt,
    /// The running one was started with other settings.
    Replace,
    /// None runs.
    Start,
}

impl Step {
    pub(crate) fn decide(running: Option<&Server>, wanted: &str) -> Self {
        match running {
            None => Self::Start,
            Some(server) if server.fingerprint == wanted => Self::Adopt,
            Some(_) => Self::Replace,
        }
    }
}

impl Server {
    /// The running server that the file names; `None` when it has ended.
    pub(crate) fn recall(layout: &Layout) -> Option<Self> {
        let server: Self = serde_json::from_slice(&std::fs::read(&layout.process_file).ok()?).ok()?;
        (server.process.is_running() && server.process.names(&layout.base)).then_some(server)
    }

    /// Writes the files, starts a server, and remembers it. The second value tells how it ended, once it has.
    pub(crate) fn start(
        layout: &Layout,
        programs: &Programs,
        launch: &Launch,
        account: &Account,
    ) -> Result<(Self, Child), MessagingError> {
        put(
            &layout.config_stem().with_extension("config"),
            &launch.config,
            0o600,
            account,
        )?;
        put(&layout.definitions(), &launch.definitions, 0o600, account)?;
        let output = std::fs::File::create(layout.output()).map_err(MessagingError::file("write", layout.output()))?;
        let errors = output
            .try_clone()
            .map_err(MessagingError::file("share", layout.output()))?;
        let mut command = own_session(&programs.erl);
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
        // The programs that lead to the server replace each other in this very process.
        let server = Self {
            process: Process::of(&child).map_err(failed)?,
            fingerprint: launch.fingerprint(),
        };
        let text = serde_json::to_vec(&server).unwrap_or_default();
        std::fs::write(&layout.process_file, text).map_err(MessagingError::file("write", &layout.process_file))?;
        Ok((server, child))
    }

    /// Resolves when it has ended. For one that was adopted: who has its [`Child`] waits for that.
    pub(crate) async fn ended(&self) {
        self.process.ended().await;
        self.process.reap();
    }

    /// Asks it to end; kills it when it does not within `grace`.
    pub(crate) async fn stop(&self, grace: Duration) {
        if let Err(error) = self.process.end(Signal::SIGTERM, grace).await {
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
        // As the released builds have written it down.
        let server: Server = serde_json::from_str(r#"{"pid":1,"started":2,"fingerprint":"a"}"#).unwrap();
        assert_eq!(Step::decide(None, "a"), Step::Start);
        assert_eq!(Step::decide(Some(&server), "a"), Step::Adopt);
        assert_eq!(Step::decide(Some(&server), "b"), Step::Replace);
    }
}
