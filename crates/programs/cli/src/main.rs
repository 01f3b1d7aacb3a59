//! `conclave`: the one program. It runs a node, and it is an operator's command line.
//!
//! Under the name `ctx` it is the command that operations' scripts talk to the manager with, and under another the process that
//! minds them.

mod backup;
mod blueprint;
mod cluster;
mod consul;
mod database;
mod drill;
mod files;
mod inputs;
mod local;
mod out;
mod secrets;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::{CommandFactory, Parser, Subcommand};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("CONCLAVE_COMMIT"), ")");

/// The high-availability clustered manager.
#[derive(Parser)]
#[command(name = "conclave", version = VERSION, arg_required_else_help = true)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run this node in the foreground.
    Manager {
        /// The node's configuration.
        #[arg(long, env = "CONCLAVE_CONFIG", default_value = conclave_config::DEFAULT_FILE)]
        config: PathBuf,
    },
    /// Run the operations of a host.
    Agent(conclave_agent::AgentCommand),
    /// Found, join and look at a cluster.
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Back the database up, and bring it back to a point in time.
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Look at the resource files, and change them.
    #[command(subcommand)]
    Files(files::FilesCommand),
    /// The Consul-compatible API of the cluster.
    #[command(subcommand)]
    Consul(consul::ConsulCommand),
    /// The cluster's database.
    #[command(subcommand)]
    Database(database::DatabaseCommand),
    /// The key that secrets are sealed with.
    #[command(subcommand)]
    Secrets(secrets::SecretsCommand),
    /// Check blueprints without a manager.
    #[command(subcommand)]
    Blueprint(blueprint::BlueprintCommand),
    /// Run a whole cluster on this machine, to try things out.
    #[command(subcommand)]
    Local(local::LocalCommand),
    /// Kill, cut off and restore nodes of such a cluster by a plan, and report what users would have seen.
    Drill(drill::DrillCommand),
    /// Print what lets a shell complete this command: `source <(conclave completion bash)`.
    Completion {
        /// Which shell.
        shell: clap_complete::Shell,
    },
}

fn main() -> ExitCode {
    if std::env::current_exe().is_ok_and(|own| own.ends_with(conclave_agent_protocol::PROGRAM)) {
        return conclave_agent::main();
    }
    if let Some(code) = conclave_operations::run_as_command() {
        return ExitCode::from(u8::try_from(code).unwrap_or(1));
    }
    match run(Arguments::parse().command) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("conclave: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(command: Command) -> Result<ExitCode> {
    match command {
        Command::Agent(command) => Ok(conclave_agent::run(command)?),
        Command::Blueprint(command) => Ok(blueprint::run(&command)),
        Command::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Arguments::command(), "conclave", &mut script);
            out::say(String::from_utf8_lossy(&script).trim_end());
            Ok(ExitCode::SUCCESS)
        }
        Command::Local(command) => {
            runtime()?.block_on(local::run(command))?;
            Ok(ExitCode::SUCCESS)
        }
        Command::Drill(command) => runtime()?.block_on(drill::run(command)),
        Command::Manager { config } => {
            conclave_runtime::process::keep_files();
            conclave_runtime::process::raise_files_max()?;
            let config = conclave_config::load(&config)?;
            // What these say, our own lines say better.
            let filter = format!("{},openraft=error,lapin=off,deadpool.postgres=error", config.log);
            conclave_telemetry::init(&filter, conclave_telemetry::Format::Text)?;
            let program = std::env::current_exe()?;
            let ended = conclave_node::run(config, &program)?;
            if ended == conclave_node::Ended::Restart {
                // The process stays what it is to whoever supervises it; the program may be a newer one by now.
                use std::os::unix::process::CommandExt;
                let error = std::process::Command::new(&program)
                    .args(std::env::args_os().skip(1))
                    .exec();
                return Err(anyhow::Error::new(error).context(format!("start {} again", program.display())));
            }
            Ok(ExitCode::SUCCESS)
        }
        Command::Cluster(command) => runtime()?.block_on(cluster::run(command)),
        Command::Backup(command) => runtime()?.block_on(backup::run(command)),
        Command::Files(command) => runtime()?.block_on(files::run(command)),
        Command::Consul(command) => runtime()?.block_on(consul::run(command)),
        Command::Database(command) => runtime()?.block_on(database::run(command)),
        Command::Secrets(command) => runtime()?.block_on(secrets::run(command)),
    }
}

fn runtime() -> Result<tokio::runtime::Runtime> {
    conclave_net::install_crypto_provider();
    Ok(tokio::runtime::Builder::new_multi_thread().enable_all().build()?)
}
