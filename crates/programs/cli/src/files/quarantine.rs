//! `conclave files quarantine`.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::Subcommand;
use conclave_cluster_state::files::Manifest;
use conclave_filesync::{Entry, Expected};
use conclave_node::database_identity::quarantined_paths;
use serde_json::json;

use super::{connect, parse};
use crate::cluster::NodeArgs;
use crate::state_copy::fetch_state;

#[derive(Subcommand)]
pub(crate) enum QuarantineCommand {
    /// List the cluster's quarantined files, and this node's quarantined working directories.
    List(NodeArgs),
    /// Copy an entry into a new directory. The entry stays in quarantine.
    Recover {
        #[command(flatten)]
        node: NodeArgs,
        /// An entry that `list` shows.
        entry: String,
        /// The directory to create.
        directory: PathBuf,
    },
    /// Delete entries permanently.
    Release {
        #[command(flatten)]
        node: NodeArgs,
        /// Entries that `list` shows.
        #[arg(required = true)]
        entries: Vec<String>,
    },
}

struct Quarantine {
    manifest: Manifest,
    /// Paths in the file store.
    replicated: Vec<String>,
    /// Absolute paths on this node.
    local: Vec<String>,
}

impl Quarantine {
    async fn read(node: &NodeArgs) -> Result<Self> {
        let manifest = fetch_state(node).await?.files().clone();
        let copies = conclave_node::quarantined_directories(&node.load()?)?;
        Ok(Self {
            replicated: quarantined_paths(&manifest),
            local: copies.iter().map(|path| path.display().to_string()).collect(),
            manifest,
        })
    }

    fn require(&self, entry: &str) -> Result<()> {
        let is_listed = self.replicated.iter().chain(&self.local).any(|listed| listed == entry);
        ensure!(
            is_listed,
            "{entry:?} is not in quarantine: `conclave files quarantine list` shows the entries"
        );
        Ok(())
    }
}

pub(super) async fn run(command: QuarantineCommand) -> Result<()> {
    match command {
        QuarantineCommand::List(node) => list(&node).await,
        QuarantineCommand::Recover { node, entry, directory } => recover(&node, entry, &directory).await,
        QuarantineCommand::Release { node, entries } => release(&node, &entries).await,
    }
}

async fn list(node: &NodeArgs) -> Result<()> {
    let Quarantine { replicated, local, .. } = Quarantine::read(node).await?;
    let mut lines = Vec::new();
    for (heading, entries) in [
        ("files of the cluster", &replicated),
        ("working directories on this node", &local),
    ] {
        lines.push(format!("{heading}: {}", entries.len()));
        lines.extend(entries.iter().map(|entry| format!("  {entry}")));
    }
    node.print_result(&json!({"files": replicated, "directories": local}), &lines.join("\n"));
    Ok(())
}

async fn recover(node: &NodeArgs, entry: String, directory: &Path) -> Result<()> {
    let quarantine = Quarantine::read(node).await?;
    quarantine.require(&entry)?;
    let created = std::fs::DirBuilder::new().mode(0o700).create(directory);
    created.with_context(|| format!("create {}", directory.display()))?;
    if quarantine.local.contains(&entry) {
        // This copies a tenant's symbolic links without following them.
        let mut copy = std::process::Command::new("cp");
        copy.args(["-a", "-T", "--", &entry]).arg(directory);
        ensure!(copy.status().context("run cp")?.success(), "failed to copy {entry}");
    } else {
        download(node, &quarantine.manifest, &entry, directory).await?;
    }
    let text = format!("copied {entry} into {}", directory.display());
    node.print_result(&json!({"recovered": entry}), &text);
    Ok(())
}

async fn download(node: &NodeArgs, manifest: &Manifest, entry: &str, directory: &Path) -> Result<()> {
    let client = connect(node)?;
    let root = parse(entry)?;
    let parent_length = root.as_bytes().len() - root.name().len();
    for (path, live) in manifest.tree(&root) {
        let destination = directory.join(OsStr::from_bytes(&path.as_bytes()[parent_length..]));
        let action = || format!("create {}", destination.display());
        match &live.entry {
            Entry::Directory { .. } => std::fs::create_dir(&destination).with_context(action)?,
            Entry::Symlink { target } => {
                std::os::unix::fs::symlink(OsStr::from_bytes(target.as_bytes()), &destination).with_context(action)?;
            }
            Entry::File(stored) => {
                let mut options = std::fs::File::options();
                options.write(true).create_new(true).mode(stored.mode & 0o777);
                let mut file = options.open(&destination).with_context(action)?;
                client.read(path, None, &mut file).await?;
            }
        }
    }
    Ok(())
}

async fn release(node: &NodeArgs, entries: &[String]) -> Result<()> {
    let quarantine = Quarantine::read(node).await?;
    for entry in entries {
        quarantine.require(entry)?;
    }
    let client = connect(node)?;
    for entry in entries {
        if quarantine.local.contains(entry) {
            conclave_runtime::remove_tree(Path::new(entry)).with_context(|| format!("delete {entry}"))?;
        } else {
            client.remove(&parse(entry)?, Expected::Anything).await?;
        }
    }
    node.print_result(
        &json!({"released": entries}),
        &format!("deleted {} entries", entries.len()),
    );
    Ok(())
}
