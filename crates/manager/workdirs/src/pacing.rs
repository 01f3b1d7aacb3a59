//! Decides when a job may read all directories. This module does no I/O.
//!
//! Directories share objects, so only a pass over all of them shows which objects are used. Like PostgreSQL's
//! autovacuum, a pass waits for changes in proportion to the size. The average cost of a change is therefore constant.

use conclave_store::{DirectoryActivity, DirectoryCounters};

/// A cluster of at most this size never postpones a pass.
const DEPLOYMENTS_PER_HOUR: u64 = 100;
const DEPLOYMENTS_PER_CHANGE: u64 = 10;

/// Returns whether the changes and the hours since the last pass justify another one.
pub(crate) fn is_pass_due(activity: &DirectoryActivity, last_pass: DirectoryCounters) -> bool {
    let hours = activity.current.epoch.abs_diff(last_pass.epoch).max(1);
    let changes = activity.current.changes.abs_diff(last_pass.changes);
    activity.deployments.unsigned_abs() <= hours * DEPLOYMENTS_PER_HOUR + changes * DEPLOYMENTS_PER_CHANGE
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of directories that the passes read in a year.
    fn yearly_reads(deployments: i64, changes_per_hour: i64) -> i64 {
        let mut activity = DirectoryActivity {
            deployments,
            ..DirectoryActivity::default()
        };
        let mut reads = 0;
        for _ in 0..365 * 24 {
            activity.current.epoch += 1;
            activity.current.changes += changes_per_hour;
            if is_pass_due(&activity, activity.at_last_collection) {
                activity.at_last_collection = activity.current;
                reads += deployments;
            }
        }
        reads
    }

    #[test]
    fn passes_read_about_as_much_at_ten_times_the_deployments() {
        assert_eq!(yearly_reads(100, 0), 100 * 365 * 24);
        for (deployments, changes_per_hour) in [(100, 0), (500, 7), (1000, 80), (10_000, 500)] {
            let small = yearly_reads(deployments, changes_per_hour);
            let large = yearly_reads(10 * deployments, changes_per_hour);
            assert!((small / 2..=small * 2).contains(&large), "{small} became {large}");
        }
    }
}
