//! The stored state of the decision.

use serde::{Deserialize, Serialize};

/// A longer gap between two rounds is an outage of the managers. A failover is shorter.
const MAX_ROUND_GAP: f64 = 15.0;
const MAX_BACKOFF: f64 = 3600.0;

/// The clock of all records. It follows the database's clock, but never goes back.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Clock {
    pub now: f64,
    /// The end of the managers' last outage.
    pub available_since: f64,
    /// The start of the managers' outage, in the first round after it.
    #[serde(skip)]
    pub outage_start: Option<f64>,
}

impl Clock {
    /// Adds the time since the last round. A jump of the database's clock counts as an outage.
    pub fn advance(&mut self, elapsed: f64) {
        let was_outage = !(0.0..=MAX_ROUND_GAP).contains(&elapsed);
        self.outage_start = was_outage.then_some(self.now);
        self.now += elapsed.max(0.0);
        if was_outage {
            self.available_since = self.now;
        }
    }
}

/// The state of a policy for one host. The API shows these names.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HostState {
    Paused,
    Held,
    Backoff,
    Healing,
    Waiting,
    Misconfigured,
    Silent,
    MetricsMissing,
    Watching,
    #[default]
    Inactive,
}

/// The decision on whether a running heal may uninstall its host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    #[default]
    Wait,
    Proceed,
    Cancel,
}

/// The stored state of one policy for one host. It does not change while the host is healthy.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    pub state: HostState,
    pub reason: String,
    pub verdict: Verdict,
    /// The earliest start of the timeout. Clearing it gives the host a new timeout.
    pub timeout_from: Option<f64>,
    /// The last contact with a host that is silent.
    pub last_contact: Option<f64>,
    /// The patterns that `has_reported` and `is_misconfigured` refer to.
    pub services: Vec<String>,
    pub has_reported: bool,
    pub is_misconfigured: bool,
    /// Whether a user has exempted the present silence from holds.
    pub is_released: bool,
    /// The number of heals since the host was last healthy.
    pub attempts: u32,
    pub retry_at: Option<f64>,
    /// The start of a heal whose end no round has seen yet.
    pub healing_since: Option<f64>,
    /// Whether a heal has uninstalled the host and has not installed it completely.
    pub needs_install: bool,
    /// Whether the host is dead, and its heal waits for another execution of the deployment.
    pub is_blocked: bool,
    /// The lowest number of the tenant's silent hosts since the present silence was last part of an outage, or 0.
    pub outage_size: usize,
    /// The start of an outage of the network or the managers, until the host has responded for a whole timeout.
    pub outage_start: Option<f64>,
    /// The error of the last attempt, if its workflow could not start.
    pub start_error: Option<String>,
}

impl Record {
    /// Sets the watched patterns. The metrics of earlier patterns prove nothing about new ones.
    pub fn set_services(&mut self, services: Vec<String>) {
        if self.services != services {
            self.services = services;
            self.has_reported = false;
            self.is_misconfigured = false;
        }
    }

    /// Records that the policy's workflows have started.
    pub fn start_heal(&mut self, now: f64, interval: f64) {
        self.attempts += 1;
        self.back_off(now, interval);
        self.healing_since = Some(now);
        self.start_error = None;
        self.verdict = Verdict::Wait;
        self.show(HostState::Healing, "the workflow is starting");
    }

    /// Records that the policy's workflows could not start.
    pub fn fail_start(&mut self, now: f64, interval: f64, error: String) {
        self.attempts += 1;
        self.back_off(now, interval);
        self.show(HostState::Backoff, error.as_str());
        self.start_error = Some(error);
    }

    pub(super) fn backoff(&self, interval: f64) -> f64 {
        let doublings = self.attempts.saturating_sub(1).min(16);
        let delay = interval * f64::from(1_u32 << doublings);
        delay.min(MAX_BACKOFF).max(interval)
    }

    pub(super) fn back_off(&mut self, now: f64, interval: f64) {
        self.retry_at = Some(now + self.backoff(interval));
    }

    pub(super) fn show(&mut self, state: HostState, reason: impl Into<String>) {
        self.state = state;
        self.reason = reason.into();
    }
}
