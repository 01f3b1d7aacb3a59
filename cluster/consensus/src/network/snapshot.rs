//! Sends a snapshot to a member. A thread reads the file in chunks and sends them as frames, so the snapshot is never
//! fully in memory.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use conclave_proto::consensus::Frame;
use openraft::OptionalSend;
use openraft::errors::{ReplicationClosed, StreamingError};
use openraft::raft::SnapshotResponse;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::{MemberClient, unreachable};
use crate::encoding::{pack, unpack};
use crate::snapshot::{Snapshot, SnapshotFile};
use crate::types::{Group, Vote};

/// Size of one frame.
const FRAME_BYTES: usize = 256 << 10;
/// Number of frames that are read ahead.
const FRAMES_AHEAD: usize = 4;
/// Delay between frames, which limits the rate to 128 MiB/s. This leaves bandwidth and CPU time for proposals.
const FRAME_DELAY: Duration = Duration::from_millis(2);
/// The transfer fails if the receiver accepts no frame for this long, or takes this long to install the snapshot.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

#[tracing::instrument(
    name = "send_snapshot",
    skip_all,
    fields(peer = peer, last_index = snapshot.meta.last_log_id.map(|log_id| log_id.index))
)]
pub(super) async fn send(
    peer: u64,
    mut client: MemberClient,
    vote: Vote,
    snapshot: Snapshot,
    cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
) -> Result<SnapshotResponse<Group>, StreamingError<Group>> {
    let header = pack(&(vote, &snapshot.meta)).map_err(unreachable)?;
    let (frames, stream) = mpsc::channel(FRAMES_AHEAD);
    let sent = Arc::new(AtomicU64::new(0));
    let file = snapshot.snapshot;
    let bytes = file.bytes();
    let progress = Arc::clone(&sent);
    std::thread::Builder::new()
        .name("raft-snapshot-out".into())
        .spawn(move || {
            // After a read error the stream just ends. The receiver detects the missing data and fails the RPC.
            if let Err(error) = read_frames(&file, header, &frames, &progress) {
                tracing::warn!(%error, "failed to read the whole snapshot");
            }
        })
        .map_err(unreachable)?;
    let sending = client.install_snapshot(ReceiverStream::new(stream));
    let response = tokio::select! {
        biased;
        closed = cancel => return Err(closed.into()),
        response = sending => response,
        () = wait_for_stall(&sent) => return Err(unreachable("the snapshot transfer stalled").into()),
    };
    let frame = response.map_err(|status| unreachable(status.message()))?;
    tracing::info!(bytes, "snapshot sent");
    Ok(unpack(&frame.into_inner().body).map_err(unreachable)?)
}

fn read_frames(
    file: &SnapshotFile,
    header: Vec<u8>,
    frames: &mpsc::Sender<Frame>,
    progress: &AtomicU64,
) -> io::Result<()> {
    let mut offset = 0;
    let mut next = header;
    while !next.is_empty() {
        if frames.blocking_send(Frame { body: next.into() }).is_err() {
            return Ok(());
        }
        progress.fetch_add(1, Ordering::Relaxed);
        next = file.chunk(offset, FRAME_BYTES)?;
        offset += next.len() as u64;
        std::thread::sleep(FRAME_DELAY);
    }
    Ok(())
}

/// Returns once `count` has not changed for [`STALL_TIMEOUT`].
async fn wait_for_stall(count: &AtomicU64) {
    let mut last = count.load(Ordering::Relaxed);
    loop {
        tokio::time::sleep(STALL_TIMEOUT).await;
        let now = count.load(Ordering::Relaxed);
        if now == last {
            return;
        }
        last = now;
    }
}
