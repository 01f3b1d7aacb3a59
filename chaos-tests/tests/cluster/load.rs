//! Large requests keep every core busy: nobody may take that for a dead node, and one that does die is noticed all the same.

use std::fs::File;
use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use conclave_chaos_tests::{TestCluster, call, install, wait_for, within};
use conclave_localcluster::RestClient;
use conclave_runtime::{TaskHandle, Tasks};
use serde_json::{Value, json};

/// For a request that is large, on a machine that is busy.
const LONG: Duration = Duration::from_secs(600);

/// How much each node is asked for.
#[derive(Clone, Copy)]
struct Load {
    templates: usize,
    rounds: usize,
    /// At once, in each round.
    executions: usize,
    /// Of an archive that is uploaded meanwhile.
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

/// A request whose answer is not read: this program would take seconds for a large one, while its other requests wait for their threads.
async fn ask(client: &RestClient, method: &str, path: &str, body: Bytes) -> Result<(), String> {
    let answer = client.call_raw(method, &format!("/api/v3.1/{path}"), body, LONG).await;
    let answer = answer.map_err(|error| error.to_string())?;
    match answer.status {
        200 | 201 => Ok(()),
        status => Err(format!("{path}: {status} {}", String::from_utf8_lossy(&answer.body))),
    }
}

async fn installed(client: &RestClient, blueprint: &str, number: usize) -> Result<(), String> {
    let execution = install(client, blueprint, &format!("{blueprint}-{number}")).await?;
    let path = format!("/api/v3.1/executions/{execution}");
    let ended = || async {
        let execution = call(client, "GET", &path, Value::Null).await.ok()?;
        (execution["status"] == "terminated").then_some(())
    };
    Ok(within(LONG, ended).await.ok_or("the install does not end")?)
}

/// A blueprint with a file of noise, which no packing and no chunk of another makes smaller.
async fn upload(client: &RestClient, id: &str, templates: usize, mebibytes: u64) -> Result<(), String> {
    let pack = move || {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("blueprint.yaml"), blueprint(templates)).unwrap();
        let mut noise = File::open("/dev/urandom").unwrap().take(mebibytes << 20);
        std::io::copy(&mut noise, &mut File::create(folder.path().join("noise")).unwrap()).unwrap();
        let mut tar = std::process::Command::new("tar");
        tar.args(["-c", "blueprint.yaml", "noise"])
            .current_dir(&folder)
            .output()
            .unwrap()
            .stdout
    };
    let archive = conclave_runtime::compute(pack).await.unwrap();
    ask(client, "PUT", &format!("blueprints/{id}"), archive.into()).await
}

/// Uploads, installs and lists, round by round.
async fn use_it(client: RestClient, node: u8, load: Load) -> Result<(), String> {
    for round in 0..load.rounds {
        upload(&client, &format!("big{node}-{round}"), load.templates, 0).await?;
        let small = format!("small{node}-{round}");
        upload(&client, &small, 20, 0).await?;
        let installs = (0..load.executions).map(|number| installed(&client, &small, number));
        futures::future::try_join_all(installs).await?;
        for list in [
            "nodes",
            "node-instances",
            "executions",
            "events",
            "deployments",
            "blueprints",
        ] {
            ask(&client, "GET", &format!("{list}?_size=1000"), Bytes::new()).await?;
        }
    }
    Ok(())
}

fn keep_busy(test: &TestCluster, tasks: &Tasks, load: Load) -> Vec<TaskHandle<Result<(), String>>> {
    let (nodes, client) = (1..=3, test.client(1));
    let archive = async move { upload(&client, "archive", 1, load.mebibytes).await };
    nodes
        .map(|node| tasks.spawn("user", use_it(test.client(node), node, load)))
        .chain([tasks.spawn("user", archive)])
        .collect()
}

/// Makes small changes through one node until `stop` is set: how long each took, the quickest first.
async fn change_a_little(client: RestClient, stop: Arc<AtomicBool>) -> Result<Vec<Duration>, String> {
    let (mut taken, mut beat) = (Vec::new(), tokio::time::interval(Duration::from_millis(200)));
    beat.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    while !stop.load(Ordering::Relaxed) {
        let begun = Instant::now();
        call(
            &client,
            "PUT",
            &format!("/api/v3.1/sites/site{}", taken.len()),
            json!({}),
        )
        .await?;
        taken.push(begun.elapsed());
        beat.tick().await;
    }
    taken.sort();
    Ok(taken)
}

/// Who leads, in which term, and since which epoch a database is the primary: as each node says.
async fn order(test: &TestCluster) -> Vec<String> {
    const FACTS: [&str; 3] = [
        "conclave_raft_term ",
        "conclave_raft_is_leader ",
        "conclave_database_epoch ",
    ];
    let mut facts = Vec::new();
    for node in 1..=3 {
        let consul = test.consul(node);
        let page = wait_for("a page of metrics", LONG, || consul.get("/metrics")).await.1;
        // How long a turn takes is the machine's doing too: it is shown, and decides nothing.
        let turns = page.lines().filter(|line| line.starts_with("conclave_threads_"));
        turns.for_each(|line| eprintln!("node{node}: {line}"));
        let told = page
            .lines()
            .filter(|line| FACTS.iter().any(|fact| line.starts_with(fact)));
        facts.extend(told.map(|line| format!("node{node}: {line}")));
    }
    facts
}

/// Whom some node has not held for alive at some time since then.
async fn suspected(test: &TestCluster, since: Instant) -> Vec<String> {
    let status = || async { test.client(1).get_status("/v1/cluster/status").await.ok() };
    let status = wait_for("the cluster's status", LONG, status).await;
    let mut suspected = Vec::new();
    for node in status["nodes"].as_array().unwrap() {
        let peers = node["report"]["parts"]["links"]["details"].as_object().unwrap();
        assert_eq!(peers.len(), 2, "{node}");
        let stood = |peer: &Value| Duration::from_millis(peer["for_ms"].as_u64().unwrap()) >= since.elapsed();
        let doubted = peers
            .iter()
            .filter(|(_, peer)| peer["verdict"] != "alive" || !stood(peer));
        suspected.extend(doubted.map(|(name, peer)| format!("{name} by {}: {peer}", node["name"])));
    }
    suspected
}

async fn nobody_takes_work_for_death(load: Load) {
    let test = TestCluster::three().await;
    let tasks = Tasks::new("test");
    let (before, since) = (order(&test).await, Instant::now());
    let stop = Arc::new(AtomicBool::new(false));
    let small = tasks.spawn("user", change_a_little(test.client(2), Arc::clone(&stop)));
    for user in keep_busy(&test, &tasks, load) {
        user.join().await.unwrap().unwrap_or_else(|error| test.fail(&error));
    }
    stop.store(true, Ordering::Relaxed);
    let taken = small.join().await.unwrap().unwrap_or_else(|error| test.fail(&error));
    eprintln!(
        "busy for {} s; a small change took {:.0?} in the middle, {:.0?} at most",
        since.elapsed().as_secs(),
        taken[taken.len() / 2],
        taken[taken.len() - 1]
    );
    let (after, suspected) = (order(&test).await, suspected(&test, since).await);
    if before != after || !suspected.is_empty() {
        test.fail(&format!(
            "before: {before:#?}\nafter: {after:#?}\nsuspected: {suspected:#?}"
        ));
    }

    // In the midst of the same work one is really killed.
    let leader = test.leader(1).await.unwrap();
    let survivor = leader % 3 + 1;
    let again = Load {
        rounds: load.rounds + 1,
        ..load
    };
    let done = Arc::new(AtomicBool::new(false));
    let (other, client) = ((survivor % 3) + 1, test.client(survivor));
    let busy = [survivor, other].into_iter().filter(|node| *node != leader);
    for node in busy {
        let (client, done) = (test.client(node), Arc::clone(&done));
        tasks.spawn("user", async move {
            // What fails because of the kill is no matter here.
            let _outcome = use_it(client, node + 3, again).await;
            done.store(true, Ordering::Relaxed);
        });
    }
    let first = format!("blueprints/big{}-0?_include=id", survivor + 3);
    let begun = || async { ask(&client, "GET", &first, Bytes::new()).await.ok() };
    wait_for("the first upload of the next round", LONG, begun).await;
    let killed = Instant::now();
    test.cluster.kill(leader);
    let next = || async { test.leader(survivor).await.filter(|next| *next != leader) };
    wait_for("another leader", LONG, next).await;
    let elected = killed.elapsed();
    let write = || async { call(&client, "POST", "/api/v3.1/tenants/after", Value::Null).await.ok() };
    wait_for("a write after the kill", LONG, write).await;
    eprintln!(
        "another leader {} ms after the kill, a write {} ms after it; still busy: {}",
        elected.as_millis(),
        killed.elapsed().as_millis(),
        !done.load(Ordering::Relaxed)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_busy_cluster_keeps_its_leader() {
    nobody_takes_work_for_death(Load {
        templates: 1000,
        rounds: 1,
        executions: 3,
        mebibytes: 4,
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: deploy/test --extended"]
async fn a_cluster_that_is_busy_for_minutes_keeps_its_leader() {
    nobody_takes_work_for_death(Load {
        templates: 10_000,
        rounds: 5,
        executions: 67,
        mebibytes: 1024,
    })
    .await;
}
