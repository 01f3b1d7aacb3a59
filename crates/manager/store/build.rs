//! Rebuilds the crate when a migration is added. The compiler tracks only the files that it has already embedded.

fn main() {
    println!("cargo::rerun-if-changed=migrations");
}
