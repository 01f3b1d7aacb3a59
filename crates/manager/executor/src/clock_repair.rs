//! Lets schedules and everything else that stores a time continue after a clock that was ahead has been corrected.

use std::time::Duration;

use conclave_runtime::Tasks;
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_schedules::Timetable;
use conclave_store::{ClockState, StoreError, StoredSchedule, WorkKind};
use jiff::{SignedDuration, Timestamp};

use crate::handle::Executor;
use crate::supervisor::MAX_BATCH_AGE;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The schedules are also checked in each round with this number, and in the first one. A manager whose own clock is
/// ahead leaves no other trace in the database.
const SCHEDULE_CHECK_ROUNDS: u64 = 120;
/// A smaller step of the clock repairs itself, and must not repeat an occurrence that has just run.
const TOLERANCE: SignedDuration = SignedDuration::from_secs(60);

struct ClockRepair {
    executor: Executor,
    /// Only successful rounds count, so a failed check stays due.
    rounds: u64,
    handled: ClockState,
}

impl Work for ClockRepair {
    async fn round(&mut self) -> RoundResult {
        let is_check_due = self.rounds.is_multiple_of(SCHEDULE_CHECK_ROUNDS);
        self.handled = self.executor.repair_times(self.handled, is_check_due).await?;
        self.rounds += 1;
        Ok(Round::Done)
    }
}

impl Executor {
    pub(crate) fn start_clock_repair_job(&self, tasks: &Tasks) {
        let job = Job::new("clock repair")
            .every(CHECK_INTERVAL)
            .max_age(MAX_BATCH_AGE)
            .quiet();
        let repair = ClockRepair {
            executor: self.clone(),
            rounds: 0,
            handled: ClockState::Steady,
        };
        tasks.spawn_job(job, repair);
    }

    /// Returns the state of the clock. `handled` is the state that the previous call returned.
    async fn repair_times(&self, handled: ClockState, is_check_due: bool) -> Result<ClockState, StoreError> {
        if !is_check_due && !self.store().may_have_work(WorkKind::ClockRepair).await {
            return Ok(ClockState::Steady);
        }
        let state = self.store().clock_state().await?;
        let is_due = match state {
            ClockState::Steady => is_check_due,
            ClockState::Corrected => true,
            ClockState::SlightlyBehind => false,
            ClockState::FarBehind => is_check_due || handled != state,
        };
        if state != handled && state != ClockState::Steady {
            tracing::warn!(?state, "the database's clock has gone back");
        }
        if is_due {
            self.rewind_schedules().await?;
            self.store().clock_repair(state).await?;
        }
        Ok(state)
    }

    async fn rewind_schedules(&self) -> Result<(), StoreError> {
        let store = self.store();
        for (schedule, now) in store.schedules_waiting().await? {
            if let Some(next) = skipped_occurrence(&schedule, now)
                && store.schedule_rewind(&schedule, next).await?
            {
                let StoredSchedule { id, deployment, .. } = &schedule;
                tracing::warn!(schedule = id, %deployment, %next, "a clock was ahead; the schedule continues earlier");
            }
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
