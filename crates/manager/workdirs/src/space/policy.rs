//! Decides how much space a node keeps free, and which history it gives up. This module does no I/O.

/// A local copy or a history of at most this size is never released for its space. State files are small, and their
/// previous versions are worth more than the space.
pub(super) const MIN_RELEASE_BYTES: u64 = 1 << 20;

/// Returns the free space below which a node releases space. It is above every threshold at which a component stops.
pub(super) fn target_free_bytes(disk_bytes: u64) -> u64 {
    (disk_bytes / 20).clamp(576 << 20, 2 << 30)
}

/// Returns whether a shortage leaves time to keep the local copies that are about to be used again. It does not once a
/// write was rejected, or the disk is approaching the point at which the node gives up its roles.
pub(super) fn is_mild_shortage(free: u64, disk_bytes: u64, needed: u64) -> bool {
    needed == 0 && free >= target_free_bytes(disk_bytes) / 4 * 3
}

/// Returns the free space to reach. A rejected write counts only if it could then succeed, so that an oversized upload
/// costs no history. It gets a margin, because it may be one step of a longer write.
pub(super) fn goal(target: u64, needed: u64, reachable: u64) -> u64 {
    if needed <= reachable {
        target.max(needed + needed / 4)
    } else {
        target
    }
}

/// Returns the size that a tenant's history may have: the part of its limit that its current files leave, and at most a
/// tenth of the disk.
pub(super) fn history_limit(tenant_limit: Option<u64>, current_bytes: u64, disk_bytes: u64) -> u64 {
    let limit = tenant_limit.unwrap_or(disk_bytes / 2);
    limit.saturating_sub(current_bytes).min(disk_bytes / 10)
}

/// Returns the highest cap on each history with which all of them fit into `total`. The largest ones therefore shrink
/// first.
pub(super) fn history_cap(mut sizes: Vec<u64>, total: u64) -> u64 {
    sizes.sort_unstable();
    let mut remaining = total;
    for (index, size) in sizes.iter().enumerate() {
        let share = remaining / (sizes.len() - index) as u64;
        if *size > share {
            return share.max(MIN_RELEASE_BYTES);
        }
        remaining -= size;
    }
    u64::MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn recent_copies_stay_only_while_the_disk_is_far_from_full() {
        let is_mild = |free| is_mild_shortage(free * MIB, 1000 * MIB, 0);
        assert_eq!([500, 400, 0].map(is_mild), [true, false, false]);
        assert!(!is_mild_shortage(500 * MIB, 1000 * MIB, 1));
    }

    #[test]
    fn the_largest_histories_shrink_first_and_small_ones_stay() {
        let cap = |total| history_cap(vec![100 * MIB, 2 * MIB, 30 * MIB], total * MIB);
        assert_eq!([132, 82, 22, 0].map(cap), [u64::MAX, 50 * MIB, 10 * MIB, MIB]);
    }

    #[test]
    fn history_gets_what_the_current_files_leave_of_the_tenant_limit() {
        assert_eq!(history_limit(Some(100), 40, 10_000), 60);
        assert_eq!(history_limit(Some(100), 140, 10_000), 0);
        assert_eq!(history_limit(None, 40, 10_000), 1000);
        assert_eq!(history_limit(None, 4900, 10_000), 100);
    }

    #[test]
    fn a_write_that_can_never_fit_does_not_raise_the_goal() {
        assert_eq!([0, 900, 1001].map(|needed| goal(600, needed, 1000)), [600, 1125, 600]);
    }
}
