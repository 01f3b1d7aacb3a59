//! Decides whether this cluster is the production one (docs/operations/recovery.md#after-a-restore).

use jiff::Timestamp;
use uuid::Uuid;

use crate::ClusterState;
use crate::backup::{RestoreHold, Unclaimed};
use crate::settings::{RESTORE_HOLD, UNCLAIMED};

/// The start of the ID of a [`Hold::ForeignSnapshot`].
const SNAPSHOT_PREFIX: &str = "snapshot-";
/// The start of the ID of a [`Hold::Reverted`].
const REVERT_PREFIX: &str = "revert-";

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
    /// A backup target has later writes of this cluster, whose disks have gone back in time. Nothing starts or is
    /// archived, and only a restore or a claim ends the hold.
    Reverted,
}

impl Hold {
    /// Returns whether another cluster has the claim, so that users must not be sent to this one.
    pub fn is_claimed_elsewhere(self) -> bool {
        matches!(self, Self::RestoredCopy | Self::Superseded)
    }

    /// Returns whether the cluster must not write to its targets, so that outdated backups are no separate problem.
    pub fn stops_backups(self) -> bool {
        self.is_claimed_elsewhere() || self == Self::Reverted
    }

    /// Returns the error for a client's write, if the cluster is read-only. Its data is outdated then, and the usual
    /// remedy deletes it.
    pub fn read_only_reason(self) -> Option<&'static str> {
        match self {
            Self::Superseded => Some(
                "this cluster is read-only, because another cluster has claimed its backups and taken its place. Send \
                 the request to that cluster; `conclave status` has the details",
            ),
            Self::Reverted => Some(
                "this cluster is read-only, because its backup target has newer writes than its disks. An operator \
                 must restore or discard those; `conclave status` has the details",
            ),
            Self::Restored | Self::RestoredCopy | Self::ForeignSnapshot => None,
        }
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

    /// Returns the hold of a cluster that has found its own later writes in a target. `id` must be random.
    pub fn after_revert(id: Uuid, since: Timestamp) -> Self {
        Self {
            id: format!("{REVERT_PREFIX}{id}"),
            since,
        }
    }

    pub fn is_after_revert(&self) -> bool {
        self.id.starts_with(REVERT_PREFIX)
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
            Ok(Some(hold)) if hold.is_after_revert() => Some(Hold::Reverted),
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

    pub fn is_reverted(&self) -> bool {
        self.hold() == Some(Hold::Reverted)
    }

    /// Returns the result of [`Hold::read_only_reason`] for the current hold.
    pub fn read_only_reason(&self) -> Option<&'static str> {
        self.hold()?.read_only_reason()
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
        let revert = RestoreHold::after_revert(Uuid::nil(), Timestamp::UNIX_EPOCH);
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
            (Some(&revert), None, Some(Hold::Reverted), false),
            (Some(&revert), superseded, Some(Hold::Superseded), false),
        ] {
            let state = state_with(stored, unclaimed);
            let actual = (state.hold(), state.acts_as_production());
            assert_eq!(actual, (hold, is_production), "{stored:?}, {unclaimed:?}");
        }
    }
}
