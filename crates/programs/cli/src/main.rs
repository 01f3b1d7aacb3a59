//! The `conclave` program, which runs a node and is also the operator's command line.
//!
//! When started under other names, the same program acts as the `ctx` command for scripts, as the script supervisor,
//! and as the parser of uploads.

mod admin;
mod audit;
mod backup;
mod blueprint;
mod cluster;
mod config;
mod consul;
mod database;
mod doctor;
mod drill;
mod files;
mod inputs;
mod interrupt;
#[cfg(test)]
mod irreversible_steps;
mod local;
mod out;
mod plugin;
#[cfg(test)]
mod reference;
#[cfg(test)]
mod repeatable_commands;
mod secret_file;
mod secrets;
mod snapshot;
mod state_copy;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("CONCLAVE_COMMIT"), ")");

/// Conclave, a high-availability implementation of Cloudify Manager.
#[derive(Parser)]
#[command(after_help = "Examples:\n  \
    conclave local up                   # try a three-node cluster on this machine\n  \
    conclave status                     # check this node's cluster\n  \
    conclave blueprint validate app.yaml\n\n\
    The manual is in /usr/share/doc/conclave/manual, or below /usr/local if you installed the tarball.\n\
    Messages name its pages by their sources: for operations/runbook.md, open operations/runbook.html.")]
#[command(name = "conclave", version = VERSION, arg_required_else_help = true)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Create a cluster on this machine, or join one.
    ///
    /// Checks the machine, writes its configuration, starts the service, and waits until the node is ready. On the
    /// first machine, it prints the password of the user `admin` once, and the commands that join the others. The
    /// command can be repeated safely.
    #[command(after_help = "Examples:\n  \
        conclave setup --virtual-ip 192.0.2.10 --disable-system-services\n  \
        CONCLAVE_JOIN_TOKEN=... conclave setup --join 192.0.2.11 --disable-system-services\n  \
        conclave setup --join 192.0.2.11,192.0.2.12,192.0.2.13 --bootstrap --token-file /etc/conclave/join-token")]
    Setup(Box<cluster::setup::SetupCommand>),
    /// Run this node's manager in the foreground.
    #[command(after_help = "Example:\n  conclave manager --config /etc/conclave/node.yaml")]
    Manager {
        /// Path of the node's configuration file.
        #[arg(long, env = "CONCLAVE_CONFIG", default_value = conclave_config::DEFAULT_FILE)]
        config: PathBuf,
    },
    /// Run a management worker. The manager starts it.
    #[command(hide = true)]
    Worker,
    /// Set up and control the agent that runs operations on a host.
    Agent(conclave_agent::AgentCommand),
    /// Show the cluster's health. This is short for `conclave cluster status`.
    #[command(after_help = "Examples:\n  conclave status\n  conclave status --json")]
    Status(cluster::NodeArgs),
    /// Manage the cluster.
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Check or reload this node's configuration.
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// Check this machine's ports, programs, disk, clock and sandbox, and its connections to other nodes.
    ///
    /// The command works before and after the installation. It exits with 1 if a check has failed. It ends with
    /// a checklist for production, which does not affect the exit code.
    #[command(after_help = "Examples:\n  conclave doctor\n  conclave doctor --peer 192.0.2.11")]
    Doctor(doctor::DoctorCommand),
    /// Collect this node's logs, status and configuration in a zip file, also without quorum.
    #[command(after_help = "Example:\n  conclave support-bundle node1.zip")]
    SupportBundle(doctor::BundleCommand),
    /// Reset a lost password, or log in to RabbitMQ.
    #[command(subcommand)]
    Admin(admin::AdminCommand),
    /// Back up the database, files and keys, and restore them to a point in time.
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Inspect and change the replicated resource files.
    #[command(subcommand)]
    Files(files::FilesCommand),
    /// Manage access to the Consul-compatible API.
    #[command(subcommand)]
    Consul(consul::ConsulCommand),
    /// Manage database users, and upgrade PostgreSQL.
    #[command(subcommand)]
    Database(database::DatabaseCommand),
    /// Manage the secrets encryption key.
    #[command(subcommand)]
    Secrets(secrets::SecretsCommand),
    /// Check a Cloudify snapshot before restoring it.
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotCommand),
    /// Validate and inspect blueprints without a manager.
    #[command(subcommand)]
    Blueprint(blueprint::BlueprintCommand),
    /// Build plugins, and install them in a cluster.
    #[command(subcommand)]
    Plugin(plugin::PluginCommand),
    /// Run a trial cluster on this machine.
    #[command(subcommand)]
    Local(local::LocalCommand),
    /// Inject faults into a cluster, and judge how it recovers.
    ///
    /// Injects one fault at a time while a client writes through every node, and stores a report in the cluster. Each
    /// fault ends by itself. Exits with 1 if the drill could not finish or missed an objective.
    #[command(after_help = "Examples:\n  \
        conclave drill\n  \
        conclave drill switchover:standby cut:leader --yes --max-pause 4 --html drill.html")]
    Drill(drill::DrillCommand),
    /// Freeze or kill a manager for a drill, and restore it. The manager starts this command.
    #[command(hide = true)]
    DrillFault(drill::FaultCommand),
    /// Print the version and the commit of this program.
    Version,
    /// Generate shell completions.
    #[command(after_help = "Example:\n  source <(conclave completion bash)")]
    Completion {
        /// The shell to generate completions for.
        shell: clap_complete::Shell,
    },
}

fn main() -> ExitCode {
    if std::env::current_exe().is_ok_and(|exe| exe.ends_with(conclave_agent_protocol::PROGRAM)) {
        return conclave_agent::main();
    }
    if let Some(code) = conclave_operations::run_as_command() {
        return ExitCode::from(u8::try_from(code).unwrap_or(1));
    }
    if let Some(code) = conclave_runtime::isolation::serve(&conclave_node::isolated_jobs()) {
        return code;
    }
    let matches = Arguments::command().get_matches();
    let Arguments { command } = Arguments::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    let audit = audit::CommandAudit::start(&command, &matches);
    let result = run(command);
    if let Some(audit) = audit {
        audit.finish(result.as_ref().is_ok_and(|code| *code == ExitCode::SUCCESS));
    }
    match result {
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
            out::print_line(String::from_utf8_lossy(&script).trim_end());
            Ok(ExitCode::SUCCESS)
        }
        Command::Local(command) => {
            runtime()?.block_on(local::run(command))?;
            Ok(ExitCode::SUCCESS)
        }
        Command::Plugin(command) => runtime()?.block_on(plugin::run(command)).map(|()| ExitCode::SUCCESS),
        Command::Drill(command) => runtime()?.block_on(drill::run(command)),
        Command::DrillFault(command) => {
            runtime()?.block_on(conclave_drill::run_process_fault(&command.into()))?;
            Ok(ExitCode::SUCCESS)
        }
        Command::Manager { config: config_file } => {
            let capabilities = conclave_virtual_ip::WithheldCapabilities::withhold()?;
            conclave_runtime::process::set_inherited_fds_cloexec();
            conclave_runtime::process::set_standard_umask();
            conclave_runtime::process::raise_open_file_limit()?;
            let config = conclave_config::load(&config_file)?;
            conclave_node::init_logging(&config)?;
            conclave_drill::wait_for_end_of_kill(&config.data_dir);
            let program = conclave_runtime::process::installed_program()?;
            let exit_reason = conclave_node::run(config, &config_file, &program)?;
            if exit_reason == conclave_node::ExitReason::Restart {
                // `exec` keeps the process ID, so a supervisor sees no exit. It also loads the new binary if that was
                // upgraded.
                use std::os::unix::process::CommandExt;
                capabilities.restore()?;
                let error = std::process::Command::new(&program)
                    .args(std::env::args_os().skip(1))
                    .exec();
                return Err(anyhow::Error::new(error).context(format!("restart {}", program.display())));
            }
            Ok(ExitCode::SUCCESS)
        }
        Command::Version => {
            out::print_line(format!("conclave {VERSION}"));
            Ok(ExitCode::SUCCESS)
        }
        Command::Worker => {
            conclave_runtime::process::set_inherited_fds_cloexec();
            conclave_node::run_worker()?;
            Ok(ExitCode::SUCCESS)
        }
        Command::Setup(command) => runtime()?
            .block_on(cluster::setup::run(*command))
            .map(|()| ExitCode::SUCCESS),
        Command::Status(node) => runtime()?.block_on(cluster::run(cluster::ClusterCommand::Status(node))),
        Command::Cluster(command) => runtime()?.block_on(cluster::run(command)),
        Command::Config(command) => runtime()?.block_on(config::run(command)).map(|()| ExitCode::SUCCESS),
        Command::Doctor(command) => runtime()?.block_on(doctor::run(command)),
        Command::SupportBundle(command) => runtime()?
            .block_on(doctor::support_bundle(command))
            .map(|()| ExitCode::SUCCESS),
        Command::Admin(command) => runtime()?.block_on(admin::run(command)).map(|()| ExitCode::SUCCESS),
        Command::Backup(command) => runtime()?.block_on(backup::run(command)),
        Command::Files(command) => runtime()?.block_on(files::run(command)),
        Command::Consul(command) => runtime()?.block_on(consul::run(command)),
        Command::Database(command) => runtime()?.block_on(database::run(command)),
        Command::Snapshot(command) => snapshot::run(command),
        Command::Secrets(command) => runtime()?.block_on(secrets::run(command)),
    }
}

fn runtime() -> Result<tokio::runtime::Runtime> {
    conclave_net::install_crypto_provider();
    Ok(tokio::runtime::Builder::new_multi_thread().enable_all().build()?)
}
