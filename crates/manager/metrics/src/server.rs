//! Supervises this node's `influxd`. It stops with the manager, because it starts quickly and the brokers buffer points
//! in the meantime.

use std::process::{Output, Stdio};
use std::sync::Arc;
use std::time::Duration;

use conclave_runtime::account::Account;
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_runtime::process::{Process, TRIAL_DIR};
use conclave_runtime::{Retry, Tasks, progress, run_blocking};
use tokio::process::{Child, Command};

use crate::Metrics;
use crate::influx::{MetricsError, SOCKET};
use crate::rollup_cache::RollupCache;

/// Maximum number of rows in one response.
pub(crate) const MAX_ROWS: usize = 1_000_000;
/// Maximum number of series of a tenant. InfluxDB keeps their index in memory.
pub(crate) const MAX_SERIES: usize = 1_000_000;
/// InfluxDB cancels a query after this time.
pub(crate) const QUERY_TIMEOUT_SECONDS: u64 = 30;
const PROGRAM: &str = "influxd";
/// The address of InfluxDB's TCP ports, which cannot be disabled. Its backup port has no authentication. Linux lets a
/// server listen on a multicast address, but makes no TCP connection to one.
const UNREACHABLE_ADDRESS: &str = "224.0.0.0:0";
const READY_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A starting server that makes no progress for this long is restarted. It first replays its write-ahead log.
const START_STALL_TIMEOUT: Duration = Duration::from_secs(300);
/// The status reports a start that takes longer than this.
const SLOW_START: Duration = Duration::from_secs(60);
const INITIAL_RESTART_DELAY: Duration = Duration::from_millis(200);
const MAX_RESTART_DELAY: Duration = Duration::from_secs(30);
const PING_INTERVAL: Duration = Duration::from_secs(2);
/// The server's files are listed after every so many pings.
const PINGS_PER_LISTING: u64 = 5;
/// InfluxDB is considered hung if it neither responds nor makes progress for this long.
const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_secs(30);
/// A server that does not respond for this long is restarted even if it is busy, because failing can keep it busy.
const BUSY_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Debug, Clone, Default, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ServerState {
    #[default]
    #[error("starting")]
    Starting,
    #[error("running")]
    Running,
    #[error("not installed: install the package influxdb")]
    NotInstalled,
    #[error("{0}")]
    Failed(String),
}

/// Returns the InfluxDB configuration. Paths are relative to its data directory, and so is `root`.
fn config(root: &str) -> String {
    format!(
        "# Written by Conclave before each start; changes are lost.\n\
         reporting-enabled = false\nreporting-disabled = true\nbind-address = \"{UNREACHABLE_ADDRESS}\"\n\
         [meta]\ndir = \"{root}/meta\"\n\
         [data]\ndir = \"{root}/data\"\nwal-dir = \"{root}/wal\"\n\
         query-log-enabled = false\ncache-max-memory-size = \"512m\"\n\
         max-series-per-database = {MAX_SERIES}\n\
         [coordinator]\nquery-timeout = \"{QUERY_TIMEOUT_SECONDS}s\"\n\
         max-concurrent-queries = 32\nmax-select-buckets = 100000\n\
         [monitor]\nstore-enabled = false\n[subscriber]\nenabled = false\n[continuous_queries]\nenabled = false\n\
         [logging]\nlevel = \"warn\"\nsuppress-logo = true\n\
         [http]\nbind-address = \"{UNREACHABLE_ADDRESS}\"\nunix-socket-enabled = true\n\
         bind-socket = \"{SOCKET}\"\nauth-enabled = true\n\
         log-enabled = false\npprof-enabled = false\nmax-row-limit = {MAX_ROWS}\nmax-body-size = 0\n"
    )
}

/// Checks the output of `influxd version`. Later major versions have another configuration format and API. A build
/// that does not know its version passes.
fn check_version(output: &str) -> std::io::Result<()> {
    let mut versions = output
        .split_whitespace()
        .filter_map(|word| word.trim_start_matches('v').split_once('.')?.0.parse::<u32>().ok());
    match versions.next() {
        Some(major) if major != 1 => Err(std::io::Error::other(format!(
            "the {PROGRAM} on the PATH has version {major}: install InfluxDB 1.x, or put it first on the PATH"
        ))),
        _ => Ok(()),
    }
}

/// Runs a short command. It is killed if it stalls.
async fn run_probe(program: &str, arguments: &[&str]) -> std::io::Result<Output> {
    let mut command = Command::new(program);
    command.args(arguments).kill_on_drop(true);
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let child = command.spawn()?;
    let process = Process::from_child(&child)?;
    let output = process
        .while_progressing(UNRESPONSIVE_TIMEOUT, child.wait_with_output())
        .await;
    output.map_err(|stalled| std::io::Error::new(std::io::ErrorKind::TimedOut, format!("{program} {stalled}")))?
}

fn is_installed() -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|dir| dir.join(PROGRAM).exists())
}

/// A server process, which is killed when this value is dropped. Its write-ahead log has every acknowledged write.
struct Server {
    child: Child,
    process: Process,
    pings: u64,
    last_check: FileCheck,
}

/// The result of comparing the server's files with their stored list.
#[derive(PartialEq, Eq)]
enum FileCheck {
    Complete,
    Incomplete,
    Failed,
}

impl Server {
    fn new(child: Child) -> std::io::Result<Self> {
        let process = Process::from_child(&child)?;
        Ok(Self {
            child,
            process,
            pings: 0,
            last_check: FileCheck::Complete,
        })
    }
}

/// Starts the server or pings it in each round.
struct Supervisor {
    metrics: Arc<Metrics>,
    server: Option<Server>,
}

impl Work for Supervisor {
    async fn round(&mut self) -> RoundResult {
        let metrics = &self.metrics;
        let checked = match self.server.take() {
            Some(server) => metrics.ping(server).await,
            None if is_installed() => metrics.launch().await,
            None => {
                metrics.influx.state.send_replace(ServerState::NotInstalled);
                return Ok(Round::Done);
            }
        };
        match checked {
            Ok(server) => {
                self.server = Some(server);
                Ok(Round::Done)
            }
            Err(reason) => {
                *metrics.rollups.lock().await = RollupCache::default();
                metrics.starts.record_failure(&reason);
                metrics.influx.state.send_replace(ServerState::Failed(reason.clone()));
                Err(reason.into())
            }
        }
    }

    async fn wake(&mut self) {
        match &mut self.server {
            // The next round reads the exit status again, and reports it.
            Some(server) => drop(server.child.wait().await),
            None => std::future::pending().await,
        }
    }
}

impl Metrics {
    pub(crate) fn start_server(self: &Arc<Self>, tasks: &Tasks) {
        let job = Job::new("InfluxDB")
            .every(PING_INTERVAL)
            .backoff(INITIAL_RESTART_DELAY, MAX_RESTART_DELAY)
            .needs(&self.options.ready);
        let supervisor = Supervisor {
            metrics: Arc::clone(self),
            server: None,
        };
        tasks.spawn_job(job, supervisor);
    }

    /// Spawns a server that keeps its files in `root`, which is relative to its directory.
    async fn spawn(&self, root: &str) -> std::io::Result<Child> {
        let dir = &self.options.dir;
        let account = Account::for_children(&self.options.account).map_err(std::io::Error::other)?;
        // InfluxDB needs no network, so it runs in its own network namespace where possible.
        let is_isolated = match run_probe("unshare", &["--net", "true"]).await {
            Err(error) if error.kind() == std::io::ErrorKind::TimedOut => return Err(error),
            probe => probe.is_ok_and(|output| output.status.success()),
        };
        let mut command = Command::new("nice");
        if is_isolated {
            command.args(["unshare", "--net"]);
        }
        command.args(["setpriv", "--pdeathsig", "KILL"]);
        if let Some((user, group)) = account.ids() {
            command
                .args([format!("--reuid={user}"), format!("--regid={group}")])
                .arg("--clear-groups");
        }
        let config_path = std::path::absolute(self.config_file())?;
        std::fs::write(&config_path, config(root))?;
        account.chown(&config_path).map_err(std::io::Error::other)?;
        command
            .args([PROGRAM, "run", "-config"])
            .arg(config_path)
            .current_dir(dir)
            .kill_on_drop(true);
        command
            .env_clear()
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
            .env("HOME", dir);
        // The log can contain tenants' queries.
        let log = std::fs::File::options()
            .create(true)
            .append(true)
            .open(dir.with_extension("log"))?;
        log.set_len(0)?;
        log.set_permissions(std::os::unix::fs::PermissionsExt::from_mode(0o600))?;
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn()
    }

    async fn wait_for_response(&self) {
        while !self.influx.is_responding().await {
            tokio::time::sleep(READY_POLL_INTERVAL).await;
        }
    }

    /// Starts and initializes a server.
    async fn launch(self: &Arc<Self>) -> Result<Server, String> {
        let _starting = self.starts.starting();
        let not_started = |error| format!("InfluxDB cannot be started in {}: {error}", self.options.dir.display());
        self.prepare_start().await.map_err(not_started)?;
        let mut server = Server::new(self.spawn(".").await.map_err(not_started)?).map_err(not_started)?;
        if let Err(reason) = self.wait_until_initialized(&mut server).await {
            let exit_status = server.child.try_wait().map_err(not_started)?;
            self.files.record_failed_start(exit_status);
            return Err(reason);
        }
        let metrics = Arc::clone(self);
        run_blocking(move || metrics.keep_files()).await.map_err(not_started)?;
        self.starts.record_process(server.process);
        self.starts.record_ready();
        self.influx.state.send_replace(ServerState::Running);
        Ok(server)
    }

    async fn prepare_start(self: &Arc<Self>) -> std::io::Result<()> {
        let version = run_probe(PROGRAM, &["version"]).await?;
        check_version(&String::from_utf8_lossy(&version.stdout))?;
        let metrics = Arc::clone(self);
        let preparation = run_blocking(move || metrics.prepare_files());
        let needs_trial = tokio::select! {
            needs_trial = progress::allow(progress::LONG_ROUND, preparation) => needs_trial?,
            never = self.report_slow_start() => match never {},
        };
        if !needs_trial {
            return Ok(());
        }
        let mut server = Server::new(self.spawn(TRIAL_DIR).await?)?;
        let has_passed = self.wait_until_initialized(&mut server).await.is_ok();
        if server.child.try_wait()?.is_none() {
            server.child.kill().await?;
        }
        tracing::info!(has_passed, "tried InfluxDB with new files");
        let metrics = Arc::clone(self);
        run_blocking(move || metrics.files.record_trial(has_passed)).await
    }

    async fn wait_until_initialized(&self, server: &mut Server) -> Result<(), String> {
        tokio::select! {
            initialized = self.initialize_server(server.process) => initialized,
            reason = self.wait_for_exit(&mut server.child) => Err(reason),
            never = self.report_slow_start() => match never {},
        }
    }

    async fn report_slow_start(&self) -> std::convert::Infallible {
        tokio::time::sleep(SLOW_START).await;
        let reason = format!("InfluxDB has been starting for over {} s", SLOW_START.as_secs());
        self.influx.state.send_replace(ServerState::Failed(reason));
        std::future::pending().await
    }

    async fn initialize_server(&self, process: Process) -> Result<(), String> {
        let mut last_error = String::new();
        let retry = Retry::<MetricsError>::with_backoff(READY_POLL_INTERVAL, PING_INTERVAL);
        let initialized = retry.until_ok(|| self.influx.initialize(), |error| last_error = error.to_string());
        let started = progress::idle(process.while_progressing(START_STALL_TIMEOUT, initialized)).await;
        started.map_err(|stalled| format!("InfluxDB did not start: it {stalled}. {last_error}"))
    }

    /// Returns the server if it responds, and kills it if it hangs.
    async fn ping(self: &Arc<Self>, mut server: Server) -> Result<Server, String> {
        let response = server
            .process
            .while_progressing(UNRESPONSIVE_TIMEOUT, self.wait_for_response());
        tokio::select! {
            biased;
            reason = self.wait_for_exit(&mut server.child) => return Err(reason),
            response = response => response.map_err(|stalled| format!("InfluxDB has not responded: it {stalled}"))?,
            () = tokio::time::sleep(BUSY_TIMEOUT) => {
                return Err(format!("InfluxDB has not responded for {} s", BUSY_TIMEOUT.as_secs()));
            }
        }
        if server.pings.is_multiple_of(PINGS_PER_LISTING) {
            self.check_files(&mut server).await?;
        }
        server.pings += 1;
        Ok(server)
    }

    /// Fails if the server's files are incomplete twice in a row. The next start then records the loss.
    async fn check_files(self: &Arc<Self>, server: &mut Server) -> Result<(), String> {
        let metrics = Arc::clone(self);
        let listed = run_blocking(move || metrics.update_listing()).await;
        let check = match listed {
            Ok(false) => FileCheck::Complete,
            Ok(true) if server.last_check == FileCheck::Incomplete => {
                return Err("some of InfluxDB's files were deleted or shortened while it was running".into());
            }
            Ok(true) => FileCheck::Incomplete,
            // The server works without the listing, for example on a full disk.
            Err(error) => {
                if server.last_check != FileCheck::Failed {
                    tracing::warn!(%error, "failed to store the list of InfluxDB's files");
                }
                FileCheck::Failed
            }
        };
        server.last_check = check;
        Ok(())
    }

    /// Waits until the server exits, and returns the cause for the status.
    async fn wait_for_exit(&self, child: &mut Child) -> String {
        let exit_status = match child.wait().await {
            Ok(status) => status.to_string(),
            Err(error) => error.to_string(),
        };
        // The status is public and the log can contain tenants' queries, so the reason does not quote it.
        let log = self.options.dir.with_extension("log");
        format!("InfluxDB exited ({exit_status}); see {}", log.display())
    }
}

#[cfg(test)]
mod tests {
    use super::check_version;

    #[test]
    fn only_influxdb_1_is_started() {
        assert!(check_version("InfluxDB v1.6.7~rc0 (git: unknown unknown)").is_ok());
        assert!(check_version("InfluxDB vunknown (git: unknown unknown)").is_ok());
        for output in ["InfluxDB v2.7.1 (git: 407fa622e9)", "InfluxDB 2.0.9 (git: d1233b7951)"] {
            assert!(check_version(output).unwrap_err().to_string().contains("version 2"));
        }
    }
}
