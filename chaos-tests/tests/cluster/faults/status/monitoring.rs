//! Monitoring interfaces: the event stream, health checks for load balancers, and Prometheus metrics.

use std::process::Stdio;
use std::time::Duration;

use conclave_chaos_tests::{TestCluster, package_dir, python_program, wait_for};
use conclave_runtime::Tasks;
use serde_json::Value;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Parses a metrics page with Prometheus' own parser, and returns its samples.
async fn samples(page: &str) -> Value {
    let mut child = Command::new(python_program("consul-clients", "python"))
        .arg(package_dir().join("clients/prometheus.py"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut input = child.stdin.take().unwrap();
    input.write_all(page.as_bytes()).await.unwrap();
    drop(input);
    let output = tokio::time::timeout(TIMEOUT, child.wait_with_output())
        .await
        .unwrap()
        .unwrap();
    assert!(output.status.success(), "Prometheus failed to parse\n{page}");
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Returns the status code that each of the nodes responds with for `path`.
async fn status_codes(test: &TestCluster, nodes: &[u8], path: &str) -> Vec<Option<u16>> {
    let mut status_codes = Vec::new();
    for number in nodes {
        status_codes.push(test.consul(*number).get(path).await.map(|(code, _)| code));
    }
    status_codes
}

#[tokio::test(flavor = "multi_thread")]
async fn monitoring_reports_node_failure_and_recovery() {
    let test = TestCluster::minimal(3).await;
    let all = [1, 2, 3];
    let leader = test.leader(1).await.unwrap();
    let only = |number: u8| all.map(|node| Some(if node == number { 200 } else { 503 })).to_vec();
    for path in ["/health/live", "/health/ready"] {
        assert_eq!(status_codes(&test, &all, path).await, [Some(200); 3], "{path}");
    }
    assert_eq!(status_codes(&test, &all, "/health/leader").await, only(leader));
    for number in all {
        let consul = test.consul(number);
        for path in ["/metrics", "/v1/agent/metrics?format=prometheus"] {
            let (code, page) = consul.get(path).await.unwrap();
            assert_eq!(code, 200);
            let metrics = samples(&page).await;
            let is_leader = f64::from(u8::from(number == leader));
            let name = if path == "/metrics" {
                "conclave_raft_is_leader"
            } else {
                "consul_raft_state_leader"
            };
            assert_eq!(metrics[name], is_leader, "{path} of node{number}");
            assert!(
                metrics["process_resident_memory_bytes"].as_f64() > Some(1e6),
                "{metrics}"
            );
        }
    }

    // A follower's event stream reports the leader's failure and the new leader.
    let witness = leader % 3 + 1;
    let other = (leader + 1) % 3 + 1;
    let leader_name = format!("node{leader}");
    let consul = test.consul(witness);
    let tasks = Tasks::new("test");
    let status = test.client(witness).get_status("/v1/cluster/status").await.unwrap();
    let listening = tasks.spawn("listener", {
        let consul = consul.clone();
        let dead = format!("{leader_name} was declared dead");
        // The leader's node usually also has the database primary.
        let has_primary = status["database"]["primary"] == u64::from(leader);
        let expected_event = if has_primary {
            "is primary on timeline 2"
        } else {
            "event: leader"
        };
        async move {
            consul
                .listen("/v1/cluster/events", &[&dead, expected_event], TIMEOUT)
                .await
        }
    });
    test.cluster.kill(leader);
    let events = listening
        .join()
        .await
        .unwrap()
        .unwrap_or_else(|error| test.fail(&error));
    let terms = events.matches("event: leader").count();
    assert!(
        terms >= 2,
        "both the first and the next leader must be reported:\n{events}"
    );
    let next = wait_for("the next leader", TIMEOUT, || test.leader(witness)).await;
    assert_ne!(next, leader);
    let (code, _) = test.consul(next).get("/health/leader").await.unwrap();
    assert_eq!(code, 200);
    let (_, page) = consul.get("/metrics").await.unwrap();
    let metrics = samples(&page).await;
    assert_eq!(metrics[format!("conclave_node_alive{{node={leader_name}}}")], 0.0);

    // A client that reconnects receives the events that it missed, and none that it has already seen.
    let last = events
        .lines()
        .filter_map(|line| line.strip_prefix("id: "))
        .next_back()
        .unwrap();
    let last_id_line = format!("\nid: {last}\n");
    let alive_event = format!("{leader_name} was declared alive");
    test.cluster.start(leader).await.unwrap();
    let later = consul
        .listen_after("/v1/cluster/events", last, &[&alive_event], TIMEOUT)
        .await;
    let later = later.unwrap_or_else(|error| test.fail(&error));
    assert!(
        !later.contains(&last_id_line) && !later.contains("was declared dead"),
        "{later}"
    );
    if let Err(error) = test.cluster.wait_healthy(witness, TIMEOUT).await {
        test.fail(&error);
    }

    // A node without a quorum is live but not ready, and reports why.
    test.cluster.kill(leader);
    test.cluster.kill(other);
    wait_for("the last node to report that it has no quorum", TIMEOUT, || async {
        let (code, body) = consul.get("/health/ready").await?;
        let readiness: Value = serde_json::from_str(&body).ok()?;
        let causes = readiness["causes"].to_string();
        (code == 503 && readiness["minority"] == true && causes.contains("no quorum")).then_some(())
    })
    .await;
    test.assert_status_matches_writes(&[], &[witness]).await;
    assert_eq!(status_codes(&test, &[witness], "/health/live").await, [Some(200)]);
    assert_eq!(status_codes(&test, &[witness], "/health/leader").await, [Some(503)]);
    let (_, page) = consul.get("/metrics").await.unwrap();
    assert_eq!(samples(&page).await["conclave_raft_has_quorum"], 0.0);
}
