//! Tests of the job driver, in paused time.

use std::future::pending;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::sleep;

use super::*;
use crate::{StopReport, Tasks};

const LIMIT: Duration = Duration::from_secs(100);
const INTERVAL: Duration = Duration::from_secs(10);
const MOMENT: Duration = Duration::from_millis(10);

/// Work whose result depends on the number of the round, and which lists the driver's calls.
struct Scripted<R> {
    script: R,
    rounds: u32,
    calls: Arc<Mutex<Vec<&'static str>>>,
    events: watch::Receiver<()>,
}

impl<R, F> Work for Scripted<R>
where
    R: Fn(u32) -> F + Send + 'static,
    F: Future<Output = RoundResult> + Send,
{
    async fn round(&mut self) -> RoundResult {
        self.rounds += 1;
        let round = (self.script)(self.rounds);
        let result = round.await;
        self.calls.lock().push("round");
        result
    }

    async fn wake(&mut self) {
        changed(&mut self.events).await;
    }

    fn suspend(&mut self) {
        self.calls.lock().push("suspend");
    }

    async fn stop(&mut self) {
        self.calls.lock().push("stop");
    }
}

struct Running {
    tasks: Tasks,
    calls: Arc<Mutex<Vec<&'static str>>>,
    events: watch::Sender<()>,
}

impl Running {
    async fn calls_within(&self, time: Duration) -> Vec<&'static str> {
        sleep(time).await;
        std::mem::take(&mut *self.calls.lock())
    }

    async fn is_overdue_after(&self, time: Duration) -> bool {
        sleep(time).await;
        self.tasks.progress()[0].overdue.is_some()
    }
}

fn job() -> Job {
    Job::new("job").every(INTERVAL).max_age(LIMIT)
}

fn start<F: Future<Output = RoundResult> + Send>(job: Job, script: impl Fn(u32) -> F + Send + 'static) -> Running {
    let running = Running {
        tasks: Tasks::new("test"),
        calls: Arc::default(),
        events: watch::Sender::new(()),
    };
    let work = Scripted {
        script,
        rounds: 0,
        calls: Arc::clone(&running.calls),
        events: running.events.subscribe(),
    };
    running.tasks.child("child").spawn_job(job, work);
    running
}

async fn succeed(_round: u32) -> RoundResult {
    Ok(Round::Done)
}

async fn succeed_slowly(_round: u32) -> RoundResult {
    sleep(INTERVAL).await;
    Ok(Round::Done)
}

async fn fail(_round: u32) -> RoundResult {
    Err("broken".into())
}

fn flag(sender: &watch::Sender<bool>) -> Condition {
    Condition::watch(sender.subscribe(), |is_set| *is_set)
}

#[tokio::test(start_paused = true)]
async fn rounds_that_fail_or_hang_become_overdue() {
    let failing = start(job(), fail);
    assert!(!failing.is_overdue_after(LIMIT / 2).await);
    assert!(failing.is_overdue_after(LIMIT).await);
    let hanging = start(job(), |_| pending());
    assert!(!hanging.is_overdue_after(LIMIT / 2).await);
    assert!(hanging.is_overdue_after(LIMIT).await);
}

#[tokio::test(start_paused = true)]
async fn waiting_for_the_next_round_is_healthy() {
    assert!(!start(job().every(LIMIT * 9), succeed).is_overdue_after(LIMIT * 5).await);
    assert!(!start(Job::new("events"), succeed).is_overdue_after(LIMIT * 5).await);
    let never_due = start(job(), |_| async { Ok(Round::NotDue) });
    assert!(!never_due.is_overdue_after(LIMIT * 5).await);
}

#[tokio::test(start_paused = true)]
async fn not_due_never_clears_a_failure() {
    let running = start(job(), |round| async move {
        match round {
            1 => fail(round).await,
            30 => Ok(Round::Done),
            _ => Ok(Round::NotDue),
        }
    });
    assert!(running.is_overdue_after(INTERVAL * 20).await);
    assert_eq!(running.tasks.progress()[0].failures, 1);
    assert_eq!(running.tasks.progress()[0].since_success, None);
    assert!(!running.is_overdue_after(INTERVAL * 20).await);
    assert_eq!(running.tasks.progress()[0].failures, 0);
}

#[tokio::test(start_paused = true)]
async fn partial_work_outlasts_one_failure_but_does_not_hide_repeated_ones() {
    let backlog = |fails: fn(u32) -> bool| {
        start(job().min_delay(INTERVAL), move |round| async move {
            if fails(round) {
                fail(round).await
            } else {
                Ok(Round::More)
            }
        })
    };
    assert!(!backlog(|round| round == 1).is_overdue_after(LIMIT * 5).await);
    assert!(backlog(|round| round % 3 == 0).is_overdue_after(LIMIT * 2).await);
}

#[tokio::test(start_paused = true)]
async fn long_rounds_may_take_their_time_but_may_not_keep_failing() {
    let long = || job().long_rounds(LIMIT * 20);
    let hanging = start(long(), |_| pending());
    assert!(!hanging.is_overdue_after(LIMIT * 20).await);
    assert!(hanging.is_overdue_after(LIMIT * 2).await);
    let failing = start(long().retry_after(MOMENT), |round| async move {
        sleep(LIMIT).await;
        fail(round).await
    });
    assert!(failing.is_overdue_after(LIMIT * 9 / 2).await);
}

#[tokio::test(start_paused = true)]
async fn an_overdue_job_stays_overdue_during_a_long_retry() {
    let running = start(
        job().long_rounds(LIMIT * 20).retry_after(LIMIT * 2),
        |round| async move { if round == 1 { fail(round).await } else { pending().await } },
    );
    assert!(running.is_overdue_after(LIMIT * 3 / 2).await);
    assert!(running.is_overdue_after(LIMIT).await);
}

#[tokio::test(start_paused = true)]
async fn a_hang_after_an_allowed_step_becomes_overdue() {
    let running = start(job(), |_| async {
        progress::allow(LIMIT * 5, sleep(LIMIT * 4)).await;
        pending().await
    });
    assert!(!running.is_overdue_after(LIMIT * 9 / 2).await);
    assert!(running.is_overdue_after(LIMIT).await);
}

#[tokio::test(start_paused = true)]
async fn retries_back_off() {
    let running = start(job().backoff(INTERVAL, INTERVAL * 4), fail);
    // The rounds start after 0, 1, 3, 7 and 11 intervals.
    assert_eq!(running.calls_within(INTERVAL * 12).await.len(), 5);
}

#[tokio::test(start_paused = true)]
async fn an_event_starts_a_round_after_the_minimum_delay() {
    let running = start(Job::new("events").min_delay(INTERVAL), succeed);
    running.events.send_replace(());
    assert_eq!(running.calls_within(MOMENT).await, ["round"]);
    assert_eq!(running.calls_within(LIMIT).await, ["round"]);
    running.events.send_replace(());
    assert_eq!(running.calls_within(MOMENT).await, ["round"]);
}

#[tokio::test(start_paused = true)]
async fn a_job_runs_only_after_its_prerequisites_and_while_all_conditions_hold() {
    let [schema, leader, released] = [false, true, false].map(watch::Sender::new);
    let job = job().needs(&schema.subscribe());
    let running = start(job.only_while(flag(&leader)).only_while(flag(&released)), fail);
    assert!(!running.is_overdue_after(LIMIT * 2).await);
    assert_eq!(running.tasks.progress()[0].since_success, None);
    schema.send_replace(true);
    assert_eq!(running.calls_within(LIMIT).await, ["suspend"]);
    leader.send_replace(false);
    released.send_replace(true);
    assert!(running.calls_within(LIMIT).await.is_empty());
    leader.send_replace(true);
    assert_eq!(running.calls_within(MOMENT).await, ["round"]);
    assert!(running.is_overdue_after(LIMIT * 2).await);
    leader.send_replace(false);
    assert!(!running.is_overdue_after(LIMIT * 2).await);
}

#[tokio::test(start_paused = true)]
async fn a_lost_condition_cancels_only_an_interruptible_round() {
    let leader = watch::Sender::new(true);
    let ordinary = start(job().only_while(flag(&leader)), succeed_slowly);
    let interruptible = start(job().only_while(flag(&leader)).interruptible(), succeed_slowly);
    sleep(MOMENT).await;
    leader.send_replace(false);
    assert_eq!(interruptible.calls_within(MOMENT).await, ["suspend"]);
    assert_eq!(ordinary.calls_within(LIMIT).await, ["round", "suspend"]);
}

#[tokio::test(start_paused = true)]
async fn shutdown_cancels_the_round_unless_the_job_handles_it() {
    for (job, expected) in [(job(), vec!["stop"]), (job().handles_shutdown(), vec!["round", "stop"])] {
        let running = start(job, succeed_slowly);
        sleep(MOMENT).await;
        assert_eq!(running.tasks.stop(LIMIT).await, StopReport::Clean);
        assert_eq!(running.calls_within(LIMIT).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_that_stops_is_a_critical_failure() {
    let running = start(job(), |_| async { Ok(Round::Stopped) });
    assert_eq!(running.tasks.critical_failure().await, "job");
    assert_eq!(running.calls_within(MOMENT).await, ["round", "stop"]);
}
