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
        let mut monitors = BTreeMap::from([
            ("rabbitmq", &self.rabbitmq),
            ("influxdb", &self.influxdb),
            ("worker", &self.worker),
        ]);
        if let Some(postgres) = &self.postgres {
            monitors.insert("postgres", postgres);
        }
        let mut causes = Vec::new();
        let mut details = BTreeMap::new();
        for (name, monitor) in monitors {
            let status = monitor.status();
            if status.is_restart_loop() {
                causes.push(describe_loop(name, &status));
            }
            let server = ServerDetails {
                starting: status.starting,
                failures: status.failures,
                last_failure: status.last_failure,
                data_lost_at: monitor.data_lost_at(),
            };
            details.insert(name.to_owned(), server);
        }
        let problem = (!causes.is_empty()).then(|| (CauseCode::RestartLoop, causes.join("; ")));
        (problem, details)
    }
}

fn describe_loop(name: &str, status: &StartStatus) -> String {
    let reason = status.last_failure.as_deref().unwrap_or_default();
    format!(
        "{name} is in a restart loop after {} failures: {reason}",
        status.failures
    )
}
