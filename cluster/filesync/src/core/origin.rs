//! Decides whether a file on disk that matches no current or previous manifest version is a user's edit.
//!
//! A node that was down for a long time may have a version that the manifest no longer retains. Publishing it as an
//! edit would resurrect content that was replaced long ago, while treating a real edit as an old version would lose it.
//! The two cannot always be distinguished, so uncertain files are quarantined.
//!
//! A disk that went back in time can also hold an edit that was in progress when its image was taken. A file is
//! therefore never published at startup if the cluster has changed its path in the meantime.

use conclave_cluster_state::files::{FilePath, Manifest};

/// Number of Raft log entries after which the manifest is assumed to have dropped the history of a path. The actual
/// retention is longer.
const HISTORY_HORIZON: u64 = 100_000;

/// Returns whether the entry at `path`, which matches no retained version, is certainly a local edit. `applied_version`
/// is the manifest version that this node had fully applied when it stopped.
pub(crate) fn is_local_edit(manifest: &Manifest, path: &FilePath, applied_version: u64) -> bool {
    let is_far_behind = manifest.version().saturating_sub(applied_version) > HISTORY_HORIZON;
    if is_far_behind || manifest.may_have_evicted_since(applied_version) {
        return false;
    }
    let changed_since = manifest.get(path).is_some_and(|live| live.version > applied_version)
        || manifest
            .past(path)
            .next_back()
            .is_some_and(|past| past.until > applied_version);
    !changed_since
}

#[cfg(test)]
mod tests {
    use conclave_cluster_state::files::{
        ContentHash, Entry, Expected, FileEntry, FilesCommand, Layout, Modified, Step,
    };

    use super::*;

    #[test]
    fn file_is_an_edit_only_if_it_cannot_be_an_old_version() {
        let mut manifest = Manifest::default();
        let path = FilePath::new("tenant-resources/a").unwrap();
        let put = |number: u8| {
            let file = FileEntry {
                content: ContentHash([number; 32]),
                layout: Layout::Whole,
                size: 1,
                mode: 0o644,
                modified: Modified::default(),
            };
            let step = Step::Put {
                path: path.clone(),
                entry: Entry::File(file),
                expected: Expected::Anything,
            };
            FilesCommand::Change {
                set: None,
                unix_ms: None,
                steps: vec![step],
            }
        };
        assert!(is_local_edit(&manifest, &path, 0), "a new name");
        for index in 1..=30 {
            manifest.apply(u64::from(index), put(index)).unwrap();
        }
        assert!(is_local_edit(&manifest, &path, 30), "nothing has changed since");
        assert!(
            !is_local_edit(&manifest, &path, 25),
            "the cluster's version may be newer than the file"
        );
        assert!(
            !is_local_edit(&manifest, &path, 5),
            "the applied version is no longer retained and may be this file"
        );
        manifest.apply(500_000, put(99)).unwrap();
        let other = FilePath::new("tenant-resources/b").unwrap();
        assert!(
            !is_local_edit(&manifest, &other, 30),
            "the node is too far behind to rely on the history"
        );
    }
}
