//! `conclave local`: a whole cluster on this machine, each node on a loopback address of its own, to try things out.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::Subcommand;
use conclave_localcluster::{
    FIRST_ADDRESS, LocalCluster, Progress, Spec, UpError, default_dir, run_demo, write_example,
};
use serde_json::{Map, Value, json};

use crate::out::say;

const SERVING_DEADLINE: Duration = Duration::from_secs(60);
const HEALTHY_DEADLINE: Duration = Duration::from_secs(120);

#[derive(Subcommand)]
pub(crate) enum LocalCommand {
    /// Start the cluster, making it if it is not there, and install an example on it.
    Up {
        /// How many nodes.
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=5))]
        nodes: u8,
        /// Everything is kept below it.
        #[arg(long)]
        dir: Option<PathBuf>,
        /// The loopback address of node1; the others' follow it.
        #[arg(long, default_value_t = FIRST_ADDRESS)]
        first_address: Ipv4Addr,
        /// Another `conclave` for the nodes than this one.
        #[arg(long)]
        program: Option<PathBuf>,
        /// The folder of another blueprint than the example that this program brings.
        #[arg(long)]
        example: Option<PathBuf>,
        /// Do not install the example.
        #[arg(long)]
        no_demo: bool,
        /// A YAML file whose keys are put into every node's configuration.
        #[arg(long)]
        config: Option<PathBuf>,
        /// Print one JSON object as the last line.
        #[arg(long)]
        json: bool,
    },
    /// Stop the cluster.
    Down {
        /// Where it is.
        #[arg(long)]
        dir: Option<PathBuf>,
        /// Remove all that it kept.
        #[arg(long)]
        wipe: bool,
    },
}

/// Steps go to standard error with the time since the start.
struct Printer(Instant);

impl Progress for Printer {
    fn step(&self, text: &str) {
        eprintln!("[{:6.2} s] {text}", self.0.elapsed().as_secs_f64());
    }
}

/// A blueprint to install, and its inputs.
struct Example {
    folder: PathBuf,
    inputs: Value,
}

impl Example {
    fn choose(given: Option<PathBuf>, dir: &Path) -> Result<Self> {
        if let Some(folder) = given {
            let inputs = json!({});
            return Ok(Self { folder, inputs });
        }
        let folder = write_example(dir).with_context(|| format!("write the example below {}", dir.display()))?;
        // Clusters of other people on this machine have a page of their own.
        let page = format!("/tmp/conclave-hello-world-{}", nix::unistd::Uid::effective());
        let inputs = json!({ "work_dir": page });
        Ok(Self { folder, inputs })
    }
}

pub(crate) async fn run(command: LocalCommand) -> Result<()> {
    let printer = Printer(Instant::now());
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
                bail!("--nodes: 1, 3 or 5; an even node adds no safety");
            }
            let spec = Spec {
                nodes,
                dir: dir.unwrap_or_else(default_dir),
                program: program_path(program)?,
                config: configuration(config.as_deref())?,
            };
            let cluster = up(&spec, first_address, &printer).await?;
            if !no_demo {
                let example = Example::choose(example, &spec.dir)?;
                let demo = run_demo(&cluster.client(1)?, &example.folder, example.inputs, &printer).await?;
                printer.step(&format!("install: {}", demo.status));
                printer.step(&format!("outputs: {}", demo.outputs));
            }
            describe(&cluster, &spec, &printer);
            if json {
                let (nodes, admin, ca) = (cluster.nodes(), cluster.admin(), cluster.ca_file());
                say(json!({"nodes": nodes, "admin": admin, "ca_cert": ca}));
            }
            Ok(())
        }
        LocalCommand::Down { dir, wipe } => {
            let dir = dir.unwrap_or_else(default_dir);
            match LocalCluster::load(&dir) {
                Ok(cluster) => Ok(cluster.down(wipe, &printer).await?),
                Err(UpError::NoCluster(_)) => {
                    printer.step(&format!("{} holds no cluster: nothing to stop", dir.display()));
                    Ok(())
                }
                Err(error) => Err(error.into()),
            }
        }
    }
}

fn configuration(file: Option<&Path>) -> Result<Map<String, Value>> {
    let Some(file) = file else { return Ok(Map::new()) };
    let text = std::fs::read(file)
        .and_then(conclave_yaml::decode)
        .with_context(|| format!("--config: read {}", file.display()))?;
    let read = conclave_yaml::to_json(&text).with_context(|| format!("--config: {}", file.display()))?;
    match read {
        Value::Object(keys) => Ok(keys),
        Value::Null => Ok(Map::new()),
        _ => bail!("--config: {} holds no mapping", file.display()),
    }
}

fn program_path(given: Option<PathBuf>) -> Result<PathBuf> {
    let path = given.map_or_else(std::env::current_exe, Ok)?;
    path.canonicalize()
        .with_context(|| format!("{}: the conclave program is not there", path.display()))
}

async fn up(spec: &Spec, first_address: Ipv4Addr, printer: &Printer) -> Result<LocalCluster> {
    let cluster = LocalCluster::up_at(spec, first_address, printer).await?;
    cluster.wait_serving(1, SERVING_DEADLINE).await?;
    printer.step("the API reads and writes");
    cluster.wait_healthy(1, HEALTHY_DEADLINE).await?;
    printer.step("every node is healthy in every part");
    Ok(cluster)
}

/// Where everything is, and how to get at it.
fn describe(cluster: &LocalCluster, spec: &Spec, printer: &Printer) {
    for node in cluster.nodes() {
        printer.step(&format!(
            "{}: API {}, status {}/v1/cluster/status",
            node.name, node.rest, node.status
        ));
    }
    printer.step(&format!("look at it in a browser: {}", cluster.node(1).rest));
    let admin = cluster.admin();
    printer.step(&format!(
        "user {}, password {}, CA {}",
        admin.username,
        admin.password,
        cluster.ca_file().display()
    ));
    printer.step(&format!(
        "see how it is: {} cluster status --config {}",
        spec.program.display(),
        cluster.layout().node(1).config_file().display()
    ));
}
