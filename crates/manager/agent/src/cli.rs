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
    /// Get the agent's settings from a manager, and store them.
    Setup(SetupOptions),
    /// Look after the agents of this host.
    #[command(subcommand)]
    Daemons(Daemons),
    /// Work, in the foreground.
    Run {
        /// The agent's record.
        record: PathBuf,
    },
    /// For install scripts of the Python agent; this one has nothing to configure.
    Configure {
        /// Accepted.
        #[arg(long)]
        fix_shebangs: bool,
        /// Accepted.
        #[arg(long)]
        no_sudo: bool,
    },
    /// Work in the background, and begin again after a crash.
    #[command(hide = true)]
    Detach { record: PathBuf },
}

#[derive(Subcommand)]
enum Daemons {
    /// Have it started with the host.
    Create(Which),
    /// Start it.
    Start(Which),
    /// Stop it. Operations that run get 5 s, and are tried again later.
    Stop(Which),
    /// Stop and start it.
    Restart(Which),
    /// Stop it, and remove its service and its files.
    Delete(Which),
    /// Say whether it runs; the exit code is 3 when it does not.
    Status(Which),
    /// Show its record, without what is secret.
    Inspect(Which),
    /// Name them all.
    List {
        /// Whose; this account's when absent.
        #[arg(long)]
        user: Option<String>,
    },
}

#[derive(Args)]
struct Which {
    /// The agent's name.
    #[arg(long, env = "AGENT_NAME")]
    name: String,
    /// The account that it runs under; this one when absent.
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
                println!("{} does not run", which.name);
                return Ok(ExitCode::from(3));
            };
            println!("{} runs as process {}", which.name, process.pid);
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
