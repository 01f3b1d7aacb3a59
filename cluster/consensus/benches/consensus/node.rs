//! Runs one node of the group as a process. It reads one command per line from stdin and responds to each with a line
//! of JSON.

use std::io::{BufRead, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use conclave_cluster_state::files::{
    ContentHash, Entry, Expected, FileEntry, FilePath, FilesCommand, Layout, Modified, Step,
};
use conclave_cluster_state::{Command, NodeId};
use conclave_consensus::{Consensus, Profile, StartOptions, identity_dir, start};
use conclave_consul_api::{ConsulApi, ConsulApiOptions};
use conclave_net::{NodeIdentity, ServerTls, bind, serve};
use conclave_runtime::Tasks;
use serde_json::{Value, json};

use crate::load::{Client, Load, Target, put};

/// Number of files per proposal when filling the state.
const FILES_PER_PROPOSAL: usize = 1000;

/// Runs the node. The arguments are the data directory, address and port.
pub(crate) fn main(arguments: &[String]) -> anyhow::Result<()> {
    let [dir, address, port] = arguments else {
        anyhow::bail!("a node needs a directory, an address and a port");
    };
    let started = Instant::now();
    if std::env::var_os("RUST_LOG").is_some() {
        tracing_subscriber::fmt()
            .with_writer(std::io::stderr)
            .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
            .init();
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(worker_threads())
        .enable_all()
        .build()?;
    let tasks = Tasks::new("node");
    let identity = NodeIdentity::load(&identity_dir(&PathBuf::from(dir)))?;
    let api_identity = identity.clone();
    let (consensus, tasks) = runtime.block_on(async {
        let tls = ServerTls::for_peers_and_joiners(&identity)?;
        let listener = bind(format!("{address}:{port}").parse()?).await?;
        let options = StartOptions {
            data_dir: dir.into(),
            identity,
            peer_address: format!("{address}:{port}"),
            profile: Profile::Lan,
            report: Arc::new(|| json!({})),
        };
        let (consensus, routes) = start(options, &tasks).await?;
        serve(&tasks, "peers", listener, tls, routes.into_router());
        anyhow::Ok((consensus, tasks))
    })?;
    print_response(&json!({ "started_ms": started.elapsed().as_secs_f64() * 1000.0 }));
    for line in std::io::stdin().lock().lines() {
        let words: Vec<String> = line?.split(' ').map(str::to_owned).collect();
        if words[0] == "stop" {
            break;
        }
        let running = async {
            match words[0].as_str() {
                "api" => serve_api(&consensus, &api_identity, address, &tasks).await,
                _ => run_command(&consensus, &words).await,
            }
        };
        match runtime.block_on(running) {
            Ok(response) => print_response(&response),
            Err(error) => print_response(&json!({ "error": error.to_string() })),
        }
    }
    runtime.block_on(async {
        consensus.stop().await;
        tasks.stop(Duration::from_secs(2)).await;
    });
    Ok(())
}

/// Starts the HTTP API in the background and returns its port.
async fn serve_api(
    consensus: &Consensus,
    identity: &NodeIdentity,
    address: &str,
    tasks: &Tasks,
) -> anyhow::Result<Value> {
    // The API calls the leader only for renewals, and the benchmark makes none.
    let (api, _renewals) = ConsulApi::start(ConsulApiOptions::new(identity.clone()), consensus, tasks)?;
    let listener = bind(format!("{address}:0").parse()?).await?;
    let port = listener.local_addr()?.port();
    serve(tasks, "api", listener, ServerTls::for_users(identity)?, api.router());
    Ok(json!({ "port": port }))
}

/// Returns the number of worker threads for the node's runtime.
fn worker_threads() -> usize {
    let configured = std::env::var("BENCH_NODE_WORKERS").ok();
    configured.and_then(|configured| configured.parse().ok()).unwrap_or(2)
}

fn print_response(response: &Value) {
    let mut out = std::io::stdout().lock();
    // A write error means that the benchmark has exited. The node then exits when it next reads stdin.
    let _ended = writeln!(out, "{response}").and_then(|()| out.flush());
}

async fn run_command(consensus: &Consensus, words: &[String]) -> anyhow::Result<Value> {
    match words[0].as_str() {
        "status" => {
            let leadership = consensus.leadership().borrow().clone();
            let state = consensus.state().borrow().clone();
            Ok(json!({
                "term": leadership.term,
                "leader": leadership.leader.map(|leader| leader.0),
                "leads": leadership.is_leader,
                "quorum": leadership.has_quorum,
                "voters": consensus.voters().map(|voters| voters.len()),
                "keys": state.consul().kv().entries().len(),
                "files": state.files().len(),
            }))
        }
        "load" => {
            let load: Load = serde_json::from_str(&words[1..].join(" "))?;
            Ok(serde_json::to_value(
                load.run(&InProcessTarget(consensus.clone())).await?,
            )?)
        }
        "transfer" => {
            let started = Instant::now();
            consensus.transfer_leader(NodeId(words[1].parse()?)).await?;
            Ok(json!({ "ms": started.elapsed().as_secs_f64() * 1000.0 }))
        }
        "fill" => fill(consensus, words[1].parse()?, words[2].parse()?).await,
        other => anyhow::bail!("unknown command {other}"),
    }
}

/// Fills the file manifest, with many files per proposal, and the KV store.
async fn fill(consensus: &Consensus, files: usize, keys: usize) -> anyhow::Result<Value> {
    let started = Instant::now();
    for tree in 0..files / FILES_PER_PROPOSAL {
        let root = format!("blueprints/tenant/blueprint-{tree:04}");
        let entries = (0..FILES_PER_PROPOSAL)
            .map(|number| {
                let mut content = [0; 32];
                for (index, byte) in content.iter_mut().enumerate() {
                    *byte = ((tree * 31 + number * 7 + index * 13) % 256) as u8;
                }
                let entry = Entry::File(FileEntry {
                    content: ContentHash(content),
                    layout: Layout::Whole,
                    size: number as u64 * 1000,
                    mode: 0o644,
                    modified: Modified::default(),
                });
                let path = FilePath::new(format!("{root}/scripts/some-folder/file-{number:05}.py"))?;
                Ok((path, entry))
            })
            .collect::<anyhow::Result<_>>()?;
        let replace = Step::ReplaceTree {
            root: FilePath::new(&root)?,
            entries,
            expected: Expected::Anything,
        };
        let set = None;
        let steps = vec![replace];
        consensus
            .propose(Command::Files(FilesCommand::Change { set, steps }))
            .await?;
    }
    let mut running = tokio::task::JoinSet::new();
    for number in 0..keys {
        let consensus = consensus.clone();
        let key = format!("service/some-application/config/key-{number:06}");
        let command = put(&key, "v".repeat(100));
        running.spawn(async move { consensus.propose(command).await });
        if running.len() >= 256 {
            running.join_next().await.expect("the set is not empty")??;
        }
    }
    while let Some(done) = running.join_next().await {
        done??;
    }
    Ok(json!({ "seconds": started.elapsed().as_secs_f64() }))
}

/// Load target that proposes from inside the node's process.
struct InProcessTarget(Consensus);

#[async_trait::async_trait]
impl Target for InProcessTarget {
    async fn client(&self) -> anyhow::Result<Arc<dyn Client>> {
        Ok(Arc::new(Self(self.0.clone())))
    }
}

#[async_trait::async_trait]
impl Client for InProcessTarget {
    async fn put(&self, key: String, value: String) -> anyhow::Result<()> {
        self.0.propose(put(&key, value)).await?;
        Ok(())
    }
}
