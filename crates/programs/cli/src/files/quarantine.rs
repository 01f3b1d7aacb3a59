//! `conclave files quarantine`.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::Subcommand;
use conclave_cluster_state::files::Manifest;
use conclave_database_identity::quarantined_paths;
use conclave_filesync::{Entry, Expected};
use serde_json::json;

use super::{connect, parse};
use crate::cluster::NodeArgs;
use crate::state_copy::fetch_state;

#[derive(Subcommand)]
pub(crate) enum QuarantineCommand {
    /// List the cluster's quarantined files, and this node's quarantined files and working directories.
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
    /// The files that this node has moved out of its resource directory, by their printed path.
    local_files: BTreeMap<String, PathBuf>,
}

fn list_local_files(data_dir: &Path) -> std::io::Result<BTreeMap<String, PathBuf>> {
    let directory = std::path::absolute(data_dir.join("files/quarantine"))?;
    let mut files = BTreeMap::new();
    if directory.try_exists()? {
        for entry in directory.read_dir()? {
            let path = entry?.path();
            files.insert(path.display().to_string(), path);
        }
    }
    Ok(files)
}

/// Copies a tenant's symbolic links without following them.
fn copy_local(source: &Path, destination: &Path) -> Result<()> {
    let mut copy = std::process::Command::new("cp");
    copy.args(["-a", "-T", "--"]).arg(source).arg(destination);
    let status = copy.status().context("run cp")?;
    ensure!(status.success(), "failed to copy {}", source.display());
    Ok(())
}

impl Quarantine {
    async fn read(node: &NodeArgs) -> Result<Self> {
        let manifest = fetch_state(node).await?.files().clone();
        let config = node.load()?;
        let copies = conclave_node::quarantined_directories(&config)?;
        Ok(Self {
            replicated: quarantined_paths(&manifest),
            local: copies.iter().map(|path| path.display().to_string()).collect(),
            local_files: list_local_files(&config.data_dir).context("list the quarantined resource files")?,
            manifest,
        })
    }

    fn contains(&self, entry: &str) -> bool {
        let is_listed = self.replicated.iter().chain(&self.local).any(|listed| listed == entry);
        is_listed || self.local_files.contains_key(entry)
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
    let Quarantine {
        replicated,
        local,
        local_files,
        ..
    } = Quarantine::read(node).await?;
    let local_files: Vec<String> = local_files.into_keys().collect();
    let mut lines = Vec::new();
    for (heading, entries) in [
        ("files of the cluster", &replicated),
        ("working directories on this node", &local),
        ("resource files on this node", &local_files),
    ] {
        lines.push(format!("{heading}: {}", entries.len()));
        lines.extend(entries.iter().map(|entry| format!("  {entry}")));
    }
    let result = json!({"files": replicated, "directories": local, "local_files": local_files});
    node.print_result(&result, &lines.join("\n"));
    Ok(())
}

async fn recover(node: &NodeArgs, entry: String, directory: &Path) -> Result<()> {
    let quarantine = Quarantine::read(node).await?;
    ensure!(
        quarantine.contains(&entry),
        "{entry:?} is not in quarantine: `conclave files quarantine list` shows the entries"
    );
    let created = std::fs::DirBuilder::new().mode(0o700).create(directory);
    created.with_context(|| format!("create {}", directory.display()))?;
    if quarantine.local.contains(&entry) {
        copy_local(Path::new(&entry), directory)?;
    } else if let Some(file) = quarantine.local_files.get(&entry) {
        let name = file.file_name().context("the entry has no file name")?;
        copy_local(file, &directory.join(name))?;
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

#[expect(clippy::disallowed_methods, reason = "an operator has named these unused entries")]
async fn release(node: &NodeArgs, entries: &[String]) -> Result<()> {
    let quarantine = Quarantine::read(node).await?;
    let (present, absent): (BTreeSet<&String>, BTreeSet<&String>) =
        entries.iter().partition(|entry| quarantine.contains(entry));
    let client = connect(node)?;
    for &entry in &present {
        if quarantine.local.contains(entry) {
            conclave_runtime::remove_tree(Path::new(entry)).with_context(|| format!("delete {entry}"))?;
        } else if let Some(file) = quarantine.local_files.get(entry) {
            conclave_runtime::remove_tree(file).with_context(|| format!("delete {entry}"))?;
        } else {
            client.remove(&parse(entry)?, Expected::Anything).await?;
        }
    }
    let mut lines = vec![format!("deleted {} entries", present.len())];
    lines.extend(absent.iter().map(|entry| format!("{entry:?} is not in quarantine")));
    node.print_change(!present.is_empty(), json!({"released": present}), &lines.join("\n"));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quarantined_resource_files_are_listed_and_copied() {
        let data_dir = tempfile::tempdir().unwrap();
        assert!(list_local_files(data_dir.path()).unwrap().is_empty());
        let directory = data_dir.path().join("files/quarantine");
        std::fs::create_dir_all(&directory).unwrap();
        let file = directory.join(OsStr::from_bytes(b"1f-global-resources%\xff"));
        std::fs::write(&file, "kept").unwrap();

        let listed = list_local_files(data_dir.path()).unwrap();
        let copy = data_dir.path().join("copy");
        copy_local(&listed[&file.display().to_string()], &copy).unwrap();
        assert_eq!(std::fs::read(copy).unwrap(), b"kept");
    }
}
