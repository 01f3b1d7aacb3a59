//! Agents on machines with an `sshd` of their own, and what their metrics make policies do.

mod credentials;
mod extended;
mod installing;
mod interruptions;
mod metrics;
mod shop;

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;

use conclave_chaos_tests::hosts::Hosts;
use conclave_chaos_tests::machine::Machine;
use conclave_chaos_tests::{Cfy, TestCluster, call, package_dir, within};
use serde_json::{Value, json};

const LONG: Duration = Duration::from_secs(180);

/// Managers, and machines beside them.
struct Site {
    /// By their addresses.
    machines: BTreeMap<String, Machine>,
    pool: PathBuf,
    cfy: Cfy,
    test: TestCluster,
    hosts: Hosts,
}

/// The machines have the networks after the managers'.
fn with_site(managers: u8, machines: u8, work: impl AsyncFnOnce(&mut Site)) {
    let Some(hosts) = Hosts::new(managers + machines) else {
        return;
    };
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let test = TestCluster::among(&hosts, managers).await;
        let (pool, cfy) = (test.dir().join("pool"), Cfy::admin(&test, "user", 1));
        let mut site = Site {
            machines: BTreeMap::new(),
            pool,
            cfy,
            test,
            hosts,
        };
        for number in managers + 1..=managers + machines {
            let machine = Machine::new(&site.hosts, number, &site.pool).await;
            site.machines.insert(machine.address.clone(), machine);
        }
        std::fs::write(site.pool.join("ledger"), "").unwrap();
        std::fs::set_permissions(site.pool.join("ledger"), PermissionsExt::from_mode(0o666)).unwrap();
        for (name, value) in [
            ("key", Machine::key(&site.pool).as_str()),
            ("password", Machine::PASSWORD),
        ] {
            site.ask("PUT", &format!("secrets/{name}"), json!({"value": value}))
                .await;
        }
        site.upload("one");
        work(&mut site).await;
    });
}

fn text(value: &Value) -> String {
    value
        .as_str()
        .unwrap_or_else(|| panic!("{value} is no text"))
        .to_owned()
}

impl Site {
    fn upload(&self, name: &str) {
        let blueprint = package_dir().join(format!("blueprints/hosts/{name}.yaml"));
        self.cfy.shows(
            &["blueprints", "upload", "-b", name, blueprint.to_str().unwrap()],
            &["uploaded"],
        );
    }

    fn living(&self) -> u8 {
        (1..=3)
            .find(|number| self.test.cluster.manager(*number).is_some())
            .unwrap()
    }

    async fn ask(&self, method: &str, path: &str, body: Value) -> Value {
        call(
            &self.test.client(self.living()),
            method,
            &format!("/api/v3.1/{path}"),
            body,
        )
        .await
        .unwrap()
    }

    /// Also while managers die.
    async fn items(&self, path: &str) -> Vec<Value> {
        let look = || async {
            call(
                &self.test.client(self.living()),
                "GET",
                &format!("/api/v3.1/{path}"),
                Value::Null,
            )
            .await
            .ok()
        };
        conclave_chaos_tests::wait_for(path, LONG, look).await["items"]
            .as_array()
            .unwrap()
            .clone()
    }

    async fn fail(&self, why: &str) -> ! {
        for event in self.items("events?_sort=-_storage_id&_size=40").await.iter().rev() {
            eprintln!(
                "{} [{}] {}",
                event["timestamp"], event["node_instance_id"], event["message"]
            );
        }
        self.test.fail(&why)
    }

    async fn until<T>(&self, what: &str, look: impl AsyncFn() -> Option<T>) -> T {
        eprintln!("{:.0} waiting for {what}", conclave_runtime::clock::now());
        let slowly = || async { tokio::join!(look(), tokio::time::sleep(Duration::from_millis(200))).0 };
        match within(LONG, slowly).await {
            Some(found) => found,
            None => self.fail(&format!("waited in vain for {what}")).await,
        }
    }

    async fn start(&self, deployment: &str, workflow: &str, parameters: Value) -> String {
        text(
            &self
                .ask(
                    "POST",
                    "executions",
                    json!({"deployment_id": deployment, "workflow_id": workflow, "parameters": parameters}),
                )
                .await["id"],
        )
    }

    async fn install(&self, blueprint: &str, deployment: &str, inputs: Value) -> String {
        self.ask(
            "PUT",
            &format!("deployments/{deployment}"),
            json!({"blueprint_id": blueprint, "inputs": inputs}),
        )
        .await;
        self.start(deployment, "install", json!({})).await
    }

    /// Its error.
    async fn ends(&self, execution: &str, status: &str) -> String {
        let ended = async || {
            self.items(&format!("executions?_include_system_workflows=true&id={execution}"))
                .await
                .pop()
                .filter(|one| !one["ended_at"].is_null())
        };
        let ended = self.until("the end of an execution", ended).await;
        if ended["status"] != status {
            self.fail(&format!("not {status}: {ended}")).await;
        }
        ended["error"].to_string()
    }

    async fn run(&self, deployment: &str, workflow: &str) {
        self.ends(&self.start(deployment, workflow, json!({})).await, "terminated")
            .await;
    }

    /// The first instance of a node.
    async fn instance(&self, deployment: &str, node: &str) -> Value {
        self.items(&format!("node-instances?deployment_id={deployment}&node_id={node}"))
            .await
            .remove(0)
    }

    /// That of a host of the shop.
    async fn address(&self, node: &str) -> String {
        text(&self.instance("shop", node).await["runtime_properties"]["ip"])
    }

    async fn has_said(&self, execution: &str, part: &str) -> bool {
        self.items(&format!("events?execution_id={execution}"))
            .await
            .iter()
            .any(|event| text(&event["message"]).contains(part))
    }

    /// The steps that hosts have run for an execution, sorted.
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

    /// The manager that has an execution.
    async fn owner(&self, execution: &str) -> u8 {
        let path = format!("events?execution_id={execution}&event_type=workflow_started");
        let begun = self.until("an owner", async || self.items(&path).await.pop()).await;
        text(&begun["manager_name"])["node".len()..].parse().unwrap()
    }

    async fn revive(&self, number: u8) {
        self.until("the manager's end", async || {
            self.test.cluster.manager(number).is_none().then_some(())
        })
        .await;
        self.test.cluster.start(number).await.unwrap();
        self.test
            .cluster
            .wait_healthy(number, LONG)
            .await
            .unwrap_or_else(|error| self.test.fail(&error));
    }

    async fn is_clean(&self, address: &str) {
        let traces = "find /home -mindepth 2; find /etc -name '*cloudify*'; find /var/spool -type f; grep -l 'conclave-agen[t]' /proc/*/comm || true";
        self.until(&format!("no trace on {address}"), async || {
            self.machines[address]
                .run(&format!("set +e; {traces}"))
                .is_empty()
                .then_some(())
        })
        .await;
    }
}

#[test]
fn a_shop_on_hosts_lives_through_the_deaths_of_managers_and_hosts() {
    with_site(3, 5, async |site| {
        metrics::a_program_is_no_policy(site);
        shop::installs(site).await;
        credentials::reach_nothing_else(site).await;
        metrics::are_on_every_node(site).await;
        interruptions::the_owner_dies(site).await;
        shop::grows(site).await;
        let dead = shop::heals(site).await;
        metrics::a_hang_leaves_no_gap(site, async |site| {
            interruptions::users_cancel(site).await;
            interruptions::the_agent_crashes_and_the_host_reboots(site).await;
            shop::gets_new_agents(site).await;
        })
        .await;
        shop::gets_a_plugin_in_advance(site).await;
        installing::by_proxy(site).await;
        metrics::managers_measure_themselves(site).await;
        metrics::a_day_is_recalled(site).await;
        shop::goes(site, &dead).await;
        let spare = site.machines.keys().find(|address| **address != dead).unwrap();
        installing::refusals(site, spare).await;
        installing::provided(site, spare).await;
        installing::under_systemd(site, spare).await;
        installing::by_a_plugin_with_two_workers(site, spare).await;
    });
}
