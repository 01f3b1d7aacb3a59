//! Every case gives what it is expected to give, none left out: the project's own, and public blueprints where there are any.

#![allow(clippy::unwrap_used, reason = "a test fails where something is not as it should be")]

use std::path::{Path, PathBuf};

use conclave_corpus::{Corpus, run};

/// Asked at run time: clones that share a target folder share this program.
fn package_dir() -> PathBuf {
    std::env::var_os("CARGO_MANIFEST_DIR").unwrap().into()
}

fn check(folder: &Path) {
    let corpus = Corpus::new(folder);
    let cases = corpus.cases().unwrap();
    assert!(!cases.is_empty(), "there are no cases in {}", folder.display());
    let mut bad = Vec::new();
    let mut count = 0;
    for case in &cases {
        for outcome in run(&corpus, case).unwrap() {
            count += 1;
            if let Some(fault) = outcome.faults.first() {
                let fault: String = fault.chars().take(600).collect();
                bad.push(format!("{} {:?}: {fault}", outcome.case, outcome.stage));
            }
        }
    }
    let summary = format!("{} of {count} results in {} cases differ", bad.len(), cases.len());
    assert!(bad.is_empty(), "{summary}:\n{}", bad.join("\n"));
}

#[test]
fn own_cases_give_what_is_expected() {
    check(&package_dir().join("cases"));
}

/// The public blueprints belong to other projects, so they are not in this repository.
#[test]
#[ignore = "needs CONCLAVE_CORPUS; deploy/test runs it when that is set"]
fn public_blueprints_give_what_is_expected() {
    let corpus = std::env::var_os("CONCLAVE_CORPUS").expect("set CONCLAVE_CORPUS to the public corpus");
    check(&PathBuf::from(corpus));
}
