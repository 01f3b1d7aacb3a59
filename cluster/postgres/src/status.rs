//! The status of this node's own server.

use conclave_cluster_state::NodeCondition;
use conclave_cluster_state::database::DatabaseState;
use conclave_status::details::{ManagedPostgres, Observation, RepairReason, Role};
use conclave_status::{CauseCode, Problem};

use crate::Database;

impl Database {
    /// Returns the status of this node's database.
    pub fn status(&self) -> ManagedPostgres {
        let details = self.driver.details();
        let state = self.consensus.state().borrow().clone();
        let database = state.database();
        let wanted = database
            .replication_config
            .as_ref()
            .map(|config| match config.primary == self.consensus.me() {
                true => Role::Primary,
                false => Role::Standby,
            });
        let problem = self
            .hang()
            .or_else(|| damage(&details, wanted))
            .or_else(|| repair(&details))
            .or_else(|| missing_writes(database, &details.observation))
            .or_else(|| self.wrong_role(database, &details.observation, wanted))
            .or_else(|| self.pending_change(database))
            .or_else(|| self.driver.warning().map(|cause| (CauseCode::ReplicationLag, cause)));
        let (code, cause) = problem.unzip();
        ManagedPostgres {
            healthy: cause.is_none(),
            cause,
            code,
            wanted,
            connections: self.clients.count(),
            ..details
        }
    }

    fn hang(&self) -> Option<Problem> {
        let (probe, wait) = self.driver.hung_probe()?;
        let cause = format!("{probe} has not finished for {} s", wait.as_secs());
        Some((CauseCode::PostgresHung, cause))
    }

    fn wrong_role(&self, database: &DatabaseState, observation: &Observation, wanted: Option<Role>) -> Option<Problem> {
        let mut code = CauseCode::PostgresUnhealthy;
        let mismatch = match &database.replication_config {
            None => "the cluster has no database yet".to_owned(),
            Some(config) if wanted == Some(Role::Primary) => {
                let is_opening = observation.serving < Some(config.epoch);
                is_opening.then(|| "it is becoming primary and does not accept clients yet".to_owned())?
            }
            Some(_) if observation.role != Role::Standby => {
                let has_failed = self.driver.last_error().borrow().is_some();
                let activity = match observation.role {
                    _ if has_failed => "has failed to rejoin as a standby, and is retrying",
                    Role::Primary => "is stopping as the former primary, to rejoin as a standby",
                    Role::Empty => "needs a copy of the primary's database, to join as a standby",
                    Role::Down | Role::Standby => "is recovering and restarting, to rejoin as a standby",
                };
                format!("PostgreSQL {activity}")
            }
            Some(_) if observation.copy.ahead_on_timeline.is_some() => {
                code = CauseCode::ReplicationChange;
                "it is waiting for an election, because the primary has gone back in time".to_owned()
            }
            Some(_) if !observation.streaming => {
                code = CauseCode::StandbyNotStreaming;
                "it is not receiving WAL from the primary".to_owned()
            }
            Some(config) if observation.timeline < config.timeline => format!(
                "it is on timeline {}, but the primary is on timeline {}",
                observation.timeline, config.timeline
            ),
            Some(_) => return None,
        };
        if database.change.is_some() {
            code = CauseCode::ReplicationChange;
        }
        match self.driver.last_error().borrow().as_ref() {
            Some(error) => Some((code, format!("{mismatch}: {error}"))),
            None => Some((code, mismatch)),
        }
    }

    fn is_departing(&self) -> bool {
        let members = self.consensus.state().borrow().members();
        members.departing().contains(&self.consensus.me())
    }

    fn pending_change(&self, database: &DatabaseState) -> Option<Problem> {
        let config = database.replication_config.as_ref()?;
        let cause = if database.change.is_some() {
            "a replication change is in progress"
        } else if self.driver.needs_rebuild() {
            "its rebuild is waiting for an intact primary and for enough other standbys"
        } else if NodeCondition::of(&self.consensus.state().borrow(), self.consensus.me()).needs_rebuild {
            "the cluster has not recorded the end of its rebuild yet"
        } else if !config.quorum_members.contains(&self.consensus.me()) && !self.is_departing() {
            "it has not joined the synchronous quorum yet"
        } else {
            return None;
        };
        Some((CauseCode::ReplicationChange, cause.to_owned()))
    }
}

fn repair(details: &ManagedPostgres) -> Option<Problem> {
    let repair = details.observation.copy.repair?;
    let activity = match repair.reason {
        reason if repair.is_running && reason.is_rewind() => "it is being rewound",
        _ if repair.is_running => "it is copying the primary",
        _ if details.repair_failure.is_some() => "its repair will be retried",
        _ => "its repair is waiting until the cluster can spare it",
    };
    let mut cause = format!("{activity}: {}", repair.reason.evidence());
    if let Some(error) = &details.repair_failure {
        cause = format!("{cause}; the last attempt failed: {error}");
    }
    let code = match repair.reason {
        RepairReason::LostWrites => CauseCode::DatabaseWritesLost,
        RepairReason::NoData | RepairReason::Rebuild => CauseCode::ReplicationChange,
        _ => CauseCode::DatabaseRepair,
    };
    Some((code, cause))
}

/// Reports a node that knows during an election that it cannot win it.
fn missing_writes(database: &DatabaseState, observation: &Observation) -> Option<Problem> {
    let change = database.change.as_ref()?;
    let config = database.replication_config.as_ref()?;
    let end = observation.position();
    let is_behind = end.timeline < config.timeline || Some(end) < observation.copy.acknowledged;
    if change.candidate.is_some() || !observation.settled || !is_behind {
        return None;
    }
    let cause = format!(
        "its WAL ends at {} on timeline {}, but later WAL was acknowledged",
        end.lsn, end.timeline
    );
    Some((CauseCode::DatabaseBehind, cause))
}

fn damage(details: &ManagedPostgres, wanted: Option<Role>) -> Option<Problem> {
    let checksums = &details.checksums;
    if !checksums.damaged {
        return None;
    }
    let is_running = details.observation.copy.repair.is_some_and(|repair| repair.is_running);
    let next_step = match &checksums.rebuild_failure {
        _ if is_running => "it is copying the primary".to_owned(),
        Some(error) => format!("the last rebuild failed: {error}"),
        None if wanted == Some(Role::Primary) => "an intact standby must take over before it is rebuilt".to_owned(),
        None => "it is rebuilt when the primary is intact and has enough other standbys".to_owned(),
    };
    Some((
        CauseCode::DatabaseDamaged,
        format!("a page is damaged and fails its checksum; {next_step}"),
    ))
}
