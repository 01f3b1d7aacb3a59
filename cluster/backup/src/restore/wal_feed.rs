//! Gives a recovering server each WAL file when it requests it, and deletes the segments that it has replayed. A
//! restore therefore needs the same disk space for any amount of WAL.
//!
//! The server's `restore_command` writes a request to the server's standard output, and reads the response from its
//! standard input. If this process dies, the command fails and the server exits.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use bytes::Bytes;
use conclave_runtime::{TaskHandle, Tasks, run_blocking};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{ChildStdin, ChildStdout};

use super::{RestoreOptions, RestoreProgress, RestoreSource, check_space, remove_if_present};
use crate::BackupError;
use crate::wal::{Segment, parse_history_name};

/// An exit code above 125 aborts the recovery. With another one, PostgreSQL would take the file to be missing.
pub(super) const RESTORE_COMMAND: &str = "echo %f %p && read -r response || exit 126; test $response = written";
/// The amount of WAL that is downloaded ahead of the server. It is held in memory.
const PREFETCHED_BYTES: u64 = 64 << 20;
const MAX_DOWNLOADS: u64 = 16;
/// The amount of replayed WAL that stays in `pg_wal`. The server reads its last record again when it finishes.
const KEPT_BYTES: u64 = 16 << 20;
/// Recovery is stopped when less than this is free, because the database has grown since the backup.
const MIN_FREE_BYTES: u64 = 48 << 20;
const PAGE_BYTES: usize = 8192;

type Download = TaskHandle<Result<Bytes, BackupError>>;

pub(super) struct WalFeed<'a> {
    source: &'a RestoreSource,
    options: &'a RestoreOptions,
    data: &'a Path,
    /// Whether replayed segments can be deleted. The server reads the records of prepared transactions again later.
    deletes_replayed: bool,
    tasks: Tasks,
    /// The running downloads, with their positions in the plan.
    downloads: VecDeque<(usize, Download)>,
    /// The number of planned segments up to the last one that the server has requested.
    served: usize,
}

impl<'a> WalFeed<'a> {
    pub(super) fn new(
        source: &'a RestoreSource,
        options: &'a RestoreOptions,
        data: &'a Path,
        deletes_replayed: bool,
    ) -> Self {
        Self {
            source,
            options,
            data,
            deletes_replayed,
            tasks: Tasks::new("restore"),
            downloads: VecDeque::new(),
            served: 0,
        }
    }

    /// Returns the first planned segment that the server has not requested.
    pub(super) fn first_unrequested(&self) -> Option<Segment> {
        self.source.plan.segments.get(self.served).copied()
    }

    /// Serves requests until one fails. `responses` stays open then, so the server cannot mistake that for the end.
    pub(super) async fn serve(
        &mut self,
        requests: ChildStdout,
        responses: &mut ChildStdin,
    ) -> Result<Infallible, BackupError> {
        let mut lines = BufReader::new(requests).lines();
        while let Ok(Some(line)) = lines.next_line().await {
            let (name, destination) = line.split_once(' ').unwrap_or_default();
            let response = match self.content(name).await? {
                Some(content) => self.write(destination, content).await.map(|()| "written\n")?,
                None => "missing\n",
            };
            if responses.write_all(response.as_bytes()).await.is_err() {
                break;
            }
        }
        // The server has exited, and the caller reports why.
        std::future::pending().await
    }

    async fn content(&mut self, name: &str) -> Result<Option<Bytes>, BackupError> {
        if let Some(timeline) = parse_history_name(name) {
            return self.history(timeline).await;
        }
        let planned = &self.source.plan.segments;
        let size = self.source.manifest.segment_size;
        let Some(index) = Segment::parse(name, size).and_then(|segment| planned.binary_search(&segment).ok()) else {
            return Ok(None);
        };
        self.served = self.served.max(index + 1);
        (self.options.report)(RestoreProgress::Replaying {
            done: index,
            total: planned.len(),
        });
        self.delete_before(planned[index])?;
        let needed = MIN_FREE_BYTES + self.options.reserved_bytes;
        check_space(&self.options.work, needed, "replaying the rest of the WAL")?;
        self.download(index).await.map(Some)
    }

    /// Returns a placeholder for a timeline ID that is already in use. PostgreSQL searches upwards from the target
    /// timeline, and chooses the first ID that has no history file.
    async fn history(&self, timeline: u32) -> Result<Option<Bytes>, BackupError> {
        let plan = &self.source.plan;
        if timeline == plan.timeline && timeline > 1 {
            let text = self.source.repository.history_text(self.source.system_id(), timeline);
            return text.await.map(Some);
        }
        let last = plan.last_timeline.max(self.options.above_timeline);
        let is_taken = timeline > plan.timeline && timeline <= last;
        Ok(is_taken.then(|| format!("{}\t0/1\ttaken\n", plan.timeline).into()))
    }

    async fn download(&mut self, index: usize) -> Result<Bytes, BackupError> {
        if self.downloads.front().is_some_and(|(first, _)| *first != index) {
            self.downloads.clear();
        }
        let planned = &self.source.plan.segments;
        let count = PREFETCHED_BYTES / self.source.manifest.segment_size.bytes();
        let window = planned
            .iter()
            .copied()
            .enumerate()
            .skip(index)
            .take(count.clamp(1, MAX_DOWNLOADS) as usize);
        for (next, segment) in window.skip(self.downloads.len()) {
            let repository = self.source.repository.clone();
            let system_id = self.source.system_id().to_owned();
            let downloading = async move { repository.segment(&system_id, segment).await };
            self.downloads
                .push_back((next, self.tasks.spawn("WAL download", downloading)));
        }
        let not_planned = || BackupError::other("a segment is not planned");
        let (_, download) = self.downloads.pop_front().ok_or_else(not_planned)?;
        download.join().await.map_err(BackupError::other)?
    }

    /// Deletes replayed segments. The server itself does so only at checkpoints, which can be gigabytes apart.
    fn delete_before(&self, requested: Segment) -> Result<(), BackupError> {
        // The server starts with the backup's checkpoint, and then goes back to the backup's first segment.
        if !self.deletes_replayed || requested.start() < self.source.manifest.end_lsn {
            return Ok(());
        }
        let directory = self.data.join("pg_wal");
        for entry in directory.read_dir().map_err(BackupError::file("list", &directory))? {
            let entry = entry.map_err(BackupError::file("list", &directory))?;
            let segment = Segment::parse(&entry.file_name().to_string_lossy(), requested.size);
            if segment.is_some_and(|segment| segment.end().0 + KEPT_BYTES <= requested.start().0) {
                remove_if_present(&entry.path())?;
                // The server creates this file for each restored segment, and removes it only with that segment.
                let status = directory.join("archive_status").join(entry.file_name());
                remove_if_present(&status.with_extension("done"))?;
            }
        }
        Ok(())
    }

    /// Writes a file below `pg_wal`. Most of an idle cluster's segment is zeros, which become a hole.
    async fn write(&self, destination: &str, content: Bytes) -> Result<(), BackupError> {
        let name = Path::new(destination).file_name().unwrap_or_default();
        let path = self.data.join("pg_wal").join(name);
        let file_path = path.clone();
        let ids = self.options.programs.account.ids();
        let writing = run_blocking(move || -> std::io::Result<_> {
            let is_used = |page: &[u8]| page != [0; PAGE_BYTES];
            let used_pages = content.chunks(PAGE_BYTES).rposition(is_used).map_or(0, |last| last + 1);
            let mut file = std::fs::File::options()
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(file_path)?;
            std::os::unix::fs::fchown(&file, ids.map(|(user, _)| user), ids.map(|(_, group)| group))?;
            file.write_all(&content[..content.len().min(used_pages * PAGE_BYTES)])?;
            file.set_len(content.len() as u64)
        });
        writing.await.map_err(BackupError::file("write", path))
    }
}
