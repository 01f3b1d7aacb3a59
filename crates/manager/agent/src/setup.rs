//! Makes a host an agent's: gets its settings, and stores them with the program.

use std::path::{Path, PathBuf};
use std::time::Duration;

use conclave_agent_protocol::{ProcessManagement, SETUP_TOKEN, Setup, quoted};
use conclave_net::Authorities;
use conclave_operations::ApiAccess;
use serde_json::Value;

use crate::managers::{Managers, Request};
use crate::record::{Record, account, put, storage};
use crate::{AgentError, daemon};

/// A failover is over by then.
const PATIENCE: Duration = Duration::from_secs(60);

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
    rest_token: String,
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
    let is_foreign = std::fs::read_dir(&agent_dir).is_ok_and(|mut entries| entries.next().is_some())
        && !agent_dir.join("cloudify/ssl").exists();
    if is_foreign {
        return Err(AgentError::Invalid(format!(
            "--agent-dir: {} contains other files, which would be deleted with the agent",
            agent_dir.display()
        )));
    }
    let Setup { mut settings, cluster } = fetch(&options).await?;
    let user = account(settings.user.as_deref())?;
    settings.user = Some(user.name.clone());
    settings.process_management = match options.process_management.or(settings.process_management) {
        None => Some(daemon::detect().await),
        chosen => chosen,
    };
    let storage = storage(Some(&user.name))?;
    let file = storage.join(format!("{}.json", settings.name));
    let record = Record {
        settings,
        cluster,
        agent_dir,
        file,
    };
    record.save()?;
    let own = Path::new("/proc/self/exe");
    if !record.program().exists() {
        put(
            &record.program(),
            &std::fs::read(own).map_err(AgentError::file("read", own))?,
            0o755,
        )?;
    }
    let [folder, work, storage] =
        [&record.agent_dir, &record.work(), &storage].map(|path| quoted(&path.to_string_lossy()));
    let mut script = format!("ln -sf {} {folder}/cfy-agent", conclave_agent_protocol::PROGRAM);
    if user.uid != nix::unistd::Uid::effective() {
        script += &format!("\nchown -hR {}:{} {folder} {work} {storage}", user.uid, user.gid);
    }
    daemon::shell(&["sh"], &script).await?;
    println!(
        "Agent {} is set up in {}",
        record.settings.name,
        record.agent_dir.display()
    );
    Ok(())
}

async fn fetch(options: &SetupOptions) -> Result<Setup, AgentError> {
    let path = &options.rest_ca_path;
    let authorities = Authorities::new(&std::fs::read_to_string(path).map_err(AgentError::file("read", path))?)?;
    let managers = Managers::new(ApiAccess::new(
        options.rest_hosts.clone(),
        options.rest_port,
        authorities,
    ))?;
    let path = match options.rest_token.starts_with(SETUP_TOKEN) {
        true => "/agent/setup".to_owned(),
        false => format!("/api/v3.1/agents/{}", options.name),
    };
    let request = Request::get(path)
        .with("authentication-token", &options.rest_token)
        .with("tenant", &options.tenant_name)
        .with("x-bypass-maintenance", &options.bypass_maintenance.to_string());
    let mut answer: Value = serde_json::from_slice(&managers.ask(&request, PATIENCE).await?)?;
    match answer.get_mut("setup") {
        Some(setup) => Ok(serde_json::from_value(setup.take())?),
        None => Err(AgentError::invalid(
            "--rest-token: this user is not permitted to set up agents",
        )),
    }
}
