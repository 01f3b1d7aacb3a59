//! Decides which members count while an upgrade skips a release. This module does no I/O.
//!
//! An older node would stop at the entries of this build, or apply them differently. A member therefore counts only
//! while its probes show this release.

use std::collections::{BTreeMap, BTreeSet};

use conclave_types::CLUSTER_VERSION;

use super::Refusal;

#[derive(Default)]
pub(super) struct Releases {
    /// Whether this node's state is from before the previous release.
    skips_a_release: bool,
    /// Whether a member has shown that the cluster has reached the previous release, so that this node is only behind.
    is_behind: bool,
    /// The newest cluster version of each member that responds. It is zero if the member reports none.
    versions: BTreeMap<u64, u32>,
}

impl Releases {
    pub(super) fn record_state(&mut self, skips_a_release: bool) {
        self.skips_a_release = skips_a_release;
    }

    pub(super) fn record_behind(&mut self) {
        self.is_behind = true;
    }

    /// Records the result of a probe. A silent member is forgotten, because it may return with another program.
    pub(super) fn record_member(&mut self, node: u64, version: Option<u32>) {
        match version {
            Some(version) => self.versions.insert(node, version),
            None => self.versions.remove(&node),
        };
    }

    pub(super) fn check(&self, node: u64) -> Result<(), Refusal> {
        let is_current = self
            .versions
            .get(&node)
            .is_some_and(|version| *version >= CLUSTER_VERSION);
        if self.skips_a_release && !self.is_behind && !is_current {
            return Err(Refusal::OlderRelease);
        }
        Ok(())
    }

    /// Returns the members that respond, and do not count.
    pub(super) fn older(&self) -> BTreeSet<u64> {
        let responding = self.versions.keys().copied();
        responding.filter(|node| self.check(*node).is_err()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Member 2 runs this release, member 3 an older one, and member 4 is silent.
    fn mixed_cluster(skips_a_release: bool) -> Releases {
        let mut releases = Releases::default();
        releases.record_state(skips_a_release);
        releases.record_member(2, Some(CLUSTER_VERSION));
        releases.record_member(3, Some(0));
        releases
    }

    fn counting(releases: &Releases) -> Vec<u64> {
        (2..=4).filter(|node| releases.check(*node).is_ok()).collect()
    }

    #[test]
    fn only_members_that_show_this_release_count_on_old_data() {
        let mut releases = mixed_cluster(true);
        assert_eq!((counting(&releases), releases.older()), (vec![2], BTreeSet::from([3])));
        releases.record_member(3, Some(CLUSTER_VERSION));
        releases.record_member(2, None);
        assert_eq!((counting(&releases), releases.older()), (vec![3], BTreeSet::new()));
    }

    #[test]
    fn every_member_counts_once_the_cluster_has_reached_the_previous_release() {
        let mut behind = mixed_cluster(true);
        behind.record_behind();
        for releases in [mixed_cluster(false), behind] {
            assert_eq!(
                (counting(&releases), releases.older()),
                (vec![2, 3, 4], BTreeSet::new())
            );
        }
    }
}
