//! Large requests keep every core busy. A busy node must not be suspected of failure, and a real failure must still be
//! detected.

use std::fs::File;
use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use conclave_chaos_tests::{TestCluster, call, install, poll_until, wait_for};
use conclave_localcluster::RestClient;
use conclave_runtime::{TaskHandle, Tasks};
use serde_json::{Value, json};

/// Timeout for a large request on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(600);

/// The workload for each node.
#[derive(Clone, Copy)]
struct Load {
    templates: usize,
    rounds: usize,
    /// Number of concurrent executions in each round.
    executions: usize,
    /// Size of an archive that is uploaded concurrently.
    mebibytes: u64,
}

fn blueprint(templates: usize) -> String {
    let mut text = String::from(
        "tosca_definitions_version: cloudify_dsl_1_3\nimports: [cloudify/types/types.yaml]\nnode_templates:\n",
    );
    for number in 0..templates {
        text += &format!("  node{number}:\n    type: cloudify.nodes.Root\n    properties: {{}}\n");
    }
    text
}

/// Sends a request without parsing the response. Parsing a large one would block this program's threads for seconds and
/// delay its other requests.
async fn send_request(client: &RestClient, method: &str, path: &str, body: Bytes) -> Result<(), String> {
    let response = client
        .call_raw(method, &format!("/api/v3.1/{path}"), body, TIMEOUT)
        .await;
    let response = response.map_err(|error| error.to_string())?;
    match response.status {
        200 | 201 => Ok(()),
        status => Err(format!("{path}: {status} {}", String::from_utf8_lossy(&response.body))),
    }
}

async fn install_and_wait(client: &RestClient, blueprint: &str, number: usize) -> Result<(), String> {
    let execution = install(client, blueprint, &format!("{blueprint}-{number}")).await?;
    let path = format!("/api/v3.1/executions/{execution}");
    let ended = || async {
        let execution = call(client, "GET", &path, Value::Null).await.ok()?;
        (execution["status"] == "terminated").then_some(())
    };
    Ok(poll_until(TIMEOUT, ended).await.ok_or("the install did not end")?)
}

/// Uploads a blueprint with a file of random bytes, which neither compression nor deduplication can shrink.
async fn upload(client: &RestClient, id: &str, templates: usize, mebibytes: u64) -> Result<(), String> {
    let pack = move || {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("blueprint.yaml"), blueprint(templates)).unwrap();
        let mut noise = File::open("/dev/urandom").unwrap().take(mebibytes << 20);
        std::io::copy(&mut noise, &mut File::create(dir.path().join("noise")).unwrap()).unwrap();
        let mut tar = std::process::Command::new("tar");
        tar.args(["-c", "blueprint.yaml", "noise"])
            .current_dir(&dir)
            .output()
            .unwrap()
            .stdout
    };
    let archive = conclave_runtime::compute(pack).await.unwrap();
    send_request(client, "PUT", &format!("blueprints/{id}?_include=id"), archive.into()).await
}

/// Runs rounds of uploads, installs and list requests.
async fn run_workload(client: RestClient, node: u8, load: Load) -> Result<(), String> {
    for round in 0..load.rounds {
        upload(&client, &format!("big{node}-{round}"), load.templates, 0).await?;
        let small = format!("small{node}-{round}");
        upload(&client, &small, 20, 0).await?;
        let installs = (0..load.executions).map(|number| install_and_wait(&client, &small, number));
        futures::future::try_join_all(installs).await?;
        for list in [
            "nodes",
            "node-instances",
            "executions",
            "events",
            "deployments",
            "blueprints",
        ] {
            send_request(&client, "GET", &format!("{list}?_size=1000"), Bytes::new()).await?;
        }
    }
    Ok(())
}

fn spawn_workloads(test: &TestCluster, tasks: &Tasks, load: Load) -> Vec<TaskHandle<Result<(), String>>> {
    let nodes = 1..=3;
    let client = test.client(1);
    let archive = async move { upload(&client, "archive", 1, load.mebibytes).await };
    nodes
        .map(|node| tasks.spawn("user", run_workload(test.client(node), node, load)))
        .chain([tasks.spawn("user", archive)])
        .collect()
}

/// Makes small writes through one node until `stop` is set. Returns their latencies in ascending order.
async fn measure_small_writes(client: RestClient, stop: Arc<AtomicBool>) -> Result<Vec<Duration>, String> {
    let mut latencies = Vec::new();
    let mut ticker = tokio::time::interval(Duration::from_millis(200));
    ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    while !stop.load(Ordering::Relaxed) {
        let started_at = Instant::now();
        call(
            &client,
            "PUT",
            &format!("/api/v3.1/sites/site{}", latencies.len()),
            json!({}),
        )
        .await?;
        latencies.push(started_at.elapsed());
        ticker.tick().await;
    }
    latencies.sort();
    Ok(latencies)
}

/// Returns each node's view of the Raft term, its leadership and the database epoch.
async fn leadership_metrics(test: &TestCluster) -> Vec<String> {
    const METRICS: [&str; 3] = [
        "conclave_raft_term ",
        "conclave_raft_is_leader ",
        "conclave_database_epoch ",
    ];
    let mut samples = Vec::new();
    for node in 1..=3 {
        let consul = test.consul(node);
        let page = wait_for("a page of metrics", TIMEOUT, || consul.get("/metrics"))
            .await
            .1;
        // Poll durations also depend on the machine, so they are printed but not asserted.
        let thread_metrics = page.lines().filter(|line| line.starts_with("conclave_threads_"));
        thread_metrics.for_each(|line| eprintln!("node{node}: {line}"));
        let matching = page
            .lines()
            .filter(|line| METRICS.iter().any(|metric| line.starts_with(metric)));
        samples.extend(matching.map(|line| format!("node{node}: {line}")));
    }
    samples
}

/// Lists the peers that any node has not considered alive for the entire time after `since`.
async fn suspected(test: &TestCluster, since: Instant) -> Vec<String> {
    let status = || async { test.client(1).get_status("/v1/cluster/status").await.ok() };
    let status = wait_for("the cluster's status", TIMEOUT, status).await;
    let mut suspected = Vec::new();
    for node in status["nodes"].as_array().unwrap() {
        let peers = node["report"]["parts"]["links"]["details"].as_object().unwrap();
        assert_eq!(peers.len(), 2, "{node}");
        let is_unchanged = |peer: &Value| Duration::from_millis(peer["for_ms"].as_u64().unwrap()) >= since.elapsed();
        let not_always_alive = peers
            .iter()
            .filter(|(_, peer)| peer["verdict"] != "alive" || !is_unchanged(peer));
        suspected.extend(not_always_alive.map(|(name, peer)| format!("{name} by {}: {peer}", node["name"])));
    }
    suspected
}

async fn check_failure_detection_under_load(test: TestCluster, load: Load) {
    let tasks = Tasks::new("test");
    let before = leadership_metrics(&test).await;
    let since = Instant::now();
    let stop = Arc::new(AtomicBool::new(false));
    let small = tasks.spawn("user", measure_small_writes(test.client(2), Arc::clone(&stop)));
    for user in spawn_workloads(&test, &tasks, load) {
        user.join().await.unwrap().unwrap_or_else(|error| test.fail(&error));
    }
    stop.store(true, Ordering::Relaxed);
    let latencies = small.join().await.unwrap().unwrap_or_else(|error| test.fail(&error));
    eprintln!(
        "busy for {} s; small write latency: median {:.0?}, maximum {:.0?}",
        since.elapsed().as_secs(),
        latencies[latencies.len() / 2],
        latencies[latencies.len() - 1]
    );
    let after = leadership_metrics(&test).await;
    let suspected = suspected(&test, since).await;
    if before != after || !suspected.is_empty() {
        test.fail(&format!(
            "before: {before:#?}\nafter: {after:#?}\nsuspected: {suspected:#?}"
        ));
    }

    // The leader is now killed under the same load.
    let leader = test.leader(1).await.unwrap();
    let survivor = leader % 3 + 1;
    let next_load = Load {
        rounds: load.rounds + 1,
        ..load
    };
    let done = Arc::new(AtomicBool::new(false));
    let other = (survivor % 3) + 1;
    let client = test.client(survivor);
    let busy = [survivor, other].into_iter().filter(|node| *node != leader);
    for node in busy {
        let client = test.client(node);
        let done = Arc::clone(&done);
        tasks.spawn("user", async move {
            // Failures that the kill causes do not matter here.
            let _outcome = run_workload(client, node + 3, next_load).await;
            done.store(true, Ordering::Relaxed);
        });
    }
    let first = format!("blueprints/big{}-0?_include=id", survivor + 3);
    let has_started = || async { send_request(&client, "GET", &first, Bytes::new()).await.ok() };
    wait_for("the first upload of the next round", TIMEOUT, has_started).await;
    let killed = Instant::now();
    test.cluster.kill(leader);
    let next = || async { test.leader(survivor).await.filter(|next| *next != leader) };
    wait_for("another leader", TIMEOUT, next).await;
    let elected = killed.elapsed();
    let write = || async { call(&client, "POST", "/api/v3.1/tenants/after", Value::Null).await.ok() };
    wait_for("a write after the kill", TIMEOUT, write).await;
    eprintln!(
        "another leader {} ms after the kill, a write {} ms after it; still busy: {}",
        elected.as_millis(),
        killed.elapsed().as_millis(),
        !done.load(Ordering::Relaxed)
    );
    test.assert_status_matches_loss_of(leader).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_busy_cluster_keeps_its_leader() {
    check_failure_detection_under_load(
        TestCluster::minimal(3).await,
        Load {
            templates: 1000,
            rounds: 1,
            executions: 3,
            mebibytes: 4,
        },
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: deploy/test --extended"]
async fn cluster_under_sustained_load_keeps_its_leader() {
    check_failure_detection_under_load(
        TestCluster::three().await,
        Load {
            templates: 10_000,
            rounds: 5,
            executions: 67,
            mebibytes: 1024,
        },
    )
    .await;
}
