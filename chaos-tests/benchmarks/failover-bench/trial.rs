//! Runs one trial: injects a fault, and measures its effect on clients and the time to recover.

use std::fmt;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result};
use conclave_chaos_tests::hosts::Hosts;
use conclave_chaos_tests::ledger::open;
use conclave_chaos_tests::poll_until;
use conclave_chaos_tests::statistics::Sample;
use serde_json::{Value, json};

use crate::clients::{Clients, count_lost_writes};
use crate::subject::{NODES, RecoveryMethod, Subject, WAIT_TIMEOUT};

/// Time for which writes must continue before they count as restored.
const STABILITY_WINDOW: Duration = Duration::from_secs(1);
/// Range of the random delay before a fault, so that faults are not synchronized with periodic tasks.
const JITTER_MS: std::ops::Range<u64> = 0..700;

/// What goes wrong with the primary's node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Fault {
    /// SIGKILL of all that runs there.
    Node,
    /// SIGKILL of PostgreSQL alone.
    Postgres,
    /// It and the other nodes do not hear each other.
    Cut,
    /// Another node is made primary as planned.
    Switchover,
}

impl Fault {
    /// Returns the fault's key in the results.
    pub fn key(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Postgres => "postgres",
            Self::Cut => "cut",
            Self::Switchover => "switchover",
        }
    }
}

/// The results of one trial.
pub struct Trial {
    /// The longest interval in which no client on a surviving node had a write acknowledged.
    gap: Duration,
    /// The longest such interval for a single client on a surviving node.
    slowest: Duration,
    /// The time from the old primary's restart, the end of the partition or the switchover until it was a streaming
    /// standby, and the method it used.
    recovery: Option<(Duration, RecoveryMethod)>,
    /// The time from the fault until a new primary archived its WAL.
    archiving_delay: Option<Duration>,
    acknowledged: usize,
    /// Number of lost writes that had been acknowledged to clients on the surviving nodes.
    lost: usize,
    /// Number of lost writes that had been acknowledged to the client on the old primary's node.
    lost_on_old_primary: usize,
}

impl fmt::Display for Trial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let gap = self.gap.as_secs_f64();
        let slowest = self.slowest.as_secs_f64();
        write!(
            f,
            "writes unavailable for {gap:.3} s ({slowest:.3} s for the slowest client)"
        )?;
        if let Some((time, method)) = &self.recovery {
            write!(f, ", rejoined after {:.2} s ({method:?})", time.as_secs_f64())?;
        }
        let lost = self.lost;
        let on_old_primary = self.lost_on_old_primary;
        write!(
            f,
            ", {} acknowledged, {lost} lost and {on_old_primary} lost on the old primary's side",
            self.acknowledged
        )
    }
}

/// Injects the fault into a healthy cluster and waits until the cluster is healthy again.
pub async fn run<S: Subject>(subject: &mut S, hosts: &Hosts, clients: &Clients, fault: Fault) -> Result<Trial> {
    subject.wait_healthy().await?;
    clients.wait_for_writes(&NODES, Instant::now()).await?;
    let primary = primary(subject).await?;
    let survivors: Vec<u8> = NODES.into_iter().filter(|node| *node != primary).collect();
    tokio::time::sleep(Duration::from_millis(rand::random_range(JITTER_MS))).await;
    clients.take_writes();
    let log_offset = subject.log_offset(primary);
    let injected_at = Instant::now();
    let injection_time = SystemTime::from(conclave_runtime::clock::now());
    match fault {
        Fault::Node => subject.kill_node(primary).await?,
        Fault::Postgres => subject.kill_postgres(primary)?,
        Fault::Cut => hosts.isolate(primary),
        Fault::Switchover => subject.switch_over(primary, survivors[0]).await?,
    }
    clients.wait_for_writes(&survivors, Instant::now()).await?;
    // A response may have been in flight during the fault, so the trial checks that writes continue.
    tokio::time::sleep(STABILITY_WINDOW).await;
    clients.wait_for_writes(&survivors, Instant::now()).await?;
    let gap = clients.longest_gap(&survivors, injected_at);
    let slowest = survivors
        .iter()
        .map(|node| clients.longest_gap(&[*node], injected_at))
        .max();
    let repaired = Instant::now();
    let recovery_start = match fault {
        Fault::Node => {
            subject.start_node(primary).await?;
            Some(repaired)
        }
        Fault::Cut => {
            hosts.heal();
            Some(repaired)
        }
        Fault::Switchover => Some(injected_at),
        // PostgreSQL may have been restarted in place as the primary.
        Fault::Postgres => None,
    };
    let mut recovery = None;
    if let Some(since) = recovery_start {
        wait_for_standby(subject, primary).await?;
        recovery = Some((since.elapsed(), subject.recovery_method(primary, log_offset)));
    }
    subject.wait_healthy().await?;
    clients.wait_for_writes(&NODES, Instant::now()).await?;
    let written = clients.take_writes();
    let mut lost = count_lost_writes(subject, &written).await?;
    let lost_on_old_primary = lost.remove(&primary).unwrap_or_default();
    let new_primary = self::primary(subject).await?;
    let mut archiving_delay = None;
    if new_primary != primary {
        let started_at = subject.archiving_started_at(new_primary).await?;
        archiving_delay = started_at.map(|time| time.duration_since(injection_time)).transpose()?;
    }
    Ok(Trial {
        archiving_delay,
        gap,
        slowest: slowest.unwrap_or_default(),
        recovery,
        acknowledged: written.len(),
        lost: lost.values().sum(),
        lost_on_old_primary,
    })
}

/// Returns the node whose server accepts writes.
pub async fn primary<S: Subject>(subject: &S) -> Result<u8> {
    let found = poll_until(WAIT_TIMEOUT, || async {
        for node in NODES {
            let Ok(client) = open(&subject.direct_config(node)).await else {
                continue;
            };
            let result = client.query_one("SELECT NOT pg_is_in_recovery()", &[]).await;
            if result.is_ok_and(|row| row.get(0)) {
                return Some(node);
            }
        }
        None
    });
    found.await.context("no node is primary")
}

async fn wait_for_standby<S: Subject>(subject: &S, node: u8) -> Result<()> {
    let sql = "SELECT pg_is_in_recovery() AND EXISTS (SELECT FROM pg_stat_wal_receiver WHERE status = 'streaming')";
    let streaming = poll_until(WAIT_TIMEOUT, || async {
        let client = open(&subject.direct_config(node)).await.ok()?;
        let row = client.query_one(sql, &[]).await.ok()?;
        row.get::<_, bool>(0).then_some(())
    });
    streaming
        .await
        .with_context(|| format!("node{node} did not come back as a standby"))
}

/// All trials of one fault.
#[derive(Default)]
pub struct Trials(Vec<Trial>);

impl Trials {
    pub fn add(&mut self, trial: Trial) {
        self.0.push(trial);
    }

    fn sample(&self, value: impl Fn(&Trial) -> Option<Duration>) -> Sample {
        let mut sample = Sample::default();
        self.0.iter().filter_map(value).for_each(|time| sample.add(time));
        sample
    }

    fn recovery_times(&self, filter_method: RecoveryMethod) -> Sample {
        self.sample(|trial| {
            trial
                .recovery
                .filter(|(_, method)| *method == filter_method)
                .map(|(time, _)| time)
        })
    }

    /// Returns all results as JSON.
    pub fn json(&self) -> Value {
        let seconds = |sample: &Sample| json!({"figures": sample.json(), "s": sample.0});
        let count = |value: fn(&Trial) -> usize| self.0.iter().map(value).sum::<usize>();
        json!({
            "gap": seconds(&self.sample(|trial| Some(trial.gap))),
            "slowest_client": seconds(&self.sample(|trial| Some(trial.slowest))),
            "back_plain": seconds(&self.recovery_times(RecoveryMethod::Plain)),
            "back_rewind": seconds(&self.recovery_times(RecoveryMethod::Rewind)),
            "back_copy": seconds(&self.recovery_times(RecoveryMethod::Copy)),
            "archiving_delay": seconds(&self.sample(|trial| trial.archiving_delay)),
            "acknowledged": count(|trial| trial.acknowledged),
            "lost": count(|trial| trial.lost),
            "lost_on_the_primarys_side": self.0.iter().map(|trial| trial.lost_on_old_primary).collect::<Vec<_>>(),
        })
    }

    /// Prints a summary of the results to standard error.
    pub fn print_summary(&self, fault: Fault) {
        let print_quantiles = |label: &str, sample: &Sample| {
            if !sample.0.is_empty() {
                eprintln!(
                    "{fault:?}: {label}: p50 {:.3} s, p99 {:.3} s, at most {:.3} s ({} trials)",
                    sample.quantile(0.5),
                    sample.quantile(0.99),
                    sample.quantile(1.0),
                    sample.0.len(),
                );
            }
        };
        print_quantiles("no write acknowledged", &self.sample(|trial| Some(trial.gap)));
        print_quantiles("the slowest client", &self.sample(|trial| Some(trial.slowest)));
        print_quantiles("rejoined by streaming", &self.recovery_times(RecoveryMethod::Plain));
        print_quantiles("rejoined by rewinding", &self.recovery_times(RecoveryMethod::Rewind));
        print_quantiles("rejoined by re-cloning", &self.recovery_times(RecoveryMethod::Copy));
        print_quantiles("archiving resumed", &self.sample(|trial| trial.archiving_delay));
        let (lost, on_old_primary): (usize, usize) = self.0.iter().fold((0, 0), |sum, trial| {
            (sum.0 + trial.lost, sum.1 + trial.lost_on_old_primary)
        });
        eprintln!(
            "{fault:?}: {lost} acknowledged writes lost, and {on_old_primary} of the client on the primary's side"
        );
    }
}
