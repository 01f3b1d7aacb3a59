//! Restores a snapshot: the record first, in one transaction, then the files, in one change.
//!
//! Until the record has changed, whatever fails leaves everything as it was. From then on it only goes forward: the archive is on all nodes, so that any
//! manager can put its files in place, and nobody is let in before that.

use std::path::{Path, PathBuf};
use std::pin::pin;

use conclave_archive::{Limits, unpack};
use conclave_filesync::Expected;
use conclave_store::{SnapshotJob, TableRows};
use futures::{StreamExt, TryStreamExt};
use tokio::io::AsyncWriteExt;
use tokio_util::io::ReaderStream;

use crate::archive::{self, FILES, METADATA, Metadata, RECORD};
use crate::snapshots::Inner;
use crate::{SnapshotError, cloudify, place};

/// What COPY is given at once.
const PIECE_BYTES: usize = 256 << 10;

impl Inner {
    /// Restores a snapshot, from where it was left. It blocks.
    pub(crate) async fn restore(&self, job: &SnapshotJob, is_loaded: bool) -> Result<(), SnapshotError> {
        let work = tempfile::tempdir_in(&self.work_dir).map_err(SnapshotError::system("use", &self.work_dir))?;
        let unpacked = self.unpack(&job.snapshot, work.path()).await?;
        if cloudify::has_made(&unpacked)? {
            return self.import(job, is_loaded, &unpacked, work.path()).await;
        }
        if !is_loaded {
            self.load(job, &unpacked).await?;
        }
        self.put_files(job, &unpacked.join(FILES)).await
    }

    async fn import(
        &self,
        job: &SnapshotJob,
        is_loaded: bool,
        unpacked: &Path,
        work: &Path,
    ) -> Result<(), SnapshotError> {
        let (files, objects) = (work.join(FILES), work.join(RECORD));
        let plugins = cloudify::arrange(unpacked, &files)?;
        if !is_loaded {
            let notes = cloudify::convert(unpacked, &plugins, &self.secrets, &objects).await?;
            let notes: Vec<_> = notes
                .into_iter()
                .map(|text| self.event(job, "workflow_stage", text))
                .collect();
            let file = tokio::fs::File::open(&objects)
                .await
                .map_err(SnapshotError::system("read", &objects))?;
            self.store
                .record_import(job, ReaderStream::with_capacity(file, PIECE_BYTES).boxed(), &notes)
                .await?;
        }
        self.put_files(job, &files).await
    }

    /// Unpacks the archive of a snapshot on this node: where it is then.
    async fn unpack(&self, id: &str, work: &Path) -> Result<PathBuf, SnapshotError> {
        let (packed, into) = (work.join("packed"), work.join("unpacked"));
        let reader = self.files.open(place::archive(id)).await?;
        self.files.check_room(reader.size())?;
        let failed = || SnapshotError::system("write", &packed);
        let mut file = tokio::fs::File::create(&packed).await.map_err(failed())?;
        let mut pieces = pin!(reader.read_all());
        while let Some(piece) = pieces.try_next().await? {
            file.write_all(&piece).await.map_err(failed())?;
        }
        file.flush().await.map_err(failed())?;
        let (entries, bytes) = archive::measure(std::fs::File::open(&packed).map_err(failed())?)?;
        // Once as they are unpacked, and once more as chunks and in the tree.
        self.files.check_upload(bytes)?;
        let limits = Limits {
            entries,
            bytes,
            ..Limits::default()
        };
        unpack(&packed, &into, &limits)?;
        std::fs::remove_file(&packed).map_err(failed())?;
        Ok(into)
    }

    async fn load(&self, job: &SnapshotJob, unpacked: &Path) -> Result<(), SnapshotError> {
        let metadata = unpacked.join(METADATA);
        let text = std::fs::read(&metadata).map_err(SnapshotError::system("read", &metadata))?;
        let metadata = Metadata::read(&text)?;
        let mut copy = Vec::new();
        for table in metadata.tables {
            let path = unpacked.join(RECORD).join(&table.name);
            let file = tokio::fs::File::open(&path).await.map_err(|error| {
                SnapshotError::Archive(format!("the snapshot is damaged: the rows of {}: {error}", table.name))
            })?;
            copy.push(TableRows {
                name: table.name,
                columns: table.columns,
                rows: ReaderStream::with_capacity(file, PIECE_BYTES).boxed(),
            });
        }
        Ok(self.store.record_replace(job, metadata.schema, copy).await?)
    }

    /// Makes the resource files those of the snapshot. A repetition changes nothing.
    async fn put_files(&self, job: &SnapshotJob, from: &Path) -> Result<(), SnapshotError> {
        let tree = |root: &str| -> Result<(Vec<u8>, PathBuf, Expected), SnapshotError> {
            let folder = from.join(root);
            std::fs::create_dir_all(&folder).map_err(SnapshotError::system("make", &folder))?;
            Ok((root.into(), folder, place::present(&self.files, root)))
        };
        // Snapshots of earlier releases have no working directories, and must not delete the present ones.
        let is_included = |root: &&str| *root != conclave_workdirs::AREA || from.join(root).exists();
        let trees = place::ROOTS
            .into_iter()
            .filter(is_included)
            .map(tree)
            .collect::<Result<Vec<_>, _>>()?;
        // In this order: whoever does not own the job any more replaces nothing that has come since its next owner has done it.
        self.store.snapshot_job_status(job).await?;
        self.files.put_trees(trees).await?;
        Ok(())
    }
}
