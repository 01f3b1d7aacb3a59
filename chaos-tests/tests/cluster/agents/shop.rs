//! The life of the blueprint `shop`.

use std::collections::BTreeSet;
use std::time::Duration;

use conclave_localcluster::Signal;
use serde_json::json;

use super::{Site, text};

/// Kills the manager that has an execution at a random moment, and waits for the execution's end.
async fn despite_a_kill(site: &Site, execution: &str) {
    let (owner, moment) = (
        site.owner(execution).await,
        Duration::from_millis(rand::random_range(0..3000)),
    );
    eprintln!("node{owner} is killed after {moment:?}");
    tokio::time::sleep(moment).await;
    site.test.cluster.manager(owner).unwrap().signal(Signal::SIGKILL);
    site.ends(execution, "terminated").await;
    site.revive(owner).await;
}

/// Customers are served by each of the hosts, with what the database has.
async fn serves(site: &Site, count: usize) {
    let hosts = site.items("node-instances?node_id=application_host").await;
    let expected: BTreeSet<_> = hosts
        .iter()
        .map(|host| format!("it's $plums from {}", text(&host["runtime_properties"]["ip"])))
        .collect();
    let balancer = &site.machines[&site.address("balancer_host").await];
    let pages: BTreeSet<_> = (0..4).map(|_| balancer.run("curl -sSf 127.0.0.1:8080")).collect();
    assert_eq!((pages.len(), pages), (count, expected));
}

pub(super) async fn installs(site: &Site) {
    site.cfy.upload_plugin(&site.test.dir().join("plugin"));
    site.upload("shop");
    let install = site.install("shop", "shop", json!({"pool": site.pool})).await;
    despite_a_kill(site, &install).await;
    serves(site, 1).await;
    let mut expected = Vec::new();
    for (step, host) in [
        ("establish", "balancer"),
        ("preconfigure", "application"),
        ("start", "application"),
        ("start", "database"),
    ] {
        expected.push(format!("{step} on {}", site.address(&format!("{host}_host")).await));
    }
    expected.sort();
    assert_eq!(site.steps(&install), expected);
    assert_eq!(
        site.instance("shop", "application").await["runtime_properties"]["account"],
        "deploy"
    );
    let database = site.instance("shop", "database").await;
    assert!(
        text(&database["runtime_properties"]["plugin_prefix"]).starts_with("/home/root/"),
        "{database}"
    );
    let lines = site
        .items(&format!(
            "events?type=cloudify_log&agent_name={}",
            text(&database["host_id"])
        ))
        .await;
    for said in ["<out> serving", "hello from"] {
        assert!(
            lines.iter().any(|line| text(&line["message"]).contains(said)),
            "{lines:?}"
        );
    }
    site.machines[&site.address("database_host").await].run("grep '<out> serving' /home/root/*/logs/shop.log");
    site.cfy.shows(
        &["agents", "list"],
        &["database_host_", "init_script", "debian", "started"],
    );
}

/// The execution that a policy starts.
async fn triggered(site: &Site, workflow: &str) -> String {
    let path = format!("executions?workflow_id={workflow}");
    text(&site.until(workflow, async || site.items(&path).await.pop()).await["id"])
}

pub(super) async fn grows(site: &Site) {
    site.machines[&site.address("application_host").await].run("for _ in 1 2 3; do sleep 4242 >/dev/null 2>&1 & done");
    let scale = triggered(site, "scale").await;
    despite_a_kill(site, &scale).await;
    assert_eq!(site.steps(&scale).len(), 3);
    assert!(site.has_said(&scale, "threshold-breached").await);
    serves(site, 2).await;
}

/// Answers the machine that was killed.
pub(super) async fn heals(site: &mut Site) -> String {
    let watchers = async || {
        let status = site.test.client(1).get_status("/v1/cluster/status").await.ok()?;
        let watches = |number: &u8| {
            status["nodes"][usize::from(number - 1)]["report"]["parts"]["metrics"]["details"]["watched"] == 1
        };
        <[u8; 2]>::try_from((1..=3).filter(watches).collect::<Vec<_>>()).ok()
    };
    let watching = site.until("two managers that watch", watchers).await;
    let dead = site.address("application_host").await;
    site.machines.get_mut(&dead).unwrap().kill();
    site.until("an agent that is silent", async || {
        site.items("agents?state=nonresponsive").await.pop()
    })
    .await;
    let victim = watching[rand::random_range(0..2)];
    site.test.cluster.manager(victim).unwrap().signal(Signal::SIGKILL);
    let heal = triggered(site, "heal").await;
    site.revive(victim).await;
    site.ends(&heal, "terminated").await;
    assert_ne!(site.address("application_host").await, dead);
    serves(site, 2).await;
    dead
}

pub(super) async fn gets_new_agents(site: &Site) {
    let machine = &site.machines[&site.address("balancer_host").await];
    let program = "cd /home/deploy/*/; stat -L -c %i /proc/$(./cfy-agent daemons status --user deploy --name ${PWD##*/} | sed 's/.* //')/exe";
    let before = machine.run(program);
    site.cfy
        .shows(&["agents", "validate"], &["Validation done", "succeeded"]);
    site.cfy.shows(
        &["agents", "install", "--install-method", "init_script"],
        &["New agent installed.", "succeeded"],
    );
    assert_ne!(machine.run(program), before);
    serves(site, 2).await;
}

pub(super) async fn gets_a_plugin_in_advance(site: &Site) {
    let (plugin, host) = (
        text(&site.items("plugins").await[0]["id"]),
        text(&site.instance("shop", "database_host").await["id"]),
    );
    let machine = &site.machines[&site.address("database_host").await];
    let links = "find /home/*/*/environments -maxdepth 4 -type l -path '*default_tenant*'";
    machine.run(&format!("{links} -delete"));
    site.cfy.shows(
        &[
            "plugins",
            "install",
            &plugin,
            "--agent-name",
            &host,
            "--manager-hostname",
            "node2",
        ],
        &["installed"],
    );
    let states = &site.items("plugins").await[0]["installation_state"];
    assert!(
        states
            .as_array()
            .unwrap()
            .iter()
            .any(|one| one["manager"] == "node2" && one["state"] == "installed"),
        "{states}"
    );
    assert_ne!(machine.run(links), "");
    site.cfy.shows(&["plugins", "delete", "-f", &plugin], &[]);
    site.until("a host without the plugin", async || {
        machine.run(links).is_empty().then_some(())
    })
    .await;
}

pub(super) async fn goes(site: &Site, dead: &str) {
    site.run("shop", "uninstall").await;
    for address in site.machines.keys().filter(|address| *address != dead) {
        site.is_clean(address).await;
    }
    assert!(
        site.items("agents")
            .await
            .iter()
            .all(|agent| agent["state"] == "deleted")
    );
    for workflow in ["heal", "scale"] {
        assert_eq!(
            site.items(&format!("executions?workflow_id={workflow}")).await.len(),
            1,
            "{workflow}"
        );
    }
}
