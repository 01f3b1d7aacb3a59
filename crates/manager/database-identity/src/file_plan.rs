//! Decides which paths of the file store move into or out of quarantine when the cluster accepts a database.

use std::collections::BTreeMap;

use conclave_cluster_state::files::{Manifest, Step};
use conclave_filesync::{Expected, FilePath, FileSyncError, PACKS_DIR, parse_path};
use conclave_store::FileReferences;
use uuid::Uuid;

/// The top-level directory that has `ACCEPTANCE/ORIGINAL_PATH` for each quarantined path.
const QUARANTINE_DIR: &str = "quarantine";

/// The top-level directories whose entries belong to rows, with the depth of those entries.
const OWNED_AREAS: [(&str, usize); 8] = [
    ("blueprints", 2),
    ("uploaded-blueprints", 2),
    ("deployments", 2),
    (conclave_workdirs::AREA, 2),
    ("plugins", 1),
    ("snapshots", 1),
    ("tenant-resources", 1),
    (PACKS_DIR, 1),
];
/// The areas in which every row has files.
const REQUIRED_AREAS: [&str; 4] = ["blueprints", "plugins", "snapshots", PACKS_DIR];

fn descendants(manifest: &Manifest, root: &str, depth: usize) -> Vec<String> {
    let mut level: Vec<FilePath> = FilePath::from_text(root).into_iter().collect();
    for _ in 0..depth {
        let children = level.iter().flat_map(|parent| manifest.children(Some(parent)));
        level = children.map(|(path, _)| path.clone()).collect();
    }
    // The manager creates only paths that need no escapes, so no row can own or delete another path.
    let is_plain = |path: &String| !path.contains('\\');
    level.iter().map(ToString::to_string).filter(is_plain).collect()
}

/// Returns the paths below `prefix` that can belong to a row. The prefix is empty, or ends with a slash.
fn owned_paths(manifest: &Manifest, prefix: &str) -> Vec<String> {
    let in_area = |(area, depth): (&str, usize)| descendants(manifest, &format!("{prefix}{area}"), depth);
    OWNED_AREAS.into_iter().flat_map(in_area).collect()
}

fn quarantine_prefixes(manifest: &Manifest) -> impl Iterator<Item = String> {
    descendants(manifest, QUARANTINE_DIR, 1)
        .into_iter()
        .map(|path| path + "/")
}

/// Returns the quarantined paths of the file store.
pub fn quarantined_paths(manifest: &Manifest) -> Vec<String> {
    quarantine_prefixes(manifest)
        .flat_map(|prefix| owned_paths(manifest, &prefix))
        .collect()
}

/// Returns whether the file store has something that only a cluster with a database can have stored.
pub(crate) fn has_uploads(manifest: &Manifest) -> bool {
    let areas = ["uploaded-blueprints", "plugins", "snapshots", PACKS_DIR];
    areas.iter().any(|area| !descendants(manifest, area, 1).is_empty())
}

/// Returns the content hash of the archive in a blueprint's directory below `uploaded-blueprints`.
pub(crate) fn archive_digest(manifest: &Manifest, directory: &str) -> Option<String> {
    let directory = parse_path(directory).ok()?;
    let archive = manifest.tree(&directory).find_map(|(_, live)| live.entry.file())?;
    Some(archive.content.to_string())
}

/// Returns whether a row refers to the files that are stored at `prefix` and `path`.
fn is_referenced(manifest: &Manifest, references: &FileReferences, prefix: &str, path: &str) -> bool {
    let Some(Some(digest)) = references.get(path) else {
        return references.contains_key(path);
    };
    let archive_dir = format!("{prefix}uploaded-{}", path.trim_start_matches("uploaded-"));
    // Every upload stores an archive, so files without one are not those of a later upload.
    archive_digest(manifest, &archive_dir).map_or(prefix.is_empty(), |found| found == *digest)
}

/// The differences between the file store and a database.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct FilePlan {
    /// The paths that have no row, or that hold another blueprint than their row describes.
    pub quarantined: Vec<String>,
    /// The paths that the database needs again, each with its place in the quarantine.
    pub recovered: BTreeMap<String, String>,
    /// The paths that the database needs, and that the file store no longer has.
    pub missing: Vec<String>,
    /// The blueprints whose rows have no digest to compare.
    pub unverified: Vec<String>,
}

impl FilePlan {
    pub fn new(manifest: &Manifest, references: &FileReferences) -> Self {
        let mut plan = Self::default();
        let mut absent = references.clone();
        for path in owned_paths(manifest, "") {
            if !is_referenced(manifest, references, "", &path) {
                plan.quarantined.push(path);
            } else if absent.remove(&path) == Some(None) && path.starts_with("blueprints/") {
                plan.unverified.push(path);
            }
        }
        for prefix in quarantine_prefixes(manifest) {
            for source in owned_paths(manifest, &prefix) {
                let path = source[prefix.len()..].to_owned();
                // A name alone does not show that the files are the row's. Plugins and packs have random IDs.
                let has_digest = matches!(absent.get(&path), Some(Some(_)));
                let is_identified = has_digest || path.starts_with("plugins/") || path.starts_with(PACKS_DIR);
                if is_identified && is_referenced(manifest, &absent, &prefix, &path) {
                    absent.remove(&path);
                    plan.recovered.insert(path, source);
                }
            }
        }
        let is_required = |path: &String| REQUIRED_AREAS.iter().any(|area| path.starts_with(area));
        plan.missing = absent.into_keys().filter(is_required).collect();
        plan
    }

    /// Returns the steps of one atomic change. It fails if a path has changed since `manifest`.
    pub(crate) fn steps(&self, manifest: &Manifest, acceptance: Uuid) -> Result<Vec<Step>, FileSyncError> {
        let rename = |from: &str, to: &str| {
            let from = parse_path(from)?;
            let to = parse_path(to)?;
            let expected = manifest
                .get(&from)
                .map_or(Expected::Nothing, |live| Expected::Version(live.version));
            Ok::<_, FileSyncError>(Step::Rename { from, to, expected })
        };
        // Removing a missing path keeps the change from being empty. Any change makes the nodes check their copies.
        let mut steps = vec![Step::Remove {
            root: parse_path(format!("{QUARANTINE_DIR}/missing"))?,
            expected: Expected::Anything,
        }];
        for path in &self.quarantined {
            steps.push(rename(path, &format!("{QUARANTINE_DIR}/{acceptance}/{path}"))?);
        }
        for (path, source) in &self.recovered {
            steps.push(rename(source, path)?);
        }
        Ok(steps)
    }
}
