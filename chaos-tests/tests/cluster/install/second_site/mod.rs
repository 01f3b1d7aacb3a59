//! Follows docs/operations/second-site.md. Its commands run as written, on machines in two subnets.

mod page;
mod server;

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use conclave_chaos_tests::agent_host::Machine;
use conclave_chaos_tests::hosts::Hosts;
use conclave_chaos_tests::{Api, package_dir, wait_for};
use conclave_localcluster::{Admin, RestClient};
use serde_json::{Value, json};

use page::Page;
use server::Server;

const TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const NAME: &str = "manager.example.org";
const FIRST_IP: &str = "192.0.2.10";
const SECOND_IP: &str = "198.51.100.10";
const PASSPHRASE: &str = "correct horse battery";
/// The network of each agent, which is also the ID of its deployment.
const NETWORKS: [&str; 2] = ["default", "virtual_ip"];
const AGENT_HOST: u8 = 3;

/// A deployment without an agent. Each operation records the machine on which it has started.
const CENTRAL_BLUEPRINT: &str = "
node_templates:
  app:
    type: cloudify.nodes.Root
    interfaces:
      work: {tick: tick.sh, migrate: migrate.sh}
";
const TICK: &str = "#!/bin/sh\necho tick $(cat /etc/machine-name) >> /mnt/ledger";
const MIGRATE: &str = "#!/bin/sh
echo migration $(cat /etc/machine-name) >> /mnt/ledger
until [ -e /mnt/finish ]; do sleep 1; done";

struct Sites {
    page: Page,
    node1: Server,
    node2: Server,
    standby1: Server,
    standby2: Server,
    host: Machine,
    admin: Admin,
    hosts: Hosts,
    pool: PathBuf,
}

#[test]
#[ignore = "extended suite `full`; it takes four managers through two moves"]
fn the_manual_moves_users_and_agents_to_a_second_site_and_back() {
    let Some(hosts) = Hosts::new(5) else { return };
    connect_sites(&hosts);
    conclave_net::install_crypto_provider();
    let pool = tempfile::tempdir().unwrap();
    set_mode(pool.path(), 0o755);
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let mut sites = Sites::create(hosts, pool.path()).await;
        sites.start_work().await;
        sites.prepare().await;
        sites.take_over().await;
        let old_runs = sites.boot_first_site().await;
        sites.move_agents().await;
        sites.check_first_site_is_idle(old_runs).await;
        sites.check_agent_outlives_holders_broker().await;
        sites.move_back().await;
        sites.page.assert_finished();
    });
}

/// Puts hosts 1 to 3 into the first site's subnet, and hosts 4 and 5 into the second site's. The test is their router.
fn connect_sites(hosts: &Hosts) {
    hosts.add_shared_segment();
    let gateway = ["address", "add", "198.51.100.1/24", "dev", "segment"];
    assert!(Command::new("ip").args(gateway).status().unwrap().success());
    for number in 1..=3 {
        hosts.ip(number, "route add 198.51.100.0/24 via 192.0.2.1");
    }
    for (number, address) in [(4, "198.51.100.11"), (5, "198.51.100.12")] {
        hosts.ip(number, "address flush dev eth1");
        hosts.ip(number, &format!("address add {address}/24 dev eth1"));
        hosts.ip(number, "route add 192.0.2.0/24 via 198.51.100.1");
    }
}

fn set_mode(path: &Path, mode: u32) {
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
}

fn cause<'a>(status: &'a Value, code: &str) -> Option<&'a Value> {
    status["causes"].as_array()?.iter().find(|cause| cause["code"] == code)
}

async fn wait_until(description: &str, condition: impl AsyncFn() -> bool) {
    let poll = || async {
        tokio::time::sleep(POLL_INTERVAL).await;
        condition().await.then_some(())
    };
    wait_for(description, TIMEOUT, poll).await;
}

impl Sites {
    /// Creates the machines, and a cluster with backups on `node1`.
    async fn create(hosts: Hosts, pool: &Path) -> Self {
        std::fs::create_dir(pool.join("shared")).unwrap();
        std::fs::write(pool.join("shared/ledger"), "").unwrap();
        set_mode(&pool.join("shared/ledger"), 0o666);
        let node1 = Server::new(&hosts, 1, pool, "node1").await;
        let report = node1.json(&format!("setup --name node1 --nodes 1 --virtual-ip {FIRST_IP}"));
        node1.run(&format!(
            "CONCLAVE_BACKUP_PASSPHRASE='{PASSPHRASE}' conclave backup configure /mnt/backups"
        ));
        std::fs::copy(node1.ca_file(), pool.join("shared/ca.pem")).unwrap();
        Self {
            page: Page::read("docs/operations/second-site.md"),
            node1,
            node2: Server::new(&hosts, 2, pool, "node2").await,
            standby1: Server::new(&hosts, 4, pool, "standby1").await,
            standby2: Server::new(&hosts, 5, pool, "standby2").await,
            host: Machine::new(&hosts, AGENT_HOST, pool).await,
            admin: serde_json::from_value(report["admin"].clone()).unwrap(),
            hosts,
            pool: pool.to_owned(),
        }
    }

    fn api(&self, address: &str) -> Api {
        let rest = format!("https://{address}");
        let status = format!("https://{address}:8500");
        Api(RestClient::new(&rest, &status, &self.pool.join("shared/ca.pem"), &self.admin).unwrap())
    }

    /// Changes the DNS record, for the agents' host and for the user on `standby1`.
    fn point_name_to(&self, address: &str) {
        for machine in [&self.host, &self.standby1.machine] {
            let file = self.pool.join(&machine.address).join("etc/hosts");
            std::fs::write(file, format!("127.0.0.1 localhost\n{address} {NAME}\n")).unwrap();
        }
    }

    /// Counts the starts of operations whose line in the ledger contains `text`.
    fn runs(&self, text: &str) -> usize {
        let ledger = std::fs::read_to_string(self.pool.join("shared/ledger")).unwrap();
        ledger.matches(text).count()
    }

    async fn run_on_agents(&self, address: &str) {
        let operation = json!({"operation": "cloudify.interfaces.lifecycle.start", "node_ids": ["guest"]});
        for deployment in NETWORKS {
            let api = self.api(address);
            api.run(deployment, "execute_operation", operation.clone()).await;
        }
    }

    async fn agent_name(&self, address: &str, deployment: &str) -> String {
        let path = format!("/agents?deployment_id={deployment}");
        self.api(address).column(&path, "name").await.remove(0)
    }

    /// Installs the agents before the cluster has a name, and starts a long operation and a schedule.
    async fn start_work(&self) {
        let api = self.api(FIRST_IP);
        api.send("PUT /secrets/key", json!({"value": Machine::key(&self.pool)}))
            .await;
        let read = |name| std::fs::read_to_string(package_dir().join("blueprints/hosts").join(name)).unwrap();
        api.upload("one", &read("one.yaml"), &[("one.sh", &read("one.sh"))])
            .await;
        // A running broker would present its certificate without the virtual IP for two more minutes.
        self.node1
            .run("systemctl disable --now conclave; systemctl enable --now conclave");
        let is_healthy = |status: &Value| status["status"] == "healthy" && status["virtual_ip"]["holder"] == "node1";
        self.node1.wait_for_status("the restart", is_healthy).await;
        for network in NETWORKS {
            let agent = json!({
                "install_method": "remote", "user": "root", "key": {"get_secret": "key"}, "heartbeat": 3,
                "network": network,
            });
            let deployment = json!({"blueprint_id": "one", "inputs": {"ip": "192.0.2.13", "agent": agent}});
            api.send(&format!("PUT /deployments/{network}"), deployment).await;
            api.run(network, "install", json!({})).await;
        }

        let scripts = [("tick.sh", TICK), ("migrate.sh", MIGRATE)];
        api.deploy("busy", CENTRAL_BLUEPRINT, &scripts).await;
        api.start("busy", "execute_operation", json!({"operation": "work.migrate"}))
            .await;
        api.deploy("scheduled", CENTRAL_BLUEPRINT, &scripts).await;
        let schedule = json!({
            "workflow_id": "execute_operation", "parameters": {"operation": "work.tick"}, "since": "2026-01-01",
            "recurrence": "5 seconds",
        });
        api.send("PUT /execution-schedules/tick?deployment_id=scheduled", schedule)
            .await;
        let has_started = async || self.runs("migration node1") > 0 && self.runs("tick node1") > 0;
        wait_until("the first site's work", has_started).await;
    }

    async fn prepare(&mut self) {
        self.point_name_to(FIRST_IP);
        let api = self.api(FIRST_IP);
        let versions = api.column("/agents", "document_version").await;
        self.node1.follow(&self.page.next_block("virtual_ip.name"));
        let have_acknowledged = async || {
            let current = api.column("/agents", "document_version").await;
            current
                .iter()
                .all(|version| !version.is_empty() && !versions.contains(version))
        };
        wait_until("the agents to learn the name", have_acknowledged).await;
        self.node1.run("conclave backup create");

        let config = self.page.next_block("data_dir").text;
        self.standby1.run(&format!(
            "echo '{config}' > /etc/conclave/node.yaml; umask 077; echo '{PASSPHRASE}' > /etc/conclave/passphrase"
        ));
        self.standby1.follow(&self.page.next_block("backup verify"));
        self.standby1.follow(&self.page.next_block("cron.d"));
        let mail = self.standby1.run("cut -d ' ' -f 7- /etc/cron.d/conclave-verify | sh");
        assert_eq!(mail, "");
    }

    async fn take_over(&mut self) {
        self.node1.machine.kill();
        // The kernel of a machine without power has no address.
        wait_until("the end of the first address", async || !self.node1_has_address()).await;
        let standby = &self.standby1;
        let mut restore = self.page.next_block("backup restore");
        restore.text = format!("exec 2>&1; {}", restore.text);
        let output = standby.follow(&restore);
        assert!(!output.contains("have not acknowledged"), "{output}");
        let is_ready = |status: &Value| status["nodes"][0]["report"]["ready"] == true;
        let status = standby.wait_for_status("the restored cluster", is_ready).await;
        assert_eq!(cause(&status, "agents_not_returned"), None);
        let held = standby.follow(&self.page.next_block("hold list"));
        assert!(held.contains("default_tenant/busy"), "{held}");

        let refusal = standby.run("! conclave backup claim --virtual-ip 203.0.113.10 2>&1");
        assert!(
            refusal.contains("--virtual-ip") && refusal.contains("subnet"),
            "{refusal}"
        );
        assert_eq!(standby.json("backup hold list")["held"], true);
        standby.follow(&self.page.next_block("backup claim"));
        let repeated = standby.json(&format!("backup claim --virtual-ip {SECOND_IP}"));
        assert_eq!(repeated["changed"], false, "{repeated}");
        wait_until("the migration", async || self.runs("migration standby1") > 0).await;
    }

    fn node1_has_address(&self) -> bool {
        !self.hosts.ip(1, &format!("address show to {FIRST_IP}")).is_empty()
    }

    /// Boots the old node while the agents still try its addresses. Returns the number of its earlier operations.
    async fn boot_first_site(&mut self) -> usize {
        let old_runs = self.runs("node1");
        self.node1.boot().await;
        let is_superseded = |status: &Value| {
            let has_broker = status["nodes"][0]["report"]["parts"]["broker"]["healthy"] == true;
            has_broker && cause(status, "cluster_unclaimed").is_some()
        };
        self.node1.wait_for_status("the old site's hold", is_superseded).await;
        old_runs
    }

    async fn move_agents(&mut self) {
        let api = self.api(SECOND_IP);
        let is_missing = |status: &Value| cause(status, "agents_not_returned").is_some();
        let status = self.standby1.wait_for_status("the missing agents", is_missing).await;
        let public = api.0.get_status("/v1/cluster/status").await.unwrap();
        assert!(is_missing(&public), "{public}");
        for name in api.column("/agents", "name").await {
            assert!(status["causes"].to_string().contains(&name), "{}", status["causes"]);
            assert!(!public.to_string().contains(&name));
        }
        let metrics = format!("curl -sS --cacert /mnt/ca.pem https://{SECOND_IP}:8500/metrics");
        let are_counted = async || {
            self.standby1
                .run(&metrics)
                .contains("conclave_agents{state=\"restored\"} 2")
        };
        wait_until("the metric of the missing agents", are_counted).await;
        assert_eq!(api.column("/agents?state=started", "state").await, ["restored"; 2]);

        self.point_name_to(SECOND_IP);
        let is_healthy = |status: &Value| status["status"] == "healthy";
        self.standby1.wait_for_status("the agents' return", is_healthy).await;
        self.run_on_agents(SECOND_IP).await;
        self.standby1.run(&format!(
            "cfy profiles use {NAME} -u admin -p '{}' -t default_tenant --ssl -c /mnt/ca.pem",
            self.admin.password.expose()
        ));
        let list = self.standby1.follow(&self.page.next_block("agents list"));
        assert_eq!(list.matches("started").count(), 2, "{list}");

        let token = self.standby1.follow(&self.page.next_block("join-token create"));
        let join = self.page.next_block("--name standby2");
        self.standby2.follow(&join.with_token(&token));
        // The deployment `busy` still runs its migration.
        self.standby1.follow(&self.page.next_block("agents install"));
    }

    async fn check_first_site_is_idle(&mut self, old_runs: usize) {
        let ticks = self.runs("tick standby");
        wait_until("two occurrences", async || self.runs("tick standby") >= ticks + 2).await;
        let mut status = self.page.next_block("conclave status");
        // The exit code tells that the cluster is not healthy.
        status.text += " || true";
        self.node1.follow(&status);
        assert_eq!(self.runs("node1"), old_runs);
        assert_eq!(self.runs("migration standby"), 1);
        assert!(!self.node1_has_address());
        let curl = "curl -s -o /dev/null -w '%{http_code}' --cacert /mnt/ca.pem";
        assert_eq!(
            self.node1.run(&format!("{curl} https://192.0.2.11:8500/health/ready")),
            "503"
        );

        std::fs::write(self.pool.join("shared/finish"), "").unwrap();
        let api = self.api(SECOND_IP);
        api.send("DELETE /execution-schedules/tick?deployment_id=scheduled", Value::Null)
            .await;
    }

    async fn check_agent_outlives_holders_broker(&self) {
        let is_on = |name: &'static str| move |status: &Value| status["virtual_ip"]["holder"] == name;
        self.standby1.run("conclave cluster set-active standby1");
        self.standby1
            .wait_for_status("the first holder", is_on("standby1"))
            .await;
        self.standby1.break_broker();
        self.standby1
            .wait_for_status("the next holder", is_on("standby2"))
            .await;
        self.run_on_agents(SECOND_IP).await;
    }

    /// Moves back while the agents' host is switched off, so that the last replacement must wait for it.
    async fn move_back(&mut self) {
        let agent = self.agent_name(SECOND_IP, "default").await;
        let secret = json!({"value": "second site"});
        self.api(SECOND_IP).send("PUT /secrets/written", secret).await;
        self.standby2
            .run("conclave cluster settings set retention.audit_days=2555 --accept-data-loss");
        self.host.kill();

        let wipe = self.page.next_block("rm -rf");
        self.node1.follow(&wipe);
        let token = self.standby2.run("conclave cluster join-token create");
        let replace = self.page.next_block("--replace standby1");
        self.node1.follow(&replace.with_token(&token));
        self.node1.follow(&self.page.next_block("virtual_ip.address"));
        self.point_name_to(FIRST_IP);

        let token = self.node1.run("conclave cluster join-token create");
        let replace = self.page.next_block("--replace standby2").with_token(&token);
        self.node2.start(&replace);
        let output = self.node2.wait_for_output(&agent).await;
        assert!(output.contains("remove standby2 --strand-agents"), "{output}");
        let is_waiting = |status: &Value| cause(status, "replacement_waits_for_agents").is_some();
        let status = self.node1.wait_for_status("the wait", is_waiting).await;
        assert!(status["causes"].to_string().contains(&agent), "{}", status["causes"]);
        assert!(self.node2.log().contains(&agent));

        self.host.boot().await;
        let output = self.node2.wait_for_output("exit code").await;
        assert!(replace.matches(&output) && output.contains("exit code 0"), "{output}");
        self.run_on_agents(FIRST_IP).await;
        assert_eq!(self.api(FIRST_IP).get("/secrets/written").await["value"], "second site");
        let setting = self.node2.run("conclave cluster settings show retention.audit_days");
        assert!(setting.contains("2555"), "{setting}");

        self.standby1.follow(&wipe);
        self.standby1.run("conclave backup verify");
    }
}
