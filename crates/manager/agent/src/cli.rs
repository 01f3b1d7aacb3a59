//! The command line. It has the commands of `cfy-agent`.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};

use crate::record::{Record, json_files, storage};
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
    Daemons(Daemons),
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
enum Daemons {
    /// Enable the agent at boot.
    Create(Which),
    /// Start the agent.
    Start(Which),
    /// Stop the agent. Running operations get 5 s to exit, and are retried later.
    Stop(Which),
    /// Restart the agent.
    Restart(Which),
    /// Stop the agent, and delete its service and files.
    Delete(Which),
    /// Show whether the agent is running. Exits with 3 if it is not.
    Status(Which),
    /// Show the agent's settings, without secrets.
    Inspect(Which),
    /// List the agents.
    List {
        /// The account whose agents to list [default: the current one].
        #[arg(long)]
        user: Option<String>,
    },
}

#[derive(Args)]
struct Which {
    /// The agent's name.
    #[arg(long, env = "AGENT_NAME")]
    name: String,
    /// The account that runs the agent [default: the current one].
    #[arg(long, env = "CLOUDIFY_DAEMON_USER")]
    user: Option<String>,
}

impl Which {
    fn record(&self) -> Result<Record, AgentError> {
        Record::load(&storage(self.user.as_deref())?.join(format!("{}.json", self.name)))
    }
}

/// The whole program, which is also `ctx`.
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

/// Runs a command.
///
/// # Errors
/// What was not done, and why.
pub fn run(arguments: AgentCommand) -> Result<ExitCode, AgentError> {
    conclave_runtime::process::keep_files();
    conclave_net::install_crypto_provider();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build();
    runtime.map_err(AgentError::invalid)?.block_on(async {
        match arguments.command {
            Command::Setup(options) => setup::run(options).await?,
            Command::Daemons(command) => return daemons(command).await,
            Command::Run { record } => worker::run(Record::load(&record)?).await?,
            Command::Detach { record } => daemon::detach(&Record::load(&record)?)?,
            Command::Configure { .. } => {}
        }
        Ok(ExitCode::SUCCESS)
    })
}

async fn daemons(command: Daemons) -> Result<ExitCode, AgentError> {
    match command {
        Daemons::Create(which) => daemon::create(&which.record()?).await?,
        Daemons::Start(which) => daemon::start(&which.record()?).await?,
        Daemons::Stop(which) => daemon::stop(&which.record()?).await?,
        Daemons::Restart(which) => {
            daemon::stop(&which.record()?).await?;
            daemon::start(&which.record()?).await?;
        }
        Daemons::Delete(which) => {
            daemon::stop(&which.record()?).await?;
            daemon::remove(&which.record()?).await?;
        }
        Daemons::Status(which) => {
            let Some(process) = daemon::running(&which.record()?, daemon::WORKER) else {
                println!("{} is not running", which.name);
                return Ok(ExitCode::from(3));
            };
            println!("{} is running as process {}", which.name, process.pid);
        }
        Daemons::Inspect(which) => {
            let mut record = which.record()?;
            let settings = &mut record.settings;
            for secret in settings.extra_env.values_mut().chain([&mut settings.broker_pass]) {
                *secret = "********".into();
            }
            println!("{}", serde_json::to_string_pretty(&record)?);
        }
        Daemons::List { user } => {
            for file in json_files(&storage(user.as_deref())?)? {
                println!("{}", file.file_stem().unwrap_or_default().display());
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}
