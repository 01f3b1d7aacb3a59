//! What takes long, or needs the release build (`CONCLAVE_PROGRAM`).

use std::time::{Duration, Instant};

use conclave_chaos_tests::hosts::address;
use conclave_chaos_tests::{Cfy, call};
use conclave_localcluster::Signal;
use serde_json::{Value, json};

use super::installing::{agent_of, expecting};
use super::{Site, text, with_site};

fn by_ssh(heartbeat: u8) -> Value {
    json!({"install_method": "remote", "user": "deploy", "key": {"get_secret": "key"}, "heartbeat": heartbeat})
}

fn again() -> Value {
    json!({"operation": "cloudify.interfaces.lifecycle.start", "node_ids": ["guest"]})
}

/// Resident MiB and seconds of processor time of some processes together.
fn usage(pids: &[i32]) -> [f64; 2] {
    let number = |file: std::path::PathBuf, at| {
        std::fs::read_to_string(file).map_or(0.0, |line| line.split(' ').nth(at).unwrap().parse().unwrap())
    };
    let threads = pids
        .iter()
        .flat_map(|pid| std::fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten());
    let pages: f64 = pids
        .iter()
        .map(|pid| number(format!("/proc/{pid}/statm").into(), 1))
        .sum();
    [
        pages / 256.0,
        threads
            .map(|thread| number(thread.path().join("schedstat"), 0))
            .sum::<f64>()
            / 1e9,
    ]
}

/// MiB and percent of a core of the manager, the broker and all agents, over two heartbeats.
async fn at_rest(site: &Site) -> [[f64; 2]; 3] {
    let is_agent = |process: &conclave_runtime::process::Process| {
        process.name().is_some_and(|name| name == "conclave-agent") && process.names(".cfy-agent".as_ref())
    };
    let agents = conclave_runtime::process::find(is_agent)
        .iter()
        .map(|agent| agent.pid)
        .collect();
    let groups = [
        vec![site.test.cluster.manager(1).unwrap().pid],
        vec![site.test.cluster.broker(1).unwrap().pid],
        agents,
    ];
    // Idle threads end after ten seconds, and take their times with them.
    tokio::time::sleep(Duration::from_secs(15)).await;
    let before = groups.each_ref().map(|pids| usage(pids)[1]);
    tokio::time::sleep(Duration::from_secs(60)).await;
    std::array::from_fn(|at| [usage(&groups[at])[0], (usage(&groups[at])[1] - before[at]) / 0.6])
}

#[test]
#[ignore = "takes minutes"]
fn two_hundred_agents_work() {
    const COUNT: u8 = 200;
    with_site(1, 1, async |site| {
        let (alone, begun) = (at_rest(site).await, Instant::now());
        site.ends(
            &site
                .install(
                    "one",
                    "crowd",
                    json!({"ip": address(2), "agent": by_ssh(30), "count": COUNT}),
                )
                .await,
            "terminated",
        )
        .await;
        let (installed, begun) = (begun.elapsed(), Instant::now());
        site.ends(&site.start("crowd", "execute_operation", again()).await, "terminated")
            .await;
        eprintln!(
            "{COUNT} agents: installed in {installed:.1?}, a script on each in {:.1?}",
            begun.elapsed()
        );
        let guests = site.items("node-instances?node_id=guest").await;
        assert_eq!(
            guests
                .iter()
                .filter(|guest| guest["runtime_properties"]["agent"] == guest["host_id"])
                .count(),
            usize::from(COUNT)
        );
        for (name, (with, without)) in ["manager", "broker", "host"]
            .iter()
            .zip(at_rest(site).await.iter().zip(alone))
        {
            let each = |at: usize| (with[at] - without[at]) / f64::from(COUNT);
            eprintln!(
                "an agent at rest costs its {name} {:.2} MiB and {:.4} % of a core",
                each(0),
                each(1)
            );
        }
        site.run("crowd", "uninstall").await;
        site.is_clean(&address(2).to_string()).await;
    });
}

/// Much as Alpine is: BusyBox, no glibc, and a helper for TLS.
#[test]
#[ignore = "needs the static agent"]
fn a_host_needs_no_more_than_busybox() {
    with_site(1, 1, async |site| {
        let address = address(2).to_string();
        let (install, link) = expecting(site, "bare", &address, "detach").await;
        let ca = site.test.cluster.ca_file();
        site.machines[&address].run(&format!(
            r#"mkdir /run/bare; cd /run/bare; mkdir -p var/spool/cron/crontabs bin etc proc dev root tmp helper
            cp /bin/busybox bin; chroot . /bin/busybox --install -s /bin; echo root:x:0:0::/root:/bin/sh > etc/passwd; echo 127.0.0.1 localhost > etc/hosts
            mount -t proc none proc; for one in null random urandom; do touch dev/$one; mount --bind /dev/$one dev/$one; done
            cp /usr/bin/openssl $(ldd /usr/bin/openssl | grep -o '/[^ ]*') helper
            printf '#!/bin/sh\nexec /helper/ld-* --library-path /helper /helper/openssl "$@"' > bin/openssl; chmod +x bin/openssl
            curl -sS --cacert {} -o tmp/install '{link}'; chroot . sh /tmp/install"#,
            ca.display()
        ));
        site.ends(&install, "terminated").await;
        assert_eq!(agent_of(site, "bare").await, site.instance("bare", "host").await["id"]);
    });
}

#[test]
#[ignore = "takes two clusters"]
fn an_agent_follows_its_cluster_and_moves_to_another() {
    with_site(3, 2, async |site| {
        site.ends(
            &site
                .install("one", "moved", json!({"ip": address(4), "agent": by_ssh(1)}))
                .await,
            "terminated",
        )
        .await;
        let record = || site.machines[&address(4).to_string()].run("cat /home/deploy/.cfy-agent/*");
        let third = format!("\"{}\"", address(3));
        assert!(record().contains(&third));
        site.test.conclave(1, &["cluster", "remove", "node3"]).unwrap();
        site.until("an agent that knows of it", async || {
            (!record().contains(&third)).then_some(())
        })
        .await;
        site.ends(&site.start("moved", "execute_operation", again()).await, "terminated")
            .await;

        let other = site.test.another(&site.hosts, 5).await;
        let (theirs, ca) = (
            Cfy::admin(&other, "user", 1),
            other.cluster.ca_file().display().to_string(),
        );
        let transfer = [
            "agents",
            "install",
            "--manager-ip",
            &address(5).to_string(),
            "--manager_certificate",
            &ca,
        ];
        site.cfy
            .refuses(&transfer, "must first restore a snapshot that contains this agent");
        let file = other.dir().join("all.zip").display().to_string();
        site.ends(
            &text(&site.ask("PUT", "snapshots/all", json!({})).await["id"]),
            "terminated",
        )
        .await;
        site.cfy.shows(&["snapshots", "download", "all", "-o", &file], &[]);
        theirs.shows(&["snapshots", "upload", &file, "-s", "all"], &[]);
        theirs.shows(&["snapshots", "restore", "all"], &[]);
        let node = other.cluster.node(1);
        let client =
            conclave_localcluster::RestClient::new(&node.rest, &node.status, ca.as_ref(), site.test.cluster.admin())
                .unwrap();
        let first = async |path: &str| {
            call(&client, "GET", &format!("/api/v3.1/{path}"), Value::Null)
                .await
                .ok()?["items"]
                .get(0)
                .cloned()
        };
        site.until("the restored agent", async || first("agents?state=restored").await)
            .await;
        site.cfy.shows(&transfer, &["has moved to the cluster at"]);
        (1..=2).for_each(|number| site.test.cluster.kill(number));
        let run = json!({"deployment_id": "moved", "workflow_id": "execute_operation", "parameters": again()});
        let ended = format!(
            "executions?status=terminated&id={}",
            text(&call(&client, "POST", "/api/v3.1/executions", run).await.unwrap()["id"])
        );
        conclave_chaos_tests::wait_for("an operation of the other cluster", super::LONG, || first(&ended)).await;
    });
}

/// No registry has it: `CONCLAVE_PYTHON_AGENT` names the `cfy-agent` of an environment that was made from its sources.
#[test]
#[ignore = "needs the original's agent"]
fn the_python_agent_works_unchanged() {
    let Ok(program) = std::env::var("CONCLAVE_PYTHON_AGENT") else {
        return eprintln!("NOT TESTED: CONCLAVE_PYTHON_AGENT is not set");
    };
    with_site(3, 1, async |site| {
        let address = address(4).to_string();
        let (install, _) = expecting(site, "python", &address, "detach").await;
        let (name, token) = (
            text(&site.instance("python", "host").await["id"]),
            text(&site.ask("POST", "tokens", json!({})).await["value"]),
        );
        let (manager, ca) = (site.test.cluster.node(1).address, site.test.cluster.ca_file());
        site.machines[&address].run(&format!(
            "export HOME=/home/root; cd; ca=$HOME/agent/cloudify/ssl/cloudify_internal_cert.pem; install -D {} $ca
            {program} setup --name {name} --rest-hosts {manager} --rest-port 53333 --rest-ca-path $ca --tenant-name default_tenant \
                --rest-token {token} --agent-dir $HOME/agent --process-management detach
            {program} daemons create --name {name}; {program} daemons start --name {name} > start.log 2>&1 || cat start.log nothing",
            ca.display()
        ));
        site.ends(&install, "terminated").await;
        assert_eq!(agent_of(site, "python").await, name);
        site.cfy.shows(&["agents", "validate"], &["succeeded"]);

        let pool = site.pool.display();
        let source = format!(
            "#!/bin/sh -e\necho wait $(ctx execution-id) >> {pool}/ledger\nuntil [ -e {pool}/go ]; do sleep 1; done\nctx logger info done"
        );
        let mut parameters = again();
        parameters["operation_kwargs"] = json!({"script_path": null, "script_source": source});
        parameters["allow_kwargs_override"] = json!(true);
        let execution = site.start("python", "execute_operation", parameters).await;
        site.until("an operation that waits", async || site.steps(&execution).pop())
            .await;
        site.test
            .cluster
            .manager(site.owner(&execution).await)
            .unwrap()
            .signal(Signal::SIGKILL);
        site.until("another owner", async || {
            site.has_said(&execution, "Resuming").await.then_some(())
        })
        .await;
        std::fs::write(site.pool.join("go"), "").unwrap();
        site.ends(&execution, "terminated").await;
        assert_eq!(site.steps(&execution).len(), 1);
        site.run("python", "uninstall").await;
    });
}
