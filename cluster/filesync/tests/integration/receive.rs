//! Tests of the size, time and disk space limits for uploads, and of the permissions of stored files.

use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use bytes::Bytes;
use conclave_filesync::{FileSyncError, ReceiveError, UploadLimits};
use conclave_testkit::{Capability, require};
use futures::{Stream, StreamExt, stream};

use crate::support::{Cluster, DEADLINE, random_bytes, wait};

const MIB: u64 = 1 << 20;
const GENEROUS_LIMITS: UploadLimits = UploadLimits {
    max_bytes: u64::MAX,
    timeout: DEADLINE,
};

type Piece = Result<Bytes, String>;

fn pieces(bytes: &[u8]) -> impl Stream<Item = Piece> + Unpin {
    let pieces: Vec<Piece> = bytes
        .chunks(100_000)
        .map(|piece| Ok(Bytes::copy_from_slice(piece)))
        .collect();
    stream::iter(pieces)
}

#[test]
fn upload_is_stored_completely_or_aborted_at_its_limits() {
    let cluster = Cluster::with_nodes(1);
    let node = &cluster.nodes[0];
    let destination = cluster.dir.path().join("received");
    let sent = random_bytes(3 << 20, 1);
    let receive = |body: Box<dyn Stream<Item = Piece> + Unpin>, limits| {
        node.block_on(async { node.files().receive(body, &destination, limits).await })
    };

    let exact = UploadLimits {
        max_bytes: sent.len() as u64,
        ..GENEROUS_LIMITS
    };
    receive(Box::new(pieces(&sent)), exact).unwrap();
    assert!(std::fs::read(&destination).unwrap() == sent);

    let less = UploadLimits {
        max_bytes: exact.max_bytes - 1,
        ..GENEROUS_LIMITS
    };
    let rejected = receive(Box::new(pieces(&sent)), less).unwrap_err();
    assert!(matches!(rejected, ReceiveError::TooLarge(max_bytes) if max_bytes == less.max_bytes));
    assert!(std::fs::metadata(&destination).unwrap().len() <= less.max_bytes);

    let broken = pieces(&sent).chain(stream::iter([Err("gone".to_owned())]));
    let rejected = receive(Box::new(broken), GENEROUS_LIMITS).unwrap_err();
    assert!(matches!(rejected, ReceiveError::Interrupted(reason) if reason == "gone"));

    // The sender stalls without closing the stream.
    let stalled = pieces(&sent).chain(stream::pending());
    let short = UploadLimits {
        timeout: Duration::from_millis(100),
        ..GENEROUS_LIMITS
    };
    let rejected = receive(Box::new(stalled), short).unwrap_err();
    assert!(matches!(rejected, ReceiveError::TimedOut(_)));
}

#[test]
fn other_local_accounts_cannot_access_files() {
    let cluster = Cluster::with_nodes(1);
    let node = &cluster.nodes[0];
    node.put("plugins/one", "one");
    wait("the file", || node.at("plugins/one").exists());
    for dir in [node.root(), node.dir.join("files")] {
        let mode = dir.metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o077, 0, "{}", dir.display());
    }
}

#[test]
fn endless_upload_does_not_fill_the_disk() {
    if !require(Capability::Namespaces) {
        return;
    }
    let cluster = Cluster::with_small_disks(1, &[("node1", "size=420m")]);
    let node = &cluster.nodes[0];
    let destination = node.dir.join("received");
    let endless = stream::repeat_with(|| Piece::Ok(Bytes::from_static(&[0; 1 << 16])));
    let rejected = node.block_on(async { node.files().receive(endless, &destination, GENEROUS_LIMITS).await });
    assert!(matches!(
        rejected,
        Err(ReceiveError::Disk(FileSyncError::DiskFull { .. }))
    ));
    assert!(cluster.disk().free() > 200 * MIB, "the reserved space is still free");
}
