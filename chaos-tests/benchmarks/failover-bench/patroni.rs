//! The Patroni benchmark subject: Patroni from PyPI in synchronous mode, and Debian's etcd.
//!
//! Debian's Patroni 3.0.2 is not used. After a partition, it can read a stale leader key from the returning etcd
//! member, and then promote the old primary a second time.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use conclave_chaos_tests::hosts::{FIRST_HOST, Hosts, address};
use conclave_chaos_tests::ledger::open;
use conclave_chaos_tests::patroni::{PatroniCluster, PatroniSetup, SCOPE, name};
use conclave_chaos_tests::{poll_until, python_program};
use conclave_localcluster::Signal;
use serde_json::json;
use tokio_postgres::Config;
use tokio_postgres::config::TargetSessionAttrs;

use crate::etcd::Etcd;
use crate::subject::{NODES, RecoveryMethod, Subject, WAIT_TIMEOUT, log_length, read_log_from};

/// The virtual environment that `deploy/bench failover` creates.
const VIRTUALENV: &str = "patroni-4.1.5";
/// The shortest TTL, loop interval and retry timeout that Patroni accepts, in seconds.
const TTL: u32 = 20;
const LOOP_WAIT: u32 = 1;
const RETRY_TIMEOUT: u32 = 3;

/// Three Patroni instances, each with an etcd member on the same host.
pub struct PatroniSubject {
    patroni: PatroniCluster,
    etcd: Etcd,
}

impl PatroniSubject {
    /// Starts the cluster and waits until it is healthy.
    pub async fn start(dir: &Path, hosts: &Hosts) -> Result<Self> {
        let etcd = Etcd::start(dir, hosts)?;
        let members: Vec<String> = NODES.map(|node| format!("{}:2379", address(node))).to_vec();
        let store = json!({"etcd3": {"hosts": members}});
        let mut patroni = PatroniCluster::from_setup(PatroniSetup {
            dir: dir.to_owned(),
            program: python_program(VIRTUALENV, "patroni"),
            first_address: FIRST_HOST,
            namespaces: hosts.namespaces(),
            trusted: "0.0.0.0/0",
            dynamic: json!({
                "ttl": TTL, "loop_wait": LOOP_WAIT, "retry_timeout": RETRY_TIMEOUT,
                "synchronous_mode": true, "postgresql": {"use_pg_rewind": true},
            }),
            stores: [store.clone(), store.clone(), store],
        });
        NODES.into_iter().for_each(|node| patroni.start(node));
        let subject = Self { patroni, etcd };
        if let Err(error) = subject.wait_healthy().await {
            eprintln!("{}", subject.patroni.log_tails());
            return Err(error);
        }
        Ok(subject)
    }

    /// Returns whether etcd names the node as the synchronous standby. Patroni stores that one loop after PostgreSQL
    /// shows it, and promotes no node if the primary fails in between.
    async fn is_failover_candidate(&self, node: u8) -> bool {
        let url = format!("http://{}:8008/synchronous", self.patroni.address(node));
        let mut curl = tokio::process::Command::new("curl");
        curl.args(["--silent", "--fail", "--noproxy", "*", "--max-time", "2", &url]);
        curl.output().await.is_ok_and(|output| output.status.success())
    }

    fn base_config() -> Config {
        let mut config = Config::new();
        config.user("postgres").dbname("postgres");
        config
    }
}

impl Subject for PatroniSubject {
    fn name(&self) -> &str {
        "Patroni"
    }

    /// Lists all hosts and lets the client pick the writable one, as libpq does.
    fn primary_config(&self, _node: u8) -> Config {
        let mut config = Self::base_config();
        for node in NODES {
            config.host(self.patroni.address(node).to_string());
        }
        config
            .target_session_attrs(TargetSessionAttrs::ReadWrite)
            .connect_timeout(std::time::Duration::from_millis(500));
        config
    }

    fn direct_config(&self, node: u8) -> Config {
        let mut config = Self::base_config();
        config.host(self.patroni.address(node).to_string());
        config
    }

    async fn wait_healthy(&self) -> Result<()> {
        let sql = "SELECT NOT pg_is_in_recovery(), count(*),
            min(application_name) FILTER (WHERE sync_state = 'sync'),
            coalesce(max(pg_wal_lsn_diff(pg_current_wal_lsn(), flush_lsn)), 0)::bigint
            FROM pg_stat_replication WHERE state = 'streaming'";
        let fully_replicated = || async {
            for node in NODES {
                // The query fails on a standby, which does not write WAL.
                let Ok(client) = open(&self.direct_config(node)).await else {
                    continue;
                };
                let Ok(row) = client.query_one(sql, &[]).await else {
                    continue;
                };
                let is_primary: bool = row.get(0);
                let standbys: i64 = row.get(1);
                let synchronous: Option<String> = row.get(2);
                let lag: i64 = row.get(3);
                let Some(synchronous) = NODES.into_iter().find(|node| Some(name(*node)) == synchronous) else {
                    continue;
                };
                if is_primary && standbys == 2 && lag < 1 << 20 && self.is_failover_candidate(synchronous).await {
                    return Some(());
                }
            }
            None
        };
        poll_until(WAIT_TIMEOUT, fully_replicated)
            .await
            .context("timed out waiting for Patroni to have a primary and two standbys")
    }

    async fn kill_node(&mut self, node: u8) -> Result<()> {
        self.patroni.kill(node);
        self.etcd.kill_member(node)
    }

    fn kill_postgres(&self, node: u8) -> Result<()> {
        let postmaster = self.patroni.postmaster(node).context("PostgreSQL is not running")?;
        postmaster.signal(Signal::SIGKILL);
        Ok(())
    }

    async fn start_node(&mut self, node: u8) -> Result<()> {
        self.etcd.start_member(node)?;
        self.patroni.start(node);
        Ok(())
    }

    /// In synchronous mode, Patroni hands over only to the synchronous standby.
    async fn switch_over(&self, from: u8, preferred: u8) -> Result<()> {
        let mut to = preferred;
        for node in NODES {
            if self.is_failover_candidate(node).await {
                to = node;
            }
        }
        let output = tokio::process::Command::new(python_program(VIRTUALENV, "patronictl"))
            .arg("-c")
            .arg(self.patroni.config_file(to))
            .args(["switchover", SCOPE, "--force"])
            .args(["--leader", &name(from), "--candidate", &name(to)])
            .output()
            .await?;
        let stdout = String::from_utf8_lossy(&output.stdout);
        // `patronictl` also exits with 0 if Patroni rejects the request.
        ensure!(stdout.contains("Successfully switched over"), "patronictl: {stdout}");
        Ok(())
    }

    fn log_offset(&self, node: u8) -> u64 {
        log_length(&self.patroni.log_file(node))
    }

    fn recovery_method(&self, node: u8, from: u64) -> RecoveryMethod {
        let log = read_log_from(&self.patroni.log_file(node), from);
        if log.contains("replica has been created") {
            RecoveryMethod::Copy
        } else if log.contains("running pg_rewind") {
            RecoveryMethod::Rewind
        } else {
            RecoveryMethod::Plain
        }
    }

    async fn stop(&mut self) -> Result<()> {
        for node in NODES {
            self.kill_node(node).await?;
        }
        Ok(())
    }
}
