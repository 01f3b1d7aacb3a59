//! Rolling restarts of the cluster while a client writes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use conclave_chaos_tests::{DatabaseClient, TestCluster, was_not_started};
use conclave_runtime::Tasks;
use serde_json::Value;

const WRITE_INTERVAL: Duration = Duration::from_millis(40);
const ROUNDS: [(&str, &str); 2] = [("max_connections", "260"), ("max_connections", "120")];

/// The results of a writer.
#[derive(Debug, Default)]
struct WriteResults {
    acknowledged: Vec<u32>,
    failed: Vec<String>,
}

/// Inserts rows until `stop` is set. Each write goes to the first client that accepts it.
async fn write(clients: Vec<DatabaseClient>, from: u32, stop: Arc<AtomicBool>) -> WriteResults {
    let mut results = WriteResults::default();
    let mut n = from;
    while !stop.load(Ordering::Relaxed) {
        n += 1;
        let statement = format!("INSERT INTO r VALUES ({n})");
        for (index, client) in clients.iter().enumerate() {
            match client.run(&statement).await {
                Ok(_) => {
                    results.acknowledged.push(n);
                    break;
                }
                // The statement was not executed, so the writer tries the next node, as a load balancer would.
                Err(error) if was_not_started(&error) && index + 1 < clients.len() => {}
                Err(error) => {
                    results.failed.push(format!("{n}: {error}"));
                    break;
                }
            }
        }
        tokio::time::sleep(WRITE_INTERVAL).await;
    }
    results
}

/// Runs a command while a client writes. Returns the command's output and the writer's results.
async fn while_writing(test: &TestCluster, from: u32, clients: &[u8], arguments: &[&str]) -> (Value, WriteResults) {
    let stop = Arc::new(AtomicBool::new(false));
    let clients = clients.iter().map(|number| test.database(*number)).collect();
    let writing = Tasks::new("test").spawn("writer", write(clients, from, Arc::clone(&stop)));
    let output = tokio::task::block_in_place(|| test.conclave(1, arguments));
    stop.store(true, Ordering::Relaxed);
    let results = writing.join().await.unwrap();
    let output = output.unwrap_or_else(|error| test.fail(&error));
    (output, results)
}

async fn running_value(test: &TestCluster, number: u8, name: &str) -> String {
    // The value comes from each node's status report, because the proxy always connects to the primary.
    let status = test.client(number).get_status("/v1/cluster/status").await.unwrap();
    let nodes = status["nodes"].as_array().unwrap();
    let node = nodes
        .iter()
        .find(|node| node["name"] == format!("node{number}"))
        .unwrap();
    node["report"]["parts"]["postgres"]["details"]["parameters"]["running"][name].to_string()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; `worker` covers a rolling restart, and `lifecycle` writes in a switchover"]
async fn a_rolling_restart_loses_nothing() {
    check_rolling_restarts(TestCluster::minimal(3).await).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the tests of `messaging` cover the adoption of a broker"]
async fn a_rolling_restart_keeps_the_brokers_running() {
    check_rolling_restarts(TestCluster::three().await).await;
}

async fn check_rolling_restarts(test: TestCluster) {
    let database = test.database(1);
    database.run("CREATE TABLE r (n int PRIMARY KEY)").await.unwrap();
    let mut acknowledged = Vec::new();
    let restart = ["cluster", "restart", "--rolling", "--postgres-only"];

    let rejection = test
        .conclave(1, &["cluster", "settings", "set", "fsync", "off"])
        .unwrap_err();
    assert!(rejection.contains("cannot be set"), "{rejection}");
    let rejection = test
        .conclave(1, &["cluster", "settings", "set", "work_mem", "16Mx"])
        .unwrap_err();
    assert!(rejection.contains("PostgreSQL rejected"), "{rejection}");

    // Raising the value restarts the standbys first, and no client notices. Lowering it restarts the primary first, in
    // place.
    for (round, (name, value)) in ROUNDS.into_iter().enumerate() {
        test.conclave(1, &["cluster", "settings", "set", name, value])
            .unwrap_or_else(|error| test.fail(&error));
        // The restart only knows that the primary must go first after each node's driver has seen the new setting.
        let is_pending = || async {
            let list = test.conclave(1, &["cluster", "settings", "list"]).ok()?;
            let pending = list["nodes"].as_array()?.iter().all(|node| {
                node["pending"]
                    .as_array()
                    .is_some_and(|pending| pending.iter().any(|item| item["wanted"].as_u64() == value.parse().ok()))
            });
            pending.then_some(())
        };
        conclave_chaos_tests::wait_for("the setting", Duration::from_secs(30), is_pending).await;
        let from = 100_000 * u32::try_from(round + 1).unwrap();
        let (output, results) = while_writing(&test, from, &[2], &restart).await;
        println!(
            "{name} = {value}: {output}; {} acknowledged, failed: {:?}",
            results.acknowledged.len(),
            results.failed
        );
        assert_eq!(results.failed, Vec::<String>::new(), "{output}");
        assert!(results.acknowledged.len() > 10, "{results:?}");
        acknowledged.extend(results.acknowledged);
        for number in 1..=3 {
            // The status report lags slightly behind the server.
            let is_reported = || async { (running_value(&test, number, name).await == value).then_some(()) };
            conclave_chaos_tests::wait_for("the value in the node's report", Duration::from_secs(30), is_reported)
                .await;
        }
    }

    // The managers themselves restart, while the client fails over to another node whenever one is down.
    let before = test.client(1).get_status("/v1/cluster/status").await.unwrap();
    let (output, results) = while_writing(&test, 900_000, &[2, 3, 1], &["cluster", "restart", "--rolling"]).await;
    println!(
        "{output}; {} acknowledged, failed: {:?}",
        results.acknowledged.len(),
        results.failed
    );
    assert_eq!(results.failed, Vec::<String>::new(), "{output}");
    assert!(results.acknowledged.len() > 10, "{results:?}");
    acknowledged.extend(results.acknowledged);
    let after = test.client(1).get_status("/v1/cluster/status").await.unwrap();
    for (old, new) in before["nodes"]
        .as_array()
        .unwrap()
        .iter()
        .zip(after["nodes"].as_array().unwrap())
    {
        assert_ne!(
            old["report"]["started_at"], new["report"]["started_at"],
            "{}",
            old["name"]
        );
        assert_eq!(
            old["report"]["pid"], new["report"]["pid"],
            "the manager must keep its PID, so that its supervisor sees one process"
        );
        let broker = |node: &Value| node["report"]["parts"]["broker"]["details"]["broker"]["pid"].clone();
        assert_eq!(broker(old).is_number(), test.has_complete_nodes(), "{old}");
        assert_eq!(broker(old), broker(new), "the broker must not restart");
    }
    for number in 1..=3 {
        // The settings that a manager reads at startup still contain earlier restart commands, which it must not
        // execute again.
        let log = std::fs::read_to_string(test.cluster.layout().node(number).log_file()).unwrap();
        let starts = log
            .lines()
            .filter(|line| line.contains("lifecycle: starting node"))
            .count();
        assert_eq!(starts, 2, "node{number} must restart exactly once:\n{log}");
    }
    let rows = database.run("SELECT n FROM r").await.unwrap();
    let lost: Vec<_> = acknowledged.iter().filter(|n| !rows.contains(&n.to_string())).collect();
    assert!(lost.is_empty(), "acknowledged and lost: {lost:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the tests of replacements cover four nodes"]
async fn four_nodes_can_be_restarted() {
    let test = TestCluster::minimal(4).await;
    let output = test.conclave(1, &["cluster", "restart", "--rolling", "--postgres-only"]);
    let output = output.unwrap_or_else(|error| test.fail(&error));
    assert_eq!(output["restarted"].as_array().unwrap().len(), 4, "{output}");
}
