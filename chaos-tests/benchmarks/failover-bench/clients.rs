//! Clients that write continuously, one on each host, and record which writes were acknowledged.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use conclave_chaos_tests::hosts::Hosts;
use conclave_chaos_tests::ledger::open;
use conclave_chaos_tests::poll_until;
use parking_lot::Mutex;
use tokio_postgres::{Client, Config};

use crate::subject::{NODES, Subject, WAIT_TIMEOUT};
use crate::trial::primary;

/// Pause between two statements of one client.
const STATEMENT_INTERVAL: Duration = Duration::from_millis(20);
/// Timeout for one statement. After a timeout, the outcome is unknown and the client reconnects to find the primary.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for connecting, which can include waiting for a new primary.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// A row whose insert was acknowledged.
#[derive(Debug, Clone, Copy)]
pub struct AcknowledgedWrite {
    pub id: i64,
    /// The node on which the client runs.
    pub node: u8,
    sent_at: Instant,
    acknowledged_at: Instant,
}

/// The running clients. Dropping this value stops them.
pub struct Clients {
    shared: Arc<WorkloadState>,
    threads: Vec<JoinHandle<()>>,
}

#[derive(Default)]
struct WorkloadState {
    stop: AtomicBool,
    next_id: AtomicI64,
    written: Mutex<Vec<AcknowledgedWrite>>,
}

impl WorkloadState {
    fn written(&self) -> parking_lot::MutexGuard<'_, Vec<AcknowledgedWrite>> {
        self.written.lock()
    }
}

impl Clients {
    /// Creates the table and starts a client on each host.
    pub async fn start<S: Subject>(subject: &S, hosts: &Hosts) -> Result<Self> {
        let client = open(&subject.direct_config(primary(subject).await?)).await?;
        client
            .batch_execute("CREATE TABLE failover_bench (id bigint PRIMARY KEY)")
            .await?;
        let shared = Arc::new(WorkloadState::default());
        let mut threads = Vec::new();
        for node in NODES {
            let shared = Arc::clone(&shared);
            let config = subject.primary_config(node);
            let (ready, entered) = std::sync::mpsc::sync_channel(1);
            let namespace = hosts.namespace(node);
            threads.push(std::thread::Builder::new().spawn(move || {
                let runtime = Hosts::enter(&namespace)
                    .and_then(|()| tokio::runtime::Builder::new_current_thread().enable_all().build());
                match runtime {
                    Ok(runtime) => {
                        let _receiver_dropped = ready.send(Ok(()));
                        runtime.block_on(run_client(&shared, node, &config));
                    }
                    Err(error) => drop(ready.send(Err(error))),
                }
            })?);
            entered
                .recv()?
                .with_context(|| format!("failed to enter the network namespace of node{node}"))?;
        }
        Ok(Self { shared, threads })
    }

    /// Waits until a write that was sent after `since` has been acknowledged to the client on each of the given nodes.
    pub async fn wait_for_writes(&self, nodes: &[u8], since: Instant) -> Result<()> {
        let seen = || async {
            let written = self.shared.written();
            let fresh = written.iter().rev().take_while(|row| row.acknowledged_at >= since);
            let acknowledged_nodes: BTreeSet<u8> =
                fresh.filter(|row| row.sent_at >= since).map(|row| row.node).collect();
            nodes.iter().all(|node| acknowledged_nodes.contains(node)).then_some(())
        };
        let timeout_seconds = WAIT_TIMEOUT.as_secs();
        poll_until(WAIT_TIMEOUT, seen)
            .await
            .with_context(|| format!("no acknowledged write through each of {nodes:?} within {timeout_seconds} s"))
    }

    /// Returns the longest interval after `since` in which no write was acknowledged to any client on the given nodes.
    pub fn longest_gap(&self, nodes: &[u8], since: Instant) -> Duration {
        let mut last = since;
        let mut longest = Duration::ZERO;
        for row in self.shared.written().iter() {
            if row.acknowledged_at > since && nodes.contains(&row.node) {
                longest = longest.max(row.acknowledged_at.duration_since(last));
                last = row.acknowledged_at;
            }
        }
        longest
    }

    /// Returns the writes that have been acknowledged so far, and clears the list.
    pub fn take_writes(&self) -> Vec<AcknowledgedWrite> {
        std::mem::take(&mut *self.shared.written())
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                eprintln!("a client has panicked");
            }
        }
    }
}

/// Counts the acknowledged rows that are missing from the database, grouped by the client's node.
pub async fn count_lost_writes<S: Subject>(subject: &S, written: &[AcknowledgedWrite]) -> Result<BTreeMap<u8, usize>> {
    let Some(first) = written.iter().map(|row| row.id).min() else {
        bail!("nothing was acknowledged");
    };
    let client = open(&subject.direct_config(primary(subject).await?)).await?;
    let rows = client
        .query("SELECT id FROM failover_bench WHERE id >= $1", &[&first])
        .await?;
    let stored: BTreeSet<i64> = rows.iter().map(|row| row.get(0)).collect();
    let mut lost = BTreeMap::new();
    for row in written.iter().filter(|row| !stored.contains(&row.id)) {
        *lost.entry(row.node).or_default() += 1;
    }
    Ok(lost)
}

async fn run_client(shared: &WorkloadState, node: u8, config: &Config) {
    let mut client: Option<Client> = None;
    while !shared.stop.load(Ordering::Relaxed) {
        let Some(connected) = &client else {
            let connecting = tokio::time::timeout(CONNECT_TIMEOUT, open(config)).await;
            client = connecting.ok().and_then(Result::ok);
            if client.is_none() {
                tokio::time::sleep(STATEMENT_INTERVAL).await;
            }
            continue;
        };
        let id = shared.next_id.fetch_add(1, Ordering::Relaxed);
        let sql = format!("INSERT INTO failover_bench VALUES ({id})");
        let sent_at = Instant::now();
        let result = tokio::time::timeout(STATEMENT_TIMEOUT, connected.batch_execute(&sql)).await;
        if matches!(result, Ok(Ok(()))) {
            // The time is read under the lock so that the list is in acknowledgement order, which `longest_gap` relies
            // on.
            let mut written = shared.written();
            let acknowledged_at = Instant::now();
            written.push(AcknowledgedWrite {
                id,
                node,
                sent_at,
                acknowledged_at,
            });
        } else {
            client = None;
        }
        tokio::time::sleep(STATEMENT_INTERVAL).await;
    }
}
