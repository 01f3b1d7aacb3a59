//! Uploads while they come in: what is taken, and what ends those that cost too much. Who sees what has come.

use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use bytes::Bytes;
use conclave_filesync::{Budget, FileSyncError, ReceiveError};
use futures::{Stream, StreamExt, stream};

use crate::support::{Cluster, DEADLINE, may_mount, noise, wait};

const MIB: u64 = 1 << 20;
const AMPLE: Budget = Budget {
    bytes: u64::MAX,
    time: DEADLINE,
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
fn an_upload_is_kept_whole_or_ended_by_its_budget() {
    let cluster = Cluster::of(1);
    let node = &cluster.nodes[0];
    let into = cluster.dir.path().join("received");
    let sent = noise(3 << 20, 1);
    let receive = |body: Box<dyn Stream<Item = Piece> + Unpin>, budget| {
        node.block_on(async { node.files().receive(body, &into, budget).await })
    };

    let exact = Budget {
        bytes: sent.len() as u64,
        ..AMPLE
    };
    receive(Box::new(pieces(&sent)), exact).unwrap();
    assert!(std::fs::read(&into).unwrap() == sent);

    let less = Budget {
        bytes: exact.bytes - 1,
        ..AMPLE
    };
    let refused = receive(Box::new(pieces(&sent)), less).unwrap_err();
    assert!(matches!(refused, ReceiveError::TooLarge(most) if most == less.bytes));
    assert!(std::fs::metadata(&into).unwrap().len() <= less.bytes);

    let broken = pieces(&sent).chain(stream::iter([Err("gone".to_owned())]));
    let refused = receive(Box::new(broken), AMPLE).unwrap_err();
    assert!(matches!(refused, ReceiveError::BrokenOff(why) if why == "gone"));

    // A sender who says nothing more.
    let silent = pieces(&sent).chain(stream::pending());
    let short = Budget {
        time: Duration::from_millis(100),
        ..AMPLE
    };
    let refused = receive(Box::new(silent), short).unwrap_err();
    assert!(matches!(refused, ReceiveError::TooSlow(_)));
}

#[test]
fn other_accounts_of_the_machine_see_no_files() {
    let cluster = Cluster::of(1);
    let node = &cluster.nodes[0];
    node.put("plugins/one", "one");
    wait("the file", || node.at("plugins/one").exists());
    for folder in [node.root(), node.dir.join("files")] {
        let mode = folder.metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o077, 0, "{}", folder.display());
    }
}

#[test]
fn an_upload_without_end_leaves_the_disk_to_others() {
    if !may_mount() {
        return;
    }
    let cluster = Cluster::on(1, &[("node1", "size=420m")]);
    let node = &cluster.nodes[0];
    let into = node.dir.join("received");
    let endless = stream::repeat_with(|| Piece::Ok(Bytes::from_static(&[0; 1 << 16])));
    let refused = node.block_on(async { node.files().receive(endless, &into, AMPLE).await });
    assert!(matches!(
        refused,
        Err(ReceiveError::Disk(FileSyncError::DiskFull { .. }))
    ));
    assert!(cluster.disk().free() > 200 * MIB, "what others need is there still");
}
