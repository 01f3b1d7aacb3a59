//! Supervises this node's `influxd`. It ends with the manager: it starts in a moment, and points wait in the brokers meanwhile.

use std::os::unix::fs::DirBuilderExt;
use std::process::Stdio;
use std::time::{Duration, Instant};

use conclave_runtime::Backoff;
use conclave_runtime::account::Account;
use tokio::process::{Child, Command};

use crate::Metrics;
use crate::influx::SOCKET;
use crate::rollups::Rollups;

/// Of one answer.
pub(crate) const ROWS_MAX: usize = 1_000_000;
const PROGRAM: &str = "influxd";
const READY_POLL: Duration = Duration::from_millis(200);
/// It reads its log first, which may be long.
const READY_TIMEOUT: Duration = Duration::from_secs(300);
const PING_PERIOD: Duration = Duration::from_secs(2);
/// One that answers nothing for so long hangs.
const SILENCE_MAX: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Default, PartialEq, Eq, thiserror::Error)]
pub(crate) enum State {
    #[default]
    #[error("starting")]
    Starting,
    #[error("running")]
    Running,
    #[error("not installed: install the package influxdb")]
    Absent,
    #[error("{0}")]
    Failed(String),
}

/// Paths start in its folder. The ports are nobody's: it cannot do without them.
fn config(address: &str) -> String {
    format!(
        "# Written by Conclave before each start; changes are lost.\n\
         reporting-enabled = false\nreporting-disabled = true\nbind-address = \"{address}:0\"\n\
         [meta]\ndir = \"meta\"\n\
         [data]\ndir = \"data\"\nwal-dir = \"wal\"\nquery-log-enabled = false\ncache-max-memory-size = \"512m\"\n\
         [coordinator]\nquery-timeout = \"30s\"\nmax-concurrent-queries = 32\nmax-select-buckets = 100000\n\
         [monitor]\nstore-enabled = false\n[subscriber]\nenabled = false\n[continuous_queries]\nenabled = false\n\
         [logging]\nlevel = \"warn\"\nsuppress-logo = true\n\
         [http]\nbind-address = \"{address}:0\"\nunix-socket-enabled = true\nbind-socket = \"{SOCKET}\"\nauth-enabled = true\n\
         log-enabled = false\npprof-enabled = false\nmax-row-limit = {ROWS_MAX}\nmax-body-size = 0\n"
    )
}

impl Metrics {
    pub(crate) async fn keep_server(&self) {
        let mut backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(30));
        let state = &self.influx.state;
        loop {
            let path = std::env::var_os("PATH").unwrap_or_default();
            if std::env::split_paths(&path).any(|folder| folder.join(PROGRAM).exists()) {
                let why = match self.spawn().await {
                    Ok(child) => self.attend(child).await,
                    Err(error) => format!(
                        "InfluxDB cannot be started in {}: {error}",
                        self.options.folder.display()
                    ),
                };
                *self.rollups.lock().await = Rollups::default();
                tracing::warn!(why, "restarting InfluxDB");
                if state.send_replace(State::Failed(why)) == State::Running {
                    backoff.reset();
                }
            } else {
                state.send_replace(State::Absent);
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    async fn spawn(&self) -> std::io::Result<Child> {
        let (folder, account) = (
            &self.options.folder,
            Account::for_children(&self.options.account).map_err(std::io::Error::other)?,
        );
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
        account.own(folder).map_err(std::io::Error::other)?;
        // Its port for backups asks for no password, so it gets a network of its own where it can.
        let is_apart = Command::new("unshare")
            .args(["--net", "true"])
            .output()
            .await
            .is_ok_and(|output| output.status.success());
        let mut command = Command::new("nice");
        if is_apart {
            command.args(["unshare", "--net"]);
        } else if account.ids().is_some() {
            tracing::warn!(
                "failed to create a network namespace for InfluxDB: operations can read the metrics of all tenants"
            );
        }
        command.args(["setpriv", "--pdeathsig", "KILL"]);
        if let Some((user, group)) = account.ids() {
            command
                .args([format!("--reuid={user}"), format!("--regid={group}")])
                .arg("--clear-groups");
        }
        let settings = std::path::absolute(folder.with_extension("conf"))?;
        std::fs::write(&settings, config(if is_apart { "" } else { "127.0.0.1" }))?;
        account.own(&settings).map_err(std::io::Error::other)?;
        command
            .args([PROGRAM, "run", "-config"])
            .arg(settings)
            .current_dir(folder)
            .kill_on_drop(true);
        command
            .env_clear()
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
            .env("HOME", folder);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(std::fs::File::create(folder.with_extension("log"))?)
            .spawn()
    }

    async fn an_answer(&self) {
        while !self.influx.answers().await {
            tokio::time::sleep(READY_POLL).await;
        }
    }

    /// Why it is of no use any more; it is killed then.
    async fn attend(&self, mut child: Child) -> String {
        let serving = async {
            let begun = Instant::now();
            while let Err(error) = self.influx.begin().await {
                if begun.elapsed() > READY_TIMEOUT {
                    return error.to_string();
                }
                tokio::time::sleep(READY_POLL).await;
            }
            self.influx.state.send_replace(State::Running);
            while tokio::time::timeout(SILENCE_MAX, self.an_answer()).await.is_ok() {
                tokio::time::sleep(PING_PERIOD).await;
            }
            format!("InfluxDB has not responded for {} s", SILENCE_MAX.as_secs())
        };
        let ended = tokio::select! {
            why = serving => return why,
            ended = child.wait() => ended.map_or_else(|error| error.to_string(), |status| status.to_string()),
        };
        let log = tokio::fs::read_to_string(self.options.folder.with_extension("log"))
            .await
            .unwrap_or_default();
        format!("InfluxDB exited ({ended}) {}", log.lines().last().unwrap_or_default())
    }
}
