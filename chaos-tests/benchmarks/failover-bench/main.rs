//! Compares the write downtime of Conclave and of Patroni with etcd when the PostgreSQL primary fails. Both run on the
//! same machine in the same run. See "Failover" in docs/benchmarks.md.
//!
//! Three network namespaces act as hosts, and a client on each writes a row every 20 ms. A trial kills the primary's
//! node, kills only its PostgreSQL, partitions it from both other nodes, or performs a switchover. The old primary then
//! rejoins. A table is printed to standard error, and `--json FILE` saves every trial.

mod clients;
mod conclave;
mod etcd;
mod patroni;
mod subject;
mod trial;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::Parser;
use conclave_chaos_tests::benchmark::{self, ProgramArgument, save_result};
use conclave_chaos_tests::hosts::Hosts;

use crate::clients::Clients;
use crate::conclave::Conclave;
use crate::patroni::PatroniSubject;
use crate::subject::Subject;
use crate::trial::{Fault, Trials};

/// What is measured, and how often.
#[derive(Parser)]
struct Arguments {
    #[command(flatten)]
    program: ProgramArgument,
    /// Who is measured.
    #[arg(long, value_delimiter = ',', default_value = "conclave,patroni")]
    subjects: Vec<SubjectKind>,
    /// What goes wrong.
    #[arg(long, value_delimiter = ',', default_value = "node,postgres,cut,switchover")]
    faults: Vec<Fault>,
    /// How often, with Conclave.
    #[arg(long, default_value_t = 10)]
    trials: usize,
    /// How often with Patroni, whose trials take half a minute each.
    #[arg(long, default_value_t = 10)]
    patroni_trials: usize,
    /// Where every trial is written. What others have measured and stands there stays.
    #[arg(long)]
    json: Option<PathBuf>,
    /// Keeps the logs of what is measured there.
    #[arg(long)]
    logs: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum SubjectKind {
    Conclave,
    Patroni,
    /// A new cluster with backups.
    Archiving,
    /// An aged cluster with backups.
    Aged,
}

fn main() -> Result<()> {
    let arguments: Arguments = benchmark::init()?;
    let program = arguments.program.path()?;
    let hosts = Hosts::new(3).context("this benchmark needs root, for its network namespaces")?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    for kind in &arguments.subjects {
        let dir = benchmark::directory_in(&std::env::temp_dir())?;
        let outcome = runtime.block_on(async {
            match kind {
                SubjectKind::Conclave | SubjectKind::Archiving | SubjectKind::Aged => {
                    let subject = Conclave::start(*kind, dir.path(), program.clone(), &hosts).await?;
                    run_all_faults(subject, &hosts, &arguments, arguments.trials).await
                }
                SubjectKind::Patroni => {
                    let subject = PatroniSubject::start(dir.path(), &hosts).await?;
                    run_all_faults(subject, &hosts, &arguments, arguments.patroni_trials).await
                }
            }
        });
        if let Some(log_dir) = &arguments.logs {
            copy_logs(dir.path(), log_dir)?;
        }
        outcome.with_context(|| format!("{kind:?}"))?;
    }
    Ok(())
}

async fn run_all_faults<S: Subject>(mut subject: S, hosts: &Hosts, arguments: &Arguments, count: usize) -> Result<()> {
    eprintln!("\n{}\n", subject.name());
    let outcome = async {
        let clients = Clients::start(&subject, hosts).await?;
        for fault in &arguments.faults {
            let mut trials = Trials::default();
            for number in 1..=count {
                let trial = trial::run(&mut subject, hosts, &clients, *fault).await;
                let trial = trial.with_context(|| format!("{fault:?}, trial {number}"))?;
                eprintln!("{fault:?} {number}: {trial}");
                trials.add(trial);
                // Results are saved after each trial, so that an aborted run keeps them.
                if let Some(file) = &arguments.json {
                    save_result(file, &[subject.name(), fault.key()], trials.json())?;
                }
            }
            trials.print_summary(*fault);
        }
        Ok(())
    }
    .await;
    subject.stop().await?;
    outcome
}

/// Copies every `.log` file under `from` into `to`. Each copy is named after the file's original path.
fn copy_logs(from: &Path, to: &Path) -> Result<()> {
    std::fs::create_dir_all(to)?;
    for entry in std::fs::read_dir(from)? {
        let path = entry?.path();
        if path.is_dir() {
            if !path.ends_with("data/postgres/data") {
                copy_logs(&path, to)?;
            }
        } else if path.extension().is_some_and(|extension| extension == "log") {
            let name = path.strip_prefix("/tmp").unwrap_or(&path).display().to_string();
            std::fs::copy(&path, to.join(name.replace('/', "-")))?;
        }
    }
    Ok(())
}
