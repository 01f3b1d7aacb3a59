//! Background jobs (docs/development/adding-a-job.md).
//!
//! A job implements one round of its [`Work`], and declares in a [`Job`] when it runs. The driver owns the loop: the
//! conditions, the delays, the retries, the shutdown, the log and the progress that the status reports.

mod condition;
mod driver;
#[cfg(test)]
mod tests;

use std::time::Duration;

use tokio::sync::watch;

pub use condition::Condition;
pub(crate) use driver::{BoxedWork, Driver};

use crate::progress;

/// A job with a longer interval retries a failed round after this time, unless it sets its own delays.
const DEFAULT_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The outcome of a round that did not fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Round {
    /// The round did the work, or verified that none is outstanding. Only this outcome clears a failure.
    Done,
    /// The round did a part of the work, and the next round starts at once.
    More,
    /// The round skipped the work. An earlier failure keeps counting, so work that has failed must remain due.
    NotDue,
    /// The job cannot continue, for example because Raft has stopped. Before shutdown, this restarts the manager.
    Stopped,
}

/// The error of a round. Any error, and any string, converts into it with `?`.
pub type RoundError = Box<dyn std::error::Error + Send + Sync>;
pub type RoundResult = Result<Round, RoundError>;

/// The work of a background job.
pub trait Work: Send + 'static {
    /// Runs one round. It returns every error instead of logging it, because the status knows of no other failures.
    fn round(&mut self) -> impl Future<Output = RoundResult> + Send;

    /// Resolves when an event makes the next round due early, also after a failure. It must be cancellation-safe, and
    /// must not resolve twice for one event.
    fn wake(&mut self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }

    /// Replaces the delay after the last round, whatever its outcome was.
    fn next_delay(&self) -> Option<Duration> {
        None
    }

    /// Discards the state of a role. The driver calls this when a condition of [`Job::only_while`] does not hold.
    fn suspend(&mut self) {}

    /// Cleans up after the last round.
    fn stop(&mut self) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }
}

/// Returns work that keeps no state between its rounds. Each round receives a clone of `context`, and is
/// [`Round::Done`] unless it fails.
pub fn from_fn<C, F, E>(context: C, round: impl Fn(C) -> F + Send + 'static) -> impl Work
where
    C: Clone + Send + 'static,
    F: Future<Output = Result<(), E>> + Send,
    E: Into<RoundError>,
{
    FromFn(move || round(context.clone()))
}

struct FromFn<R>(R);

impl<R, F, E> Work for FromFn<R>
where
    R: FnMut() -> F + Send + 'static,
    F: Future<Output = Result<(), E>> + Send,
    E: Into<RoundError>,
{
    async fn round(&mut self) -> RoundResult {
        (self.0)().await.map_err(Into::into)?;
        Ok(Round::Done)
    }
}

/// Waits for a change, for use in [`Work::wake`]. It never resolves once the sender is gone.
pub async fn changed<T>(receiver: &mut watch::Receiver<T>) {
    if receiver.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// The name, the delays and the limits of a job.
#[derive(Debug, Clone, Copy)]
pub struct JobSettings {
    pub name: &'static str,
    pub first_delay: Duration,
    pub max_age: Duration,
    pub round_allowance: Option<Duration>,
    interval: Duration,
    min_delay: Duration,
    retry_delays: Option<(Duration, Duration)>,
    is_quiet: bool,
    is_interruptible: bool,
    handles_shutdown: bool,
}

/// The declaration of a background job, for [`crate::Tasks::spawn_job`].
#[must_use]
pub struct Job {
    pub(crate) settings: JobSettings,
    prerequisites: Vec<Condition>,
    conditions: Vec<Condition>,
}

impl From<JobSettings> for Job {
    fn from(settings: JobSettings) -> Self {
        Self {
            settings,
            prerequisites: Vec::new(),
            conditions: Vec::new(),
        }
    }
}

impl Job {
    /// Declares a job that has a round at once, and another after each [`Work::wake`]. The name appears in the status
    /// and in metrics, so it must not change after a release.
    pub fn new(name: &'static str) -> Self {
        Self::from(JobSettings {
            name,
            first_delay: Duration::ZERO,
            max_age: progress::MAX_AGE,
            round_allowance: None,
            interval: Duration::MAX,
            min_delay: Duration::ZERO,
            retry_delays: None,
            is_quiet: false,
            is_interruptible: false,
            handles_shutdown: false,
        })
    }

    /// Sets the delay between the end of a round and the start of the next.
    pub fn every(mut self, interval: Duration) -> Self {
        self.settings.interval = interval;
        self
    }

    /// Delays the first round.
    pub fn first_delay(mut self, delay: Duration) -> Self {
        self.settings.first_delay = delay;
        self
    }

    /// Sets the shortest delay between two rounds, which limits their rate while events keep arriving.
    pub fn min_delay(mut self, delay: Duration) -> Self {
        self.settings.min_delay = delay;
        self
    }

    /// Sets the delay after a failed round. The default is the interval, but at most ten seconds.
    pub fn retry_after(self, delay: Duration) -> Self {
        self.backoff(delay, delay)
    }

    /// Doubles the delay after each failed round, from `initial` up to `max`.
    pub fn backoff(mut self, initial: Duration, max: Duration) -> Self {
        self.settings.retry_delays = Some((initial, max));
        self
    }

    /// Sets how long rounds may fail or hang before the status names the job. The default is [`progress::MAX_AGE`].
    pub fn max_age(mut self, max_age: Duration) -> Self {
        self.settings.max_age = max_age;
        self
    }

    /// Lets each round take this much longer, without delaying the report of rounds that fail.
    pub fn long_rounds(mut self, allowance: Duration) -> Self {
        self.settings.round_allowance = Some(allowance);
        self
    }

    /// Starts the job once a flag is set, such as the one for the database's schema.
    pub fn needs(mut self, is_ready: &watch::Receiver<bool>) -> Self {
        let prerequisite = Condition::watch(is_ready.clone(), |is_ready| *is_ready);
        self.prerequisites.push(prerequisite);
        self
    }

    /// Starts rounds only while a condition holds, such as the leadership. Otherwise the work is not this node's
    /// responsibility, and the job counts as healthy.
    pub fn only_while(mut self, condition: Condition) -> Self {
        self.conditions.push(condition);
        self
    }

    /// Cancels the running round when a condition stops holding.
    pub fn interruptible(mut self) -> Self {
        self.settings.is_interruptible = true;
        self
    }

    /// Lets the running round finish at shutdown, instead of cancelling it. A long round must watch the signal itself.
    pub fn handles_shutdown(mut self) -> Self {
        self.settings.handles_shutdown = true;
        self
    }

    /// Logs errors as warnings only once the job is overdue. It suits a job that fails during every failover.
    pub fn quiet(mut self) -> Self {
        self.settings.is_quiet = true;
        self
    }
}
