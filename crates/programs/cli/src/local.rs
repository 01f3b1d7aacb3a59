//! `conclave local`: runs a trial cluster on this machine, with a separate loopback address for each node.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result, bail};
use clap::Subcommand;
use conclave_localcluster::{
    ClusterSpec, FIRST_ADDRESS, LocalCluster, Progress, UpError, default_dir, run_demo, write_example,
};
use conclave_runtime::account::Account;
use serde_json::{Map, Value, json};

use crate::out::print_line;

#[derive(Subcommand)]
pub(crate) enum LocalCommand {
    /// Create or start a local cluster, and install an example on it.
    #[command(after_help = "Examples:\n  conclave local up\n  conclave local up --nodes 1 --no-demo")]
    Up {
        /// Number of nodes: 1, 3 or 5.
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=5))]
        nodes: u8,
        /// Directory for the cluster's data.
        #[arg(long)]
        dir: Option<PathBuf>,
        /// Loopback address of node1. The other nodes use the following addresses.
        #[arg(long, default_value_t = FIRST_ADDRESS)]
        first_address: Ipv4Addr,
        /// The `conclave` program that the nodes run [default: this one].
        #[arg(long)]
        program: Option<PathBuf>,
        /// Directory of a blueprint to install instead of the built-in example.
        #[arg(long)]
        example: Option<PathBuf>,
        /// Do not install the example.
        #[arg(long)]
        no_demo: bool,
        /// A YAML file with additional configuration for every node.
        #[arg(long)]
        config: Option<PathBuf>,
        /// Output JSON on the last line.
        #[arg(long)]
        json: bool,
    },
    /// Stop the local cluster.
    Down {
        /// The cluster's directory, as given to `conclave local up`.
        #[arg(long)]
        dir: Option<PathBuf>,
        /// Also delete its data.
        #[arg(long)]
        wipe: bool,
    },
}

/// Prints progress to standard error, with the elapsed time.
struct ProgressPrinter(Instant);

impl Progress for ProgressPrinter {
    fn step(&self, text: &str) {
        eprintln!("[{:6.2} s] {text}", self.0.elapsed().as_secs_f64());
    }
}

/// A blueprint to install, and its inputs.
struct Example {
    blueprint_dir: PathBuf,
    inputs: Value,
}

impl Example {
    fn choose(custom_path: Option<PathBuf>, cluster: &LocalCluster) -> Result<Self> {
        if let Some(blueprint_dir) = custom_path {
            let inputs = json!({});
            return Ok(Self { blueprint_dir, inputs });
        }
        let dir = cluster.layout().dir();
        let blueprint_dir = write_example(dir).with_context(|| format!("write the example below {}", dir.display()))?;
        let pages = create_pages_dir(cluster).context("create the directory for the example's page")?;
        let inputs = json!({ "work_dir": pages.join("hello-world") });
        Ok(Self { blueprint_dir, inputs })
    }
}

/// Creates a directory that operations can write to, and that has the same path for them as for the user. Their `/tmp`
/// is not the machine's.
fn create_pages_dir(cluster: &LocalCluster) -> Result<PathBuf> {
    let config = conclave_config::load(&cluster.layout().node(1).config_file())?;
    let pages = std::path::absolute(cluster.layout().dir().join("pages"))?;
    std::fs::create_dir_all(&pages)?;
    Account::for_children(&config.accounts.operations)?.chown(&pages)?;
    Ok(pages)
}

pub(crate) async fn run(command: LocalCommand) -> Result<()> {
    let printer = ProgressPrinter(Instant::now());
    match command {
        LocalCommand::Up {
            nodes,
            dir,
            first_address,
            program,
            example,
            no_demo,
            config,
            json,
        } => {
            if nodes % 2 == 0 {
                bail!("--nodes must be 1, 3 or 5; an even number of nodes adds no fault tolerance");
            }
            let spec = ClusterSpec {
                nodes,
                dir: dir.unwrap_or_else(default_dir),
                program: program_path(program)?,
                config: load_extra_config(config.as_deref())?,
            };
            let cluster = LocalCluster::up_at(&spec, first_address, &printer).await?;
            cluster.wait_for_api(&printer).await?;
            printer.step(&login_line(&cluster));
            cluster.wait_for_all_nodes(&printer).await?;
            let mut outputs = None;
            if !no_demo {
                let example = Example::choose(example, &cluster)?;
                outputs = Some(run_demo(&cluster.client(1)?, &example.blueprint_dir, example.inputs, &printer).await?);
            }
            eprintln!("\n{}", summary(&cluster, &spec, outputs.as_ref()));
            if json {
                let nodes = cluster.nodes();
                let admin = cluster.admin();
                let ca = cluster.ca_file();
                print_line(json!({"nodes": nodes, "admin": admin, "ca_cert": ca}));
            }
            Ok(())
        }
        LocalCommand::Down { dir, wipe } => {
            let dir = dir.unwrap_or_else(default_dir);
            match LocalCluster::load(&dir) {
                Ok(cluster) => Ok(cluster.down(wipe, &printer).await?),
                Err(UpError::NoCluster(_)) => {
                    printer.step(&format!("there is no cluster in {}: nothing to stop", dir.display()));
                    Ok(())
                }
                Err(error) => Err(error.into()),
            }
        }
    }
}

fn load_extra_config(file: Option<&Path>) -> Result<Map<String, Value>> {
    let Some(file) = file else { return Ok(Map::new()) };
    let text = std::fs::read(file)
        .and_then(conclave_yaml::decode)
        .with_context(|| format!("--config: read {}", file.display()))?;
    let read = conclave_yaml::to_json(&text).with_context(|| format!("--config: {}", file.display()))?;
    match read {
        Value::Object(keys) => Ok(keys),
        Value::Null => Ok(Map::new()),
        _ => bail!("--config: {} must contain a mapping", file.display()),
    }
}

fn program_path(custom_path: Option<PathBuf>) -> Result<PathBuf> {
    let path = custom_path.map_or_else(std::env::current_exe, Ok)?;
    path.canonicalize()
        .with_context(|| format!("{}: the conclave program was not found", path.display()))
}

/// Describes the login, which works long before RabbitMQ has started on a slow machine.
fn login_line(cluster: &LocalCluster) -> String {
    let url = cluster.node(1).rest;
    let console = url.trim_end_matches(":443");
    let admin = cluster.admin();
    format!(
        "you can log in at {console} as {} / {}",
        admin.username,
        admin.password.expose()
    )
}

/// Describes how to reach the cluster and which commands to try next.
fn summary(cluster: &LocalCluster, spec: &ClusterSpec, example_outputs: Option<&Value>) -> String {
    let first = cluster.node(1);
    let admin = cluster.admin();
    let addresses: Vec<String> = cluster.nodes().into_iter().map(|node| node.address).collect();
    let example = example_outputs.map(|outputs| format!("  Example  hello-world, outputs {outputs}\n"));
    let dir_option = (spec.dir != default_dir()).then(|| format!(" --dir {}", shell_quote(&spec.dir)));
    format!(
        "Conclave is running on {addresses}.\n\
         \n  Console  {console}\
         \n  Login    {username} / {password}\
         \n  CA       {ca}\
         \n  Status   {status}/v1/cluster/status\
         \n{example}\
         \nNext:\
         \n  export PATH={program_dir}:$PATH CONCLAVE_CONFIG={config}\
         \n  conclave cluster status{padding}  # show the nodes and their roles\
         \n  conclave drill{dir_option}           # kill nodes and measure the failover\
         \n  conclave local down{dir_option}      # stop the cluster",
        addresses = addresses.join(", "),
        console = first.rest.trim_end_matches(":443"),
        username = admin.username,
        password = admin.password.expose(),
        ca = cluster.ca_file().display(),
        status = first.status,
        example = example.unwrap_or_default(),
        program_dir = shell_quote(spec.program.parent().unwrap_or(Path::new("/"))),
        config = shell_quote(&cluster.layout().node(1).config_file()),
        padding = " ".repeat(dir_option.as_ref().map_or(0, String::len)),
        dir_option = dir_option.unwrap_or_default(),
    )
}

/// Quotes a path for the shell, unless it needs no quotes.
fn shell_quote(path: &Path) -> String {
    let text = path.to_string_lossy();
    if text.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c)) {
        text.into_owned()
    } else {
        conclave_agent_protocol::shell_quote(&text)
    }
}
