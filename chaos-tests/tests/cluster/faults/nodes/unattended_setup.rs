//! Machines that run the cloud-init file of docs/operations/automation.md, and the Prometheus that follows them.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use conclave_chaos_tests::hosts::Hosts;
use conclave_chaos_tests::{package_dir, poll_until, wait_for};
use conclave_net::sha256_hex;
use serde_json::{Value, json};

use super::booted_machine::Machine;

const TIMEOUT: Duration = Duration::from_secs(90);
const PASSWORD: &str = "chosen in advance";
const PROMETHEUS: &str = "127.0.0.1:9090";

/// Returns a script that does what cloud-init does with the manual's file. `options` extend its last command.
fn cloud_init_with(token: &str, options: &str) -> String {
    let page = std::fs::read_to_string(package_dir().join("../docs/operations/automation.md")).unwrap();
    let (_, rest) = page.split_once("```yaml\n").unwrap();
    let (text, _) = rest.split_once("```").unwrap();
    let document = conclave_yaml::to_json(&text.replace("TOKEN", token).replace("PASSWORD", PASSWORD)).unwrap();
    let mut lines = Vec::new();
    for file in document["write_files"].as_array().unwrap() {
        lines.push(format!("printf %s {} > {}", file["content"], file["path"]));
        lines.push(format!("chmod {} {}", file["permissions"], file["path"]));
    }
    for command in document["runcmd"].as_array().unwrap() {
        lines.push(command.as_str().unwrap().to_owned());
    }
    format!("{} --json {options}", lines.join("\n"))
}

fn cloud_init(options: &str) -> String {
    cloud_init_with(&sha256_hex(b"cloud-init"), options)
}

fn curl(arguments: &[&str]) -> Value {
    let mut command = Command::new("curl");
    command.args(["--silent", "--noproxy", "*", "--max-time", "20"]);
    serde_json::from_slice(&command.args(arguments).output().unwrap().stdout).unwrap_or_default()
}

/// Starts Prometheus with the shipped files. Only the intervals differ.
fn start_prometheus(dir: &Path) -> tokio::process::Child {
    let shipped = package_dir().join("../deploy/prometheus");
    let config = std::fs::read_to_string(shipped.join("prometheus.yml")).unwrap();
    std::fs::write(dir.join("prometheus.yml"), config.replace("15s", "2s")).unwrap();
    std::fs::copy(shipped.join("alerts.yml"), dir.join("alerts.yml")).unwrap();
    let mut command = tokio::process::Command::new("prometheus");
    // Debian's build would otherwise use the system's configuration and storage.
    command.args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"]);
    command.args(["--log.level=error", "--web.listen-address", PROMETHEUS]);
    command.current_dir(dir).stdin(Stdio::null());
    command.kill_on_drop(true).spawn().unwrap()
}

/// Waits until Prometheus has exactly these hosts as its targets, and scrapes all of them.
async fn wait_for_targets(hosts: [u8; 3]) {
    let expected = BTreeSet::from(hosts.map(|number| format!("192.0.2.1{number}:8500 up")));
    let targets = || {
        let response = curl(&[&format!("http://{PROMETHEUS}/api/v1/targets")]);
        let mut targets = BTreeSet::new();
        for target in response["data"]["activeTargets"].as_array().into_iter().flatten() {
            let instance = target["labels"]["instance"].as_str().unwrap();
            targets.insert(format!("{instance} {}", target["health"].as_str().unwrap()));
        }
        targets
    };
    let found = poll_until(TIMEOUT, || async { (targets() == expected).then_some(()) }).await;
    assert!(found.is_some(), "expected {expected:?}, but found {:?}", targets());
}

async fn assert_refused(machine: &Machine, script: &str, reason: &str) {
    let error = machine.run(script).await.unwrap_err();
    assert!(error.contains(reason), "{error}");
    assert!(!machine.identity_file("node.json").exists());
}

/// Boots the three machines, the last one late, and returns them with the cluster's ID.
async fn create_cluster(hosts: &Hosts) -> ([Machine; 3], Value) {
    let machines = [
        Machine::boot(hosts, 1, "node1").await,
        Machine::boot(hosts, 2, "node2").await,
        Machine::boot(hosts, 3, "node3").await,
    ];
    assert_refused(&machines[0], &cloud_init_with("secret", ""), "too weak").await;
    let mut scripts = vec![machines[0].start(&cloud_init("")), machines[1].start(&cloud_init(""))];
    for script in &scripts {
        script.wait_for_message("waiting to join").await;
    }
    assert!(!machines[0].identity_file("node.json").exists());
    scripts.push(machines[2].start(&cloud_init("")));
    let mut results = Vec::new();
    for script in scripts {
        results.push(script.finish().await.unwrap());
    }
    let cluster_id = results[0]["cluster_id"].clone();
    for (machine, result) in machines.iter().zip(results) {
        assert!(
            result["changed"] == true && result["cluster_id"] == cluster_id,
            "{result}"
        );
        assert!(!result.to_string().contains(PASSWORD), "{result}");
        assert_eq!(machine.run(&cloud_init("")).await.unwrap()["changed"], false);
    }
    (machines, cluster_id)
}

/// A second machine with the name of a running node, or with another token, or with the options of a first machine.
async fn check_refusals(hosts: &Hosts) {
    let clone = Machine::boot(hosts, 4, "node2").await;
    let impatient = "--join-timeout 0 --replace-after 0";
    assert_refused(&clone, &cloud_init(impatient), "node2 is running").await;
    let spare = cloud_init(&format!("{impatient} --name spare"));
    assert_refused(&clone, &spare, "none of them is down").await;
    let other_token = cloud_init_with(&sha256_hex(b"another cluster"), "");
    assert_refused(&clone, &other_token, "no listed machine accepts the join token").await;
    let first_machine = "conclave setup --virtual-ip 192.0.2.10";
    assert_refused(&clone, first_machine, "the cluster probably exists already").await;
}

async fn reinstall_first_machine(hosts: &Hosts, old: Machine, cluster_id: &Value) -> Machine {
    drop(old);
    hosts.ip(1, "address flush dev eth1 to 192.0.2.10/32");
    let others = ["192.0.2.12", "192.0.2.13"];
    for address in others {
        hosts.ip(1, &format!("route add unreachable {address}"));
    }
    let machine = Machine::boot(hosts, 1, "node1").await;
    assert_refused(&machine, &cloud_init("--join-timeout 1"), "failed to join within 1 s").await;
    let script = machine.start(&cloud_init(""));
    script.wait_for_message("waiting to join").await;
    for address in others {
        hosts.ip(1, &format!("route delete unreachable {address}"));
    }
    let result = script.finish().await.unwrap();
    assert_eq!(result["cluster_id"], *cluster_id);
    assert_eq!(result["changes"][0], "removed node1, which was down");
    machine
}

async fn run_machines(hosts: &Hosts) {
    let ([first, second, third], cluster_id) = create_cluster(hosts).await;
    let monitoring = tempfile::tempdir().unwrap();
    let ca_file = monitoring.path().join("ca.pem");
    std::fs::copy(first.identity_file("ca.pem"), &ca_file).unwrap();
    let _prometheus = start_prometheus(monitoring.path());
    let login = format!("admin:{PASSWORD}");
    let url = "https://192.0.2.10/api/v3.1/user";
    let user = curl(&["--cacert", ca_file.to_str().unwrap(), "--user", &login, url]);
    assert_eq!(user["username"], "admin", "{user}");
    check_refusals(hosts).await;
    wait_for_targets([1, 2, 3]).await;

    let first = reinstall_first_machine(hosts, first, &cluster_id).await;

    // An autoscaling group gives the next machine another name and address.
    drop(third);
    hosts.ip(3, "address flush dev eth1 to 192.0.2.10/32");
    let fourth = Machine::boot(hosts, 4, "node4").await;
    let result = fourth.run(&cloud_init("--replace-after 1")).await.unwrap();
    assert_eq!(result["changes"][0], "removed node3, which was down");
    wait_for_targets([1, 2, 4]).await;

    let tokens = second.run("conclave cluster join-token list --json").await.unwrap();
    let id = &tokens["tokens"][0]["id"];
    assert_eq!(
        tokens["tokens"],
        json!([{"id": id, "expires_at": null, "reusable": true}])
    );
    let revoke = format!("conclave cluster join-token revoke {id} --json");
    second.run(&revoke).await.unwrap();
    assert_eq!(first.run(&cloud_init("")).await.unwrap()["changed"], false);
    let late = Machine::boot(hosts, 3, "node5").await;
    assert_refused(&late, &cloud_init(""), "the token was revoked").await;
}

#[test]
fn machines_create_a_cluster_and_replace_their_predecessors_while_prometheus_follows() {
    let Some(hosts) = Hosts::new(4) else { return };
    hosts.add_shared_segment();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    runtime.unwrap().block_on(run_machines(&hosts));
}

/// Adds or deletes the routes that drop the packets from the third machine to other hosts.
fn cut_third_machine(hosts: &Hosts, action: &str, others: &[u8]) {
    for other in others {
        hosts.ip(3, &format!("route {action} blackhole 192.0.2.1{other}"));
    }
}

async fn wait_for_nodes(member: &Machine, description: &str, condition: impl Fn(&[Value]) -> bool) {
    let is_met = || async {
        let status = member.run("conclave cluster status --json || true").await.ok()?;
        condition(status["nodes"].as_array()?).then_some(())
    };
    wait_for(description, TIMEOUT, is_met).await;
}

async fn replace_a_node_that_is_cut_off(hosts: &Hosts) {
    let ([first, _second, third], _) = create_cluster(hosts).await;
    first.run("conclave cluster set-active node1 --json").await.unwrap();
    let spares = [
        Machine::boot(hosts, 4, "node4").await,
        Machine::boot(hosts, 5, "node5").await,
    ];
    // The list lacks the third machine, as it does after an earlier replacement.
    let join = |options: &str| {
        let token = sha256_hex(b"cloud-init");
        format!("conclave setup --join 192.0.2.11 --token {token} --nodes 3 --json --replace-after 0 {options}")
    };
    let impatient = join("--join-timeout 0 --replace node3");

    // At first only the joining machine reaches the node, and then only a member that does not admit the machine.
    cut_third_machine(hosts, "add", &[1, 2]);
    let is_third_down = |nodes: &[Value]| {
        nodes
            .iter()
            .any(|node| node["name"] == "node3" && node["alive"] == false)
    };
    wait_for_nodes(&first, "the loss of node3", is_third_down).await;
    assert_refused(&spares[0], &impatient, "node3 is running").await;
    cut_third_machine(hosts, "add", &[4, 5]);
    cut_third_machine(hosts, "delete", &[2]);
    assert_refused(&spares[0], &impatient, "node3 is running").await;

    // Nothing reaches the node now, and two machines compete for its place.
    cut_third_machine(hosts, "add", &[2]);
    wait_for_nodes(&first, "the loss of node3", is_third_down).await;
    let script = join("--join-timeout 30");
    let (fourth, fifth) = tokio::join!(spares[0].run(&script), spares[1].run(&script));
    let ((Ok(joined), Err(refusal)) | (Err(refusal), Ok(joined))) = (&fourth, &fifth) else {
        panic!("exactly one machine must join: {fourth:?}, {fifth:?}");
    };
    assert_eq!(joined["changes"][0], "removed node3, which was down");
    assert!(refusal.contains("already has 3 nodes"), "{refusal}");

    // The replaced node returns.
    cut_third_machine(hosts, "delete", &[1, 2, 4, 5]);
    let login = format!("admin:{PASSWORD}");
    let ca_file = third.identity_file("ca.pem");
    let create_tenant = |address: &str| {
        let url = format!("https://{address}/api/v3.1/tenants/late");
        curl(&[
            "--cacert",
            ca_file.to_str().unwrap(),
            "--user",
            &login,
            "--request",
            "POST",
            &url,
        ])
    };
    assert_eq!(create_tenant("192.0.2.13")["error_code"], "service_unavailable");
    assert_eq!(hosts.ip(3, "address show to 192.0.2.10"), "");
    assert_eq!(create_tenant("192.0.2.10")["name"], "late");
    let is_complete = |nodes: &[Value]| {
        nodes.len() == 3
            && nodes
                .iter()
                .all(|node| node["alive"] == true && node["name"] != "node3")
    };
    wait_for_nodes(&first, "three running nodes", is_complete).await;
}

#[test]
#[ignore = "extended suite `full`; the tests of `predecessor` in `cluster-state` cover the decision"]
fn one_machine_replaces_a_node_that_nothing_reaches_and_that_node_stays_harmless() {
    let Some(hosts) = Hosts::new(5) else { return };
    hosts.add_shared_segment();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    runtime.unwrap().block_on(replace_a_node_that_is_cut_off(&hosts));
}
