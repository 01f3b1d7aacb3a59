//! Creates a snapshot archive from a consistent view of the database and the files that it refers to.

use std::collections::HashSet;
use std::fs::File;
use std::io::Read;
use std::pin::pin;
use std::time::Duration;

use conclave_filesync::{Entry, FileSync, FileSyncError, Listing, summarize_files};
use conclave_store::{DumpReader, FileOwner, SnapshotJob};
use conclave_workdirs::{DumpedDirectories, ResourceTree, SnapshotTrees};
use futures::TryStreamExt;

use crate::archive::{ArchiveWriter, DATABASE_DIR, ENTRIES_FILE, FILES_DIR, METADATA_FILE, Metadata};
use crate::snapshots::{Inner, SnapshotContents};
use crate::{SnapshotError, paths};

/// Number of bytes written between two checks of the free disk space.
const SPACE_CHECK_INTERVAL_BYTES: u64 = 64 << 20;
/// Timeout for this node to catch up with files that other nodes have written.
const FILE_SYNC_TIMEOUT: Duration = Duration::from_secs(60);
/// File mode of the archive and its database entries. Only administrators need access.
const FILE_MODE: u32 = 0o600;

/// An archive writer that periodically checks the free disk space.
struct SpaceCheckedWriter {
    files: FileSync,
    writer: ArchiveWriter,
    unchecked_bytes: u64,
}

impl SpaceCheckedWriter {
    fn add_entries(&mut self, tree: &ResourceTree, listings: &[Listing]) -> Result<(), SnapshotError> {
        for listing in listings {
            let name = archive_name(listing)?;
            match &listing.entry {
                Entry::Directory { mode } => self.writer.add_dir(&name, *mode)?,
                Entry::Symlink { target } => self.writer.add_symlink(&name, as_text(listing, target.as_bytes())?)?,
                Entry::File(_) => {}
            }
        }
        tree.read_each(listings, |listing, file, content| {
            self.add_file(&archive_name(listing)?, file.mode, content)
        })
    }

    /// Adds the exact modes and times, which a zip entry cannot hold.
    fn add_metadata(&mut self, listings: &[Listing]) -> Result<(), SnapshotError> {
        let entries = Vec::from_iter(listings.iter().map(|listing| (&listing.path, &listing.entry)));
        let encoded = serde_json::to_vec(&entries).map_err(std::io::Error::from);
        self.writer.file(ENTRIES_FILE, FILE_MODE, false)?;
        self.write(&encoded.map_err(FileSyncError::system("encode", ENTRIES_FILE))?)
    }

    fn add_trees(&mut self, deployments: &DumpedDirectories) -> Result<(), SnapshotError> {
        self.writer.file(SnapshotTrees::ROOTS_FILE, FILE_MODE, false)?;
        self.write(deployments.encode_roots().as_bytes())?;
        self.writer.file(SnapshotTrees::OBJECTS_FILE, FILE_MODE, false)?;
        deployments.write_objects(|bytes| self.write(bytes))
    }

    fn add_file(&mut self, name: &str, mode: u32, content: &mut dyn Read) -> Result<(), SnapshotError> {
        let is_compressed = [".zip", ".gz", ".bz2", ".wgn", ".tgz"]
            .iter()
            .any(|extension| name.ends_with(extension));
        self.writer.file(name, mode, is_compressed)?;
        let mut buffer = vec![0; 64 << 10];
        loop {
            match content.read(&mut buffer).map_err(FileSyncError::system("read", name))? {
                0 => return Ok(()),
                length => self.write(&buffer[..length])?,
            }
        }
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        self.writer.write(bytes)?;
        self.unchecked_bytes += bytes.len() as u64;
        if self.unchecked_bytes > SPACE_CHECK_INTERVAL_BYTES {
            self.unchecked_bytes = 0;
            // The finished archive needs more space, because it is copied to the resource tree and the chunk store.
            self.files.wait_for_file_space_blocking(self.writer.size()?)?;
        }
        Ok(())
    }
}

impl Inner {
    /// Creates a snapshot and replicates it to all nodes. This function blocks.
    pub(crate) async fn create(&self, job: &SnapshotJob) -> Result<(), SnapshotError> {
        let archive = match self.build_archive(job).await {
            Err(SnapshotError::Files(FileSyncError::ContentMissing(content))) => {
                // The check repairs what it can before the next attempt, and names the rest.
                let lost = self.files.copies().lost_files().await?;
                let missing = if lost.is_empty() {
                    content
                } else {
                    summarize_files(&lost)
                };
                return Err(FileSyncError::ContentMissing(missing).into());
            }
            built => built?,
        };
        let path = paths::archive_path(&job.snapshot);
        // The version is read before the ownership check, so a manager that has lost the job cannot overwrite the next
        // owner's archive.
        let expected = paths::expect_current_version(&self.files, &path);
        self.check_job_active(job).await?;
        self.files.put_file(path, archive, FILE_MODE, None, expected).await?;
        Ok(())
    }

    /// Fails if this manager no longer owns the job or if the job is being cancelled.
    async fn check_job_active(&self, job: &SnapshotJob) -> Result<(), SnapshotError> {
        if self.store.snapshot_job_status(job).await?.is_cancelling() {
            return Err(SnapshotError::Cancelled);
        }
        Ok(())
    }

    async fn build_archive(&self, job: &SnapshotJob) -> Result<File, SnapshotError> {
        let contents = SnapshotContents::from_parameters(&job.parameters);
        self.tree.prepare_dump().await?;
        let database = self.store.database_dump().await?;
        let listings = self.list_files(&database).await?;
        let mut output = SpaceCheckedWriter {
            files: self.files.clone(),
            writer: ArchiveWriter::new(&self.work_dir)?,
            unchecked_bytes: 0,
        };
        let tables = database.tables().await?;
        let state = self.state_log.state().borrow().clone();
        let cluster_id = state.facts().map(|facts| facts.cluster_id.clone());
        let metadata = serde_json::to_vec_pretty(&Metadata::new(&database, &tables, cluster_id)).unwrap_or_default();
        output.writer.file(METADATA_FILE, FILE_MODE, false)?;
        output.write(&metadata)?;
        for table in &tables {
            self.check_job_active(job).await?;
            output
                .writer
                .file(&format!("{DATABASE_DIR}/{}", table.name), FILE_MODE, false)?;
            let mut rows = pin!(database.rows(table, &contents.excluded_event_types()).await?);
            while let Some(chunk) = rows.try_next().await? {
                output.write(&chunk)?;
            }
        }
        let deployments = self.tree.dumped(&database).await?;
        drop(database);
        // This entry tells a restore that the snapshot includes working directories, even if there are none.
        output
            .writer
            .add_dir(&format!("{FILES_DIR}/{}", conclave_workdirs::AREA), 0o755)?;
        let tree = self.tree.clone();
        let add_files = move || {
            output.add_entries(&tree, &listings)?;
            output.add_metadata(&listings)?;
            output.add_trees(&deployments)?;
            output.writer.finish()
        };
        conclave_filesync::run_blocking(|| Ok(add_files())).await?
    }

    /// Lists the files of all resources in the database, and the tenant and global resource files. Files that are
    /// deleted after this call can still be read.
    async fn list_files(&self, database: &DumpReader) -> Result<Vec<Listing>, SnapshotError> {
        let resources = database.file_owners().await?;
        // Any node may have written the files before the rows were committed, so this node must catch up first.
        self.files.barrier(FILE_SYNC_TIMEOUT).await?;
        let mut listings = Vec::new();
        let dirs = resources.iter().flat_map(paths::resource_dirs);
        for dir in dirs.chain(paths::UNOWNED_ROOTS.map(str::to_owned)) {
            self.walk(&dir, &mut listings);
        }
        // Files are deleted after their rows, so a resource that is still in the database had all of its files during
        // the walk.
        let current: HashSet<FileOwner> = self.store.file_owners_list().await?.into_iter().collect();
        match resources.into_iter().find(|resource| !current.contains(resource)) {
            Some(deleted) => Err(SnapshotError::ConcurrentDeletion(format!(
                "{} of {}",
                deleted.id, deleted.kind
            ))),
            None => Ok(listings),
        }
    }

    fn walk(&self, dir: &str, listings: &mut Vec<Listing>) {
        let mut stack: Vec<Listing> = self.files.entry(dir).into_iter().collect();
        while let Some(listing) = stack.pop() {
            if listing.entry.is_directory() {
                stack.extend(self.files.list(listing.path.as_bytes()).unwrap_or_default());
            }
            listings.push(listing);
        }
    }
}

fn as_text<'a>(listing: &Listing, bytes: &'a [u8]) -> Result<&'a str, FileSyncError> {
    let reason = "its name or link target is not valid UTF-8, which snapshots require: rename it";
    str::from_utf8(bytes).map_err(|_| FileSyncError::Rejected(listing.path.to_string(), reason))
}

fn archive_name(listing: &Listing) -> Result<String, FileSyncError> {
    Ok(format!("{FILES_DIR}/{}", as_text(listing, listing.path.as_bytes())?))
}
