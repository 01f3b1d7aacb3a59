//! Lets the lifetime test, which is written in Python, start from an aged cluster.

use std::path::PathBuf;

use anyhow::Result;
use clap::{Parser, ValueEnum};
use conclave_chaos_tests::aged;

#[derive(Clone, Copy, ValueEnum)]
enum Step {
    /// Give the stopped first node hundreds of past timelines
    AddTimelines,
    /// Make the running primary retain as much WAL as it may
    FillWalRetention,
}

#[derive(Parser)]
struct Arguments {
    step: Step,
    /// The node's configuration file
    config: PathBuf,
}

#[tokio::main]
async fn main() -> Result<()> {
    let arguments = Arguments::parse();
    conclave_net::install_crypto_provider();
    let config = conclave_config::load(&arguments.config)?;
    match arguments.step {
        Step::AddTimelines => aged::add_timelines(&config).await,
        Step::FillWalRetention => aged::fill_wal_retention(&config).await,
    }
}
