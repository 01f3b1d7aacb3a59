//! Agent tests that take long or need the release build (`CONCLAVE_PROGRAM`).

use std::time::{Duration, Instant};

use conclave_chaos_tests::hosts::address;
use conclave_chaos_tests::{Cfy, call};
use conclave_localcluster::Signal;
use conclave_testkit::{Capability, require};
use serde_json::{Value, json};

use super::installing::{agent_of, start_provided_install};
use super::{Testbed, expect_string, with_testbed};

fn ssh_agent_config(heartbeat: u8) -> Value {
    json!({"install_method": "remote", "user": "deploy", "key": {"get_secret": "key"}, "heartbeat": heartbeat})
}

fn rerun_start_parameters() -> Value {
    json!({"operation": "cloudify.interfaces.lifecycle.start", "node_ids": ["guest"]})
}

/// Returns the total resident memory in MiB and the total CPU time in seconds of some processes.
fn usage(pids: &[i32]) -> [f64; 2] {
    let number = |file: std::path::PathBuf, index| {
        std::fs::read_to_string(file).map_or(0.0, |line| line.split(' ').nth(index).unwrap().parse().unwrap())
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

/// Measures the memory (MiB) and CPU use (percent of a core) of the idle manager, the broker and all agents, over two
/// heartbeat intervals.
async fn idle_usage(testbed: &Testbed) -> [[f64; 2]; 3] {
    let is_agent = |process: &conclave_runtime::process::Process| {
        process.name().is_some_and(|name| name == "conclave-agent")
            && process.command_line_contains(".cfy-agent".as_ref())
    };
    let agents = conclave_runtime::process::find(is_agent)
        .iter()
        .map(|agent| agent.pid)
        .collect();
    let groups = [
        vec![testbed.test.cluster.manager(1).unwrap().pid],
        vec![testbed.test.cluster.broker(1).unwrap().pid],
        agents,
    ];
    // Idle threads exit after ten seconds, and their CPU time then disappears from the total.
    tokio::time::sleep(Duration::from_secs(15)).await;
    let before = groups.each_ref().map(|pids| usage(pids)[1]);
    tokio::time::sleep(Duration::from_secs(60)).await;
    std::array::from_fn(|index| {
        [
            usage(&groups[index])[0],
            (usage(&groups[index])[1] - before[index]) / 0.6,
        ]
    })
}

#[test]
#[ignore = "takes minutes"]
fn two_hundred_agents_work() {
    const COUNT: u8 = 200;
    with_testbed(1, 1, async |testbed| {
        let baseline = idle_usage(testbed).await;
        let started_at = Instant::now();
        testbed
            .assert_ends_with(
                &testbed
                    .install(
                        "one",
                        "crowd",
                        json!({"ip": address(2), "agent": ssh_agent_config(30), "count": COUNT}),
                    )
                    .await,
                "terminated",
            )
            .await;
        let installed = started_at.elapsed();
        let started_at = Instant::now();
        testbed
            .assert_ends_with(
                &testbed
                    .start("crowd", "execute_operation", rerun_start_parameters())
                    .await,
                "terminated",
            )
            .await;
        eprintln!(
            "{COUNT} agents: installed in {installed:.1?}, a script on each in {:.1?}",
            started_at.elapsed()
        );
        let guests = testbed.items("node-instances?node_id=guest").await;
        assert_eq!(
            guests
                .iter()
                .filter(|guest| guest["runtime_properties"]["agent"] == guest["host_id"])
                .count(),
            usize::from(COUNT)
        );
        for (name, (with, without)) in ["manager", "broker", "host"]
            .iter()
            .zip(idle_usage(testbed).await.iter().zip(baseline))
        {
            let per_agent = |index: usize| (with[index] - without[index]) / f64::from(COUNT);
            eprintln!(
                "an idle agent costs its {name} {:.2} MiB and {:.4} % of a core",
                per_agent(0),
                per_agent(1)
            );
        }
        testbed.run("crowd", "uninstall").await;
        testbed.wait_until_clean(&address(2).to_string()).await;
    });
}

/// The host resembles Alpine: it has BusyBox and a TLS helper, but no glibc.
#[test]
#[ignore = "needs the static agent"]
fn a_host_needs_only_busybox() {
    with_testbed(1, 1, async |testbed| {
        let address = address(2).to_string();
        let (install, link) = start_provided_install(testbed, "bare", &address, "detach").await;
        let ca = testbed.test.cluster.ca_file();
        testbed.machines[&address].run(&format!(
            r#"mkdir /run/bare; cd /run/bare; mkdir -p var/spool/cron/crontabs bin etc proc dev root tmp helper
            cp /bin/busybox bin; chroot . /bin/busybox --install -s /bin
            echo root:x:0:0::/root:/bin/sh > etc/passwd; echo 127.0.0.1 localhost > etc/hosts
            mount -t proc none proc
            for one in null random urandom; do touch dev/$one; mount --bind /dev/$one dev/$one; done
            cp /usr/bin/openssl $(ldd /usr/bin/openssl | grep -o '/[^ ]*') helper
            printf '#!/bin/sh\nexec /helper/ld-* --library-path /helper /helper/openssl "$@"' > bin/openssl
            chmod +x bin/openssl
            curl -sS --cacert {} -o tmp/install '{link}'; chroot . sh /tmp/install"#,
            ca.display()
        ));
        testbed.assert_ends_with(&install, "terminated").await;
        assert_eq!(
            agent_of(testbed, "bare").await,
            testbed.instance("bare", "host").await["id"]
        );
    });
}

#[test]
#[ignore = "needs two clusters"]
fn an_agent_tracks_membership_and_moves_to_another_cluster() {
    with_testbed(3, 2, async |testbed| {
        testbed
            .assert_ends_with(
                &testbed
                    .install("one", "moved", json!({"ip": address(4), "agent": ssh_agent_config(1)}))
                    .await,
                "terminated",
            )
            .await;
        let agent_config = || testbed.machines[&address(4).to_string()].run("cat /home/deploy/.cfy-agent/*");
        let third = format!("\"{}\"", address(3));
        assert!(agent_config().contains(&third));
        testbed.test.conclave(1, &["cluster", "remove", "node3"]).unwrap();
        testbed
            .wait_for("the agent to forget the removed node", async || {
                (!agent_config().contains(&third)).then_some(())
            })
            .await;
        testbed
            .assert_ends_with(
                &testbed
                    .start("moved", "execute_operation", rerun_start_parameters())
                    .await,
                "terminated",
            )
            .await;

        let other = testbed.test.start_second_cluster(&testbed.hosts, 5).await;
        let other_cfy = Cfy::admin(&other, "user", 1);
        let ca = other.cluster.ca_file().display().to_string();
        let transfer = [
            "agents",
            "install",
            "--manager-ip",
            &address(5).to_string(),
            "--manager_certificate",
            &ca,
        ];
        testbed
            .cfy
            .assert_fails(&transfer, "must first restore a snapshot that contains this agent");
        let file = other.dir().join("all.zip").display().to_string();
        testbed
            .assert_ends_with(
                &expect_string(&testbed.request("PUT", "snapshots/all", json!({})).await["id"]),
                "terminated",
            )
            .await;
        testbed
            .cfy
            .assert_output(&["snapshots", "download", "all", "-o", &file], &[]);
        other_cfy.assert_output(&["snapshots", "upload", &file, "-s", "all"], &[]);
        other_cfy.assert_output(&["snapshots", "restore", "all"], &[]);
        let node = other.cluster.node(1);
        let client =
            conclave_localcluster::RestClient::new(&node.rest, &node.status, ca.as_ref(), testbed.test.cluster.admin())
                .unwrap();
        let first_item = async |path: &str| {
            call(&client, "GET", &format!("/api/v3.1/{path}"), Value::Null)
                .await
                .ok()?["items"]
                .get(0)
                .cloned()
        };
        testbed
            .wait_for("the restored agent", async || first_item("agents?state=restored").await)
            .await;
        testbed.cfy.assert_output(&transfer, &["has moved to the cluster at"]);
        (1..=2).for_each(|number| testbed.test.cluster.kill(number));
        let run = json!({
            "deployment_id": "moved",
            "workflow_id": "execute_operation",
            "parameters": rerun_start_parameters(),
        });
        let ended = format!(
            "executions?status=terminated&id={}",
            expect_string(&call(&client, "POST", "/api/v3.1/executions", run).await.unwrap()["id"])
        );
        conclave_chaos_tests::wait_for("an operation of the other cluster", super::TIMEOUT, || {
            first_item(&ended)
        })
        .await;
    });
}

/// No registry has Cloudify's Python agent. `CONCLAVE_PYTHON_AGENT` is the path of `cfy-agent` in a virtualenv that was
/// built from its sources.
#[test]
#[ignore = "needs Cloudify's Python agent"]
fn the_python_agent_works_unchanged() {
    if !require(Capability::Variable("CONCLAVE_PYTHON_AGENT")) {
        return;
    }
    let program = std::env::var("CONCLAVE_PYTHON_AGENT").unwrap();
    with_testbed(3, 1, async |testbed| {
        let address = address(4).to_string();
        let (install, _) = start_provided_install(testbed, "python", &address, "detach").await;
        let name = expect_string(&testbed.instance("python", "host").await["id"]);
        let token = expect_string(&testbed.request("POST", "tokens", json!({})).await["value"]);
        let manager = testbed.test.cluster.node(1).address;
        let ca = testbed.test.cluster.ca_file();
        testbed.machines[&address].run(&format!(
            "export HOME=/home/root; cd; ca=$HOME/agent/cloudify/ssl/cloudify_internal_cert.pem; install -D {} $ca
            {program} setup --name {name} --rest-hosts {manager} --rest-port 53333 --rest-ca-path $ca \
                --tenant-name default_tenant --rest-token {token} \
                --agent-dir $HOME/agent --process-management detach
            {program} daemons create --name {name}
            {program} daemons start --name {name} > start.log 2>&1 || cat start.log nothing",
            ca.display()
        ));
        testbed.assert_ends_with(&install, "terminated").await;
        assert_eq!(agent_of(testbed, "python").await, name);
        testbed.cfy.assert_output(&["agents", "validate"], &["succeeded"]);

        let pool = testbed.pool.display();
        let source = format!(
            "#!/bin/sh -e\necho wait $(ctx execution-id) >> {pool}/ledger\nuntil [ -e {pool}/go ]; do sleep 1; done\n\
             ctx logger info done"
        );
        let mut parameters = rerun_start_parameters();
        parameters["operation_kwargs"] = json!({"script_path": null, "script_source": source});
        parameters["allow_kwargs_override"] = json!(true);
        let execution = testbed.start("python", "execute_operation", parameters).await;
        testbed
            .wait_for("the operation to start waiting", async || {
                testbed.steps(&execution).pop()
            })
            .await;
        testbed
            .test
            .cluster
            .manager(testbed.owner(&execution).await)
            .unwrap()
            .signal(Signal::SIGKILL);
        testbed
            .wait_for("another owner", async || {
                testbed.has_logged(&execution, "Resuming").await.then_some(())
            })
            .await;
        std::fs::write(testbed.pool.join("go"), "").unwrap();
        testbed.assert_ends_with(&execution, "terminated").await;
        assert_eq!(testbed.steps(&execution).len(), 1);
        testbed.run("python", "uninstall").await;
    });
}
