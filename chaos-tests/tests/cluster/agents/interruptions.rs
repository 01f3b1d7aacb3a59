//! What happens to an operation in the middle of its run on a host.

use serde_json::json;

use super::Site;

async fn attempt(site: &Site, execution: &str, number: u8) {
    let mark = site.pool.join(format!("waits-{execution}-{number}"));
    site.until("an operation that waits", async || mark.exists().then_some(()))
        .await;
}

async fn waiting(site: &Site) -> String {
    let execution = site
        .start(
            "shop",
            "execute_operation",
            json!({"operation": "chores.wait", "node_ids": ["database"]}),
        )
        .await;
    attempt(site, &execution, 0).await;
    execution
}

async fn goes_on(site: &Site, execution: &str, runs: usize) {
    std::fs::write(site.pool.join(format!("go-{execution}")), "").unwrap();
    site.ends(execution, "terminated").await;
    assert_eq!(site.steps(execution).len(), runs);
    assert_eq!(
        site.instance("shop", "database").await["runtime_properties"]["waited"],
        execution
    );
}

/// With its database and its broker; and the agent's broker dies too.
pub(super) async fn the_owner_dies(site: &Site) {
    let execution = waiting(site).await;
    let (owner, machine) = (
        site.owner(&execution).await,
        &site.machines[&site.address("database_host").await],
    );
    let connection = || machine.run("ss -Htn state established dport = 5671");
    let before = connection();
    let used = (1..=3)
        .find(|number| before.contains(&format!("{}:5671", site.test.cluster.node(*number).address)))
        .unwrap();
    site.test
        .cluster
        .broker(used)
        .unwrap()
        .signal(conclave_localcluster::Signal::SIGKILL);
    site.test.cluster.kill(owner);
    site.until("another owner", async || {
        site.has_said(&execution, "Resuming").await.then_some(())
    })
    .await;
    site.until("another broker", async || {
        Some(connection()).filter(|now| !now.is_empty() && *now != before)
    })
    .await;
    goes_on(site, &execution, 1).await;
    site.revive(owner).await;
}

pub(super) async fn users_cancel(site: &Site) {
    for action in ["cancel", "kill"] {
        let execution = waiting(site).await;
        site.ask("POST", &format!("executions/{execution}"), json!({"action": action}))
            .await;
        site.ends(&execution, "cancelled").await;
        let said = async || {
            (site.instance("shop", "database").await["runtime_properties"]["last_words"] == execution).then_some(())
        };
        site.until("the script's last words", said).await;
        site.ask(
            "POST",
            &format!("executions/{execution}"),
            json!({"action": "force-resume"}),
        )
        .await;
        goes_on(site, &execution, 2).await;
    }
}

pub(super) async fn the_agent_crashes_and_the_host_reboots(site: &mut Site) {
    let (execution, address) = (waiting(site).await, site.address("database_host").await);
    site.machines[&address].run("kill -9 $(/etc/init.d/cloudify-worker-* status | sed 's/.* //')");
    attempt(site, &execution, 1).await;
    let machine = site.machines.get_mut(&address).unwrap();
    machine.kill();
    machine.boot().await;
    attempt(site, &execution, 2).await;
    assert!(
        site.has_said(&execution, "or its host restarted while the operation ran")
            .await
    );
    goes_on(site, &execution, 3).await;
}
