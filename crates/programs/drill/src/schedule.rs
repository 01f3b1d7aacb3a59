//! Scheduled switchover drills, which the leader runs.

use std::time::Duration;

use anyhow::{Context, Result};
use conclave_consensus::Consensus;
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_runtime::{Tasks, clock, progress};
use conclave_types::{CronSchedule, CronSeconds};
use jiff::{SignedDuration, Timestamp};
use tokio::sync::watch;

use crate::Runner;

/// The longest sleep between two looks at the clock, which may be adjusted in the meantime.
const MAX_SLEEP: SignedDuration = SignedDuration::from_secs(60);
const MIN_SLEEP: SignedDuration = SignedDuration::from_millis(1);

/// The times of the scheduled drills.
pub struct DrillSchedule(CronSchedule);

impl DrillSchedule {
    /// Parses a cron expression. An optional sixth field at the start gives the seconds.
    ///
    /// # Errors
    /// Fails if the expression is invalid or never matches.
    pub fn parse(expression: &str) -> Result<Self> {
        let invalid =
            || format!("drills.schedule: {expression:?} is not a valid cron expression, such as \"0 10 * * 2\"");
        let cron = CronSchedule::parse(expression, CronSeconds::Optional).with_context(invalid)?;
        let schedule = Self(cron);
        schedule
            .next_after(clock::now())
            .context("no date matches it")
            .with_context(invalid)?;
        Ok(schedule)
    }

    fn next_after(&self, time: Timestamp) -> Option<Timestamp> {
        self.0.next_after(time)
    }

    /// Runs a drill at each scheduled time at which this node is the leader. A missed time is skipped, because a drill
    /// at an unexpected time would surprise the operators.
    pub fn start(self, runner: Runner, consensus: &Consensus, is_claim_checked: &watch::Receiver<bool>, tasks: &Tasks) {
        let job = Job::new("drill schedule")
            .long_rounds(progress::LONG_ROUND)
            .needs(is_claim_checked)
            .only_while(consensus.leader_condition())
            .only_while(consensus.released_condition());
        let drills = ScheduledDrills {
            schedule: self,
            runner,
            next: None,
        };
        tasks.spawn_job(job, drills);
    }
}

struct ScheduledDrills {
    schedule: DrillSchedule,
    runner: Runner,
    next: Option<Timestamp>,
}

impl Work for ScheduledDrills {
    async fn round(&mut self) -> RoundResult {
        let now = clock::now();
        let lateness = self.next.map(|next| now.duration_since(next));
        let is_due = lateness.is_some_and(|lateness| (SignedDuration::ZERO..MAX_SLEEP).contains(&lateness));
        // A drill refuses to start on a degraded cluster. A stalled task would degrade it until the next drill, which
        // could then never start, so the refusal does not fail the round.
        if is_due && let Err(error) = run_once(&self.runner).await {
            tracing::warn!("failed to start the scheduled drill: {error:#}");
        }
        // The next time is recomputed in each round, because the clock may have been corrected.
        self.next = self.schedule.next_after(if is_due { clock::now() } else { now });
        Ok(if is_due { Round::Done } else { Round::NotDue })
    }

    fn next_delay(&self) -> Option<Duration> {
        let remaining = self.next.map_or(MAX_SLEEP, |next| next.duration_since(clock::now()));
        Some(remaining.clamp(MIN_SLEEP, MAX_SLEEP).unsigned_abs())
    }

    fn suspend(&mut self) {
        self.next = None;
    }
}

async fn run_once(runner: &Runner) -> Result<()> {
    // The previous leader may have started this drill, and made this node the leader with its first step.
    if runner.is_running_elsewhere().await? {
        return Ok(());
    }
    let progress = |step: &str| tracing::info!(step, "scheduled drill");
    let report = runner
        .run(&runner.round_trip_plan().await?, "the schedule", &progress)
        .await?;
    match report.passed {
        true => tracing::info!(id = report.id, "the scheduled drill passed"),
        false => tracing::warn!(id = report.id, error = report.error, "the scheduled drill failed"),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedule_is_in_utc_and_must_match_a_date() {
        let next = DrillSchedule::parse("0 10 * * 2")
            .unwrap()
            .next_after(Timestamp::UNIX_EPOCH);
        assert_eq!(next.unwrap().to_string(), "1970-01-06T10:00:00Z");
        for invalid in ["weekly", "0 0 30 2 *"] {
            assert!(
                DrillSchedule::parse(invalid)
                    .err()
                    .unwrap()
                    .to_string()
                    .starts_with("drills.schedule")
            );
        }
    }
}
