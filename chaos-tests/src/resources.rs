//! Accesses a cluster's replicated resource files as users and clients do: on each node's disk and through
//! `conclave files`.

use std::collections::BTreeMap;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Output, Stdio};

use serde_json::Value;

use crate::TestCluster;

/// The contents of a directory tree, keyed by relative path.
pub type Tree = BTreeMap<Vec<u8>, TreeEntry>;

/// A directory, symlink or file in a [`Tree`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TreeEntry {
    /// A directory and its mode.
    Directory(u32),
    /// A symlink and its target.
    Link(Vec<u8>),
    /// A file, its mode and its content.
    File(u32, Vec<u8>),
}

/// Returns the root of a node's resource tree.
#[must_use]
pub fn resources_dir(test: &TestCluster, node: u8) -> PathBuf {
    test.cluster.node(node).data_dir.join("resources")
}

/// Returns the subdirectory in which users may put files that are visible to all tenants.
#[must_use]
pub fn global_resources_dir(test: &TestCluster, node: u8) -> PathBuf {
    resources_dir(test, node).join("global-resources")
}

/// Reads a resource tree, without the node's internal files. Returns `None` if the tree changed while it was being
/// read.
#[must_use]
pub fn read_tree(root: &Path) -> Option<Tree> {
    let mut found = Tree::new();
    let mut pending = vec![root.to_owned()];
    while let Some(dir) = pending.pop() {
        for child in std::fs::read_dir(&dir).ok()? {
            let path = child.ok()?.path();
            // The node uses these internal entries to identify its tree and to stage files before they become visible.
            if path
                .file_name()
                .is_some_and(|name| name.as_bytes().starts_with(b".conclave-"))
            {
                continue;
            }
            let metadata = std::fs::symlink_metadata(&path).ok()?;
            let mode = metadata.permissions().mode() & 0o777;
            let entry = if metadata.is_dir() {
                pending.push(path.clone());
                TreeEntry::Directory(mode)
            } else if metadata.is_symlink() {
                TreeEntry::Link(std::fs::read_link(&path).ok()?.as_os_str().as_bytes().to_vec())
            } else {
                TreeEntry::File(mode, std::fs::read(&path).ok()?)
            };
            let name = path.strip_prefix(root).ok()?.as_os_str().as_bytes().to_vec();
            found.insert(name, entry);
        }
    }
    Some(found)
}

/// Returns whether `path` is a file with the given content.
#[must_use]
pub fn has_file(tree: &Tree, path: &str, content: &[u8]) -> bool {
    matches!(tree.get(path.as_bytes()), Some(TreeEntry::File(_, found)) if found == content)
}

/// Starts `conclave files …` on a node with piped standard streams. The caller writes its input.
///
/// # Panics
/// If `arguments` is empty or the command cannot be started.
#[must_use]
pub fn spawn_files_command(test: &TestCluster, node: u8, arguments: &[&str]) -> Child {
    let (verb, rest) = arguments.split_first().expect("the subcommand is missing");
    let mut command = test.cluster.command(node);
    command
        .args(["files", verb, "--config"])
        .arg(test.cluster.layout().node(node).config_file())
        .args(rest)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command.spawn().expect("failed to start conclave")
}

/// Runs `conclave files …` on a node with the given standard input.
///
/// # Panics
/// If the command cannot be started.
#[must_use]
pub fn run_files_command(test: &TestCluster, node: u8, arguments: &[&str], input: &[u8]) -> Output {
    let mut child = spawn_files_command(test, node, arguments);
    // A command that is rejected does not read all its input.
    let _rejected = child.stdin.take().expect("stdin is piped").write_all(input);
    child.wait_with_output().expect("failed to wait for conclave")
}

/// Runs `conclave files … --json` on a node and parses the output.
///
/// # Panics
/// If the output is not JSON. The message is the command's standard error.
#[must_use]
pub fn files_json(test: &TestCluster, node: u8, arguments: &[&str]) -> Value {
    let mut arguments = arguments.to_vec();
    arguments.push("--json");
    let output = run_files_command(test, node, &arguments, b"");
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", String::from_utf8_lossy(&output.stderr)))
}

/// Returns `length` pseudo-random bytes for the given seed.
#[must_use]
pub fn pseudo_random_bytes(seed: u64, length: usize) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1;
    let mut bytes = Vec::with_capacity(length + 8);
    while bytes.len() < length {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        bytes.extend_from_slice(&state.to_le_bytes());
    }
    bytes.truncate(length);
    bytes
}
