//! Three nodes and one other machine on one Ethernet segment, on which the test is the client.

use std::process::Stdio;
use std::time::{Duration, Instant};

use conclave_chaos_tests::hosts::Hosts;
use conclave_chaos_tests::{TestCluster, call};
use conclave_localcluster::RestClient;
use conclave_runtime::Tasks;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use serde_json::{Value, json};
use tokio::process::Command;

/// The host that is not a node.
pub(super) const STRANGER: u8 = 4;
pub(super) const NAME: &str = "manager.test";
const TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct Testbed<'a> {
    pub(super) test: &'a TestCluster,
    pub(super) hosts: &'a Hosts,
    /// The virtual IP.
    pub(super) address: String,
    subnet: &'a str,
}

/// Runs a scenario whose virtual IP starts with `subnet`.
pub(super) fn with_testbed(subnet: &str, scenario: impl AsyncFnOnce(&Testbed<'_>)) {
    let Some(hosts) = Hosts::new(STRANGER) else { return };
    hosts.add_shared_segment();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    runtime.unwrap().block_on(async {
        let test = TestCluster::minimal_on_first_hosts(&hosts, 3).await;
        let bed = Testbed {
            test: &test,
            hosts: &hosts,
            address: format!("{subnet}10"),
            subnet,
        };
        scenario(&bed).await;
    });
}

pub(super) async fn write(client: &RestClient, secret: &str) -> bool {
    let body = json!({"value": "written", "update_if_exists": true});
    call(client, "PUT", &format!("/api/v3.1/secrets/{secret}"), body)
        .await
        .is_ok()
}

/// Starts a write on a new connection at each interval, and returns the time of the first success.
async fn first_write(new_client: impl Fn() -> RestClient) -> Instant {
    let mut attempts = FuturesUnordered::new();
    let mut interval = tokio::time::interval(POLL_INTERVAL);
    loop {
        tokio::select! {
            _ = interval.tick() => {
                let client = new_client();
                // Writes to the same secret would wait for each other.
                let secret = format!("probe{}", rand::random::<u32>());
                attempts.push(async move { write(&client, &secret).await });
            }
            Some(true) = attempts.next() => return Instant::now(),
        }
    }
}

impl Testbed<'_> {
    pub(super) fn host_address(&self, number: u8) -> String {
        format!("{}1{number}", self.subnet)
    }

    pub(super) fn set_address(&self, address: &str) -> Result<Value, String> {
        let address = format!("virtual_ip.address={address}");
        let name = format!("virtual_ip.name={NAME}");
        self.test.conclave(1, &["cluster", "settings", "set", &address, &name])
    }

    pub(super) fn conclave(&self, node: u8, command: &str) {
        let arguments: Vec<&str> = command.split(' ').collect();
        self.test
            .conclave(node, &arguments)
            .unwrap_or_else(|error| self.test.fail(&error));
    }

    /// Returns a client of the virtual IP that has no connection yet.
    pub(super) fn client(&self) -> RestClient {
        let url = format!("https://{}", conclave_net::url_host(&self.address));
        let cluster = &self.test.cluster;
        RestClient::new(&url, &format!("{url}:8500"), &cluster.ca_file(), cluster.admin()).unwrap()
    }

    /// Returns a command that sends a request to the DNS name of the virtual IP.
    pub(super) fn curl(&self, port: u16, path: &str) -> Command {
        let cluster = &self.test.cluster;
        let mut command = Command::new("curl");
        command.args([
            "--silent",
            "--show-error",
            "--fail",
            "--noproxy",
            "*",
            "--max-time",
            "120",
        ]);
        command.args([
            "--resolve",
            &format!("{NAME}:{port}:{}", conclave_net::url_host(&self.address)),
        ]);
        command.args(["--user", &format!("admin:{}", cluster.admin().password.expose())]);
        command.args([
            "--header",
            "Tenant: default_tenant",
            "--header",
            "Content-Type: application/json",
        ]);
        command.arg("--cacert").arg(cluster.ca_file());
        command.arg(format!("https://{NAME}:{port}/{path}"));
        command.stdout(Stdio::null()).kill_on_drop(true);
        command
    }

    /// Returns the nodes whose kernel has the virtual IP.
    pub(super) fn hosts_with_address(&self) -> Vec<u8> {
        let query = format!("address show to {}", self.address);
        (1..=3)
            .filter(|node| !self.hosts.ip(*node, &query).is_empty())
            .collect()
    }

    pub(super) async fn wait_for<T>(&self, description: &str, mut poll: impl AsyncFnMut() -> Option<T>) -> T {
        let started = Instant::now();
        while started.elapsed() < TIMEOUT {
            if let Some(value) = poll().await {
                return value;
            }
            tokio::time::sleep(4 * POLL_INTERVAL).await;
        }
        self.fail(&format!("timed out waiting for {description}"))
    }

    pub(super) fn fail(&self, reason: &str) -> ! {
        for node in 1..=3 {
            for line in self.test.log(node).lines().filter(|line| line.contains("virtual IP")) {
                eprintln!("node{node}: {line}");
            }
        }
        self.test
            .fail(&format!("{reason}; the address is on {:?}", self.hosts_with_address()))
    }

    pub(super) async fn wait_for_write(&self) {
        self.wait_for("a write", async || write(&self.client(), "probe").await.then_some(()))
            .await;
    }

    /// Waits until one expected node has the address, and the status of `via_node` names it.
    pub(super) async fn wait_for_holder(&self, via_node: u8, is_expected: impl Fn(u8) -> bool) -> u8 {
        self.wait_for("a single holder", async || {
            let [holder] = self.hosts_with_address()[..] else {
                return None;
            };
            let status = self.test.status(via_node).await?;
            let shown = ["address", "name", "holder"].map(|field| &status["virtual_ip"][field]);
            let expected = [json!(self.address), json!(NAME), json!(format!("node{holder}"))];
            (is_expected(holder) && shown == expected.each_ref()).then_some(holder)
        })
        .await
    }

    pub(super) async fn wait_for_leader_to_hold(&self) -> u8 {
        self.test.wait_for_recovery(1).await;
        self.wait_for("the leader to hold the address", async || {
            let leader = self.test.leader(1).await?;
            (self.hosts_with_address() == [leader]).then_some(leader)
        })
        .await
    }

    /// Prints when writes resume after a fault that has just begun, and returns the new holder.
    pub(super) async fn wait_for_failover(&self, fault: &str, lost: u8) -> u8 {
        let started = Instant::now();
        let survivor = lost % 3 + 1;
        let writes = async {
            tokio::join!(
                first_write(|| self.test.client(survivor)),
                first_write(|| self.client())
            )
        };
        let Ok((direct, through_address)) = tokio::time::timeout(TIMEOUT / 3, writes).await else {
            self.fail(&format!("writes did not resume after the {fault}"));
        };
        eprintln!(
            "{fault}: writes resumed after {:.2?} on a node, and after {:.2?} on the virtual IP",
            direct - started,
            through_address - started
        );
        self.wait_for_holder(survivor, |node| node != lost).await
    }

    /// Runs `work` while a client that never retries sends requests on kept and on new connections.
    pub(super) async fn without_failed_requests(&self, work: impl Future<Output = ()>) {
        let tasks = Tasks::new("client");
        let shutdown = tasks.shutdown();
        let kept = self.client();
        let mut new_connection = self.curl(443, "ca.pem");
        let requests = tasks.spawn("requests", async move {
            while shutdown.sleep(2 * POLL_INTERVAL).await {
                call(&kept, "GET", "/api/v3.1/secrets", Value::Null).await?;
                let output = new_connection.output().await.unwrap();
                if !output.status.success() {
                    return Err(format!("{output:?}"));
                }
            }
            Ok(())
        });
        work.await;
        tasks.request_stop();
        if let Err(error) = requests.join().await.unwrap() {
            self.fail(&format!("a request failed during planned work: {error}"));
        }
    }
}
