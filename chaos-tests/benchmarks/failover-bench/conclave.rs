//! The Conclave benchmark subject: a cluster of three managers.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result, ensure};
use conclave_chaos_tests::benchmark::{self, Silent};
use conclave_chaos_tests::hosts::{FIRST_HOST, Hosts};
use conclave_chaos_tests::ledger::DatabaseAccess;
use conclave_chaos_tests::{aged, poll_until};
use conclave_localcluster::{LocalCluster, Signal};
use tokio_postgres::Config;

use crate::SubjectKind;
use crate::subject::{NODES, RecoveryMethod, Subject, WAIT_TIMEOUT, log_length, read_log_from};

/// A cluster of complete managers, including the broker, the REST API and workflows.
pub struct Conclave {
    cluster: LocalCluster,
    access: DatabaseAccess,
    kind: SubjectKind,
    target: Option<PathBuf>,
}

impl Conclave {
    /// Starts the cluster and waits until it is healthy.
    pub async fn start(kind: SubjectKind, dir: &Path, program: PathBuf, hosts: &Hosts) -> Result<Self> {
        let mut spec = benchmark::three_nodes(dir.join("cluster"), program, serde_json::Map::new());
        let target = (kind != SubjectKind::Conclave).then(|| dir.join("backups"));
        if let Some(target) = &target {
            let passphrase_file = dir.join("passphrase");
            std::fs::write(&passphrase_file, "correct horse battery")?;
            // A schedule creates the first backup at once.
            let schedule = "0 0 29 2 *";
            let backup =
                serde_json::json!({"target": target, "passphrase_file": passphrase_file, "schedule": schedule});
            spec.config.insert("backup".into(), backup);
        }
        let outcome = async {
            let cluster = match kind {
                SubjectKind::Aged => aged::start(&spec, FIRST_HOST, &hosts.namespaces()).await?,
                _ => LocalCluster::up_in_namespaces(&spec, FIRST_HOST, &hosts.namespaces(), &Silent).await?,
            };
            cluster.wait_healthy(1, WAIT_TIMEOUT).await?;
            Ok(cluster)
        };
        match outcome.await {
            Ok(cluster) => {
                let access = DatabaseAccess::new(&cluster).await;
                Ok(Self {
                    cluster,
                    access,
                    kind,
                    target,
                })
            }
            Err(error) => {
                if let Ok(partial) = LocalCluster::load(&spec.dir) {
                    partial.down(false, &Silent).await?;
                }
                Err(error)
            }
        }
    }

    fn log_file(&self, node: u8) -> PathBuf {
        self.cluster.layout().node(node).log_file()
    }
}

impl Subject for Conclave {
    fn name(&self) -> &str {
        match self.kind {
            SubjectKind::Archiving => "Conclave with backups",
            SubjectKind::Aged => "Conclave with backups, aged",
            _ => "Conclave",
        }
    }

    fn primary_config(&self, node: u8) -> Config {
        self.access.proxy_config(node)
    }

    fn direct_config(&self, node: u8) -> Config {
        self.access.direct_config(node)
    }

    async fn wait_healthy(&self) -> Result<()> {
        for node in NODES {
            self.cluster.wait_healthy(node, WAIT_TIMEOUT).await?;
        }
        Ok(())
    }

    async fn kill_node(&mut self, node: u8) -> Result<()> {
        let processes = [
            self.cluster.manager(node),
            self.cluster.postmaster(node),
            self.cluster.broker(node),
        ];
        self.cluster.kill(node);
        for process in processes.into_iter().flatten() {
            process.kill().await?;
        }
        Ok(())
    }

    fn kill_postgres(&self, node: u8) -> Result<()> {
        let postmaster = self.cluster.postmaster(node).context("PostgreSQL is not running")?;
        postmaster.signal(Signal::SIGKILL);
        Ok(())
    }

    async fn start_node(&mut self, node: u8) -> Result<()> {
        self.cluster.start(node).await?;
        Ok(())
    }

    async fn switch_over(&self, _from: u8, to: u8) -> Result<()> {
        let command = self.cluster.command(to);
        let output = tokio::process::Command::from(command)
            .args(["cluster", "set-active", &format!("node{to}"), "--config"])
            .arg(self.cluster.layout().node(to).config_file())
            .output()
            .await?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "set-active: {stderr}");
        Ok(())
    }

    fn log_offset(&self, node: u8) -> u64 {
        log_length(&self.log_file(node))
    }

    fn recovery_method(&self, node: u8, from: u64) -> RecoveryMethod {
        let log = read_log_from(&self.log_file(node), from);
        if log.contains("cloning the primary") {
            RecoveryMethod::Copy
        } else if log.contains("running pg_rewind") {
            RecoveryMethod::Rewind
        } else {
            RecoveryMethod::Plain
        }
    }

    async fn archiving_started_at(&self, primary: u8) -> Result<Option<SystemTime>> {
        let Some(target) = &self.target else { return Ok(None) };
        // A primary stores its timeline's history when it has finished comparing the target with its WAL.
        let sql = "SELECT system_identifier || '/wal/' || left(pg_walfile_name(pg_current_wal_lsn()), 8) || '.history'
            FROM pg_control_system()";
        let server = self.access.connect_directly(primary).await?;
        let history = target.join(server.query_one(sql, &[]).await?.get::<_, &str>(0));
        let stored = poll_until(WAIT_TIMEOUT, || async { history.metadata().ok() }).await;
        Ok(Some(stored.context("archiving did not resume")?.modified()?))
    }

    async fn stop(&mut self) -> Result<()> {
        Ok(self.cluster.down(false, &Silent).await?)
    }
}
