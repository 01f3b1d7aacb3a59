//! The read-only copies of blueprints that plugins read from disk.

use std::collections::BTreeMap;
use std::sync::Arc;

use conclave_cluster_state::files::{FilePath, Manifest};
use conclave_filesync::{CheckMode, FileSyncError, parse_path};
use conclave_operations::{Area, DirectoryName, OperationContext};
use conclave_trees::{OnConflict, WorkingCopy};
use tokio::sync::Mutex;

use crate::Workdirs;
use crate::storage::{ManifestChunks, Storage, manifest_entries};

pub(crate) struct Blueprint {
    /// The blueprint's path in the file store. A global blueprint may belong to another tenant.
    source: String,
    copy: Arc<Mutex<BlueprintCopy>>,
}

struct BlueprintCopy {
    files: WorkingCopy,
    /// The manifest version that the copy has.
    version: Option<u64>,
}

impl Workdirs {
    /// Returns the content hash of each file of a blueprint, by its path in that blueprint. No file is read.
    ///
    /// # Errors
    /// Fails if this node cannot confirm that its manifest is current.
    pub async fn blueprint_digests(&self, tenant: &str, id: &str) -> Result<BTreeMap<String, String>, FileSyncError> {
        let root = parse_path(format!("blueprints/{tenant}/{id}"))?;
        self.shared.files.catch_up().await?;
        let manifest = self.shared.files.manifest();
        let mut digests = BTreeMap::new();
        for (path, live) in manifest.tree(&root) {
            let relative = path.as_bytes().get(root.as_bytes().len() + 1..);
            if let Some((relative, file)) = relative.zip(live.entry.file()) {
                digests.insert(String::from_utf8_lossy(relative).into_owned(), file.content.to_string());
            }
        }
        Ok(digests)
    }

    /// Brings the copy of an operation's blueprint up to date. The copy is not removed while the result is held.
    pub(crate) async fn pull_blueprint(
        &self,
        context: &OperationContext,
    ) -> Result<Option<Arc<Blueprint>>, FileSyncError> {
        let tenant = context.blueprint_tenant.as_ref().or(context.tenant.as_ref());
        let Some((tenant, id)) = tenant.zip(context.blueprint_id.as_ref()) else {
            return Ok(None);
        };
        let name = DirectoryName::of_blueprint(context);
        let source = format!("blueprints/{tenant}/{id}");
        let root = parse_path(&source)?;
        let directories = Arc::clone(&self.shared.directories);
        let create = || {
            let files = self
                .shared
                .node
                .working_copy(&directories, Area::Blueprints, &name, root.clone())?;
            Ok::<_, FileSyncError>(Blueprint {
                source: source.clone(),
                copy: Arc::new(Mutex::new(BlueprintCopy { files, version: None })),
            })
        };
        let blueprint = self.blueprints.open(&name, |open| open.source == source, create)?;
        let mut copy = Arc::clone(&blueprint.copy).lock_owned().await;
        let manifest = self.shared.files.manifest();
        if copy.version != Some(manifest.version()) {
            let pull = move |storage: &Storage| {
                let error = FileSyncError::system("create", directories.path(Area::Blueprints, &name));
                directories.create_blueprint(&name).map_err(error)?;
                let entries = manifest_entries(&manifest, &root)?;
                let chunks = ManifestChunks(storage);
                let mut pulled = copy.files.pull(&entries, &chunks, OnConflict::RenameLocal);
                if matches!(pulled, Err(FileSyncError::ContentMissing(_))) {
                    repair_files(storage, &manifest, &root)?;
                    pulled = copy.files.pull(&entries, &chunks, OnConflict::RenameLocal);
                }
                for warning in copy.files.take_warnings() {
                    tracing::warn!(blueprint = name.id(), warning, "the copy of a blueprint was modified");
                }
                copy.version = pulled?.then_some(manifest.version());
                Ok(())
            };
            self.storage.run(pull).await?;
        }
        Ok(Some(blueprint))
    }
}

/// Repairs the files below `root`, and fails with the path of the first one that has no intact copy.
fn repair_files(storage: &Storage, manifest: &Manifest, root: &FilePath) -> Result<(), FileSyncError> {
    for (path, live) in manifest.tree(root) {
        let Some(file) = live.entry.file() else { continue };
        let damaged = storage.wait(storage.files.copies().damaged_ranges(path, file, CheckMode::Repair))?;
        if !damaged.is_empty() {
            return Err(FileSyncError::ContentMissing(path.to_string()));
        }
    }
    Ok(())
}
