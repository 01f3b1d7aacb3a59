//! Decides whether this cluster is the production one (docs/operations/recovery.md#after-a-restore).

use jiff::Timestamp;
use uuid::Uuid;

use crate::ClusterState;
use crate::backup::{RestoreHold, Unclaimed};
use crate::settings::{RESTORE_HOLD, UNCLAIMED};

/// The start of the ID of a [`Hold::ForeignSnapshot`].
const SNAPSHOT_PREFIX: &str = "snapshot-";

/// The reason why a cluster starts no work automatically.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hold {
    /// The cluster was restored in its own place, or its database went back in time.
    Restored,
    /// The cluster was restored on a new node, and its original still has the claim.
    RestoredCopy,
    /// The cluster has restored another cluster's snapshot. It keeps its own identity, backups and virtual IP.
    ForeignSnapshot,
    /// Another cluster has taken this one's claim. Not even a user's execution starts, and only a claim ends the hold.
    Superseded,
}

impl Hold {
    /// Returns whether another cluster has the claim, so that users must not be sent to this one.
    pub fn is_claimed_elsewhere(self) -> bool {
        matches!(self, Self::RestoredCopy | Self::Superseded)
    }
}

impl RestoreHold {
    /// Returns the hold that follows the snapshot restore with this execution ID.
    pub fn after_snapshot(execution: Uuid, since: Timestamp) -> Self {
        Self {
            id: format!("{SNAPSHOT_PREFIX}{execution}"),
            since,
        }
    }
}

impl ClusterState {
    /// Returns the reason why the cluster is held, if it is. A stored hold that cannot be decoded counts.
    pub fn hold(&self) -> Option<Hold> {
        if self.setting(&UNCLAIMED) == Ok(Some(Unclaimed::Superseded)) {
            return Some(Hold::Superseded);
        }
        match self.setting(&RESTORE_HOLD) {
            Ok(None) => None,
            _ if self.is_copy() => Some(Hold::RestoredCopy),
            Ok(Some(hold)) if hold.id.starts_with(SNAPSHOT_PREFIX) => Some(Hold::ForeignSnapshot),
            _ => Some(Hold::Restored),
        }
    }

    pub fn is_held(&self) -> bool {
        self.hold().is_some()
    }

    pub fn is_superseded(&self) -> bool {
        self.hold() == Some(Hold::Superseded)
    }

    /// Returns whether another cluster with the same identity may be the production one. A copy stays one after its
    /// hold has been released. A value that cannot be decoded counts.
    pub fn is_copy(&self) -> bool {
        self.setting(&UNCLAIMED) != Ok(None)
    }

    /// Returns whether this cluster may present itself to users as the production one.
    pub fn acts_as_production(&self) -> bool {
        !self.is_copy() && matches!(self.hold(), None | Some(Hold::ForeignSnapshot))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Proposal, RequestId};

    fn state_with(hold: Option<&RestoreHold>, unclaimed: Option<Unclaimed>) -> ClusterState {
        let commands = [
            hold.map(|hold| RESTORE_HOLD.put(hold)),
            unclaimed.map(|unclaimed| UNCLAIMED.put(&unclaimed)),
        ];
        let mut state = ClusterState::default();
        for (index, command) in (1..).zip(commands.into_iter().flatten()) {
            let proposal = Proposal::new(RequestId(Uuid::new_v4()), Timestamp::UNIX_EPOCH, command);
            let _response = state.apply(index, proposal);
        }
        state
    }

    #[test]
    fn the_hold_follows_from_the_restore_and_the_claim() {
        let restore = RestoreHold {
            id: "restore".into(),
            since: Timestamp::UNIX_EPOCH,
        };
        let snapshot = RestoreHold::after_snapshot(Uuid::nil(), Timestamp::UNIX_EPOCH);
        let copy = Some(Unclaimed::Restored);
        let superseded = Some(Unclaimed::Superseded);
        for (stored, unclaimed, hold, is_production) in [
            (None, None, None, true),
            (None, copy, None, false),
            (None, superseded, Some(Hold::Superseded), false),
            (Some(&restore), None, Some(Hold::Restored), false),
            (Some(&restore), copy, Some(Hold::RestoredCopy), false),
            (Some(&restore), superseded, Some(Hold::Superseded), false),
            (Some(&snapshot), None, Some(Hold::ForeignSnapshot), true),
            (Some(&snapshot), copy, Some(Hold::RestoredCopy), false),
        ] {
            let state = state_with(stored, unclaimed);
            let actual = (state.hold(), state.acts_as_production());
            assert_eq!(actual, (hold, is_production), "{stored:?}, {unclaimed:?}");
        }
    }
}
