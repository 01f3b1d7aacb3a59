//! The agent's command line. It provides the same commands as `cfy-agent`.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};

use crate::daemon_config::{DaemonConfig, json_files, storage_dir};
use crate::setup::SetupOptions;
use crate::{AgentError, daemon, setup, worker};

/// Runs the operations of a host.
#[derive(Parser)]
#[command(name = conclave_agent_protocol::PROGRAM, version, arg_required_else_help = true)]
pub struct AgentCommand {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Download the agent's settings from a manager, and store them.
    Setup(SetupOptions),
    /// Manage the agents on this host.
    #[command(subcommand)]
    Daemons(DaemonsCommand),
    /// Run the agent in the foreground.
    Run {
        /// The agent's settings file.
        record: PathBuf,
    },
    /// Do nothing. This exists for install scripts written for Cloudify's Python agent.
    Configure {
        /// Ignored.
        #[arg(long)]
        fix_shebangs: bool,
        /// Ignored.
        #[arg(long)]
        no_sudo: bool,
    },
    /// Run the agent in the background, and restart it after a crash.
    #[command(hide = true)]
    Detach { record: PathBuf },
}

#[derive(Subcommand)]
enum DaemonsCommand {
    /// Enable the agent at boot.
    Create(AgentSelector),
    /// Start the agent.
    Start(AgentSelector),
    /// Stop the agent. Running operations get 5 s to exit, and are retried later.
    Stop(AgentSelector),
    /// Restart the agent.
    Restart(AgentSelector),
    /// Stop the agent, and delete its service and files.
    Delete(AgentSelector),
    /// Show whether the agent is running. Exits with 3 if it is not.
    Status(AgentSelector),
    /// Show the agent's settings, without secrets.
    Inspect(AgentSelector),
    /// List the agents.
    List {
        /// The account whose agents to list [default: the current one].
        #[arg(long)]
        user: Option<String>,
    },
}

#[derive(Args)]
struct AgentSelector {
    /// The agent's name.
    #[arg(long, env = "AGENT_NAME")]
    name: String,
    /// The account that runs the agent [default: the current one].
    #[arg(long, env = "CLOUDIFY_DAEMON_USER")]
    user: Option<String>,
}

impl AgentSelector {
    fn load_config(&self) -> Result<DaemonConfig, AgentError> {
        DaemonConfig::load(&storage_dir(self.user.as_deref())?.join(format!("{}.json", self.name)))
    }
}

/// The program's entry point. The same executable also acts as the `ctx` command.
#[must_use]
pub fn main() -> ExitCode {
    if let Some(code) = conclave_operations::run_as_command() {
        return ExitCode::from(u8::try_from(code).unwrap_or(1));
    }
    run(AgentCommand::parse()).unwrap_or_else(|error| {
        eprintln!("{}: {error}", conclave_agent_protocol::PROGRAM);
        ExitCode::FAILURE
    })
}

/// Runs a parsed command.
///
/// # Errors
/// Returns an error that names the failed action and its cause.
pub fn run(arguments: AgentCommand) -> Result<ExitCode, AgentError> {
    conclave_runtime::process::set_inherited_fds_cloexec();
    conclave_net::install_crypto_provider();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build();
    runtime.map_err(AgentError::invalid)?.block_on(async {
        match arguments.command {
            Command::Setup(options) => setup::run(options).await?,
            Command::Daemons(command) => return run_daemons_command(command).await,
            Command::Run { record } => worker::run(DaemonConfig::load(&record)?).await?,
            Command::Detach { record } => daemon::detach(&DaemonConfig::load(&record)?)?,
            Command::Configure { .. } => {}
        }
        Ok(ExitCode::SUCCESS)
    })
}

async fn run_daemons_command(command: DaemonsCommand) -> Result<ExitCode, AgentError> {
    match command {
        DaemonsCommand::Create(selector) => daemon::create(&selector.load_config()?).await?,
        DaemonsCommand::Start(selector) => daemon::start(&selector.load_config()?).await?,
        DaemonsCommand::Stop(selector) => daemon::stop(&selector.load_config()?).await?,
        DaemonsCommand::Restart(selector) => {
            daemon::stop(&selector.load_config()?).await?;
            daemon::start(&selector.load_config()?).await?;
        }
        DaemonsCommand::Delete(selector) => {
            daemon::stop(&selector.load_config()?).await?;
            daemon::remove(&selector.load_config()?).await?;
        }
        DaemonsCommand::Status(selector) => {
            let Some(process) = daemon::find_process(&selector.load_config()?, daemon::WORKER) else {
                println!("{} is not running", selector.name);
                return Ok(ExitCode::from(3));
            };
            println!("{} is running as process {}", selector.name, process.pid);
        }
        DaemonsCommand::Inspect(selector) => {
            let mut config = selector.load_config()?;
            let settings = &mut config.settings;
            settings.broker_pass = "********".into();
            for secret in settings.extra_env.values_mut() {
                *secret = "********".into();
            }
            println!("{}", serde_json::to_string_pretty(&config)?);
        }
        DaemonsCommand::List { user } => {
            for file in json_files(&storage_dir(user.as_deref())?)? {
                println!("{}", file.file_stem().unwrap_or_default().display());
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}
