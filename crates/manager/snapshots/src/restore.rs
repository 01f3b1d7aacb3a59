//! Restores a snapshot: first the database in one transaction, then the files.
//!
//! A failure before the database commit changes nothing. After the commit, the restore can only roll forward. The
//! archive is on all nodes, so any manager can restore the files, and requests are rejected until one has done so.

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::pin::pin;

use conclave_archive::{Limits, unpack};
use conclave_filesync::{Entry, Expected, FilePath};
use conclave_store::{SnapshotJob, TableRows};
use conclave_workdirs::SnapshotTrees;
use futures::{StreamExt, TryStreamExt};
use tokio::io::AsyncWriteExt;
use tokio_util::io::ReaderStream;

use crate::archive::{self, DATABASE_DIR, ENTRIES_FILE, FILES_DIR, Metadata};
use crate::snapshots::Inner;
use crate::{SnapshotError, cloudify, paths};

/// Size of the chunks that are sent to `COPY`.
const COPY_CHUNK_BYTES: usize = 256 << 10;

/// The parts of a snapshot that describe its files exactly. Cloudify and version 0.4 write neither.
#[derive(Default)]
struct FileDetails {
    entries: HashMap<FilePath, Entry>,
    trees: Option<SnapshotTrees>,
}

impl FileDetails {
    fn read(unpacked: &Path) -> Result<Self, SnapshotError> {
        let damaged = |part: &str, error: io::Error| {
            SnapshotError::Archive(format!("the snapshot is damaged: its {part}: {error}"))
        };
        let entries: io::Result<Vec<(FilePath, Entry)>> = match std::fs::read(unpacked.join(ENTRIES_FILE)) {
            Ok(text) => serde_json::from_slice(&text).map_err(io::Error::from),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            Err(error) => Err(error),
        };
        Ok(Self {
            entries: HashMap::from_iter(entries.map_err(|error| damaged(ENTRIES_FILE, error))?),
            trees: SnapshotTrees::open(unpacked).map_err(|error| damaged("directories", error))?,
        })
    }
}

impl Inner {
    /// Restores a snapshot, or resumes an interrupted restore if the database `is_loaded`. This function blocks.
    pub(crate) async fn restore(&self, job: &SnapshotJob, is_loaded: bool) -> Result<(), SnapshotError> {
        let work_dir = tempfile::tempdir_in(&self.work_dir).map_err(SnapshotError::system("use", &self.work_dir))?;
        let unpacked = self.unpack(&job.snapshot, work_dir.path()).await?;
        if cloudify::is_cloudify_snapshot(&unpacked)? {
            return self
                .import_from_cloudify(job, is_loaded, &unpacked, work_dir.path())
                .await;
        }
        let details = FileDetails::read(&unpacked)?;
        let metadata = Metadata::read(&unpacked)?;
        let origin = metadata.cluster_id.clone();
        if !is_loaded {
            self.load_database(job, metadata, &unpacked).await?;
        }
        self.hold_if_foreign(job, origin.as_deref()).await?;
        self.restore_files(job, &unpacked.join(FILES_DIR), details).await
    }

    async fn import_from_cloudify(
        &self,
        job: &SnapshotJob,
        is_loaded: bool,
        unpacked: &Path,
        work_dir: &Path,
    ) -> Result<(), SnapshotError> {
        let mut import = cloudify::Import::resolve(unpacked, work_dir)?;
        if !is_loaded {
            let objects = import.finish_rows(&self.secrets).await?;
            let messages = import.report.messages();
            let notes: Vec<_> = messages
                .into_iter()
                .map(|text| self.event(job, "workflow_stage", text))
                .collect();
            let file = tokio::fs::File::open(&objects)
                .await
                .map_err(SnapshotError::system("read", &objects))?;
            self.store
                .database_import_cloudify(job, ReaderStream::with_capacity(file, COPY_CHUNK_BYTES).boxed(), &notes)
                .await?;
        }
        let heads = self.store.directory_heads(None).await?;
        import.files.place_working_directories(&heads)?;
        self.restore_files(job, &import.files.root, FileDetails::default())
            .await
    }

    /// Unpacks a snapshot's archive on this node and returns the directory with its contents.
    async fn unpack(&self, id: &str, work_dir: &Path) -> Result<PathBuf, SnapshotError> {
        let zip_path = work_dir.join("packed");
        let target_dir = work_dir.join("unpacked");
        let reader = self.files.open(paths::archive_path(id)).await?;
        self.files.wait_for_file_space(reader.size()).await?;
        let write_error = || SnapshotError::system("write", &zip_path);
        let mut file = tokio::fs::File::create(&zip_path).await.map_err(write_error())?;
        let mut chunks = pin!(reader.read_all());
        while let Some(chunk) = chunks.try_next().await? {
            file.write_all(&chunk).await.map_err(write_error())?;
        }
        file.flush().await.map_err(write_error())?;
        let (entries, bytes) = archive::unpacked_size(std::fs::File::open(&zip_path).map_err(write_error())?)?;
        // The files need space once when they are unpacked, and again in the chunk store and the resource tree.
        self.files.wait_for_upload_space(bytes).await?;
        let limits = Limits {
            entries,
            bytes,
            ..Limits::default()
        };
        unpack(&zip_path, &target_dir, &limits)?;
        std::fs::remove_file(&zip_path).map_err(write_error())?;
        Ok(target_dir)
    }

    async fn load_database(&self, job: &SnapshotJob, metadata: Metadata, unpacked: &Path) -> Result<(), SnapshotError> {
        let mut tables = Vec::new();
        for table in metadata.tables {
            let path = unpacked.join(DATABASE_DIR).join(&table.name);
            let file = tokio::fs::File::open(&path).await.map_err(|error| {
                SnapshotError::Archive(format!("the snapshot is damaged: the rows of {}: {error}", table.name))
            })?;
            tables.push(TableRows {
                name: table.name,
                columns: table.columns,
                rows: ReaderStream::with_capacity(file, COPY_CHUNK_BYTES).boxed(),
            });
        }
        let (schema, tables) = match metadata.cluster_version {
            Some(..=conclave_types::CLUSTER_VERSION) => self.store.dump_downgrade(metadata.schema, tables).await?,
            _ => (metadata.schema, tables),
        };
        let is_forced = job.parameters["force"] == true;
        let known_keys = match is_forced {
            true => None,
            false => Some(self.secrets.key_ids().await?),
        };
        let restored = self.store.database_restore(job, schema, tables, known_keys.as_deref());
        Ok(restored.await?)
    }

    /// Replaces the resource files with those of the snapshot. This is idempotent.
    #[expect(
        clippy::disallowed_methods,
        reason = "`SnapshotTrees::open` has checked the contents"
    )]
    async fn restore_files(&self, job: &SnapshotJob, from: &Path, details: FileDetails) -> Result<(), SnapshotError> {
        let tree = |root: &str| -> Result<(Vec<u8>, PathBuf, Expected), SnapshotError> {
            let dir = from.join(root);
            std::fs::create_dir_all(&dir).map_err(SnapshotError::system("create", &dir))?;
            Ok((root.into(), dir, paths::expect_current_version(&self.files, root)))
        };
        let trees = paths::ROOTS.into_iter().map(tree).collect::<Result<Vec<_>, _>>()?;
        // The versions are read before this ownership check, so a manager that has lost the job cannot overwrite
        // changes made after the next owner finished it.
        self.store.snapshot_job_status(job).await?;
        self.files.put_unpacked_trees(trees, details.entries).await?;
        self.tree
            .restore_deployments(job.clone(), from.to_owned(), details.trees)
            .await?;
        Ok(())
    }
}
