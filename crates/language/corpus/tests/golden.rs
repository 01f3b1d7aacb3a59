//! Checks that every case produces its expected results, with no exceptions. It covers the project's own cases, and the
//! public blueprints if they are available.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

use std::path::{Path, PathBuf};

use conclave_corpus::{Corpus, run};

/// Reads the variable at run time, because checkouts that share a target directory also share this test binary.
fn package_dir() -> PathBuf {
    std::env::var_os("CARGO_MANIFEST_DIR").unwrap().into()
}

fn check(dir: &Path) {
    let corpus = Corpus::new(dir);
    let cases = corpus.cases().unwrap();
    assert!(!cases.is_empty(), "there are no cases in {}", dir.display());
    let mut bad = Vec::new();
    let mut count = 0;
    for case in &cases {
        for outcome in run(&corpus, case).unwrap() {
            count += 1;
            if let Some(mismatch) = outcome.mismatches.first() {
                let mismatch: String = mismatch.chars().take(600).collect();
                bad.push(format!("{} {:?}: {mismatch}", outcome.case, outcome.stage));
            }
        }
    }
    let summary = format!("{} of {count} results in {} cases differ", bad.len(), cases.len());
    assert!(bad.is_empty(), "{summary}:\n{}", bad.join("\n"));
}

#[test]
fn own_cases_match_expected_results() {
    check(&package_dir().join("cases"));
}

/// The public blueprints belong to other projects, so they are not in this repository.
#[test]
#[ignore = "needs CONCLAVE_CORPUS; deploy/test runs it when that is set"]
fn public_blueprints_give_what_is_expected() {
    let corpus = std::env::var_os("CONCLAVE_CORPUS").expect("set CONCLAVE_CORPUS to the public corpus");
    check(&PathBuf::from(corpus));
}
