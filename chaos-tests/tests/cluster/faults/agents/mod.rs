//! Agents on hosts that run their own `sshd`, and the policies that their metrics trigger.

mod auto_heal;
mod bastion;
mod credentials;
mod extended;
mod installing;
mod interruptions;
mod metrics;
mod networks;
mod restored;
mod restricted_host;
mod runtime_properties;
mod sessions;
mod shop;

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;

use conclave_chaos_tests::agent_host::Machine;
use conclave_chaos_tests::hosts::Hosts;
use conclave_chaos_tests::{Cfy, TestCluster, call, package_dir, poll_until, poll_while_progressing};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A cluster of managers, and hosts for agents.
struct Testbed {
    /// The agent hosts, keyed by address.
    machines: BTreeMap<String, Machine>,
    pool: PathBuf,
    cfy: Cfy,
    test: TestCluster,
    hosts: Hosts,
    /// Whether the managers that install and scale the shop are killed.
    kills_owners: bool,
}

/// Runs `work` on a new testbed. The agent hosts use the network namespaces that follow the managers'.
fn with_testbed(managers: u8, machines: u8, work: impl AsyncFnOnce(&mut Testbed)) {
    let Some(hosts) = Hosts::new(managers + machines) else {
        return;
    };
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let test = TestCluster::on_first_hosts(&hosts, managers).await;
        let pool = test.dir().join("pool");
        let cfy = Cfy::admin(&test, "user", 1);
        let mut testbed = Testbed {
            machines: BTreeMap::new(),
            pool,
            cfy,
            test,
            hosts,
            kills_owners: false,
        };
        for number in managers + 1..=managers + machines {
            let machine = Machine::new(&testbed.hosts, number, &testbed.pool).await;
            testbed.machines.insert(machine.address.clone(), machine);
        }
        std::fs::write(testbed.pool.join("ledger"), "").unwrap();
        std::fs::set_permissions(testbed.pool.join("ledger"), PermissionsExt::from_mode(0o666)).unwrap();
        for (name, value) in [
            ("key", Machine::key(&testbed.pool).as_str()),
            ("password", Machine::PASSWORD),
        ] {
            testbed
                .request("PUT", &format!("secrets/{name}"), json!({"value": value}))
                .await;
        }
        testbed.upload("one");
        work(&mut testbed).await;
    });
}

fn expect_string(value: &Value) -> String {
    value
        .as_str()
        .unwrap_or_else(|| panic!("{value} is not a string"))
        .to_owned()
}

impl Testbed {
    fn upload(&self, name: &str) {
        let blueprint = package_dir().join(format!("blueprints/hosts/{name}.yaml"));
        self.cfy.assert_output(
            &["blueprints", "upload", "-b", name, blueprint.to_str().unwrap()],
            &["uploaded"],
        );
    }

    fn live_manager(&self) -> u8 {
        (1..=3)
            .find(|number| self.test.cluster.manager(*number).is_some())
            .unwrap()
    }

    async fn request(&self, method: &str, path: &str, body: Value) -> Value {
        call(
            &self.test.client(self.live_manager()),
            method,
            &format!("/api/v3.1/{path}"),
            body,
        )
        .await
        .unwrap()
    }

    /// Returns the items of a list. Retries, so that it also works while managers are killed.
    async fn items(&self, path: &str) -> Vec<Value> {
        let poll = || async {
            call(
                &self.test.client(self.live_manager()),
                "GET",
                &format!("/api/v3.1/{path}"),
                Value::Null,
            )
            .await
            .ok()
        };
        conclave_chaos_tests::wait_for(path, TIMEOUT, poll).await["items"]
            .as_array()
            .unwrap()
            .clone()
    }

    async fn fail(&self, reason: &str) -> ! {
        for event in self.items("events?_sort=-_storage_id&_size=40").await.iter().rev() {
            eprintln!(
                "{} [{}] {}",
                event["timestamp"], event["node_instance_id"], event["message"]
            );
        }
        self.test.fail(&reason)
    }

    async fn wait_for<T>(&self, description: &str, poll: impl AsyncFn() -> Option<T>) -> T {
        eprintln!("{:.0} waiting for {description}", conclave_runtime::clock::now());
        let throttled_poll = || async { tokio::join!(poll(), tokio::time::sleep(POLL_INTERVAL)).0 };
        match poll_until(TIMEOUT, throttled_poll).await {
            Some(value) => value,
            None => self.fail(&format!("timed out waiting for {description}")).await,
        }
    }

    async fn start(&self, deployment: &str, workflow: &str, parameters: Value) -> String {
        expect_string(
            &self
                .request(
                    "POST",
                    "executions",
                    json!({"deployment_id": deployment, "workflow_id": workflow, "parameters": parameters}),
                )
                .await["id"],
        )
    }

    async fn install(&self, blueprint: &str, deployment: &str, inputs: Value) -> String {
        self.request(
            "PUT",
            &format!("deployments/{deployment}"),
            json!({"blueprint_id": blueprint, "inputs": inputs}),
        )
        .await;
        self.start(deployment, "install", json!({})).await
    }

    /// Waits for an execution to end with `status`, and returns its error.
    async fn assert_ends_with(&self, execution: &str, status: &str) -> String {
        let ended = async || {
            self.items(&format!("executions?_include_system_workflows=true&id={execution}"))
                .await
                .pop()
                .filter(|item| !item["ended_at"].is_null())
        };
        let throttled = || async { tokio::join!(ended(), tokio::time::sleep(POLL_INTERVAL)).0 };
        let events = format!("events?execution_id={execution}&_size=1");
        let event_count =
            || async { self.request("GET", &events, Value::Null).await["metadata"]["pagination"]["total"].take() };
        let Some(ended) = poll_while_progressing(TIMEOUT, event_count, throttled).await else {
            self.fail(&format!("execution {execution} made no progress")).await
        };
        if ended["status"] != status {
            self.fail(&format!("not {status}: {ended}")).await;
        }
        ended["error"].to_string()
    }

    async fn run(&self, deployment: &str, workflow: &str) {
        self.assert_ends_with(&self.start(deployment, workflow, json!({})).await, "terminated")
            .await;
    }

    /// Returns the first instance of a node.
    async fn instance(&self, deployment: &str, node: &str) -> Value {
        self.items(&format!("node-instances?deployment_id={deployment}&node_id={node}"))
            .await
            .remove(0)
    }

    /// Returns the address of a host in the `shop` deployment.
    async fn address(&self, node: &str) -> String {
        expect_string(&self.instance("shop", node).await["runtime_properties"]["ip"])
    }

    async fn has_logged(&self, execution: &str, part: &str) -> bool {
        self.items(&format!("events?execution_id={execution}"))
            .await
            .iter()
            .any(|event| expect_string(&event["message"]).contains(part))
    }

    /// Returns the steps that hosts have run for an execution, sorted.
    fn steps(&self, execution: &str) -> Vec<String> {
        let ledger = std::fs::read_to_string(self.pool.join("ledger")).unwrap();
        let mut steps: Vec<_> = ledger
            .lines()
            .filter(|line| line.contains(execution))
            .map(|line| line.replace(execution, "on"))
            .collect();
        steps.sort();
        steps
    }

    /// Returns the number of the manager that owns an execution.
    async fn owner(&self, execution: &str) -> u8 {
        let path = format!("events?execution_id={execution}&event_type=workflow_started");
        let event = self.wait_for("an owner", async || self.items(&path).await.pop()).await;
        expect_string(&event["manager_name"])["node".len()..].parse().unwrap()
    }

    async fn restart_manager(&self, number: u8) {
        self.wait_for("the manager to exit", async || {
            self.test.cluster.manager(number).is_none().then_some(())
        })
        .await;
        self.test.cluster.start(number).await.unwrap();
        self.test
            .cluster
            .wait_healthy(number, TIMEOUT)
            .await
            .unwrap_or_else(|error| self.test.fail(&error));
    }

    async fn wait_until_clean(&self, address: &str) {
        let traces = "find /home -mindepth 2; find /etc -name '*cloudify*'; find /var/spool -type f; \
            grep -l 'conclave-agen[t]' /proc/*/comm || true";
        self.wait_for(&format!("the agent to be fully removed from {address}"), async || {
            self.machines[address]
                .run(&format!("set +e; {traces}"))
                .is_empty()
                .then_some(())
        })
        .await;
    }
}

#[test]
fn deployment_with_agents_survives_manager_and_host_failures() {
    check_shop(false);
}

#[test]
#[ignore = "extended suite `full`; the test above kills the owner of one operation"]
fn agents_are_installed_while_managers_are_killed() {
    check_shop(true);
}

fn check_shop(kills_owners: bool) {
    with_testbed(3, 5, async |testbed| {
        testbed.kills_owners = kills_owners;
        metrics::check_unsupported_clojure_policy_is_rejected(testbed);
        shop::check_install(testbed).await;
        credentials::check_limited_access(testbed).await;
        metrics::check_available_on_every_node(testbed).await;
        interruptions::check_owner_failure(testbed).await;
        shop::check_scale_out(testbed).await;
        let dead = shop::check_heal(testbed).await;
        metrics::check_influxdb_hang_leaves_no_gap(testbed, async |testbed| {
            interruptions::check_cancel_and_resume(testbed).await;
            interruptions::check_agent_crash_and_host_reboot(testbed).await;
            shop::check_agent_reinstall(testbed).await;
        })
        .await;
        shop::check_plugin_preinstall(testbed).await;
        installing::check_proxy_agent(testbed).await;
        metrics::check_manager_metrics(testbed).await;
        metrics::check_rollups_match_influxdb(testbed).await;
        shop::check_uninstall(testbed, &dead).await;
    });
}

#[test]
fn agents_are_installed_by_every_method() {
    with_testbed(1, 1, async |testbed| {
        let spare = &testbed.machines.keys().next().unwrap().clone();
        installing::check_install_failures(testbed, spare).await;
        installing::check_provided_agent(testbed, spare).await;
        installing::check_systemd_agent(testbed, spare).await;
        installing::check_plugin_installed_agent_with_two_workers(testbed, spare).await;
        installing::check_first_host_key_is_pinned(testbed, spare).await;
    });
}
