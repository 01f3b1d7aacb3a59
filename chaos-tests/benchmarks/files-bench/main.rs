//! Compares the file replication latency of Conclave and of Debian's Syncthing. Both run on the same machine in the
//! same run. See "Resource files" in docs/benchmarks.md.
//!
//! Three nodes run on loopback addresses. A trial writes a small file, a set of files, a large file, or a large file
//! with one inserted byte to one node, through the API or directly to disk. It ends when every node has the complete
//! and correct content. A table is printed to standard error, and `--json FILE` saves every trial.

mod conclave;
mod content;
mod results;
mod scenarios;
mod subject;
mod syncthing;
mod visible;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::Parser;
use conclave_chaos_tests::benchmark::{self, ClusterArguments, save_result};
use serde_json::json;

use crate::conclave::Conclave;
use crate::content::StagingArea;
use crate::results::Trials;
use crate::scenarios::Scenario;
use crate::subject::Subject;
use crate::syncthing::{ChangeDetection, Syncthing};

/// What is measured, and how often.
#[derive(Parser)]
struct Arguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Who is measured.
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "conclave,syncthing-default,syncthing-tightest,syncthing-asked"
    )]
    subjects: Vec<SubjectKind>,
    /// What is brought to the nodes.
    #[arg(long, value_delimiter = ',', default_value = "small,set,large,insert")]
    parts: Vec<Scenario>,
    /// How often a small file, with Conclave and each way.
    #[arg(long, default_value_t = 100)]
    trials: usize,
    /// How often a small file with Syncthing, which takes up to 10 s for each.
    #[arg(long, default_value_t = 5)]
    syncthing_trials: usize,
    /// How often everything else, with each and each way.
    #[arg(long, default_value_t = 3)]
    large_trials: usize,
    /// Size of the large file.
    #[arg(long, default_value_t = 200)]
    mib: u64,
    /// Where every trial is written. What others have measured and stands there stays.
    #[arg(long)]
    json: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum SubjectKind {
    Conclave,
    SyncthingDefault,
    SyncthingTightest,
    SyncthingAsked,
}

fn main() -> Result<()> {
    let arguments: Arguments = benchmark::init()?;
    let program = arguments.cluster.program.path()?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    let cores = std::thread::available_parallelism()?.get();
    eprintln!("{cores} cores; times until all three nodes have the files\n");
    if let Some(file) = &arguments.json {
        save_result(file, &["machine"], json!({ "cores": cores }))?;
    }
    results::print_header();
    for kind in &arguments.subjects {
        // The replicated trees and the staging directory share a file system, so that files can be renamed into a tree.
        let dir = benchmark::directory_in(&std::env::temp_dir())?;
        let first_address = arguments.cluster.first_address;
        let start_syncthing = |detection| Syncthing::start(dir.path(), first_address, detection);
        let outcome = runtime.block_on(async {
            match kind {
                SubjectKind::Conclave => {
                    let subject = Conclave::start(dir.path(), program.clone(), first_address).await?;
                    run_all_scenarios(subject, &arguments, dir.path(), arguments.trials).await
                }
                SubjectKind::SyncthingDefault => {
                    let subject = start_syncthing(ChangeDetection::Watcher { delay_s: 10 }).await?;
                    run_all_scenarios(subject, &arguments, dir.path(), arguments.syncthing_trials).await
                }
                SubjectKind::SyncthingTightest => {
                    let subject = start_syncthing(ChangeDetection::Watcher { delay_s: 1 }).await?;
                    run_all_scenarios(subject, &arguments, dir.path(), arguments.syncthing_trials).await
                }
                SubjectKind::SyncthingAsked => {
                    let subject = start_syncthing(ChangeDetection::ExplicitScan).await?;
                    run_all_scenarios(subject, &arguments, dir.path(), arguments.syncthing_trials).await
                }
            }
        });
        outcome.with_context(|| format!("{kind:?}"))?;
    }
    Ok(())
}

async fn run_all_scenarios<S: Subject>(
    mut subject: S,
    arguments: &Arguments,
    dir: &Path,
    small_trials: usize,
) -> Result<()> {
    let outcome = async {
        let staging = StagingArea::new(&dir.join("workshop"), arguments.mib << 20)?;
        let name = subject.name().to_owned();
        if let Some(file) = &arguments.json {
            save_result(file, &[&name, "version"], json!(subject.version()))?;
        }
        for scenario in &arguments.parts {
            for method in subject.write_methods() {
                let count = if *scenario == Scenario::Small {
                    small_trials
                } else {
                    arguments.large_trials
                };
                let mut trials = Trials::default();
                let outcome = scenario.run(&subject, &staging, *method, count, &mut trials).await;
                // The results are saved even if a trial failed.
                if let Some(file) = &arguments.json {
                    save_result(file, &[&name, scenario.key(), method.key()], trials.json())?;
                }
                outcome.with_context(|| format!("{}, {}", scenario.key(), method.key()))?;
                trials.print_row(&name, scenario.description(), *method);
            }
        }
        eprintln!("{}", subject.version());
        Ok(())
    }
    .await;
    subject.stop().await?;
    outcome
}
