//! Keeps an agent running, across its crashes and its host's reboots.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use conclave_agent_protocol::ProcessManagement::{self, Detach, InitD, Systemd};
use conclave_agent_protocol::quoted;
use conclave_runtime::process::{Process, Signal, own_session};
use nix::unistd::Uid;

use crate::AgentError;
use crate::record::{Record, account};

/// The process that works.
pub(crate) const WORKER: &str = "worker";
/// The shell that starts it again, where no systemd does.
const KEEPER: &str = "keeper";
const STOP_GRACE: Duration = Duration::from_secs(15);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);

fn word(path: &Path) -> String {
    quoted(&path.to_string_lossy())
}

/// Runs a script by a command that takes `-c`, up to its first failure.
pub(crate) async fn shell(by: &[&str], script: &str) -> Result<(), AgentError> {
    let mut command = tokio::process::Command::new(by[0]);
    command
        .args(&by[1..])
        .arg("-c")
        .arg(format!("set -e; PATH=$PATH:/usr/sbin:/sbin\n{script}"));
    let running = command
        .stdin(Stdio::null())
        .current_dir("/")
        .kill_on_drop(true)
        .output();
    let failed = |source| AgentError::System {
        what: format!("run `{}`", by.join(" ")),
        source,
    };
    let output = tokio::time::timeout(COMMAND_TIMEOUT, running)
        .await
        .map_err(|late| failed(late.into()))?
        .map_err(failed)?;
    match output.status.success() {
        true => Ok(()),
        false => Err(failed(std::io::Error::other(
            String::from_utf8_lossy(&output.stderr).trim(),
        ))),
    }
}

async fn as_root(script: &str) -> Result<(), AgentError> {
    shell(
        if Uid::effective().is_root() {
            &["sh"]
        } else {
            &["sudo", "-n", "sh"]
        },
        script,
    )
    .await
}

async fn as_user(record: &Record, script: &str) -> Result<(), AgentError> {
    let user = account(record.settings.user.as_deref())?;
    match user.uid == Uid::effective() {
        true => shell(&["sh"], script).await,
        false => shell(&["su", "-s", "/bin/sh", &user.name], script).await,
    }
}

/// The best that this host allows.
pub(crate) async fn detect() -> ProcessManagement {
    let has = |folder| Path::new(folder).is_dir();
    match as_root(":").await {
        Ok(()) if has("/run/systemd/system") => Systemd,
        Ok(()) if has("/etc/init.d") => InitD,
        _ => Detach,
    }
}

fn kind(record: &Record) -> ProcessManagement {
    record.settings.process_management.unwrap_or(Detach)
}

fn detach_command(record: &Record) -> String {
    format!("{} detach {}", word(&record.program()), word(&record.file))
}

fn unit(record: &Record) -> String {
    let path = |path: &Path| path.to_string_lossy().replace('%', "%%");
    let (program, file) = (path(&record.program()), path(&record.file));
    let (name, user) = (&record.settings.name, record.settings.user.as_deref().unwrap_or("root"));
    format!(
        "[Unit]\nDescription=Conclave agent {name}\nAfter=network.target\nConditionPathExists={file}\nStartLimitIntervalSec=0\n\n\
         [Service]\nUser={user}\nExecStart={program:?} run {file:?}\nRestart=on-failure\nRestartSec=2\n\
         # Services that operations have started outlive it.\nKillMode=process\n\n\
         [Install]\nWantedBy=multi-user.target\n"
    )
}

/// Root runs it, and must not run what the agent's account can change.
fn init_script(record: &Record) -> String {
    let settings = &record.settings;
    let command = quoted(&format!(
        "{} daemons \"$0\" --name {}",
        word(&record.program()),
        quoted(&settings.name)
    ));
    let (service, user) = (
        &settings.service_name,
        quoted(settings.user.as_deref().unwrap_or("root")),
    );
    format!(
        "#!/bin/sh\n# chkconfig: 2345 90 10\n# description: Conclave agent\n### BEGIN INIT INFO\n# Provides: {service}\n\
         # Required-Start: $network $remote_fs\n# Required-Stop: $network $remote_fs\n# Default-Start: 2 3 4 5\n# Default-Stop: 0 1 6\n\
         # Short-Description: Conclave agent\n### END INIT INFO\nexec su -s /bin/sh -c {command} {user} \"${{1:-status}}\"\n"
    )
}

/// Replaces the agent's line in its account's crontab, where there is a `cron`.
fn crontab(record: &Record, line: &str) -> String {
    let (own, line) = (word(&record.file), quoted(line));
    format!(
        "command -v crontab >/dev/null || exit 0
        lines=$(crontab -l 2>/dev/null | grep -vF {own} || true; printf %s {line})
        if [ -n \"$lines\" ]; then printf '%s\\n' \"$lines\" | crontab -; else crontab -r 2>/dev/null || true; fi"
    )
}

pub(crate) async fn create(record: &Record) -> Result<(), AgentError> {
    let service = quoted(&record.settings.service_name);
    match kind(record) {
        Systemd => as_root(&format!(
            "printf %s {} > /etc/systemd/system/{service}.service; systemctl daemon-reload; systemctl enable {service}",
            quoted(&unit(record))
        ))
        .await,
        InitD => {
            as_root(&format!(
                "printf %s {} > /etc/init.d/{service}; chmod 755 /etc/init.d/{service}
            if command -v update-rc.d; then update-rc.d {service} defaults
            elif command -v chkconfig; then chkconfig --add {service}
            elif command -v rc-update; then rc-update add {service} default; fi",
                quoted(&init_script(record))
            ))
            .await
        }
        Detach => as_user(record, &crontab(record, &format!("@reboot {}", detach_command(record)))).await,
    }
}

/// One of the agent's processes, if it runs.
pub(crate) fn running(record: &Record, which: &str) -> Option<Process> {
    Process::recall(&record.process_file(which)).filter(|process| process.names(&record.file))
}

pub(crate) async fn start(record: &Record) -> Result<(), AgentError> {
    match kind(record) {
        Systemd => as_root(&format!("systemctl start {}", quoted(&record.settings.service_name))).await,
        InitD | Detach => as_user(record, &detach_command(record)).await,
    }
}

/// Starts the keeper, unless it runs.
pub(crate) fn detach(record: &Record) -> Result<(), AgentError> {
    if running(record, KEEPER).is_some() {
        return Ok(());
    }
    let mut keeper = own_session("sh");
    keeper.args([
        "-c",
        r#"while [ -e "$1" ] && ! "$0" run "$1" >> "$2" 2>&1; do sleep 2; done"#,
    ]);
    keeper
        .arg(record.program())
        .arg(&record.file)
        .arg(record.agent_dir.join("agent.log"));
    keeper
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    let started = keeper
        .spawn()
        .and_then(|child| Process::of(&child)?.remember(&record.process_file(KEEPER)));
    started.map_err(AgentError::file("start", &record.program()))
}

pub(crate) async fn stop(record: &Record) -> Result<(), AgentError> {
    if kind(record) == Systemd {
        let service = quoted(&record.settings.service_name);
        as_root(&format!(
            "[ ! -e /etc/systemd/system/{service}.service ] || systemctl stop {service}"
        ))
        .await?;
    }
    for process in [KEEPER, WORKER].into_iter().filter_map(|which| running(record, which)) {
        process
            .end(Signal::SIGTERM, STOP_GRACE)
            .await
            .map_err(AgentError::invalid)?;
    }
    Ok(())
}

/// Removes the service and all files. The files go also where the service cannot: it does not start without them.
pub(crate) async fn remove(record: &Record) -> Result<(), AgentError> {
    let service = quoted(&record.settings.service_name);
    let unregistered = match kind(record) {
        Systemd => {
            as_root(&format!(
                "[ -e /etc/systemd/system/{service}.service ] || exit 0
            systemctl disable {service}; rm /etc/systemd/system/{service}.service; systemctl daemon-reload"
            ))
            .await
        }
        InitD => {
            as_root(&format!(
                "rm -f /etc/init.d/{service} /etc/rc?.d/[SK]??{service} /etc/runlevels/*/{service}"
            ))
            .await
        }
        Detach => as_user(record, &crontab(record, "")).await,
    };
    let [file, work, folder] = [&record.file, &record.work(), &record.agent_dir].map(|path| word(path));
    // Plugins' environments are read-only.
    let script =
        format!("chmod -R u+w {folder} || true; rm -rf {file} {work} {folder}; rmdir \"$(dirname {file})\" || true");
    as_user(record, &script).await?;
    unregistered
}
