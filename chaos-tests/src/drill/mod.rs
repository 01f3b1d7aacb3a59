//! Injects a sequence of faults into a cluster under load, and checks the cluster's invariants after each one.

mod fault;
mod network;

use std::collections::BTreeMap;
use std::io::Write;
use std::ops::Range;
use std::time::{Duration, Instant};

use conclave_localcluster::{Process, Signal};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};
use serde_json::{Map, Value};

use crate::hosts::Hosts;
use crate::ledger::{DatabaseAccess, Ledger};
use crate::suspended_processes::FrozenProcesses;
use crate::{TestCluster, clocks, poll_until};
pub use fault::{ALL_FAULTS, FIVE_NODE_FAULTS, Fault, SMOKE_TEST_FAULTS};

/// Timeout for writes to resume. The real targets are much lower, but a busy machine that runs debug builds needs more
/// time.
const WRITE_RECOVERY_TIMEOUT: Duration = Duration::from_secs(40);
/// Timeout for the cluster to recover fully after a fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for one fault with its checks, and for the final check. Some of their queries have no timeout of their own.
const STEP_TIMEOUT: Duration = Duration::from_secs(600);
/// Size of each node's disk. It holds the WAL retained for standbys, the database, and the 512 MiB of free space that a
/// node needs to store metrics.
pub const DISK_MEBIBYTES: u32 = 2048;
/// The amount of WAL that makes the primary need disk space.
const WAL_MIB_TO_FILL_PRIMARY: u32 = 1280;
/// The amount of WAL that uses up a standby's reserve without filling the primary's disk.
const WAL_MIB_TO_FILL_STANDBY: u32 = 160;
/// Maximum replication lag of a recovered cluster. It allows for what the clients write between the queries to two
/// nodes.
const LAG_MAX_BYTES: i64 = 4 << 20;
/// Size of a clock jump, in seconds.
const CLOCK_JUMP_SECONDS: i64 = 3600;
/// Timeout after which a statement is considered stuck.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(4);

/// Time in milliseconds for which a pause continues after writes have failed over.
const SHORT_PAUSE_MS: Range<u64> = 500..6000;
/// Like [`SHORT_PAUSE_MS`], for a long pause.
const LONG_PAUSE_MS: Range<u64> = 55_000..60_000;
/// Interval between checks of whether a candidate has been promoted.
const PROMOTION_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A cluster under load into which faults are injected.
pub struct Drill {
    ledger: Ledger,
    random: Mutex<StdRng>,
    /// Dropped before the cluster, which cannot be stopped while any of its processes is suspended.
    frozen: Mutex<FrozenProcesses>,
    test: TestCluster,
    hosts: Hosts,
}

/// Injects the faults into a new cluster of `nodes` nodes, in random order. The seed is taken from
/// `CONCLAVE_CHAOS_SEED`, or chosen at random and printed. `CONCLAVE_CHAOS_FAULTS=KillNode,Flap` runs the listed faults
/// instead, in that order.
///
/// # Panics
/// If an invariant is violated or the cluster does not recover.
pub fn run(nodes: u8, faults: &[Fault], config: Map<String, Value>) {
    let Some(hosts) = Hosts::new(nodes) else { return };
    let requested_seed = std::env::var("CONCLAVE_CHAOS_SEED").ok();
    let seed = requested_seed.map_or_else(rand::random, |text| text.parse().expect("the seed is a number"));
    let mut random = StdRng::seed_from_u64(seed);
    let mut faults = faults.to_vec();
    faults.shuffle(&mut random);
    if let Ok(names) = std::env::var("CONCLAVE_CHAOS_FAULTS") {
        let find = |name: &str| {
            ALL_FAULTS
                .into_iter()
                .chain(FIVE_NODE_FAULTS)
                .find(|fault| format!("{fault:?}") == name)
        };
        let named = names
            .split(',')
            .map(|name| find(name).expect("CONCLAVE_CHAOS_FAULTS names an unknown fault"));
        faults = named.collect();
    }
    eprintln!("CONCLAVE_CHAOS_SEED={seed}: {faults:?}");
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("failed to create the runtime");
    runtime.block_on(async {
        let test = TestCluster::on_hosts_with_clocks(&hosts, DISK_MEBIBYTES, config).await;
        let ledger = Ledger::open(DatabaseAccess::new(&test.cluster).await).await;
        let mut drill = Drill {
            ledger,
            random: Mutex::new(random),
            frozen: Mutex::default(),
            test,
            hosts,
        };
        for fault in faults {
            if let Err(reason) = with_step_timeout(drill.run_fault(fault)).await {
                drill.resume();
                drill
                    .test
                    .fail(&format!("CONCLAVE_CHAOS_SEED={seed}: {fault:?}: {reason}"));
            }
        }
        if let Err(reason) = with_step_timeout(drill.ledger.close()).await {
            drill
                .test
                .fail(&format!("CONCLAVE_CHAOS_SEED={seed}: at the end: {reason}"));
        }
        eprintln!("{}", drill.ledger.summary());
    });
}

/// Turns a step that hangs into an error, so that the test prints its seed, the fault and the nodes' logs.
async fn with_step_timeout(step: impl Future<Output = Result<(), String>>) -> Result<(), String> {
    let finished = tokio::time::timeout(STEP_TIMEOUT, step).await;
    finished.map_err(|_| format!("the step did not finish within {} s", STEP_TIMEOUT.as_secs()))?
}

impl Drill {
    async fn run_fault(&self, fault: Fault) -> Result<(), String> {
        let primary = self.primary().await?;
        let fault_start = Instant::now();
        let started = Instant::now();
        self.inject(fault, primary).await?;
        let fault_end = Instant::now();
        let gap = self.ledger.longest_gap(started);
        self.restart_managers().await?;
        self.wait_for_recovery(fault_end).await?;
        let next = self.primary().await?;
        eprintln!(
            "{fault:?} of node{primary}: {} ms without an acknowledged write, fault ended after {:.1} s, \
             healed after {:.1} s, node{next} is primary",
            gap.as_millis(),
            fault_end.duration_since(fault_start).as_secs_f64(),
            fault_end.elapsed().as_secs_f64(),
        );
        self.ledger.check().await?;
        if fault.must_change_primary() && next == primary {
            return Err(format!("node{primary} is still the primary"));
        }
        Ok(())
    }

    /// Injects a fault, and waits until writes resume on every node that must still accept them.
    async fn inject(&self, fault: Fault, primary: u8) -> Result<(), String> {
        let cluster = &self.test.cluster;
        let others = self.others(primary);
        let standby = others[0];
        let nodes = self.nodes();
        let survivors = others.clone();
        let all_except =
            |excluded: u8| -> Vec<u8> { nodes.iter().copied().filter(|number| *number != excluded).collect() };
        match fault {
            Fault::KillPostgres => {
                kill(cluster.postmaster(primary)).await;
                self.wait_for_writes(&nodes).await
            }
            Fault::KillManager => {
                kill(cluster.manager(primary)).await;
                self.wait_for_writes(&survivors).await
            }
            Fault::KillNode => {
                self.kill_node(primary).await;
                self.wait_for_writes(&survivors).await
            }
            Fault::KillStandby => {
                self.kill_node(standby).await;
                self.wait_for_writes(&all_except(standby)).await
            }
            Fault::KillAll => {
                futures::future::join_all(nodes.iter().map(|number| self.kill_node(*number))).await;
                self.restart_managers().await?;
                self.wait_for_writes(&nodes).await
            }
            Fault::KillSuccessor => {
                self.kill_node(primary).await;
                self.wait_for_writes(&survivors).await?;
                let successor = self.primary().await?;
                self.kill_node(successor).await;
                self.start(primary).await?;
                self.wait_for_writes(&all_except(successor)).await
            }
            Fault::KillTwo => {
                self.kill_node(primary).await;
                self.wait_for_writes(&survivors).await?;
                let successor = self.primary().await?;
                self.kill_node(successor).await;
                let left: Vec<u8> = survivors.into_iter().filter(|number| *number != successor).collect();
                self.wait_for_writes(&left).await
            }
            Fault::KillSuccessorPostgres => {
                kill(cluster.postmaster(primary)).await;
                self.wait_for_writes(&survivors).await?;
                kill(cluster.postmaster(self.primary().await?)).await;
                self.wait_for_writes(&nodes).await
            }
            Fault::KillCandidate => {
                let candidate = self.kill_and_wait_for_promotion(primary, &survivors).await?;
                self.kill_node(candidate).await;
                self.start(primary).await?;
                self.wait_for_writes(&all_except(candidate)).await
            }
            Fault::PauseManager | Fault::PauseManagerForLong => {
                self.suspend(cluster.manager(primary));
                self.wait_for_writes(&survivors).await?;
                self.hold(if fault == Fault::PauseManager {
                    SHORT_PAUSE_MS
                } else {
                    LONG_PAUSE_MS
                })
                .await;
                self.resume();
                Ok(())
            }
            Fault::PauseNode => {
                self.suspend(cluster.manager(primary));
                self.suspend_postgres(primary);
                self.wait_for_writes(&survivors).await?;
                self.hold(SHORT_PAUSE_MS).await;
                self.resume();
                Ok(())
            }
            Fault::BlinkManager => {
                self.suspend(cluster.manager(primary));
                self.hold(50..900).await;
                self.resume();
                self.wait_for_writes(&nodes).await
            }
            Fault::PauseStandbyManager => {
                self.suspend(cluster.manager(standby));
                self.wait_for_writes(&all_except(standby)).await?;
                self.hold(SHORT_PAUSE_MS).await;
                self.resume();
                Ok(())
            }
            Fault::PausePostgres | Fault::PausePostgresForLong => {
                self.suspend_postgres(primary);
                self.wait_for_writes(&nodes).await?;
                self.hold(if fault == Fault::PausePostgres {
                    SHORT_PAUSE_MS
                } else {
                    LONG_PAUSE_MS
                })
                .await;
                self.resume();
                Ok(())
            }
            Fault::PauseStandbyPostgres => {
                self.suspend_postgres(standby);
                self.wait_for_writes(&nodes).await?;
                self.hold(SHORT_PAUSE_MS).await;
                self.resume();
                Ok(())
            }
            Fault::WipeStandby | Fault::DamageStandby => {
                self.kill_node(standby).await;
                let data = cluster.node(standby).data_dir.join("postgres/data");
                let result = if fault == Fault::WipeStandby {
                    std::fs::remove_dir_all(&data)
                } else {
                    std::fs::write(data.join("global/pg_control"), [0; 8192])
                };
                result.map_err(|error| error.to_string())?;
                self.wait_for_writes(&all_except(standby)).await
            }
            Fault::FillDisk => {
                let filler = self.fill_disk_and_write(primary, WAL_MIB_TO_FILL_PRIMARY).await?;
                self.wait_for_writes(&survivors).await?;
                self.hold(500..3000).await;
                std::fs::remove_file(filler).map_err(|error| error.to_string())
            }
            Fault::FillStandbyDisk => {
                let filler = self.fill_disk_and_write(standby, WAL_MIB_TO_FILL_STANDBY).await?;
                self.wait_for_writes(&all_except(standby)).await?;
                self.hold(500..3000).await;
                std::fs::remove_file(filler).map_err(|error| error.to_string())
            }
            Fault::ClockAhead => self.shift_clock(primary, CLOCK_JUMP_SECONDS).await,
            Fault::ClockBehind => self.shift_clock(primary, -CLOCK_JUMP_SECONDS).await,
            Fault::StandbyClockAhead => self.shift_clock(standby, CLOCK_JUMP_SECONDS).await,
            Fault::Switchover => self.switch_over(standby).await,
            _ => self.inject_network_fault(fault, primary, &others).await,
        }
    }

    /// Restarts the managers that have exited, as a service manager would. The cluster gets no other help.
    async fn restart_managers(&self) -> Result<(), String> {
        for number in self.nodes() {
            self.start(number).await?;
        }
        Ok(())
    }

    async fn kill_node(&self, number: u8) {
        let cluster = &self.test.cluster;
        let manager = cluster.manager(number);
        cluster.kill(number);
        if let Some(manager) = manager {
            wait_for_exit(&manager).await;
        }
    }

    /// Kills the primary's node, and returns the number of the first standby that leaves recovery as soon as it does.
    async fn kill_and_wait_for_promotion(&self, primary: u8, survivors: &[u8]) -> Result<u8, String> {
        let access = self.ledger.access();
        let mut standbys = Vec::new();
        for number in survivors {
            let client = access
                .connect_directly(*number)
                .await
                .map_err(|error| error.to_string())?;
            standbys.push((*number, client));
        }
        self.kill_node(primary).await;
        let promoted = tokio::time::timeout(WRITE_RECOVERY_TIMEOUT, async {
            loop {
                for (number, client) in &standbys {
                    let row = client.query_one("SELECT pg_is_in_recovery()", &[]).await;
                    if !row
                        .map_err(|error| format!("failed to query node{number}: {error}"))?
                        .get::<_, bool>(0)
                    {
                        return Ok(*number);
                    }
                }
                tokio::time::sleep(PROMOTION_POLL_INTERVAL).await;
            }
        });
        promoted.await.map_err(|_| "no standby was promoted".to_owned())?
    }

    async fn start(&self, number: u8) -> Result<(), String> {
        self.test
            .cluster
            .start(number)
            .await
            .map(drop)
            .map_err(|error| error.to_string())
    }

    /// Waits until all nodes report that they are healthy, one is the primary, the others stream from it, and every
    /// node's clients can write.
    async fn wait_for_recovery(&self, since: Instant) -> Result<(), String> {
        for number in self.nodes() {
            let healthy = self.test.cluster.wait_healthy(number, RECOVERY_TIMEOUT).await;
            healthy.map_err(|error| format!("node{number} does not report a healthy cluster: {error}"))?;
        }
        let access = self.ledger.access();
        // The query also reads the WAL positions. A standby that lags far behind is healthy, but would delay the next
        // failover.
        let sql = "SELECT pg_is_in_recovery(), EXISTS (SELECT FROM pg_stat_wal_receiver WHERE status = 'streaming'),
            pg_wal_lsn_diff(CASE WHEN pg_is_in_recovery() THEN pg_last_wal_receive_lsn()
                ELSE pg_current_wal_flush_lsn() END, '0/0')::bigint";
        let replicating = poll_until(RECOVERY_TIMEOUT, || async {
            let mut roles = BTreeMap::new();
            let mut wal_positions = Vec::new();
            for number in self.nodes() {
                let row = access
                    .connect_directly(number)
                    .await
                    .ok()?
                    .query_one(sql, &[])
                    .await
                    .ok()?;
                let role: (bool, bool) = (row.get(0), row.get(1));
                *roles.entry(role).or_insert(0) += 1;
                wal_positions.push(row.get::<_, Option<i64>>(2)?);
            }
            let lag = wal_positions.iter().max()?.saturating_sub(*wal_positions.iter().min()?);
            let roles_correct = roles == BTreeMap::from([((false, false), 1), ((true, true), self.nodes().len() - 1)]);
            (roles_correct && lag < LAG_MAX_BYTES).then_some(())
        });
        replicating
            .await
            .ok_or("timed out waiting for one primary with streaming, caught-up standbys")?;
        self.ledger
            .wait_for_writes(&self.nodes(), since, WRITE_RECOVERY_TIMEOUT)
            .await
    }

    /// Waits until these nodes accept writes, and until their readiness checks say so too.
    async fn wait_for_writes(&self, nodes: &[u8]) -> Result<(), String> {
        self.ledger
            .wait_for_writes(nodes, Instant::now(), WRITE_RECOVERY_TIMEOUT)
            .await?;
        let is_reported = nodes.iter().map(async |number| {
            let ready = poll_until(WRITE_RECOVERY_TIMEOUT, || async {
                self.test.is_ready(*number).await.then_some(())
            });
            ready
                .await
                .ok_or_else(|| format!("node{number} accepts writes, but does not report that it is ready"))
        });
        futures::future::try_join_all(is_reported).await.map(drop)
    }

    /// Waits until a node that cannot accept writes says so.
    async fn wait_until_not_ready(&self, number: u8) -> Result<(), String> {
        let not_ready = poll_until(WRITE_RECOVERY_TIMEOUT, || async {
            (!self.test.is_ready(number).await).then_some(())
        });
        not_ready
            .await
            .ok_or_else(|| format!("node{number} is cut off, but reports that it is ready"))
    }

    /// Returns the primary in the current replication configuration, from any node that is not in a minority.
    async fn primary(&self) -> Result<u8, String> {
        let found = poll_until(WRITE_RECOVERY_TIMEOUT, || async {
            for number in self.nodes() {
                // A frozen node never responds, so move on to the next one soon.
                let client = self.test.client(number);
                let status = tokio::time::timeout(STATEMENT_TIMEOUT / 2, client.get_status("/v1/cluster/status")).await;
                let Ok(Ok(status)) = status else { continue };
                let id = status["database"]["primary"].as_u64();
                if let (Some(id), Some(false)) = (id, status["minority"].as_bool()) {
                    return u8::try_from(id).ok();
                }
            }
            None
        });
        found.await.ok_or_else(|| "no node reports a primary".to_owned())
    }

    fn nodes(&self) -> Vec<u8> {
        self.ledger.access().node_numbers()
    }

    /// Returns the other nodes, in a random order that depends on the seed.
    fn others(&self, node: u8) -> Vec<u8> {
        let mut others = self.nodes();
        others.retain(|other| *other != node);
        others.shuffle(&mut *self.random());
        others
    }

    fn random(&self) -> parking_lot::MutexGuard<'_, StdRng> {
        self.random.lock()
    }

    /// Keeps the fault in place for a random number of milliseconds from `range`.
    async fn hold(&self, range: Range<u64>) {
        let time = self.random().random_range(range);
        tokio::time::sleep(Duration::from_millis(time)).await;
    }

    fn frozen(&self) -> parking_lot::MutexGuard<'_, FrozenProcesses> {
        self.frozen.lock()
    }

    fn suspend(&self, manager: Option<Process>) {
        manager.into_iter().for_each(|process| self.frozen().freeze(process));
    }

    fn suspend_postgres(&self, number: u8) {
        let postmaster = self.test.cluster.postmaster(number);
        postmaster
            .into_iter()
            .for_each(|process| self.frozen().freeze_postgres(process));
    }

    fn resume(&self) {
        self.frozen().resume();
    }

    /// Shifts a node's clock and resets it. Writes through all nodes must continue after each jump.
    async fn shift_clock(&self, number: u8, seconds: i64) -> Result<(), String> {
        let node = self.test.cluster.layout().node(number).dir;
        for shift in [seconds, 0] {
            clocks::set_offset(&node, shift).map_err(|error| error.to_string())?;
            self.wait_for_clock_shift(number, shift).await?;
            self.hold(500..5000).await;
            self.wait_for_writes(&self.nodes()).await?;
        }
        Ok(())
    }

    /// Waits until a node's PostgreSQL server reports the shifted time.
    async fn wait_for_clock_shift(&self, number: u8, shift: i64) -> Result<(), String> {
        let other = self.others(number)[0];
        let access = self.ledger.access();
        let time = |number: u8| async move {
            let sql = "SELECT extract(epoch FROM clock_timestamp())::bigint";
            let row = access
                .connect_directly(number)
                .await
                .ok()?
                .query_one(sql, &[])
                .await
                .ok()?;
            Some(row.get::<_, i64>(0))
        };
        let shifted = poll_until(WRITE_RECOVERY_TIMEOUT, || async {
            let ahead = time(number).await? - time(other).await?;
            ((ahead - shift).abs() < CLOCK_JUMP_SECONDS / 2).then_some(())
        });
        shifted
            .await
            .ok_or_else(|| "the clock did not shift: is Debian's libfaketime installed?".to_owned())
    }

    /// Performs a switchover and checks that every statement got a response. Statements in flight must finish, and new
    /// ones must wait.
    async fn switch_over(&self, to: u8) -> Result<(), String> {
        let (before, _) = self.ledger.unknown();
        let test = &self.test;
        let name = format!("node{to}");
        tokio::task::block_in_place(|| test.conclave(to, &["cluster", "set-active", &name]))?;
        self.wait_for_writes(&self.nodes()).await?;
        let (after, last) = self.ledger.unknown();
        if after == before {
            return Ok(());
        }
        let count = after - before;
        Err(format!(
            "{count} statements got no response during a switchover: {last}"
        ))
    }

    /// Fills a node's disk with a file, and then makes the primary start up to `segments` new WAL segments. Many are
    /// needed, because recycled segments take no additional space. Returns the file's path.
    async fn fill_disk_and_write(&self, number: u8, wal_mib: u32) -> Result<std::path::PathBuf, String> {
        // A primary hands over while its disk fills up, which closes this connection. A connection that was opened
        // later would fill the successor's disk as well.
        let connected = self.ledger.access().connect_via_proxy(number).await;
        let client = connected.map_err(|error| format!("failed to connect to the primary: {error}"))?;

        let path = self.test.cluster.node(number).data_dir.join("filler");
        let mut file = std::fs::File::create(&path).map_err(|error| error.to_string())?;
        let block = vec![7; 1 << 20];
        let small = [7; 512];
        while file.write_all(&block).is_ok() {}
        while file.write_all(&small).is_ok() {}

        for _ in 0..wal_mib {
            // A logical message writes WAL without a table, which would need disk space too.
            let step = client.batch_execute("SELECT pg_logical_emit_message(true, 'noise', repeat('x', 1 << 20))");
            if !matches!(tokio::time::timeout(STATEMENT_TIMEOUT, step).await, Ok(Ok(()))) {
                break;
            }
        }
        Ok(path)
    }
}

/// Kills a process and waits for it to exit. Otherwise a following restart could find it still running and do nothing.
async fn kill(process: Option<Process>) {
    if let Some(process) = process {
        process.signal(Signal::SIGKILL);
        wait_for_exit(&process).await;
    }
}

/// Waits for a process to exit. On a slow disk, this takes time even after SIGKILL.
async fn wait_for_exit(process: &Process) {
    let waiting = tokio::time::timeout(RECOVERY_TIMEOUT, process.wait_for_exit()).await;
    waiting.expect("a killed process did not exit");
}
