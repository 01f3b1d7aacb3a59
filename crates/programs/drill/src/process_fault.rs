//! The helper process that freezes or kills a manager, and restores it when the fault's lease ends. It runs in its own
//! session, so it depends on neither the manager nor the drill's runner.

use std::fs::File;
use std::io::PipeReader;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use conclave_net::NodeIdentity;
use conclave_runtime::Tasks;
use conclave_runtime::process::{Process, Signal, detached_command};
use nix::libc;
use tokio::signal::unix::{SignalKind, signal};

use crate::client::Client;
use crate::lease::Lease;

/// Delay before the fault, in which the manager responds to the request for it.
pub(crate) const RESPONSE_DELAY: Duration = Duration::from_millis(200);

/// The `fcntl` command that selects the signal for the events of a file. The `libc` crate lacks it for glibc.
const F_SETSIG: libc::c_int = 10;

/// The file in the data directory that the helper locks while a killed manager must stay down.
const KILL_LOCK_FILE: &str = "drill.lock";

/// A fault of a manager process.
#[derive(Debug)]
pub struct ProcessFault {
    /// The manager's process ID.
    pub manager: i32,
    /// The servers that are killed with the manager, or `None` to freeze the manager instead.
    pub kill: Option<Vec<i32>>,
    pub config_file: PathBuf,
    pub lease: Lease,
}

impl ProcessFault {
    /// Starts `conclave drill-fault`, which calls [`run_process_fault`].
    pub(crate) fn spawn(&self, program: &Path, tasks: &Tasks) -> Result<()> {
        let mut command = detached_command(program);
        command
            .args([
                "drill-fault",
                &self.manager.to_string(),
                &serde_json::to_string(&self.lease)?,
            ])
            .arg(&self.config_file);
        let mut helper_output = None;
        if let Some(servers) = &self.kill {
            command.arg("--kill").args(servers.iter().map(ToString::to_string));
        } else {
            let (reader, writer) = std::io::pipe()?;
            resume_this_process_on_close(&reader).context("failed to prepare the end of the freeze")?;
            command.stdout(writer);
            helper_output = Some(reader);
        }
        let mut helper = command
            .stdin(Stdio::null())
            .spawn()
            .context("failed to start the drill's helper")?;
        let shutdown = tasks.shutdown();
        tasks.spawn("drill fault", async move {
            let _open_until_the_helper_exits = helper_output;
            if let Some(Ok(status)) = shutdown.run_until(helper.wait()).await
                && !status.success()
            {
                tracing::error!(%status, "the drill's helper failed");
            }
        });
        Ok(())
    }
}

/// Has the kernel send SIGCONT to this process when the pipe's writer is closed, so that a freeze ends with its helper.
#[expect(unsafe_code, reason = "no safe wrapper has F_SETOWN and F_SETSIG")]
fn resume_this_process_on_close(reader: &PipeReader) -> nix::Result<()> {
    let settings = [
        (libc::F_SETOWN, std::process::id().cast_signed()),
        (F_SETSIG, libc::SIGCONT),
        (libc::F_SETFL, libc::O_ASYNC),
    ];
    for (command, argument) in settings {
        // SAFETY: The descriptor is open, and each of these commands takes an integer.
        let result = unsafe { libc::fcntl(reader.as_raw_fd(), command, argument) };
        nix::errno::Errno::result(result)?;
    }
    Ok(())
}

/// Injects the fault and undoes it. After a kill, this process becomes the new manager, unless systemd restarts it.
///
/// # Errors
/// Fails if the manager is not running or cannot be restarted.
pub async fn run_process_fault(fault: &ProcessFault) -> Result<()> {
    let config = conclave_config::load(&fault.config_file)?;
    conclave_runtime::set_timeout_scale(config.timeout_scale);
    let client = Client::new(NodeIdentity::load(&conclave_consensus::identity_dir(&config.data_dir))?)?;
    let manager = Process::running(fault.manager).context("the manager is not running")?;
    let servers: Vec<Process> = fault
        .kill
        .iter()
        .flatten()
        .copied()
        .filter_map(Process::running)
        .collect();
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let is_restarted_by_systemd = is_systemd_service(manager);
    let kill_lock = fault
        .kill
        .as_ref()
        .map(|_| lock_restart(&config.data_dir))
        .transpose()?;
    tokio::time::sleep(RESPONSE_DELAY).await;
    manager.signal(if fault.kill.is_some() {
        Signal::SIGKILL
    } else {
        Signal::SIGSTOP
    });
    servers.iter().for_each(|server| server.signal(Signal::SIGKILL));
    // A request to stop this helper ends the fault early, instead of making it permanent.
    tokio::select! {
        () = fault.lease.wait_for_end(&config.data_dir, &client) => {}
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    if fault.kill.is_none() {
        manager.signal(Signal::SIGCONT);
        return Ok(());
    }
    drop(kill_lock);
    if is_restarted_by_systemd {
        return Ok(());
    }
    manager.wait_for_exit().await;
    // If another supervisor has already restarted the manager, this one exits because the ports are in use.
    let error = Command::new(std::env::current_exe()?)
        .args(["manager", "--config"])
        .arg(&fault.config_file)
        .exec();
    Err(error).context("failed to restart the manager")
}

fn lock_restart(data_dir: &Path) -> Result<File> {
    let path = data_dir.join(KILL_LOCK_FILE);
    let file = File::options().append(true).create(true).mode(0o600).open(&path);
    let file = file.with_context(|| format!("failed to open {}", path.display()))?;
    file.try_lock()?;
    Ok(file)
}

/// Blocks while a drill keeps this node down, because a supervisor may restart a killed manager before the fault's end.
/// The kernel releases the lock if the drill's helper dies.
pub fn wait_for_end_of_kill(data_dir: &Path) {
    // The file exists only after a drill, and the startup reports a data directory that cannot be read.
    let Ok(file) = File::open(data_dir.join(KILL_LOCK_FILE)) else {
        return;
    };
    if file.try_lock_shared().is_err() {
        tracing::warn!("a drill has killed this node; waiting for the end of the fault");
        if let Err(error) = file.lock_shared() {
            tracing::warn!(%error, "failed to wait for the drill's fault; starting now");
        }
    }
}

/// Returns whether the manager is the main process of a systemd service, whose environment this process inherited.
fn is_systemd_service(manager: Process) -> bool {
    std::env::var("SYSTEMD_EXEC_PID").is_ok_and(|pid| pid == manager.pid.to_string())
}
