//! A model of one PostgreSQL instance: its data directory, and its server in recovery or as primary.

use std::collections::BTreeMap;

use conclave_cluster_state::NodeId;
use conclave_cluster_state::database::Lsn;

use super::wal::{Record, Wal};
use crate::driver::server_settings::SyncQuorum;
use crate::driver::session::ServerState;

/// A data directory. It outlives the server process, but unflushed WAL is lost in a power failure.
#[derive(Debug, Clone)]
pub(super) struct DataDirectory {
    /// The end of the written WAL.
    pub(super) end: Record,
    /// The end of the flushed WAL.
    pub(super) flushed: Record,
    /// Whether a partial record follows the end of the WAL.
    pub(super) torn: bool,
    /// The timeline in the control file, which is that of the last checkpoint.
    pub(super) control_timeline: u32,
    /// Whether the server was shut down cleanly, so that a rewind does not run crash recovery first.
    pub(super) clean: bool,
    /// Whether `standby.signal` exists.
    pub(super) standby_signal: bool,
    /// Whether the highest history file is a placeholder, which makes recovery fail.
    pub(super) has_placeholder_history: bool,
}

/// State of the server process.
#[derive(Debug, Clone)]
pub(super) enum Server {
    Off,
    /// The server accepts connections only from the time `ready` onwards.
    Recovery(Recovery),
    Primary(Primary),
}

#[derive(Debug, Clone)]
pub(super) struct Recovery {
    pub(super) ready: u64,
    /// Whether the server has a lot of WAL to replay, and accepts connections long before it has finished.
    pub(super) slow: bool,
    /// The end of the replayed WAL. The real end is unknown until all local WAL has been replayed.
    pub(super) replayed: Record,
    /// Whether the server has replayed all local WAL and requested more.
    pub(super) replayed_local_wal: bool,
    pub(super) has_received: bool,
    pub(super) receiver: Option<Receiver>,
    pub(super) configured: SyncQuorum,
    pub(super) effective: SyncQuorum,
    pub(super) effective_at: u64,
}

/// A WAL receiver process.
#[derive(Debug, Clone)]
pub(super) struct Receiver {
    pub(super) from: NodeId,
    /// The upstream's incarnation. A restarted upstream counts as a different server.
    pub(super) incarnation: u64,
    /// The end of the WAL that the upstream has already sent.
    pub(super) sent: Record,
    /// Whether the gate has closed. The receiver then reads the WAL that is in flight and exits.
    pub(super) disconnected: bool,
}

#[derive(Debug, Clone)]
pub(super) struct Primary {
    pub(super) ready: u64,
    pub(super) timeline: u32,
    /// The quorum in the settings file.
    pub(super) configured: SyncQuorum,
    /// The quorum that applies to waiting commits. It follows `configured` once the server processes have reloaded the
    /// settings.
    pub(super) effective: SyncQuorum,
    pub(super) effective_at: u64,
    /// The end of the WAL that other sessions can see. Commits become visible when they are released.
    pub(super) visible: Record,
    /// Commits that are waiting for the quorum.
    pub(super) waiting: Vec<Record>,
    /// The flush position that each standby has reported.
    pub(super) reported: BTreeMap<NodeId, Lsn>,
    /// The time at which the checkpoint after the promotion finishes.
    pub(super) checkpoint: Option<u64>,
}

impl Server {
    pub(super) fn is_running(&self) -> bool {
        !matches!(self, Self::Off)
    }

    pub(super) fn primary(&mut self) -> Option<&mut Primary> {
        match self {
            Self::Primary(primary) => Some(primary),
            _ => None,
        }
    }

    pub(super) fn recovery(&mut self) -> Option<&mut Recovery> {
        match self {
            Self::Recovery(recovery) => Some(recovery),
            _ => None,
        }
    }

    /// Returns the result of the driver's status query.
    pub(super) fn server_state(&self, wal: &Wal, data: Option<&DataDirectory>, now: u64) -> Option<ServerState> {
        let data = data?;
        let (in_recovery, ready) = match self {
            Self::Off => return None,
            Self::Recovery(recovery) => (true, recovery.ready),
            Self::Primary(primary) => (false, primary.ready),
        };
        if now < ready {
            return None;
        }
        let mut server_state = ServerState {
            in_recovery,
            lsn: wal.lsn(data.flushed),
            timeline: wal.timeline(data.end),
            replayed: Lsn(0),
            receiving: false,
            has_receiver: false,
            has_received: false,
            system_id: "7".into(),
            standbys: std::collections::BTreeSet::new(),
            replayed_by: BTreeMap::new(),
        };
        match self {
            Self::Recovery(recovery) => {
                let torn = u64::from(data.torn && recovery.has_received) * 5;
                let received = if recovery.has_received {
                    data.flushed
                } else {
                    recovery.replayed
                };
                server_state.lsn = Lsn(wal.lsn(received).0.max(wal.lsn(recovery.replayed).0) + torn);
                server_state.replayed = wal.lsn(recovery.replayed);
                server_state.has_receiver = recovery.receiver.is_some();
                server_state.receiving = recovery
                    .receiver
                    .as_ref()
                    .is_some_and(|receiver| !receiver.disconnected);
                server_state.has_received = recovery.has_received;
            }
            Self::Primary(primary) => {
                server_state.timeline = primary.timeline;
                server_state.standbys = primary.reported.keys().map(|id| name(*id)).collect();
                server_state.replayed_by = primary.reported.iter().map(|(id, at)| (name(*id), *at)).collect();
            }
            Self::Off => {}
        }
        Some(server_state)
    }
}

/// Returns the name under which a node's standby connects.
pub(super) fn name(id: NodeId) -> String {
    format!("n{id}")
}

impl Primary {
    /// Removes and returns the waiting commits that the quorum has acknowledged, oldest first.
    pub(super) fn release(&mut self, wal: &Wal, flushed: Record) -> Vec<Record> {
        let end = if self.effective.count == 0 {
            wal.lsn(flushed)
        } else {
            let named = |id: &NodeId| self.effective.names.contains(&name(*id));
            let mut positions: Vec<Lsn> = self
                .reported
                .iter()
                .filter(|(id, _)| named(id))
                .map(|(_, at)| *at)
                .collect();
            positions.sort_unstable_by(|a, b| b.cmp(a));
            let count = self.effective.count as usize;
            positions
                .get(count - 1)
                .copied()
                .unwrap_or(Lsn(0))
                .min(wal.lsn(flushed))
        };
        let released = self
            .waiting
            .iter()
            .take_while(|record| wal.lsn(**record) <= end)
            .count();
        self.waiting.drain(..released).collect()
    }
}
