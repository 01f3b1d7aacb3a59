//! Manages the agent as a service (systemd, init.d or a detached process), so that it restarts after a crash or a
//! reboot.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use conclave_agent_protocol::ProcessManagement::{self, Detach, InitD, Systemd};
use conclave_agent_protocol::shell_quote;
use conclave_runtime::process::{Process, Signal, detached_command};
use nix::unistd::Uid;

use crate::AgentError;
use crate::daemon_config::{DaemonConfig, find_account};
use crate::needrestart::Exemption;

/// Name of the agent's main process, which runs the operations.
pub(crate) const WORKER: &str = "worker";
/// Name of the shell process that restarts the agent on hosts where systemd does not.
const SUPERVISOR: &str = "keeper";
const STOP_GRACE_PERIOD: Duration = Duration::from_secs(15);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);

fn quote_path(path: &Path) -> String {
    shell_quote(&path.to_string_lossy())
}

/// Runs a shell script and stops at its first failing command. `launcher` is a command that accepts `-c`, such as `sh`.
pub(crate) async fn run_shell(launcher: &[&str], script: &str) -> Result<(), AgentError> {
    let mut command = tokio::process::Command::new(launcher[0]);
    command
        .args(&launcher[1..])
        .arg("-c")
        .arg(format!("set -e; PATH=$PATH:/usr/sbin:/sbin\n{script}"));
    let execution = command
        .stdin(Stdio::null())
        .current_dir("/")
        .kill_on_drop(true)
        .output();
    let failed = |source| AgentError::System {
        action: format!("run `{}`", launcher.join(" ")),
        source,
    };
    let output = tokio::time::timeout(COMMAND_TIMEOUT, execution)
        .await
        .map_err(|elapsed| failed(elapsed.into()))?
        .map_err(failed)?;
    match output.status.success() {
        true => Ok(()),
        false => Err(failed(std::io::Error::other(
            String::from_utf8_lossy(&output.stderr).trim(),
        ))),
    }
}

async fn run_as_root(script: &str) -> Result<(), AgentError> {
    run_shell(
        if Uid::effective().is_root() {
            &["sh"]
        } else {
            &["sudo", "-n", "sh"]
        },
        script,
    )
    .await
}

async fn run_as_user(config: &DaemonConfig, script: &str) -> Result<(), AgentError> {
    let user = find_account(config.settings.user.as_deref())?;
    match user.uid == Uid::effective() {
        true => run_shell(&["sh"], script).await,
        false => run_shell(&["su", "-s", "/bin/sh", &user.name], script).await,
    }
}

/// Returns the best process management that this host and account support.
pub(crate) async fn detect_process_management() -> ProcessManagement {
    let is_dir = |dir| Path::new(dir).is_dir();
    match run_as_root(":").await {
        Ok(()) if is_dir("/run/systemd/system") => Systemd,
        Ok(()) if is_dir("/etc/init.d") => InitD,
        _ => Detach,
    }
}

fn process_management(config: &DaemonConfig) -> ProcessManagement {
    config.settings.process_management.unwrap_or(Detach)
}

fn detach_command(config: &DaemonConfig) -> String {
    format!("{} detach {}", quote_path(&config.program()), quote_path(&config.file))
}

/// Returns the unit. It starts the agent through `env`, because SELinux does not let systemd itself run a file in a
/// home directory.
fn systemd_unit(config: &DaemonConfig) -> String {
    let path = |path: &Path| path.to_string_lossy().replace('%', "%%");
    let program = path(&config.program());
    let file = path(&config.file);
    let name = &config.settings.name;
    let user = config.settings.user.as_deref().unwrap_or("root");
    format!(
        "[Unit]\nDescription=Conclave agent {name}\nAfter=network.target\n\
         ConditionPathExists={file}\nStartLimitIntervalSec=0\n\n\
         [Service]\nUser={user}\nExecStart=/usr/bin/env {program:?} run {file:?}\nRestart=on-failure\nRestartSec=2\n\
         # Services that operations have started outlive it.\nKillMode=process\n\
         # A process that takes too much memory ends alone.\nOOMPolicy=continue\n\n\
         [Install]\nWantedBy=multi-user.target\n"
    )
}

/// Returns the init.d script. Root runs this script, so it switches to the agent's account before it runs any file that
/// this account can modify.
fn init_script(config: &DaemonConfig) -> String {
    let settings = &config.settings;
    let command = shell_quote(&format!(
        "{} daemons \"$0\" --name {}",
        quote_path(&config.program()),
        shell_quote(&settings.name)
    ));
    let service = &settings.service_name;
    let user = shell_quote(settings.user.as_deref().unwrap_or("root"));
    format!(
        "#!/bin/sh\n# chkconfig: 2345 90 10\n# description: Conclave agent\n\
         ### BEGIN INIT INFO\n# Provides: {service}\n\
         # Required-Start: $network $remote_fs\n# Required-Stop: $network $remote_fs\n\
         # Default-Start: 2 3 4 5\n# Default-Stop: 0 1 6\n\
         # Short-Description: Conclave agent\n### END INIT INFO\n\
         exec su -s /bin/sh -c {command} {user} \"${{1:-status}}\"\n"
    )
}

/// Returns a script that replaces the agent's line in its account's crontab. It does nothing if `cron` is not
/// installed.
fn crontab_script(config: &DaemonConfig, line: &str) -> String {
    let config_file = quote_path(&config.file);
    let line = shell_quote(line);
    format!(
        "command -v crontab >/dev/null || exit 0
        lines=$(crontab -l 2>/dev/null | grep -vF {config_file} || true; printf %s {line})
        if [ -n \"$lines\" ]; then printf '%s\\n' \"$lines\" | crontab -; else crontab -r 2>/dev/null || true; fi"
    )
}

pub(crate) async fn create(config: &DaemonConfig) -> Result<(), AgentError> {
    let service = shell_quote(&config.settings.service_name);
    let exempt = Exemption::of(&config.settings.service_name).install_script();
    match process_management(config) {
        Systemd => {
            run_as_root(&format!(
                "{exempt}
            printf %s {} > /etc/systemd/system/{service}.service; systemctl daemon-reload; systemctl enable {service}",
                shell_quote(&systemd_unit(config))
            ))
            .await
        }
        InitD => {
            run_as_root(&format!(
                "{exempt}
            printf %s {} > /etc/init.d/{service}; chmod 755 /etc/init.d/{service}
            if command -v update-rc.d; then update-rc.d {service} defaults
            elif command -v chkconfig; then chkconfig --add {service}
            elif command -v rc-update; then rc-update add {service} default; fi",
                shell_quote(&init_script(config))
            ))
            .await
        }
        Detach => {
            run_as_user(
                config,
                &crontab_script(config, &format!("@reboot {}", detach_command(config))),
            )
            .await
        }
    }
}

/// Adds what [`create`] writes today to a service that a release before 0.7 has created. An upgrade of the agent
/// replaces only its program. The operator's own changes to the unit are kept.
pub(crate) async fn upgrade_service(config: &DaemonConfig) -> Result<(), AgentError> {
    let service = &config.settings.service_name;
    let unit = Path::new("/etc/systemd/system").join(format!("{service}.service"));
    let has_service = unit.exists() || Path::new("/etc/init.d").join(service).exists();
    let exemption = Exemption::of(service);
    if process_management(config) == Detach || !has_service || exemption.exists() {
        return Ok(());
    }
    run_as_root(&format!("{}\n{}", oom_policy_script(&unit), exemption.install_script())).await
}

fn oom_policy_script(unit: &Path) -> String {
    let unit = quote_path(unit);
    format!(
        "if [ -e {unit} ] && ! grep -q ^OOMPolicy= {unit}; then
            sed -i '/^\\[Service]$/a OOMPolicy=continue' {unit}; systemctl daemon-reload
        fi"
    )
}

/// Returns the agent's process with the given role ([`WORKER`] or `SUPERVISOR`), if it is running.
pub(crate) fn find_process(config: &DaemonConfig, role: &str) -> Option<Process> {
    Process::read_pid_file(&config.process_file(role)).filter(|process| process.command_line_contains(&config.file))
}

pub(crate) async fn start(config: &DaemonConfig) -> Result<(), AgentError> {
    match process_management(config) {
        Systemd => {
            run_as_root(&format!(
                "systemctl start {}",
                shell_quote(&config.settings.service_name)
            ))
            .await
        }
        InitD | Detach => run_as_user(config, &detach_command(config)).await,
    }
}

/// Starts the supervisor shell, unless it is already running.
pub(crate) fn detach(config: &DaemonConfig) -> Result<(), AgentError> {
    if find_process(config, SUPERVISOR).is_some() {
        return Ok(());
    }
    let mut supervisor = detached_command("sh");
    supervisor.args([
        "-c",
        r#"while [ -e "$1" ] && ! "$0" run "$1" >> "$2" 2>&1; do sleep 2; done"#,
    ]);
    supervisor
        .arg(config.program())
        .arg(&config.file)
        .arg(config.agent_dir.join("agent.log"));
    supervisor
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    let started = supervisor
        .spawn()
        .and_then(|child| Process::from_child(&child)?.write_pid_file(&config.process_file(SUPERVISOR)));
    started.map_err(AgentError::file("start", &config.program()))
}

pub(crate) async fn stop(config: &DaemonConfig) -> Result<(), AgentError> {
    if process_management(config) == Systemd {
        let service = shell_quote(&config.settings.service_name);
        run_as_root(&format!(
            "[ ! -e /etc/systemd/system/{service}.service ] || systemctl stop {service}"
        ))
        .await?;
    }
    for process in [SUPERVISOR, WORKER]
        .into_iter()
        .filter_map(|role| find_process(config, role))
    {
        process
            .terminate(Signal::SIGTERM, STOP_GRACE_PERIOD)
            .await
            .map_err(AgentError::invalid)?;
    }
    Ok(())
}

/// Removes the service and all of the agent's files. The files are deleted even if the service cannot be unregistered,
/// because the service does not start without them.
pub(crate) async fn remove(config: &DaemonConfig) -> Result<(), AgentError> {
    let service = shell_quote(&config.settings.service_name);
    let remove_exemption = Exemption::of(&config.settings.service_name).removal_script();
    let unregistered = match process_management(config) {
        Systemd => {
            run_as_root(&format!(
                "{remove_exemption}
            [ -e /etc/systemd/system/{service}.service ] || exit 0
            systemctl disable {service}; rm /etc/systemd/system/{service}.service; systemctl daemon-reload"
            ))
            .await
        }
        InitD => {
            run_as_root(&format!(
                "{remove_exemption}
            rm -f /etc/init.d/{service} /etc/rc?.d/[SK]??{service} /etc/runlevels/*/{service}"
            ))
            .await
        }
        Detach => run_as_user(config, &crontab_script(config, "")).await,
    };
    let [file, work, dir] = [&config.file, &config.work_dir(), &config.agent_dir].map(|path| quote_path(path));
    // Plugin environments are read-only, so they must be made writable before they can be deleted.
    let script = format!("chmod -R u+w {dir} || true; rm -rf {file} {work} {dir}; rmdir \"$(dirname {file})\" || true");
    run_as_user(config, &script).await?;
    unregistered
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_older_unit_gets_the_oom_policy_unless_the_operator_has_set_one() {
        let unit = tempfile::NamedTempFile::new().unwrap();
        let script = format!("systemctl() {{ :; }}\n{}", oom_policy_script(unit.path()));
        for (before, after) in [
            ("[Service]\nNice=5\n", "[Service]\nOOMPolicy=continue\nNice=5\n"),
            ("[Service]\nOOMPolicy=kill\n", "[Service]\nOOMPolicy=kill\n"),
        ] {
            std::fs::write(unit.path(), before).unwrap();
            run_shell(&["sh"], &script).await.unwrap();
            assert_eq!(std::fs::read_to_string(unit.path()).unwrap(), after);
        }
    }
}
