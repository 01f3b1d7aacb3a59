//! No client of port 8500 disturbs the control plane.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};

use conclave_chaos_tests::{ConsulClient, TestCluster, program, wait_for};
use conclave_runtime::{ShutdownTrigger, Tasks};
use futures::future::join_all;
use serde_json::{Value, json};

use super::TIMEOUT;

const KEYS: usize = 20_000;
const KEYS_PER_TRANSACTION: usize = 64;
const CLIENTS_OF_EACH_KIND: usize = 4;

async fn store_keys(client: &ConsulClient) {
    let value = "dmFsdWUg".repeat(40);
    let set = |number| json!({"KV": {"Verb": "set", "Key": format!("large/{number}"), "Value": value}});
    for first in (0..KEYS).step_by(KEYS_PER_TRANSACTION) {
        let operations: Value = (first..first + KEYS_PER_TRANSACTION).map(set).collect();
        client.put_path("/v1/txn", operations.to_string()).await.unwrap();
    }
}

/// Lists, watches and writes large data, and counts the successes of each kind. It never returns.
async fn run_client(client: ConsulClient, kind: usize, successes: &AtomicU32) {
    for number in 0_u64.. {
        let succeeded = match kind {
            0 => matches!(client.get("/v1/kv/large/?recurse").await, Some((200, _))),
            1 => {
                let index = client
                    .entry("large/changing")
                    .await
                    .and_then(|entry| entry["ModifyIndex"].as_u64());
                let path = format!("/v1/kv/large/?recurse&index={}&wait=5s", index.unwrap_or(1));
                matches!(client.get(&path).await, Some((200, _)))
            }
            _ => client
                .put("large/changing", format!("{number:100}").repeat(4000))
                .await
                .is_some(),
        };
        if succeeded {
            successes.fetch_add(1, Ordering::Relaxed);
        } else {
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
    }
}

async fn term(client: &ConsulClient) -> u64 {
    let agent = client.json("/v1/agent/self").await.unwrap();
    agent["Stats"]["raft"]["term"].as_str().unwrap().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failover_completes_while_consul_clients_list_watch_and_write_large_data() {
    let test = TestCluster::minimal(3).await;
    let primary = test.wait_for_recovery(1).await;
    let survivor = primary % 3 + 1;
    let observer = test.consul(survivor);
    store_keys(&observer).await;
    let first_term = term(&observer).await;
    let successes: [AtomicU32; 3] = Default::default();
    let mut clients = Vec::new();
    for node in 1..=3 {
        let client = test.consul(node);
        for (kind, count) in successes.iter().enumerate() {
            clients.extend((0..CLIENTS_OF_EACH_KIND).map(|_| run_client(client.clone(), kind, count)));
        }
    }
    let wait_for_progress = async || {
        successes.iter().for_each(|count| count.store(0, Ordering::Relaxed));
        let has_progress = || async {
            successes
                .iter()
                .all(|count| count.load(Ordering::Relaxed) >= 24)
                .then_some(())
        };
        wait_for("the progress of all clients", TIMEOUT, has_progress).await;
    };
    let scenario = async {
        wait_for_progress().await;
        assert_eq!(term(&observer).await, first_term, "the clients have caused an election");
        test.cluster.kill(primary);
        test.assert_status_matches_loss_of(primary).await;
        let next_term = term(&observer).await;
        wait_for_progress().await;
        assert_eq!(
            term(&observer).await,
            next_term,
            "the clients have caused another election"
        );
        let status = test.status(survivor).await.unwrap();
        assert_eq!(status["database"]["timeline"], 2, "{}", status["database"]);
    };
    tokio::select! {
        _ = join_all(clients) => unreachable!("the clients never end"),
        () = scenario => {}
    }
}

fn wakeups(task_sets: &[Tasks]) -> BTreeMap<&'static str, u64> {
    let progress = task_sets.iter().flat_map(Tasks::progress);
    progress.map(|task| (task.name, task.wakeups)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_thousand_consul_writes_wake_no_job() {
    let test = TestCluster::minimal(1).await;
    let client = test.consul(1);
    test.stop(1).await;
    let config = conclave_config::load(&test.cluster.layout().node(1).config_file()).unwrap();
    let stop = ShutdownTrigger::new();
    let signal = stop.signal();
    let (sender, mut started) = tokio::sync::mpsc::channel(1);
    let run = move || {
        let mut on_start = |sets| sender.try_send(sets).unwrap();
        conclave_node::run_embedded(config, &program(), &signal, &mut on_start).unwrap();
    };
    let thread = std::thread::Builder::new().stack_size(8 << 20).spawn(run).unwrap();
    let task_sets: Vec<Tasks> = started.recv().await.unwrap();
    test.assert_status_matches_writes(&[1], &[]).await;

    // The cluster's own changes wake jobs too, so the writes are repeated until each job has slept through them once.
    let mut woken = wakeups(&task_sets);
    for attempt in 0..20 {
        let before = wakeups(&task_sets);
        for number in 0..1000 {
            client.put("counter", format!("{attempt}.{number}")).await.unwrap();
        }
        let after = wakeups(&task_sets);
        woken.retain(|job, count| {
            *count = after
                .get(job)
                .unwrap_or(&0)
                .saturating_sub(*before.get(job).unwrap_or(&0));
            // The coordinator also wakes for each response to its own regular polls.
            let own_wakeups = if *job == "database coordinator" { 100 } else { 0 };
            *count > own_wakeups
        });
        if woken.is_empty() {
            break;
        }
    }
    let driver_wakeups = wakeups(&task_sets)["database driver"];
    stop.fire();
    thread.join().unwrap();
    assert_eq!(woken, BTreeMap::new());
    assert!(
        driver_wakeups > 0,
        "the start must have woken the driver, or the counter does not work"
    );
}
