//! The disk space that a restore needs.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use conclave_backup::plan::Target;
use conclave_backup::{BackupError, BackupRepository, Manifest, RestoreOptions, RestoreSource, create, recover};
use conclave_testkit::TestPostgres;

use crate::roundtrip::{archive, client, create_options, restore_options, system_id};
use crate::{adopt, temp_dir, tree, unencrypted_section};

const MIB: u64 = 1 << 20;

/// Creates a backup, followed by `segments` segments that each have a commit of `bytes` bytes.
async fn back_up(dir: &Path, segment_mib: u64, segments: u32, bytes: i32) -> (BackupRepository, Manifest) {
    let postgres = TestPostgres::with_segment_size(segment_mib).await;
    let client = client(postgres.port).await;
    let repository = adopt(&unencrypted_section(dir), &system_id(&client).await).await;
    let manifest = create(&repository, &create_options(&postgres, dir)).await.unwrap();
    // The server keeps the segments until they are archived, and its checkpoints are further apart than 256 MiB.
    client
        .batch_execute("ALTER SYSTEM SET wal_keep_size = '256MB'")
        .await
        .unwrap();
    client.batch_execute("SELECT pg_reload_conf()").await.unwrap();
    let mut first = manifest.first_segment().number;
    for _ in 0..segments {
        let sql = "SELECT pg_logical_emit_message(true, 'test', repeat('x', $1))::text";
        client.execute(sql, &[&bytes]).await.unwrap();
        let archived = archive(&client, &repository, &postgres, &manifest.system_id, first).await;
        first = archived.last().unwrap().number + 1;
    }
    (repository, manifest)
}

fn used_bytes(directory: &Path) -> u64 {
    let metadata = tree(directory).into_iter().filter_map(|path| path.metadata().ok());
    metadata.map(|metadata| metadata.blocks() * 512).sum()
}

async fn assert_restore_fits(segment_mib: u64, segments: u32, bytes: i32) {
    let dir = temp_dir();
    let (repository, manifest) = back_up(dir.path(), segment_mib, segments, bytes).await;
    let source = RestoreSource::plan(repository, &manifest.system_id, Target::Latest, None, None);
    let source = source.await.unwrap();
    let peak = Arc::new(AtomicU64::new(0));
    let measure = {
        let peak = Arc::clone(&peak);
        let work = dir.path().join("restore");
        move || peak.fetch_max(used_bytes(&work), Ordering::Relaxed)
    };
    let measure_each_step = measure.clone();
    let options = RestoreOptions {
        report: Arc::new(move |_| _ = measure_each_step()),
        ..restore_options(dir.path())
    };
    let server = recover(&source, &options).await.unwrap();
    measure();
    let restored = server.finish().await.unwrap();
    assert!(restored.reached > source.plan.segments.last().unwrap().start());
    let wal = restored.data.join("pg_wal");
    for entry in wal.join("archive_status").read_dir().unwrap() {
        let status = entry.unwrap().path();
        let segment = wal.join(status.file_stem().unwrap());
        assert!(segment.exists(), "{} has outlived its segment", status.display());
    }
    let extra = peak.load(Ordering::Relaxed).saturating_sub(manifest.bytes) / MIB;
    println!(
        "{segments} segments: a backup of {} MiB needed {extra} MiB more",
        manifest.bytes / MIB
    );
    assert!(extra <= 128, "{extra} MiB");

    let too_little_space = RestoreOptions {
        reserved_bytes: conclave_runtime::free_bytes(dir.path()).unwrap() * 2,
        ..restore_options(dir.path())
    };
    let error = recover(&source, &too_little_space).await.err().unwrap();
    assert!(matches!(error, BackupError::NoSpace { .. }), "{error}");
    assert!(
        used_bytes(&too_little_space.work) < MIB,
        "the check comes before the download"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_needs_little_more_space_than_the_database() {
    assert_restore_fits(16, 16, 15 << 20).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "deploy/test --extended backups"]
async fn a_day_of_large_segments_needs_no_more_space() {
    assert_restore_fits(16, 1440, 100_000).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "deploy/test --extended backups"]
async fn ten_days_of_wal_need_no_more_space() {
    assert_restore_fits(1, 14_400, 100_000).await;
}
