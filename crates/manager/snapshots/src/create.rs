//! Makes the archive: one moment of the record, and the files that it names.

use std::collections::HashSet;
use std::fs::File;
use std::pin::pin;
use std::time::Duration;

use conclave_filesync::{Entry, FileSyncError, Listing};
use conclave_store::{RecordReader, RecordedThing, SnapshotJob};
use futures::TryStreamExt;

use crate::archive::{FILES, METADATA, Metadata, RECORD, Writer};
use crate::snapshots::{Inner, Wishes};
use crate::{SnapshotError, place};

/// After so many bytes it is looked at whether the disk takes more.
const LOOK_BYTES: u64 = 64 << 20;
/// How long this node may be behind with files that others have put.
const BEHIND: Duration = Duration::from_secs(60);
/// Only administrators have to do with it.
const MODE: u32 = 0o600;

/// How much has been written since the disk was looked at.
struct Filling<'i> {
    inner: &'i Inner,
    writer: Writer,
    unseen: u64,
}

impl Filling<'_> {
    fn write(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        self.writer.write(bytes)?;
        self.unseen += bytes.len() as u64;
        if self.unseen > LOOK_BYTES {
            self.unseen = 0;
            // It comes to the tree after this, and to the chunks.
            self.inner.files.check_room(self.writer.size()?)?;
        }
        Ok(())
    }
}

impl Inner {
    /// Makes a snapshot and gives it to all nodes. It blocks.
    pub(crate) async fn create(&self, job: &SnapshotJob) -> Result<(), SnapshotError> {
        let archive = self.collect(job).await?;
        let path = place::archive(&job.snapshot);
        // Whoever does not own the job any more replaces nothing that its next owner has put there.
        let expected = place::present(&self.files, &path);
        self.go_on(job).await?;
        self.files.put_file(path, archive, MODE, None, expected).await?;
        Ok(())
    }

    /// Whether this manager still owns the job, and somebody wants it.
    async fn go_on(&self, job: &SnapshotJob) -> Result<(), SnapshotError> {
        if self.store.snapshot_job_status(job).await?.is_cancelling() {
            return Err(SnapshotError::Cancelled);
        }
        Ok(())
    }

    async fn collect(&self, job: &SnapshotJob) -> Result<File, SnapshotError> {
        let wishes = Wishes::stored(&job.parameters);
        let record = self.store.record_read().await?;
        let found = self.find(&record).await?;
        let mut filling = Filling {
            inner: self,
            writer: Writer::new(&self.work_dir)?,
            unseen: 0,
        };
        let tables = record.tables().await?;
        let metadata = serde_json::to_vec_pretty(&Metadata::new(record.schema(), &tables)).unwrap_or_default();
        filling.writer.file(METADATA, MODE, false)?;
        filling.write(&metadata)?;
        for table in &tables {
            self.go_on(job).await?;
            filling.writer.file(&format!("{RECORD}/{}", table.name), MODE, false)?;
            let mut rows = pin!(record.rows(table, &wishes.left_out()).await?);
            while let Some(piece) = rows.try_next().await? {
                filling.write(&piece)?;
            }
        }
        drop(record);
        // This entry tells a restore that the snapshot includes working directories, even if there are none.
        filling
            .writer
            .folder(&format!("{FILES}/{}", conclave_workdirs::AREA), 0o755)?;
        for listing in &found {
            self.copy(&mut filling, listing).await?;
        }
        filling.writer.finish()
    }

    /// The files of everything in the record, and those that belong to nothing in it. What is deleted after this can still be read.
    async fn find(&self, record: &RecordReader) -> Result<Vec<Listing>, SnapshotError> {
        let things = record.things().await?;
        // They were put by any node before the record named them.
        self.files.barrier(BEHIND).await?;
        let mut found = Vec::new();
        let folders = things.iter().flat_map(place::of);
        for folder in folders.chain(place::OF_NOTHING.map(str::to_owned)) {
            self.walk(&folder, &mut found);
        }
        // Files go after the record: what is still in it had all of them just now.
        let now: HashSet<RecordedThing> = self.store.recorded_things().await?.into_iter().collect();
        match things.into_iter().find(|thing| !now.contains(thing)) {
            Some(gone) => Err(SnapshotError::Moving(format!("{} of {}", gone.id, gone.kind))),
            None => Ok(found),
        }
    }

    fn walk(&self, folder: &str, found: &mut Vec<Listing>) {
        let mut open: Vec<Listing> = self.files.entry(folder).into_iter().collect();
        while let Some(listing) = open.pop() {
            if listing.entry.is_directory() {
                open.extend(self.files.list(listing.path.as_bytes()).unwrap_or_default());
            }
            found.push(listing);
        }
    }

    async fn copy(&self, filling: &mut Filling<'_>, listing: &Listing) -> Result<(), SnapshotError> {
        let text = |bytes: &[u8]| {
            String::from_utf8(bytes.to_vec()).map_err(|_| {
                let why = "its name or link target is not valid UTF-8, which snapshots require: rename it";
                FileSyncError::Refused(listing.path.to_string(), why)
            })
        };
        let name = format!("{FILES}/{}", text(listing.path.as_bytes())?);
        match &listing.entry {
            Entry::Directory { mode } => filling.writer.folder(&name, *mode),
            Entry::Symlink { target } => filling.writer.link(&name, &text(target.as_bytes())?),
            Entry::File(file) => {
                let reader = self.files.open_entry(&listing.path, file, listing.version).await?;
                let is_packed = [".zip", ".gz", ".bz2", ".wgn", ".tgz"]
                    .iter()
                    .any(|end| name.ends_with(end));
                filling.writer.file(&name, file.mode, is_packed)?;
                let mut pieces = pin!(reader.read_all());
                while let Some(piece) = pieces.try_next().await? {
                    filling.write(&piece)?;
                }
                Ok(())
            }
        }
    }
}
