//! Creates a snapshot archive from a consistent view of the database and the files that it refers to.

use std::collections::HashSet;
use std::fs::File;
use std::pin::pin;
use std::time::Duration;

use conclave_filesync::{Entry, FileSyncError, Listing};
use conclave_store::{DumpReader, FileOwner, SnapshotJob};
use futures::TryStreamExt;

use crate::archive::{ArchiveWriter, DATABASE_DIR, FILES_DIR, METADATA_FILE, Metadata};
use crate::snapshots::{Inner, SnapshotContents};
use crate::{SnapshotError, paths};

/// Number of bytes written between two checks of the free disk space.
const SPACE_CHECK_INTERVAL_BYTES: u64 = 64 << 20;
/// Timeout for this node to catch up with files that other nodes have written.
const FILE_SYNC_TIMEOUT: Duration = Duration::from_secs(60);
/// File mode of the archive and its database entries. Only administrators need access.
const FILE_MODE: u32 = 0o600;

/// An archive writer that periodically checks the free disk space.
struct SpaceCheckedWriter<'i> {
    inner: &'i Inner,
    writer: ArchiveWriter,
    unchecked_bytes: u64,
}

impl SpaceCheckedWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        self.writer.write(bytes)?;
        self.unchecked_bytes += bytes.len() as u64;
        if self.unchecked_bytes > SPACE_CHECK_INTERVAL_BYTES {
            self.unchecked_bytes = 0;
            // The finished archive needs more space, because it is copied to the resource tree and the chunk store.
            self.inner.files.check_file_space(self.writer.size()?)?;
        }
        Ok(())
    }
}

impl Inner {
    /// Creates a snapshot and replicates it to all nodes. This function blocks.
    pub(crate) async fn create(&self, job: &SnapshotJob) -> Result<(), SnapshotError> {
        let archive = self.build_archive(job).await?;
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
        let database = self.store.database_dump().await?;
        let listings = self.list_files(&database).await?;
        let mut output = SpaceCheckedWriter {
            inner: self,
            writer: ArchiveWriter::new(&self.work_dir)?,
            unchecked_bytes: 0,
        };
        let tables = database.tables().await?;
        let metadata = serde_json::to_vec_pretty(&Metadata::new(database.schema(), &tables)).unwrap_or_default();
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
        drop(database);
        // This entry tells a restore that the snapshot includes working directories, even if there are none.
        output
            .writer
            .add_dir(&format!("{FILES_DIR}/{}", conclave_workdirs::AREA), 0o755)?;
        for listing in &listings {
            self.add_entry(&mut output, listing).await?;
        }
        output.writer.finish()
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

    async fn add_entry(&self, output: &mut SpaceCheckedWriter<'_>, listing: &Listing) -> Result<(), SnapshotError> {
        let to_utf8 = |bytes: &[u8]| {
            String::from_utf8(bytes.to_vec()).map_err(|_| {
                let reason = "its name or link target is not valid UTF-8, which snapshots require: rename it";
                FileSyncError::Rejected(listing.path.to_string(), reason)
            })
        };
        let name = format!("{FILES_DIR}/{}", to_utf8(listing.path.as_bytes())?);
        match &listing.entry {
            Entry::Directory { mode } => output.writer.add_dir(&name, *mode),
            Entry::Symlink { target } => output.writer.add_symlink(&name, &to_utf8(target.as_bytes())?),
            Entry::File(file) => {
                let reader = self.files.open_entry(&listing.path, file, listing.version).await?;
                let is_compressed = [".zip", ".gz", ".bz2", ".wgn", ".tgz"]
                    .iter()
                    .any(|extension| name.ends_with(extension));
                output.writer.file(&name, file.mode, is_compressed)?;
                let mut chunks = pin!(reader.read_all());
                while let Some(chunk) = chunks.try_next().await? {
                    output.write(&chunk)?;
                }
                Ok(())
            }
        }
    }
}
