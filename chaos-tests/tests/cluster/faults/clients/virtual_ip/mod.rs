//! The virtual IP, as a client in another network namespace sees it.

mod capabilities;
mod handover;
mod reachability;
mod rehearsal;
mod testbed;

use std::process::Stdio;
use std::time::Duration;

use conclave_chaos_tests::suspended_processes::FrozenProcesses;
use conclave_chaos_tests::{Cfy, call};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

use testbed::{NAME, STRANGER, Testbed, with_testbed};

const BLUEPRINT: &str = "
tosca_definitions_version: cloudify_dsl_1_5
imports: [cloudify/types/types.yaml]
node_templates:
  app: {type: cloudify.nodes.Root, interfaces: {cloudify.interfaces.lifecycle: {start: start.py}}}
";
/// The operation runs until the test creates the secret `finish`.
const SCRIPT: &str = "
from cloudify import ctx, manager
if any(secret.key == 'finish' for secret in manager.get_rest_client().secrets.list()):
    ctx.logger.info('after the moves')
else:
    ctx.operation.retry('before the moves', retry_after=3)
";

/// Checks that addresses in use are refused, sets the virtual IP, and checks its ports and the certificates.
async fn configure(bed: &Testbed<'_>) -> u8 {
    for (used, reason) in [(STRANGER, "MAC address"), (2, "MAC address"), (1, "own addresses")] {
        let error = bed.set_address(&bed.host_address(used)).unwrap_err();
        assert!(error.contains(reason), "{error}");
    }
    assert!(bed.test.status(1).await.unwrap()["virtual_ip"].is_null());
    bed.set_address(&bed.address).unwrap();
    let holder = bed.wait_for_holder(1, |_| true).await;
    bed.wait_for_write().await;
    for (port, path) in [(443, "ca.pem"), (53333, "api/v3.1/version"), (8500, "health/ready")] {
        let output = bed.curl(port, path).output().await.unwrap();
        assert!(output.status.success(), "{NAME}:{port}/{path}: {output:?}");
    }
    let url = format!("http://{}/", conclave_net::url_host(&bed.address));
    let request = http::Request::get(&url).body(Default::default()).unwrap();
    let client = conclave_net::HttpsClient::without_proxy().unwrap();
    let redirect = client.send(request, Duration::from_secs(60)).await.unwrap();
    assert_eq!(redirect.headers["location"], url.replace("http", "https"));

    // The egress filter of the other nodes also knows the address.
    let upload = format!("/api/v3.1/blueprints/own?blueprint_archive_url={url}own.zip");
    let response = call(&bed.test.client(holder % 3 + 1), "PUT", &upload, Value::Null).await;
    assert!(format!("{response:?}").contains("is a cluster or"), "{response:?}");
    holder
}

/// Makes `next` active during an upload and an event stream. The address must wait for the upload, and end the stream.
async fn switch_over_during_upload(bed: &Testbed<'_>, holder: u8, next: u8) {
    let mut stream = bed.curl(8500, "v1/cluster/history/stream").spawn().unwrap();
    let mut command = bed.curl(443, "api/v3.1/secrets/slow");
    command.args(["--http1.1", "--verbose", "--upload-file", "-"]);
    let mut upload = command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut trace = BufReader::new(upload.stderr.take().unwrap()).lines();
    while !trace.next_line().await.unwrap().unwrap().starts_with("> PUT") {}

    bed.conclave(holder, &format!("cluster set-active node{next}"));
    assert!(stream.wait().await.unwrap().success());
    bed.wait_for_write().await;
    assert_eq!(bed.hosts_with_address(), [holder]);
    let body = json!({"value": "complete"}).to_string();
    upload.stdin.take().unwrap().write_all(body.as_bytes()).await.unwrap();
    assert!(upload.wait().await.unwrap().success());
    bed.wait_for_holder(next, |node| node == next).await;
}

async fn move_and_fail_over(bed: &Testbed<'_>) -> u8 {
    let first = configure(bed).await;
    let second = first % 3 + 1;
    bed.without_failed_requests(switch_over_during_upload(bed, first, second))
        .await;
    bed.test.wait_for_recovery(second).await;
    bed.test.cluster.kill(second);
    bed.wait_for_failover("kill", second).await
}

#[test]
fn the_virtual_ip_waits_for_requests_and_survives_a_killed_holder() {
    with_testbed("192.0.2.", async |bed| {
        move_and_fail_over(bed).await;
    });
}

#[test]
#[ignore = "extended suite `full`; a regular test covers IPv4, and the simulation covers a lost quorum"]
fn an_ipv6_virtual_ip_needs_a_quorum_and_yields_to_another_machine() {
    with_testbed("2001:db8::", async |bed| {
        let holder = move_and_fail_over(bed).await;
        let is_follower = |node: &u8| *node != holder && bed.test.cluster.manager(*node).is_some();
        let follower = (1..=3).find(is_follower).unwrap();
        bed.hosts.isolate(follower);
        let is_released = async || bed.hosts_with_address().is_empty().then_some(());
        bed.wait_for("the release without a quorum", is_released).await;

        bed.hosts
            .ip(STRANGER, &format!("address add {}/64 dev eth1 nodad", bed.address));
        // A node trusts its last probe for two seconds, so the quorum returns only after the next probe.
        bed.test.wait_for_cause(holder, "virtual_ip_conflict").await;
        bed.hosts.heal();
        let client = bed.test.client(holder);
        let has_written = async || testbed::write(&client, "healed").await.then_some(());
        bed.wait_for("the return of the quorum", has_written).await;
        bed.test.wait_for_cause(holder, "virtual_ip_conflict").await;
        assert!(bed.hosts_with_address().is_empty());
        bed.hosts
            .ip(STRANGER, &format!("address delete {}/64 dev eth1", bed.address));
        bed.wait_for_holder(holder, |_| true).await;
        bed.wait_for_write().await;

        bed.conclave(holder, "cluster settings unset virtual_ip");
        bed.wait_for("the release of an unset address", is_released).await;
    });
}

#[test]
#[ignore = "extended suite `full`; a regular test covers a switchover and a failover"]
fn cfy_follows_an_install_while_the_virtual_ip_moves() {
    with_testbed("192.0.2.", async |bed| {
        let first = configure(bed).await;
        let directory = bed.test.dir().join("app");
        std::fs::create_dir(&directory).unwrap();
        std::fs::write(directory.join("blueprint.yaml"), BLUEPRINT).unwrap();
        std::fs::write(directory.join("start.py"), SCRIPT).unwrap();
        let password = bed.test.cluster.admin().password.expose();
        let cfy = Cfy::connect_to(bed.test, "user", &bed.address, &["-u", "admin", "-p", password]);
        let install = std::thread::spawn(move || {
            let blueprint = format!("{}/blueprint.yaml", directory.display());
            cfy.run(&["install", &blueprint, "-b", "app", "-d", "app"])
        });
        bed.wait_for("the operation", async || {
            let events = bed.client().get("/api/v3.1/events").await.ok()?;
            events.body.to_string().contains("before the moves").then_some(())
        })
        .await;

        let planned_work = async {
            bed.conclave(first, &format!("cluster drain node{first}"));
            assert!(!bed.hosts_with_address().contains(&first));
            bed.conclave(first, &format!("cluster undrain node{first}"));
            let second = bed.wait_for_leader_to_hold().await;
            bed.test.stop(second).await;
            assert!(!bed.hosts_with_address().contains(&second));
            bed.test.cluster.start(second).await.unwrap();
        };
        bed.without_failed_requests(planned_work).await;

        let holder = bed.wait_for_leader_to_hold().await;
        let mut frozen = FrozenProcesses::default();
        frozen.freeze(bed.test.cluster.manager(holder).unwrap());
        let mut stranded = bed.curl(443, "ca.pem").spawn().unwrap();
        bed.wait_for_failover("freeze", holder).await;
        let has_ended = async || stranded.try_wait().unwrap();
        bed.wait_for("the reset of a connection to the frozen manager", has_ended)
            .await;
        frozen.resume();

        let holder = bed.wait_for_leader_to_hold().await;
        bed.hosts.isolate(holder);
        let holder = bed.wait_for_failover("partition", holder).await;
        bed.hosts.heal();
        assert!(!install.is_finished(), "{:?}", install.join());
        assert!(testbed::write(&bed.client(), "finish").await);
        bed.wait_for("the end of cfy", async || install.is_finished().then_some(()))
            .await;
        let (has_succeeded, log) = install.join().unwrap();
        assert!(
            has_succeeded && log.contains("before the moves") && log.contains("after the moves"),
            "{log}"
        );

        bed.hosts.ip(holder, "link set eth1 down");
        bed.wait_for_failover("link down", holder).await;
        bed.test.wait_for_cause(holder, "virtual_ip_unavailable").await;
    });
}
