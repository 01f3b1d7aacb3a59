//! The loop that runs every background job. It uses no randomness, because the Raft simulation runs it too.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::time::sleep;

use super::condition::{all_hold, until_all_hold, until_one_fails};
use super::{DEFAULT_RETRY_DELAY, Job, Round, RoundResult, Work};
use crate::progress::{self, Tracker};
use crate::{Backoff, Shutdown};

/// [`Work`] as a trait object, so that the driver is compiled once and not for each job.
pub(crate) trait BoxedWork: Send {
    fn round(&mut self) -> BoxFuture<'_, RoundResult>;
    fn wake(&mut self) -> BoxFuture<'_, ()>;
    fn next_delay(&self) -> Option<Duration>;
    fn suspend(&mut self);
    fn stop(&mut self) -> BoxFuture<'_, ()>;
}

impl<W: Work> BoxedWork for W {
    fn round(&mut self) -> BoxFuture<'_, RoundResult> {
        Box::pin(Work::round(self))
    }

    fn wake(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(Work::wake(self))
    }

    fn next_delay(&self) -> Option<Duration> {
        Work::next_delay(self)
    }

    fn suspend(&mut self) {
        Work::suspend(self);
    }

    fn stop(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(Work::stop(self))
    }
}

pub(crate) struct Driver {
    job: Job,
    work: Box<dyn BoxedWork>,
    tracker: Arc<Tracker>,
    shutdown: Shutdown,
    backoff: Backoff,
    /// The last error that was logged as a warning, and whether the job was overdue then.
    last_warning: Option<(String, bool)>,
}

/// The reason why a series of rounds ends.
enum Interruption {
    Suspended,
    Stopped,
}

impl Driver {
    pub(crate) fn new(job: Job, work: Box<dyn BoxedWork>, tracker: Arc<Tracker>, shutdown: Shutdown) -> Self {
        let default_delay = job.settings.interval.min(DEFAULT_RETRY_DELAY);
        let (initial, max) = job.settings.retry_delays.unwrap_or((default_delay, default_delay));
        Self {
            job,
            work,
            tracker,
            shutdown,
            backoff: Backoff::new(initial, max),
            last_warning: None,
        }
    }

    pub(crate) fn run(mut self) -> BoxFuture<'static, ()> {
        let running = async move {
            self.wait_for_start().await;
            while let Interruption::Suspended = self.run_rounds().await {
                self.suspend().await;
            }
            self.work.stop().await;
        };
        running.boxed()
    }

    async fn wait_for_start(&mut self) {
        let starting = async {
            until_all_hold(&mut self.job.prerequisites).await;
            if !self.job.settings.first_delay.is_zero() {
                let requested = self.tracker.round_request.notified();
                let _requested_or_due = tokio::time::timeout(self.job.settings.first_delay, requested).await;
            }
        };
        progress::idle(self.shutdown.run_until(starting)).await;
    }

    async fn suspend(&mut self) {
        self.work.suspend();
        self.record_success();
        self.tracker.set_suspended(true);
        let resumed = until_all_hold(&mut self.job.conditions);
        progress::idle(self.shutdown.run_until(resumed)).await;
        self.tracker.set_suspended(false);
    }

    async fn run_rounds(&mut self) -> Interruption {
        loop {
            if let Err(interruption) = self.run_round_and_wait().await {
                return interruption;
            }
        }
    }

    async fn run_round_and_wait(&mut self) -> Result<(), Interruption> {
        let result = self.run_round().await?;
        let default_delay = self.record(result)?;
        let delay = self.work.next_delay().unwrap_or(default_delay);
        if self.tracker.is_failing() {
            // The time until the retry counts towards the job's limit.
            self.wait(delay).await
        } else {
            progress::idle(self.wait(delay)).await
        }
    }

    async fn run_round(&mut self) -> Result<RoundResult, Interruption> {
        if self.shutdown.is_requested() {
            return Err(Interruption::Stopped);
        }
        if !all_hold(&mut self.job.conditions) {
            return Err(Interruption::Suspended);
        }
        self.tracker.record_round_start();
        let _waiters = self.tracker.take_round_waiters();
        let settings = self.job.settings;
        let mut round = self.work.round();
        if let Some(allowance) = settings.round_allowance {
            round = progress::allow(allowance, round).boxed();
        }
        tokio::select! {
            biased;
            () = self.shutdown.requested(), if !settings.handles_shutdown => Err(Interruption::Stopped),
            () = until_one_fails(&mut self.job.conditions), if settings.is_interruptible => {
                Err(Interruption::Suspended)
            }
            result = round => Ok(result),
        }
    }

    /// Records the result of a round, and returns the delay before the next one.
    fn record(&mut self, result: RoundResult) -> Result<Duration, Interruption> {
        match result {
            Ok(Round::Done) => self.record_success(),
            Ok(Round::More) => {
                self.tracker.record_partial_success();
                return Ok(Duration::ZERO);
            }
            Ok(Round::NotDue) if self.tracker.is_failing() => return Ok(self.retry_delay()),
            Ok(Round::NotDue) => self.record_success(),
            Ok(Round::Stopped) => return Err(Interruption::Stopped),
            Err(error) => {
                self.tracker.record_failure();
                self.log(describe(&*error));
                return Ok(self.retry_delay());
            }
        }
        Ok(self.job.settings.interval)
    }

    fn record_success(&mut self) {
        self.tracker.record_success();
        self.backoff.reset();
        self.last_warning = None;
    }

    fn retry_delay(&mut self) -> Duration {
        self.backoff.next_delay_with(1.0)
    }

    /// Warns about each new error, and again when the job becomes overdue. The status is public, and omits the error.
    fn log(&mut self, error: String) {
        let task = self.job.settings.name;
        let is_overdue = self.tracker.progress().overdue.is_some();
        let warning = Some((error.clone(), is_overdue));
        let is_expected = self.shutdown.is_requested() || (self.job.settings.is_quiet && !is_overdue);
        if is_expected || warning == self.last_warning {
            tracing::debug!(task, error, "a periodic task failed; retrying");
            return;
        }
        self.last_warning = warning;
        if is_overdue {
            tracing::warn!(task, error, "a periodic task keeps failing; retrying");
        } else {
            tracing::warn!(task, error, "a periodic task failed; retrying");
        }
    }

    async fn wait(&mut self, delay: Duration) -> Result<(), Interruption> {
        let min_delay = self.job.settings.min_delay;
        let due = async {
            // A job whose rounds never wait must not keep its thread from other tasks.
            tokio::task::consume_budget().await;
            if !min_delay.is_zero() {
                sleep(min_delay).await;
            }
            if delay > min_delay && tokio::time::timeout(delay - min_delay, self.work.wake()).await.is_ok() {
                self.tracker.record_wakeup();
            }
        };
        tokio::select! {
            biased;
            () = self.shutdown.requested() => Err(Interruption::Stopped),
            () = until_one_fails(&mut self.job.conditions) => Err(Interruption::Suspended),
            () = due => Ok(()),
            () = self.tracker.round_request.notified() => Ok(()),
        }
    }
}

/// Returns the error's message, followed by those of its causes that it does not already contain.
fn describe(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut next = error.source();
    while let Some(cause) = next {
        let message = cause.to_string();
        if !text.contains(&message) {
            text = format!("{text}: {message}");
        }
        next = cause.source();
    }
    text
}
