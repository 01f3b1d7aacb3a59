//! Records the Git commit for `conclave --version`. Builds without a Git checkout can set `CONCLAVE_COMMIT` instead.
//! Also sets how `conclave-agent` is linked.

use std::path::Path;
use std::process::Command;

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}

/// Every `ctx` call of a script starts this program, and relocating it would take most of that call's time. Packages
/// link it statically at a fixed address, and this gives `cargo install` the fixed address too.
fn link_agent_at_fixed_address() {
    let target = |name: &str| std::env::var(format!("CARGO_CFG_TARGET_{name}")).unwrap_or_default();
    // A static program that is position-independent has other start files, which conflict with this option.
    if target("ENV") == "gnu" && !target("FEATURE").contains("crt-static") {
        println!("cargo::rustc-link-arg-bin=conclave-agent=-no-pie");
    }
}

fn main() {
    link_agent_at_fixed_address();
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
