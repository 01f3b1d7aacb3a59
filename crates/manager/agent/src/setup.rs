//! The `setup` command: downloads the agent's settings from a manager, and installs them and the program on this host.

use std::path::{Path, PathBuf};
use std::time::Duration;

use conclave_agent_protocol::{ProcessManagement, SETUP_TOKEN_PREFIX, SetupResponse, shell_quote};
use conclave_net::CaBundle;
use conclave_operations::ApiAccess;
use conclave_types::Credential;
use conclave_worker::{ManagerClient, ManagerRequest};
use serde_json::Value;

use crate::daemon_config::{DaemonConfig, find_account, storage_dir, write_file};
use crate::{AgentError, daemon};

/// How long the request for the settings is retried. It is longer than a failover.
const SETUP_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(clap::Args)]
pub(crate) struct SetupOptions {
    /// The agent's name.
    #[arg(long)]
    name: String,
    /// Ignored, because the manager knows the agent's node instance.
    #[arg(long)]
    node_instance_id: Option<String>,
    /// Addresses of managers, separated by commas.
    #[arg(long, value_delimiter = ',', required = true)]
    rest_hosts: Vec<String>,
    /// The managers' internal REST port.
    #[arg(long, default_value_t = 53333)]
    rest_port: u16,
    /// The cluster's `ca.pem`.
    #[arg(long)]
    rest_ca_path: PathBuf,
    /// The agent's tenant.
    #[arg(long, default_value = "default_tenant")]
    tenant_name: String,
    /// The install script's token, or an API token.
    #[arg(long, env = "CONCLAVE_AGENT_TOKEN", hide_env_values = true)]
    rest_token: Credential,
    /// A directory for the agent's files. It is deleted with the agent.
    #[arg(long)]
    agent_dir: PathBuf,
    /// How the agent is kept running [default: from the blueprint, or what the host supports].
    #[arg(long)]
    process_management: Option<ProcessManagement>,
    /// Proceed even if the manager is in maintenance mode.
    #[arg(long)]
    bypass_maintenance: bool,
}

pub(crate) async fn run(options: SetupOptions) -> Result<(), AgentError> {
    let agent_dir = std::path::absolute(&options.agent_dir).map_err(AgentError::file("find", &options.agent_dir))?;
    let has_unrelated_files = std::fs::read_dir(&agent_dir).is_ok_and(|mut entries| entries.next().is_some())
        && !agent_dir.join("cloudify/ssl").exists();
    if has_unrelated_files {
        return Err(AgentError::Invalid(format!(
            "--agent-dir: {} contains other files, which would be deleted with the agent",
            agent_dir.display()
        )));
    }
    let SetupResponse { mut settings, cluster } = fetch_setup(&options).await?;
    let user = find_account(settings.user.as_deref())?;
    settings.user = Some(user.name.clone());
    settings.process_management = match options.process_management.or(settings.process_management) {
        None => Some(daemon::detect_process_management().await),
        chosen => chosen,
    };
    let storage = storage_dir(Some(&user.name))?;
    let file = storage.join(format!("{}.json", settings.name));
    let config = DaemonConfig {
        settings,
        cluster,
        agent_dir,
        file,
    };
    config.save()?;
    let current_exe = Path::new("/proc/self/exe");
    if !config.program().exists() {
        write_file(
            &config.program(),
            &std::fs::read(current_exe).map_err(AgentError::file("read", current_exe))?,
            0o755,
        )?;
    }
    let [dir, work, storage] =
        [&config.agent_dir, &config.work_dir(), &storage].map(|path| shell_quote(&path.to_string_lossy()));
    let mut script = format!("ln -sf {} {dir}/cfy-agent", conclave_agent_protocol::PROGRAM);
    if user.uid != nix::unistd::Uid::effective() {
        script += &format!("\nchown -hR {}:{} {dir} {work} {storage}", user.uid, user.gid);
    }
    daemon::run_shell(&["sh"], &script).await?;
    println!(
        "Agent {} is set up in {}",
        config.settings.name,
        config.agent_dir.display()
    );
    Ok(())
}

async fn fetch_setup(options: &SetupOptions) -> Result<SetupResponse, AgentError> {
    let path = &options.rest_ca_path;
    let authorities = CaBundle::new(&std::fs::read_to_string(path).map_err(AgentError::file("read", path))?)?;
    let managers = ManagerClient::new(ApiAccess::new(
        options.rest_hosts.clone(),
        options.rest_port,
        authorities,
    ))?;
    let path = match options.rest_token.expose().starts_with(SETUP_TOKEN_PREFIX) {
        true => "/agent/setup".to_owned(),
        false => format!("/api/v3.1/agents/{}", options.name),
    };
    let request = ManagerRequest::get(path)
        .with_header("authentication-token", options.rest_token.expose())
        .with_header("tenant", &options.tenant_name)
        .with_header("x-bypass-maintenance", &options.bypass_maintenance.to_string());
    let mut response: Value = serde_json::from_slice(&managers.send(&request, SETUP_TIMEOUT).await?)?;
    match response.get_mut("setup") {
        Some(setup) => Ok(serde_json::from_value(setup.take())?),
        None => Err(AgentError::invalid(
            "--rest-token: this user is not permitted to set up agents",
        )),
    }
}
