//! Finds the long-running programs of this node whose files an update has replaced, for the warning `restart_due`.
//!
//! Reading another process's mappings can block. A report therefore takes the previous result, and starts the next
//! check in the background.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use conclave_messaging::Broker;
use conclave_postgres::Database;
use conclave_runtime::Tasks;
use conclave_runtime::process::{Process, StartMonitor};
use parking_lot::Mutex;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const RABBITMQ: &str = "rabbitmq";

/// The handles that know the current process of each program. A worker of an earlier manager is not among them, because
/// it exits after its operations.
pub(crate) struct Programs {
    /// `None` if the database is external.
    pub(crate) postgres: Option<Database>,
    pub(crate) broker: Broker,
    pub(crate) influxdb: StartMonitor,
    pub(crate) worker: StartMonitor,
}

pub(crate) struct ReplacedPrograms {
    programs: Arc<Programs>,
    state: Arc<Mutex<State>>,
    tasks: Tasks,
}

struct State {
    names: BTreeSet<&'static str>,
    /// `None` while a check is running.
    next_check: Option<Instant>,
}

impl ReplacedPrograms {
    pub(crate) fn new(programs: Programs, tasks: &Tasks) -> Self {
        let state = State {
            names: BTreeSet::new(),
            next_check: Some(Instant::now()),
        };
        Self {
            programs: Arc::new(programs),
            state: Arc::new(Mutex::new(state)),
            tasks: tasks.clone(),
        }
    }

    pub(crate) fn names(&self) -> Vec<String> {
        let mut state = self.state.lock();
        if state.next_check.take_if(|due| *due <= Instant::now()).is_some() {
            self.start_check();
        }
        state.names.iter().map(ToString::to_string).collect()
    }

    fn start_check(&self) {
        let programs = Arc::clone(&self.programs);
        let state = Arc::clone(&self.state);
        let shutdown = self.tasks.shutdown();
        self.tasks.spawn("replaced programs", async move {
            let check = tokio::task::spawn_blocking(move || programs.find_replaced());
            let Some(checked) = shutdown.run_until(check).await else {
                return;
            };
            let mut state = state.lock();
            match checked {
                Ok(names) => state.names = names,
                Err(error) => tracing::warn!(%error, "failed to check for replaced programs; retrying"),
            }
            state.next_check = Some(Instant::now() + CHECK_INTERVAL);
        });
    }
}

impl Programs {
    /// This function blocks.
    fn find_replaced(&self) -> BTreeSet<&'static str> {
        let postgres = self.postgres.as_ref().and_then(|database| database.status().process);
        let processes = [
            ("manager", Process::current()),
            ("worker", self.worker.process()),
            ("postgres", postgres.and_then(Process::running)),
            (RABBITMQ, self.broker.starts().process()),
            ("influxdb", self.influxdb.process()),
        ];
        let mut names = BTreeSet::new();
        for (program, process) in processes {
            match process.map(|process| process.replaced_files()) {
                Some(Ok(files)) if has_installed_file(&files) => drop(names.insert(program)),
                Some(Err(error)) => tracing::debug!(program, %error, "failed to check for replaced files"),
                Some(Ok(_)) | None => {}
            }
        }
        if self.broker.has_replaced_modules() {
            names.insert(RABBITMQ);
        }
        names
    }
}

/// A build in Cargo's target directory is no update: developers link it again while their clusters and tests run.
fn has_installed_file(files: &BTreeSet<PathBuf>) -> bool {
    let is_build_output = |file: &Path| file.ancestors().any(|dir| dir.join("CACHEDIR.TAG").exists());
    files.iter().any(|file| !is_build_output(file))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_relinked_development_build_is_no_update() {
        let target = tempfile::tempdir().unwrap();
        std::fs::write(target.path().join("CACHEDIR.TAG"), "").unwrap();
        let mut files = BTreeSet::from([target.path().join("debug/conclave")]);
        assert!(!has_installed_file(&files));
        files.insert("/usr/lib/libc.so.6".into());
        assert!(has_installed_file(&files));
    }
}
