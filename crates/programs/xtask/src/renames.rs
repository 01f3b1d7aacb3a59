//! Finds code that replaces a file without `conclave_runtime::durable`.

use std::path::Path;

/// The files that may rename, each with the reason why it publishes nothing that is unsynced.
const EXCEPTIONS: [(&str, &str); 17] = [
    ("base/runtime/src/durable.rs", "it is the routine"),
    (
        "cluster/wal/src/disk.rs",
        "its callers sync through a disk that is simulated",
    ),
    (
        "backup/src/storage/directory.rs",
        "it syncs between checkpoints, because a share can hang",
    ),
    (
        "filesync/src/store/mod.rs",
        "chunks are synced in batches, and verified by their hashes",
    ),
    (
        "filesync/src/tree/disk.rs",
        "the tree is synced in batches, and repaired from the chunks",
    ),
    (
        "trees/src/working_copy/directory.rs",
        "a working copy is compared with its baseline before use",
    ),
    (
        "postgres/src/driver/programs.rs",
        "PostgreSQL's programs have synced the directory",
    ),
    ("consensus/src/repair.rs", "it moves damaged data aside"),
    ("runtime/src/process/server_files.rs", "it moves damaged data aside"),
    ("metrics/src/server_files.rs", "it moves damaged data aside"),
    ("operations/src/directories.rs", "it moves a directory to the trash"),
    ("operations/src/scripts/supervisor.rs", "it rotates a log"),
    ("agent/src/log_file.rs", "it rotates a log"),
    ("archive/src/links.rs", "it arranges a temporary directory"),
    ("plugins/src/upload.rs", "it arranges a temporary directory"),
    ("services/src/blueprint_upload.rs", "it arranges a temporary directory"),
    ("snapshots/src/cloudify/files.rs", "it arranges a temporary directory"),
];

/// Returns the numbers of the lines of a source file that rename a file, unless the file is an exception.
pub(crate) fn forbidden(path: &Path, text: &str) -> Vec<usize> {
    let is_test = path.ends_with("tests.rs") || path.iter().any(|part| part == "chaos-tests" || part == "xtask");
    if is_test || EXCEPTIONS.iter().any(|(file, _)| path.ends_with(file)) {
        return Vec::new();
    }
    let product = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or(text);
    let is_rename = |line: &str| {
        ["fs::rename(", "renameat(", ".persist("]
            .iter()
            .any(|call| line.contains(call))
    };
    let lines = (1..).zip(product.lines());
    lines
        .filter(|(_, line)| is_rename(line))
        .map(|(number, _)| number)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rename_is_found_outside_of_the_exceptions() {
        let text = "fn save() {\n    std::fs::rename(a, b)\n}";
        assert_eq!(forbidden(Path::new("/crates/node/src/new.rs"), text), [2]);
        assert!(forbidden(Path::new("/crates/base/runtime/src/durable.rs"), text).is_empty());
    }
}
