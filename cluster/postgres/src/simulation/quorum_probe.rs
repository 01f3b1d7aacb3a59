//! Quorum verification on a simulated primary.

use conclave_cluster_state::NodeId;

use super::node::{Job, TaskState};
use super::server::Server;
use super::wal::Record;
use super::world::{Mutant, World, note};
use crate::driver::server_settings::SyncQuorum;

impl World {
    /// Advances the verification by one step: it applies the settings, writes the probe commit, then waits for the
    /// acknowledgement.
    pub(super) fn verify_quorum(
        &mut self,
        id: NodeId,
        epoch: u64,
        quorum: SyncQuorum,
        probe: Option<(u64, Record)>,
        until: u64,
    ) {
        let now = self.now;
        let incarnation = self.peek(id).incarnation;
        let Server::Primary(primary) = &self.peek(id).server else {
            return;
        };
        if now >= until || self.peek(id).disk_full {
            return;
        }
        let timeline = primary.timeline;
        let probe = match probe {
            None => {
                let before = primary.configured.setting();
                self.reload(id, &quorum);
                let must_wait = self.peek(id).driver_state.must_wait_for_reload(&before, &quorum)
                    && self.mutant != Some(Mutant::TrustReload);
                if must_wait && !self.has_loaded_settings(id) {
                    // This models the checkpoints during which the server reloads its settings.
                    let job = Job::VerifyQuorum {
                        epoch,
                        quorum,
                        probe,
                        until,
                    };
                    self.node(id).task = TaskState::Working { at: now + 10, job };
                    return;
                }
                if must_wait {
                    self.node(id).driver_state.record_quorum_loaded(&quorum);
                }
                let record = self.append(id, timeline, true);
                record.map(|record| {
                    self.checks.record_probe_commit(record);
                    (incarnation, record)
                })
            }
            Some((probe_incarnation, record)) => {
                if probe_incarnation != incarnation {
                    return;
                }
                if !primary.waiting.contains(&record) {
                    note!(self, "{id}: the quorum acknowledges epoch {epoch}");
                    self.node(id).driver_state.record_quorum_verified(epoch, &quorum);
                    return self.allow_clients(id, epoch);
                }
                probe
            }
        };
        let job = Job::VerifyQuorum {
            epoch,
            quorum,
            probe,
            until,
        };
        self.node(id).task = TaskState::Working { at: now + 3, job };
    }

    /// Returns whether all server processes have loaded the current settings.
    fn has_loaded_settings(&self, id: NodeId) -> bool {
        match &self.peek(id).server {
            Server::Primary(primary) => primary.effective == primary.configured,
            _ => false,
        }
    }
}
