//! Runs the blueprint corpus. `check` reports results that differ from the expected ones, and `run` writes results to
//! files.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use conclave_corpus::{Case, Corpus, Results, Stage, canonical, results, run};
use serde_json::{Value, json};

/// Maximum number of differences printed for one result.
const MAX_PRINTED_DIFFERENCES: usize = 20;
/// Stack size for running a case. Printing a deeply nested case can overflow the default thread stack.
const STACK_BYTES: usize = 256 << 20;

/// What to do with the corpus.
#[derive(clap::Subcommand)]
pub enum Command {
    /// Compare the results of all cases with what is expected.
    Check(Check),
    /// Write the results of cases to files, in the form of the expectations.
    Run(Run),
}

/// What to compare.
#[derive(clap::Args)]
pub struct Check {
    /// The folder with the cases.
    #[arg(default_value = "crates/language/corpus/cases")]
    folder: PathBuf,
    /// Only cases whose name contains this.
    #[arg(long)]
    only: Option<String>,
    /// Show every difference, not the first ones.
    #[arg(long)]
    all: bool,
}

/// What to run.
#[derive(clap::Args)]
pub struct Run {
    /// The folder with the resources that cases import.
    #[arg(long)]
    corpus: PathBuf,
    /// Where to write `<case>/plan.json`, `deployment.json`, `modify.json` and `evaluate.json`.
    #[arg(long)]
    out: PathBuf,
    /// Folders with cases somewhere below.
    #[arg(required = true)]
    cases: Vec<PathBuf>,
}

/// Executes the command.
///
/// # Errors
/// If results differ, a case cannot be run, or a file cannot be read or written.
pub fn execute(command: Command) -> Result<()> {
    match command {
        Command::Check(options) => check(&options),
        Command::Run(options) => write_all(&options),
    }
}

fn check(options: &Check) -> Result<()> {
    let corpus = Corpus::new(&options.folder);
    let mut counts: BTreeMap<Stage, (usize, usize)> = BTreeMap::new();
    let mut cases = 0;
    for case in corpus.cases()? {
        if options.only.as_ref().is_some_and(|filter| !case.name.contains(filter)) {
            continue;
        }
        cases += 1;
        for outcome in run(&corpus, &case)? {
            let (good, bad) = counts.entry(outcome.stage).or_default();
            if outcome.passed() {
                *good += 1;
                continue;
            }
            *bad += 1;
            println!("{} {:?}:", outcome.case, outcome.stage);
            let printed = if options.all {
                outcome.mismatches.len()
            } else {
                MAX_PRINTED_DIFFERENCES.min(outcome.mismatches.len())
            };
            for difference in &outcome.mismatches[..printed] {
                println!("  {difference}");
            }
            if printed < outcome.mismatches.len() {
                println!("  and {} more", outcome.mismatches.len() - printed);
            }
        }
    }
    ensure!(cases > 0, "there are no cases in {}", options.folder.display());
    for (stage, (good, bad)) in &counts {
        println!("{stage:?}: {good} as expected, {bad} not");
    }
    println!("{cases} cases");
    let bad: usize = counts.values().map(|(_, bad)| bad).sum();
    ensure!(bad == 0, "{bad} results differ");
    Ok(())
}

fn write_all(options: &Run) -> Result<()> {
    let mut failed = 0;
    let mut count = 0;
    for dir in &options.cases {
        for case in Corpus::cases_below(dir)? {
            count += 1;
            let out = options.out.join(&case.name);
            let corpus = Corpus::new(&options.corpus);
            let name = case.name.clone();
            // Each case runs on its own thread, so that a panic does not stop the other cases.
            let thread = std::thread::Builder::new()
                .stack_size(STACK_BYTES)
                .spawn(move || write_case(&corpus, &case, &out))?;
            let outcome = match thread.join() {
                Ok(outcome) => outcome,
                Err(_) => Err(anyhow::anyhow!("the case panicked")),
            };
            if let Err(error) = outcome {
                failed += 1;
                eprintln!("{name}: {error:#}");
            }
        }
    }
    println!("{count} cases, {failed} of them could not be run");
    if failed > 0 {
        bail!("{failed} cases could not be run");
    }
    Ok(())
}

fn write_case(corpus: &Corpus, case: &Case, out: &Path) -> Result<()> {
    let Results {
        plan,
        deployment,
        modify,
        evaluate,
    } = results(corpus, case)?;
    let plan = match plan.get("plan") {
        Some(plan) => json!({"plan": canonical::with_digests(plan.clone())}),
        None => plan,
    };
    fs::create_dir_all(out).with_context(|| format!("failed to create {}", out.display()))?;
    let files = [
        ("plan", Some(plan)),
        ("deployment", deployment),
        ("modify", modify),
        ("evaluate", evaluate),
    ];
    for (name, result) in files {
        let path = out.join(format!("{name}.json"));
        match result {
            Some(mut result) => {
                remove_messages(&mut result);
                let text = canonical::text(&result) + "\n";
                fs::write(&path, text).with_context(|| format!("failed to write {}", path.display()))?;
            }
            // A file from an earlier run is stale and must be removed.
            None if path.exists() => fs::remove_file(&path)?,
            None => {}
        }
    }
    Ok(())
}

/// Removes the messages from errors, which leaves only their class, code and path.
fn remove_messages(result: &mut Value) {
    let remove = |item: &mut Value| {
        if let Some(error) = item.get_mut("error").and_then(Value::as_object_mut) {
            error.remove("message");
        }
    };
    remove(result);
    for list in ["steps", "results"] {
        result
            .get_mut(list)
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten()
            .for_each(remove);
    }
}
