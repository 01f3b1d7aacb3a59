//! Records the origin of each administrative change before the change itself, so that the history can name it.

use std::sync::OnceLock;

use conclave_cluster_state::database::DatabaseCommand;
use conclave_cluster_state::{Command, NodeId, Origin, PlannedSwitchover, PlannedTransfer, RequestTopic};
use conclave_runtime::clock;

use crate::{AdminClient, ConsensusError};

static PROCESS_ORIGIN: OnceLock<Origin> = OnceLock::new();

/// Attributes all later changes and irreversible steps of this process to a command. Only the first call has an effect.
pub fn set_process_origin(origin: Origin) {
    PROCESS_ORIGIN.get_or_init(|| origin);
}

/// Returns the command that this process runs. A manager has none, because it acts for many accounts.
pub fn process_origin() -> Option<Origin> {
    PROCESS_ORIGIN.get().cloned()
}

/// Returns whether a command moves the primary, which only one of several simultaneous commands can do.
pub(crate) fn claims_epoch(command: &Command) -> bool {
    matches!(
        command,
        Command::Database(DatabaseCommand::Switchover { .. } | DatabaseCommand::Upgrade { .. })
    )
}

impl AdminClient {
    /// Returns a client for the same connection whose changes have this origin.
    #[must_use]
    pub fn on_behalf_of(&self, origin: Origin) -> Self {
        let mut client = self.clone();
        client.origin = Some(origin);
        client
    }

    pub fn origin(&self) -> Option<&Origin> {
        self.origin.as_ref()
    }

    /// Returns the command that records this client's origin, if the effect of `command` appears in the history.
    pub(crate) async fn announcement_of(&self, command: &Command) -> Result<Option<Command>, ConsensusError> {
        let Some(origin) = self.origin.clone() else {
            return Ok(None);
        };
        let at = clock::now();
        if claims_epoch(command) {
            let database = self.inspect().await?.database;
            // The cluster rejects a switchover during another change, and a failover may then claim the next epoch.
            if database.change.is_some() {
                return Ok(None);
            }
            let epoch = database.last_epoch + 1;
            return Ok(Some(PlannedSwitchover { epoch, at, origin }.command()));
        }
        Ok(RequestTopic::of(command).map(|topic| topic.record(origin, at)))
    }

    /// Announces that the leadership is about to move to `to`, unless that node already has it.
    pub(crate) async fn announce_transfer(&self, to: NodeId) -> Result<(), ConsensusError> {
        let Some(origin) = self.origin.clone() else {
            return Ok(());
        };
        let inspection = self.inspect().await?;
        if inspection.leader == Some(to) {
            return Ok(());
        }
        let transfer = PlannedTransfer {
            term: inspection.term,
            to,
            at: clock::now(),
            origin,
        };
        self.propose(transfer.command()).await.map(drop)
    }
}
