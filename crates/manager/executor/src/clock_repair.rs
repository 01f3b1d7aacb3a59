//! Lets schedules and everything else that stores a time continue after a clock that was ahead has been corrected.

use std::time::Duration;

use conclave_runtime::progress;
use conclave_schedules::Timetable;
use conclave_store::{StoreError, StoredSchedule};
use jiff::{SignedDuration, Timestamp};

use crate::handle::Executor;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The schedules are also checked in each round with this number, and in the first one. A manager whose own clock is
/// ahead leaves no other trace in the database.
const SCHEDULE_CHECK_ROUNDS: u64 = 120;
/// A smaller step of the clock repairs itself, and must not repeat an occurrence that has just run.
const TOLERANCE: SignedDuration = SignedDuration::from_secs(60);

impl Executor {
    pub(crate) async fn repair_after_clock_changes(self) {
        let mut rounds = 0_u64;
        loop {
            match progress::record(self.repair_times(rounds.is_multiple_of(SCHEDULE_CHECK_ROUNDS)).await) {
                Ok(()) => rounds += 1,
                Err(error) => tracing::debug!(%error, "failed to check the stored times; retrying"),
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    async fn repair_times(&self, are_schedules_due: bool) -> Result<(), StoreError> {
        let store = self.store();
        let has_gone_back = store.clock_has_gone_back().await?;
        if !has_gone_back && !are_schedules_due {
            return Ok(());
        }
        for (schedule, now) in store.schedules_waiting().await? {
            if let Some(next) = skipped_occurrence(&schedule, now)
                && store.schedule_rewind(&schedule, next).await?
            {
                let StoredSchedule { id, deployment, .. } = &schedule;
                tracing::warn!(schedule = id, deployment, %next, "a clock was ahead; the schedule continues earlier");
            }
        }
        if has_gone_back {
            tracing::warn!("the database's clock was ahead; correcting the times that lie in the future");
            store.clock_repair().await?;
        }
        Ok(())
    }
}

/// Returns the occurrence that should come next, if the schedule has been advanced past it.
fn skipped_occurrence(schedule: &StoredSchedule, now: Timestamp) -> Option<Timestamp> {
    let spec = &schedule.spec;
    // A schedule whose rule is invalid shows that error, and has no occurrences.
    let timetable = Timetable::from_stored(&spec.rule, spec.since, spec.until).ok()?;
    let later = timetable.after(now + TOLERANCE).next()?;
    if spec.next.is_some_and(|next| next <= later) {
        return None;
    }
    timetable.after(now).next()
}
