//! Ownership of a backup repository.
//!
//! A restored database has the same system identifier as its source, and the source may still be running, for example
//! when the restore was a drill or a test copy. Two clusters that wrote under one identifier would mix their WAL and
//! prune each other's backups. The first cluster therefore claims the identifier, and other clusters only have read
//! access.
//!
//! Each of a cluster's two targets has its own claim, and a takeover may reach only one. The claim with the higher
//! epoch then counts, and its owner copies it to the other target when that becomes reachable.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{BackupError, BackupRepository, unfinished_owner};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Claim {
    /// The owning cluster and its incarnation.
    pub(crate) owner: String,
    /// The ID of the hold that an operator has ended with this claim. The owner's node may have been stopped then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) released_hold: Option<String>,
    /// Whether an operator has made this claim. It then also covers the virtual IP, the agents and the webhooks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_explicit: bool,
    /// Orders the claims of all targets. It is zero until the backups have changed their owner.
    #[serde(default)]
    pub(crate) epoch: i64,
    /// The first timelines of new owners whose earlier WAL is not in the archive. No older backup leads to them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) detached_timelines: BTreeSet<u32>,
}

impl Claim {
    /// Returns the epoch of a claim that replaces this one. The time orders claims that were made in different targets.
    pub(crate) fn next_epoch(&self) -> i64 {
        conclave_runtime::clock::now().as_millisecond().max(self.epoch + 1)
    }
}

pub(crate) fn object_name(system_id: &str) -> String {
    format!("{system_id}/owner.json")
}

/// Returns the cluster ID in an owner name, which an original shares with its copies.
pub(crate) fn cluster_id(owner: &str) -> &str {
    owner.split(['/', ' ']).next().unwrap_or(owner)
}

fn encode(claim: &Claim) -> Result<Bytes, BackupError> {
    Ok(serde_json::to_vec(claim).map_err(BackupError::other)?.into())
}

impl BackupRepository {
    /// Returns the owner of a database's backups, or `None` before the first backup or segment is written. If there is
    /// no claim, as with backups from older versions, the owner is the cluster named in the newest manifest.
    pub async fn owner(&self, system_id: &str) -> Result<Option<String>, BackupError> {
        if let Some(claim) = self.read_claim(system_id).await? {
            return Ok(Some(claim.owner));
        }
        let contents = self.base_backups(system_id).await?;
        let newest = contents.inventory.oldest_first().pop();
        Ok(newest.map(|backup| backup.cluster_id.clone()))
    }

    pub(crate) async fn read_claim(&self, system_id: &str) -> Result<Option<Claim>, BackupError> {
        let name = object_name(system_id);
        let Some(text) = self.get(&name).await? else {
            return Ok(None);
        };
        let claim: Claim = serde_json::from_slice(&text).map_err(|error| BackupError::Damaged {
            what: name,
            reason: error.to_string(),
        })?;
        Ok(Some(claim))
    }

    /// Checks that no other cluster owns a database's backups.
    ///
    /// # Errors
    /// [`BackupError::Claimed`] if one does.
    pub async fn check_owner(&self, system_id: &str, owner: &str) -> Result<(), BackupError> {
        self.compare_owner(self.owner(system_id).await?, owner)
    }

    fn compare_owner(&self, current: Option<String>, owner: &str) -> Result<(), BackupError> {
        match current {
            Some(current) if current == unfinished_owner(owner) => Err(BackupError::UnfinishedClaim),
            Some(current) if current != owner => Err(BackupError::Claimed {
                place: self.location().to_owned(),
                owner: current,
            }),
            _ => Ok(()),
        }
    }

    /// Checks that `owner` may write to the repository, and claims it if it is unclaimed.
    ///
    /// # Errors
    /// [`BackupError::Claimed`] if another cluster owns it.
    pub async fn claim(&self, system_id: &str, owner: &str) -> Result<(), BackupError> {
        if let Some(claim) = self.read_claim(system_id).await? {
            return self.compare_owner(Some(claim.owner), owner);
        }
        self.check_present().await?;
        self.check_owner(system_id, owner).await?;
        let claim = Claim {
            owner: owner.to_owned(),
            ..Claim::default()
        };
        // If two clusters claim concurrently, only one conditional write succeeds.
        self.put_if_absent(&object_name(system_id), encode(&claim)?).await?;
        self.check_owner(system_id, owner).await
    }

    /// Like [`Self::claim`], but a restored copy gets no unclaimed part of the repository either. A second database
    /// there would make the original's restore ambiguous.
    ///
    /// # Errors
    /// The same as [`Self::claim`].
    pub async fn claim_unless_copy(&self, system_id: &str, owner: &str, is_copy: bool) -> Result<(), BackupError> {
        if is_copy && self.read_claim(system_id).await?.is_none() {
            self.compare_owner(Some(cluster_id(owner).to_owned()), owner)?;
        }
        self.claim(system_id, owner).await
    }

    /// Makes `owner` the owner unconditionally. The previous owner loses write access from its next segment on. The new
    /// owner ends its hold if that has the ID `released_hold`.
    ///
    /// # Errors
    /// Fails if the repository cannot be written.
    pub async fn take_over(
        &self,
        system_id: &str,
        owner: &str,
        released_hold: Option<&str>,
    ) -> Result<(), BackupError> {
        let previous = self.read_claim(system_id).await?.unwrap_or_default();
        let claim = Claim {
            owner: owner.to_owned(),
            epoch: previous.next_epoch(),
            released_hold: released_hold.map(str::to_owned),
            is_explicit: true,
            detached_timelines: previous.detached_timelines,
        };
        self.write_claim(system_id, &claim).await
    }

    /// Returns whether [`Self::take_over`] has already written this claim, which may be unfinished.
    pub async fn is_taken_over(
        &self,
        system_id: &str,
        owner: &str,
        released_hold: Option<&str>,
    ) -> Result<bool, BackupError> {
        let claim = self.read_claim(system_id).await?.unwrap_or_default();
        let is_own = claim.owner == owner || claim.owner == unfinished_owner(owner);
        Ok(is_own && claim.is_explicit && claim.released_hold.as_deref() == released_hold)
    }

    /// Returns the epoch that the new owner must store in `CLAIM_EPOCH` before it acts as the production cluster.
    pub async fn claim_epoch(&self, system_id: &str) -> Result<i64, BackupError> {
        Ok(self.read_claim(system_id).await?.unwrap_or_default().epoch)
    }

    pub(crate) async fn detached_timelines(&self, system_id: &str) -> Result<BTreeSet<u32>, BackupError> {
        Ok(self.read_claim(system_id).await?.unwrap_or_default().detached_timelines)
    }

    /// Replaces the claim. Only the owner may prune, so this must also work in a full repository.
    pub(crate) async fn write_claim(&self, system_id: &str, claim: &Claim) -> Result<(), BackupError> {
        let Err(error) = self.put_overwrite(&object_name(system_id), encode(claim)?).await else {
            return Ok(());
        };
        tracing::debug!(%error, "failed to write the claim; retrying with the space of obsolete reservations");
        for id in self.base_backups(system_id).await?.inventory.backups.keys() {
            self.remove(&format!("{system_id}/base/{id}/begun.json")).await?;
        }
        self.put_overwrite(&object_name(system_id), encode(claim)?).await
    }
}
