//! Prepares the broker's data directory for a start, and gives it up if it is damaged or of another version.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use conclave_runtime::account::Account;
use conclave_runtime::process::{Preparation, ServerFiles};

use super::installation::Installation;
use super::process::Server;
use super::{START_STALL_TIMEOUT, STOP_GRACE_PERIOD, Supervisor, wait_for_exit, watchdog};
use crate::error::MessagingError;
use crate::topology;

impl Supervisor {
    /// Makes the directory ready for a server of this installation. No server may be running.
    pub(super) async fn prepare_files(
        &self,
        programs: &Installation,
        account: &Account,
        password: &str,
    ) -> Result<(), MessagingError> {
        if let Some(previous) = self.layout.other_writer(&programs.home) {
            let previous = previous.display();
            let current = programs.home.display();
            self.record_reset(&format!("{previous} wrote the queues, and {current} runs now"))?;
        }
        self.layout.switch_installation(&programs.home)?;
        self.layout.prepare(&self.options.identity, account)?;
        match self.with_files("check", ServerFiles::prepare).await? {
            Preparation::Nothing => Ok(()),
            Preparation::Trial(dir) => {
                let has_passed = self.run_trial(dir, programs, account, password).await?;
                self.with_files("clean up", move |files| files.record_trial(has_passed))
                    .await
            }
            Preparation::SetAside(evidence) => {
                self.record_reset(evidence)?;
                self.with_files("set aside", ServerFiles::set_aside).await
            }
        }
    }

    /// Records that a server has passed its first health check, and makes the files of its start durable.
    pub(super) async fn keep_files(&self) {
        self.files.record_working();
        if let Err(error) = self.with_files("sync", ServerFiles::sync).await {
            tracing::warn!(%error, "a power cut could damage the broker's files");
        }
    }

    /// Returns whether a server works with an empty directory. No agent has an account there.
    async fn run_trial(
        &self,
        dir: PathBuf,
        programs: &Installation,
        account: &Account,
        password: &str,
    ) -> Result<bool, MessagingError> {
        let _starting = self.starts.starting();
        account.chown(&dir)?;
        let layout = self.layout.with_data_dir(dir);
        let launch = self.launch_settings(&layout, programs, password);
        let (server, child) = Server::start(&layout, programs, &launch, account)?;
        let check = async {
            let session = self.connect().await;
            let backlog = topology::backlog(&session.channel).await;
            session.close().await;
            backlog.is_ok()
        };
        let has_passed = tokio::select! {
            checked = server.process.while_progressing(START_STALL_TIMEOUT, check) => checked.unwrap_or(false),
            _ = wait_for_exit(&server, Some(child)) => false,
            _ = watchdog::wait_for_failed_start(watchdog::wait_for_boot(&self.address)) => false,
        };
        server.stop(STOP_GRACE_PERIOD).await;
        tracing::info!(has_passed, "tried rabbitmq-server with new files");
        Ok(has_passed)
    }

    fn record_reset(&self, evidence: &str) -> Result<(), MessagingError> {
        let recorded = (self.options.record_reset)(&self.options, evidence);
        recorded.map_err(MessagingError::file("record the reset of", self.layout.data_dir()))
    }

    async fn with_files<T: Send + 'static>(
        &self,
        action: &'static str,
        work: impl FnOnce(&ServerFiles) -> io::Result<T> + Send + 'static,
    ) -> Result<T, MessagingError> {
        let files = Arc::clone(&self.files);
        let finished = tokio::task::spawn_blocking(move || work(&files)).await;
        let result = finished.unwrap_or_else(|failure| Err(failure.into()));
        result.map_err(MessagingError::file(action, self.layout.data_dir()))
    }
}
