//! Checks that `deploy/up` and `deploy/test` build their common dependencies with the same features, and so share them.

use std::collections::BTreeSet;
use std::process::Command;

use anyhow::{Context, Result, ensure};

/// Returns a message for each dependency that the two scripts would build separately.
pub(crate) fn check() -> Result<Vec<String>> {
    let tests = packages_with_features(&["--workspace"])?;
    let program = packages_with_features(&["--package=conclave-cli", "--features=shared-build", "--edges=no-dev"])?;
    let different = program
        .difference(&tests)
        .filter(|line| !line.starts_with("conclave-cli "));
    let message =
        |line| format!("the tests enable more features than `{line}`; add them to `shared-build` in conclave-cli");
    Ok(different.map(message).collect())
}

fn packages_with_features(selection: &[&str]) -> Result<BTreeSet<String>> {
    let output = Command::new("cargo")
        .args(["tree", "--prefix=none", "--format={p} {f}"])
        .args(selection)
        .output()
        .context("failed to run cargo tree")?;
    ensure!(
        output.status.success(),
        "cargo tree failed: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    let text = String::from_utf8(output.stdout)?;
    Ok(text
        .lines()
        .map(|line| line.trim_end_matches(" (*)").to_owned())
        .collect())
}
