//! Records the Git commit for `conclave --version`. Builds without a Git checkout can set `CONCLAVE_COMMIT` instead.

use std::path::Path;
use std::process::Command;

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}

fn main() {
    println!("cargo::rerun-if-env-changed=CONCLAVE_COMMIT");
    // The reflog grows with every commit and checkout.
    for file in ["HEAD", "logs/HEAD"] {
        if let Some(path) = git(&["rev-parse", "--git-path", file]).filter(|path| Path::new(path).exists()) {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    let commit = std::env::var("CONCLAVE_COMMIT").ok();
    let commit = commit.or_else(|| git(&["rev-parse", "--short=7", "HEAD"]));
    println!(
        "cargo::rustc-env=CONCLAVE_COMMIT={}",
        commit.as_deref().unwrap_or("unknown commit")
    );
}
