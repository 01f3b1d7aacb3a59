//! The `servers` component of the health report, which names supervised servers that are in a restart loop.

use std::collections::BTreeMap;

use conclave_runtime::process::{StartMonitor, StartStatus};
use conclave_status::details::ServerDetails;
use conclave_status::{CauseCode, Problem};

/// The processes that the manager starts and restarts.
pub(crate) struct Servers {
    /// `None` if the database is external.
    pub(crate) postgres: Option<StartMonitor>,
    pub(crate) rabbitmq: StartMonitor,
    pub(crate) influxdb: StartMonitor,
    pub(crate) worker: StartMonitor,
}

impl Servers {
    /// Returns the cause if a server is in a restart loop, and the status of each server.
    pub(crate) fn health(&self) -> (Option<Problem>, BTreeMap<String, ServerDetails>) {
        let mut details = BTreeMap::from([
            ("rabbitmq", self.rabbitmq.status()),
            ("influxdb", self.influxdb.status()),
            ("worker", self.worker.status()),
        ]);
        if let Some(postgres) = &self.postgres {
            details.insert("postgres", postgres.status());
        }
        let looping = details.iter().filter(|(_, status)| status.is_restart_loop());
        let causes: Vec<String> = looping.map(|(name, status)| describe_loop(name, status)).collect();
        let problem = (!causes.is_empty()).then(|| (CauseCode::RestartLoop, causes.join("; ")));
        (
            problem,
            details
                .into_iter()
                .map(|(name, status)| (name.to_owned(), to_details(status)))
                .collect(),
        )
    }
}

fn describe_loop(name: &str, status: &StartStatus) -> String {
    let reason = status.last_failure.as_deref().unwrap_or_default();
    format!(
        "{name} is in a restart loop after {} failures: {reason}",
        status.failures
    )
}

fn to_details(status: StartStatus) -> ServerDetails {
    ServerDetails {
        starting: status.starting,
        failures: status.failures,
        last_failure: status.last_failure,
    }
}
