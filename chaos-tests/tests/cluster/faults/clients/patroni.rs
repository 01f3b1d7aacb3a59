//! Unmodified Patroni uses the cluster's Consul API as its store. It elects a leader, fails over, and survives the loss
//! of the Conclave leader.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use conclave_chaos_tests::patroni::{INSTANCES, PatroniCluster, PsqlClient, SCOPE, TTL_SECONDS, name};
use conclave_chaos_tests::{ConsulClient, TestCluster};
use conclave_runtime::{TaskHandle, Tasks};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A Conclave cluster, a Patroni cluster that uses it, and a client that writes continuously.
struct Fixture {
    patroni: PatroniCluster,
    writer: Option<TaskHandle<BTreeSet<u64>>>,
    stop: Arc<AtomicBool>,
    _tasks: Tasks,
    test: TestCluster,
}

/// The holder of Patroni's leader key, and its session.
#[derive(Debug, Clone, PartialEq, Eq)]
struct LeaderLock {
    number: u8,
    session: String,
}

async fn leader(consul: &ConsulClient) -> Option<LeaderLock> {
    let entry = consul.entry(&format!("service/{SCOPE}/leader")).await?;
    let text = |key: &str| Some(entry[key].as_str()?.to_owned());
    let value = decode_value(&entry)?;
    Some(LeaderLock {
        number: (1..=INSTANCES).find(|number| name(*number) == value)?,
        session: text("Session")?,
    })
}

fn decode_value(entry: &Value) -> Option<String> {
    use base64::Engine;
    let bytes = base64::engine::general_purpose::STANDARD
        .decode(entry["Value"].as_str()?)
        .ok()?;
    String::from_utf8(bytes).ok()
}

/// Writes numbers until `stop` is set, and returns those that were acknowledged.
async fn write_numbers(sql: PsqlClient, stop: Arc<AtomicBool>) -> BTreeSet<u64> {
    let mut acknowledged = BTreeSet::new();
    for number in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let statement = format!("INSERT INTO numbers VALUES ({number})");
        if sql.run(&statement).await.is_some() {
            acknowledged.insert(number);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    acknowledged
}

impl Fixture {
    /// Starts everything and waits for a leader with two standbys.
    async fn start() -> Self {
        let test = TestCluster::minimal(3).await;
        let mut patroni = PatroniCluster::new(&test);
        (1..=INSTANCES).for_each(|number| patroni.start(number));
        let tasks = Tasks::new("test");
        let stop = Arc::new(AtomicBool::new(false));
        let sql = patroni.leader_client();
        let table_created = Self::create_numbers_table(&sql).await;
        let writer = tasks.spawn("writer", write_numbers(sql, Arc::clone(&stop)));
        let fixture = Self {
            patroni,
            writer: Some(writer),
            stop,
            _tasks: tasks,
            test,
        };
        if !table_created {
            fixture.fail("Patroni did not bring up a PostgreSQL that accepts writes");
        }
        fixture.wait_for_healthy(1).await;
        fixture
    }

    async fn create_numbers_table(sql: &PsqlClient) -> bool {
        let deadline = Instant::now() + TIMEOUT;
        while sql
            .run("CREATE TABLE IF NOT EXISTS numbers (number bigint PRIMARY KEY)")
            .await
            .is_none()
        {
            if Instant::now() > deadline {
                return false;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        true
    }

    fn fail(&self, reason: &str) -> ! {
        eprintln!("{}", self.patroni.log_tails());
        self.test.fail(&reason);
    }

    /// Polls `poll` until it returns a value.
    async fn wait_for<T, F, Fut>(&self, description: &str, poll: F) -> T
    where
        F: Fn() -> Fut,
        Fut: Future<Output = Option<T>>,
    {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            if let Some(value) = poll().await {
                return value;
            }
            if Instant::now() > deadline {
                self.fail(&format!("{description} did not happen within {} s", TIMEOUT.as_secs()));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until one instance is the leader and both others are standbys, one of which is eligible for failover.
    /// Queries the Consul API of node `via_node`.
    async fn wait_for_healthy(&self, via_node: u8) -> LeaderLock {
        let consul = self.test.consul(via_node);
        let standbys = "SELECT count(*), count(*) FILTER (WHERE sync_state = 'sync') FROM pg_stat_replication \
            WHERE state = 'streaming' AND application_name LIKE 'pg_'";
        self.wait_for("a leader with two standbys", || async {
            let leader = leader(&consul).await?;
            let instance = self.patroni.client(leader.number);
            let writable = instance.run("SELECT NOT pg_is_in_recovery()").await?;
            let standbys = instance.run(standbys).await?;
            // Patroni allows no failover until it has recorded which standby has all acknowledged writes.
            let sync: Value =
                serde_json::from_str(&decode_value(&consul.entry(&format!("service/{SCOPE}/sync")).await?)?).ok()?;
            let has_sync_standby = sync["leader"] == name(leader.number) && sync["sync_standby"].is_string();
            (writable == "t" && standbys == "2|1" && has_sync_standby).then_some(leader)
        })
        .await
    }

    /// Waits until an instance other than `before` is the leader and accepts writes.
    async fn wait_for_new_leader(&self, via_node: u8, before: &LeaderLock) -> LeaderLock {
        let consul = self.test.consul(via_node);
        let started_at = Instant::now();
        let new_leader = self
            .wait_for("another leader", || async {
                let leader = leader(&consul).await.filter(|leader| leader.number != before.number)?;
                let writable = self
                    .patroni
                    .client(leader.number)
                    .run("SELECT NOT pg_is_in_recovery()")
                    .await?;
                (writable == "t").then_some(leader)
            })
            .await;
        let elapsed = started_at.elapsed();
        eprintln!(
            "{} replaced {} after {:.1} s",
            name(new_leader.number),
            name(before.number),
            elapsed.as_secs_f64()
        );
        new_leader
    }

    /// Makes a Conclave node the leader.
    async fn move_conclave_leader(&self, number: u8) {
        let name = format!("node{number}");
        if let Err(error) = self.test.conclave(number, &["cluster", "set-active", &name]) {
            self.fail(&error);
        }
        if let Err(error) = self.test.cluster.wait_healthy(number, TIMEOUT).await {
            self.fail(&error.to_string());
        }
        assert_eq!(self.test.leader(number).await, Some(number));
    }

    async fn start_node(&self, number: u8) {
        self.test.cluster.start(number).await.unwrap();
        if let Err(error) = self.test.cluster.wait_healthy(number, TIMEOUT).await {
            self.fail(&error.to_string());
        }
    }

    /// Checks that every acknowledged number is stored on the leader and on both standbys.
    async fn check_numbers(mut self, leader: &LeaderLock) {
        self.stop.store(true, Ordering::Relaxed);
        let acknowledged = self.writer.take().unwrap().join().await.unwrap();
        let position = self
            .patroni
            .client(leader.number)
            .run("SELECT pg_current_wal_lsn()")
            .await
            .unwrap();
        for number in 1..=INSTANCES {
            let instance = self.patroni.client(number);
            let caught_up = format!("SELECT pg_is_in_recovery() IS FALSE OR pg_last_wal_replay_lsn() >= '{position}'");
            self.wait_for("the standby to catch up", || async {
                instance.run(&caught_up).await.filter(|result| result == "t")
            })
            .await;
            let stored = instance.run("SELECT number FROM numbers").await.unwrap();
            let stored: BTreeSet<u64> = stored.lines().map(|line| line.parse().unwrap()).collect();
            let lost: Vec<_> = acknowledged.difference(&stored).collect();
            assert!(
                acknowledged.len() > 20 && lost.is_empty(),
                "{} acknowledged, lost on {}: {lost:?}",
                acknowledged.len(),
                name(number)
            );
        }
        eprintln!(
            "{} numbers were acknowledged, and every instance has all of them",
            acknowledged.len()
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits minutes for the timers of Patroni: deploy/test --extended"]
async fn patroni_elects_a_leader_and_replaces_it() {
    let mut fixture = Fixture::start().await;
    let first = fixture.wait_for_healthy(1).await;
    // Patroni registers its instances in the catalog, with a health check that Conclave runs.
    let consul = fixture.test.consul(1);
    let passing = format!("/v1/health/service/{SCOPE}?passing");
    fixture
        .wait_for("three passing checks", || async {
            let rows = consul.json(&passing).await?;
            (rows.as_array()?.len() == usize::from(INSTANCES)).then_some(())
        })
        .await;
    let primary = format!("/v1/health/service/{SCOPE}?passing&tag=primary");
    let is_tagged_primary = |number: u8| {
        let consul = &consul;
        let path = primary.clone();
        move || {
            let path = path.clone();
            async move {
                let rows = consul.json(&path).await?;
                let one = rows.as_array()?.len() == 1;
                (one && rows[0]["Service"]["ID"] == format!("{SCOPE}/{}", name(number))).then_some(())
            }
        }
    };
    fixture
        .wait_for("the leader's tag", is_tagged_primary(first.number))
        .await;

    fixture.patroni.kill(first.number);
    let second = fixture.wait_for_new_leader(1, &first).await;
    fixture
        .wait_for("the next leader's tag", is_tagged_primary(second.number))
        .await;
    fixture.patroni.start(first.number);
    let leader = fixture.wait_for_healthy(1).await;
    assert_eq!(leader.number, second.number, "a restarted instance must not take over");
    fixture.check_numbers(&leader).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits minutes for the timers of Patroni: deploy/test --extended"]
async fn patroni_survives_loss_of_the_conclave_leader() {
    let mut fixture = Fixture::start().await;
    let first = fixture.wait_for_healthy(1).await;
    let others: Vec<u8> = (1..=INSTANCES).filter(|number| *number != first.number).collect();
    let bystander = others[0];
    let witness = others[1];

    // The Conclave leader is killed while the Patroni leader uses another node. The Patroni leader keeps its session
    // for longer than the session would last without renewal.
    fixture.move_conclave_leader(bystander).await;
    let first = fixture.wait_for_healthy(witness).await;
    let timeline = fixture
        .patroni
        .client(first.number)
        .run("SELECT timeline_id FROM pg_control_checkpoint()")
        .await;
    fixture.test.cluster.kill(bystander);
    fixture.test.assert_status_matches_loss_of(bystander).await;
    let consul = fixture.test.consul(witness);
    let deadline = Instant::now() + Duration::from_secs(TTL_SECONDS + 5);
    let status = format!("/v1/kv/service/{SCOPE}/status");
    while Instant::now() < deadline {
        // The leader writes its position in each cycle. Waiting for that write paces this loop.
        let before = consul.json(&status).await.map(|rows| rows[0]["ModifyIndex"].clone());
        fixture
            .wait_for("the leader's next status update", || async {
                let current = consul.json(&status).await.map(|rows| rows[0]["ModifyIndex"].clone());
                (current.is_some() && current != before).then_some(())
            })
            .await;
        let current = leader(&consul).await;
        if current.as_ref() != Some(&first) {
            fixture.fail(&format!(
                "the leader changed from {first:?} to {current:?} although it did not fail"
            ));
        }
    }
    assert_eq!(
        fixture
            .patroni
            .client(first.number)
            .run("SELECT timeline_id FROM pg_control_checkpoint()")
            .await,
        timeline
    );
    fixture.start_node(bystander).await;

    // The machine that has both leaders is killed.
    fixture.move_conclave_leader(first.number).await;
    let first = fixture.wait_for_healthy(witness).await;
    fixture.test.cluster.kill(first.number);
    fixture.patroni.kill(first.number);
    let via_node = if first.number == witness { bystander } else { witness };
    let second = fixture.wait_for_new_leader(via_node, &first).await;
    fixture.start_node(first.number).await;
    fixture.patroni.start(first.number);
    let after_rejoin = fixture.wait_for_healthy(via_node).await;
    assert_eq!(after_rejoin.number, second.number);

    // The Patroni leader loses the only node that it uses, which is the Conclave leader. It steps down before another
    // instance becomes leader.
    fixture.move_conclave_leader(second.number).await;
    let second = fixture.wait_for_healthy(second.number).await;
    let via_node = (1..=INSTANCES).find(|number| *number != second.number).unwrap();
    fixture.test.cluster.kill(second.number);
    let third = fixture.wait_for_new_leader(via_node, &second).await;
    let is_writable = fixture
        .patroni
        .client(second.number)
        .run("SELECT NOT pg_is_in_recovery()")
        .await;
    assert_ne!(
        is_writable.as_deref(),
        Some("t"),
        "two instances accept writes: {second:?} and {third:?}"
    );
    fixture.start_node(second.number).await;
    let leader = fixture.wait_for_healthy(via_node).await;
    fixture.check_numbers(&leader).await;
}
