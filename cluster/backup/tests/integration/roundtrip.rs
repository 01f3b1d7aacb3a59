//! Backs up a real PostgreSQL server, and restores it to several points in time.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;

use bytes::Bytes;
use conclave_backup::plan::Target;
use conclave_backup::wal::{Segment, SegmentSize};
use conclave_backup::{
    BackupError, BackupRepository, Compression, CreateOptions, Manifest, RestoreOptions, RestoreSource, UnusableReason,
    create, prune, recover,
};
use conclave_cluster_state::database::Lsn;
use conclave_config::BackupSection;
use conclave_postgres::Launcher;
use conclave_runtime::account::Account;
use conclave_testkit::{TestPostgres, wait_until};
use tokio_postgres::{Client, NoTls};

use crate::{KEEP_ONE, adopt, temp_dir, tree, unencrypted_section};

fn programs() -> Launcher {
    Launcher {
        bin: TestPostgres::bin_dir(),
        account: Account::for_children("postgres").unwrap(),
    }
}

pub(crate) async fn client(port: u16) -> Client {
    let mut config = tokio_postgres::Config::new();
    config
        .host("127.0.0.1")
        .port(port)
        .user(TestPostgres::USER)
        .password(TestPostgres::PASSWORD)
        .dbname(TestPostgres::DATABASE);
    let (client, connection) = config.connect(NoTls).await.unwrap();
    conclave_runtime::Tasks::new("test").spawn("connection", async move {
        let _ignored = connection.await;
    });
    client
}

/// Inserts a row. Returns a WAL position and a time after its commit.
pub(crate) async fn insert_row(client: &Client, n: i32) -> (Lsn, jiff::Timestamp) {
    client.execute("INSERT INTO t VALUES ($1)", &[&n]).await.unwrap();
    let sql = "SELECT pg_current_wal_insert_lsn()::text, (extract(epoch FROM clock_timestamp()) * 1000000)::bigint";
    let row = client.query_one(sql, &[]).await.unwrap();
    let lsn: &str = row.get(0);
    let micros: i64 = row.get(1);
    (lsn.parse().unwrap(), jiff::Timestamp::from_microsecond(micros).unwrap())
}

/// Archives the complete segments from number `first` on, as the WAL archiver of a node does.
pub(crate) async fn archive(
    client: &Client,
    repository: &BackupRepository,
    postgres: &TestPostgres,
    system_id: &str,
    first: u64,
) -> BTreeSet<Segment> {
    let sql = "SELECT pg_walfile_name(pg_switch_wal()), bytes_per_wal_segment::bigint FROM pg_control_init()";
    let row = client.query_one(sql, &[]).await.unwrap();
    let size = SegmentSize::try_from(row.get::<_, i64>(1).unsigned_abs()).unwrap();
    let last = Segment::parse(row.get(0), size).unwrap();
    let mut archived = BTreeSet::new();
    for entry in std::fs::read_dir(postgres.data_dir().join("pg_wal")).unwrap() {
        let entry = entry.unwrap();
        let Some(segment) = Segment::parse(&entry.file_name().to_string_lossy(), size) else {
            continue;
        };
        if (first..=last.number).contains(&segment.number) {
            // The server may have recycled an old segment in the meantime.
            let Ok(content) = std::fs::read(entry.path()) else {
                continue;
            };
            let content = Bytes::from(content);
            repository.put_segment(system_id, segment, content).await.unwrap();
            archived.insert(segment);
        }
    }
    archived
}

pub(crate) fn create_options(postgres: &TestPostgres, dir: &Path) -> CreateOptions {
    CreateOptions {
        programs: programs(),
        host: "127.0.0.1".into(),
        port: postgres.port,
        user: TestPostgres::USER.into(),
        password: TestPostgres::PASSWORD.into(),
        work_dir: dir.join("work"),
        compression: Compression::Zstd,
        cluster_id: "test".into(),
        owner: "test".into(),
        node_name: "node1".into(),
        verify: true,
    }
}

pub(crate) fn restore_options(dir: &Path) -> RestoreOptions {
    let socket_dir = dir.join("socket");
    std::fs::create_dir_all(&socket_dir).unwrap();
    programs().account.chown(&socket_dir).unwrap();
    RestoreOptions {
        programs: programs(),
        work: dir.join("restore"),
        socket_dir,
        passwords: vec![(TestPostgres::USER.into(), "another".into())],
        above_timeline: 6,
        reserved_bytes: 0,
        report: Arc::new(|_| {}),
    }
}

/// Restores to `target`, starts the restored database and returns its rows.
pub(crate) async fn rows_at(
    repository: &BackupRepository,
    manifest: &Manifest,
    target: Target,
    dir: &Path,
) -> Result<Vec<i32>, BackupError> {
    let source = RestoreSource::plan(repository.clone(), &manifest.system_id, target, None, None).await?;
    let options = restore_options(dir);
    let RestoreOptions {
        programs, socket_dir, ..
    } = &options;
    let restored = recover(&source, &options).await?.finish().await?;
    assert_eq!(restored.timeline, 7, "the new timeline is higher than all used ones");
    let mut server = tokio::process::Command::new(programs.bin.join("postgres"));
    programs.account.apply(&mut server);
    let mut server = server
        .arg("-D")
        .arg(&restored.data)
        .current_dir(dir)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let socket = socket_dir.join(".s.PGSQL.5432");
    let status = restored.data.join("postmaster.pid");
    wait_until("the restored server", || {
        socket.exists() && std::fs::read_to_string(&status).is_ok_and(|text| text.contains("ready"))
    });
    let mut config = tokio_postgres::Config::new();
    config
        .host_path(socket_dir)
        .user(TestPostgres::USER)
        .password("another")
        .dbname("postgres");
    let (client, connection) = config.connect(NoTls).await.unwrap();
    conclave_runtime::Tasks::new("test").spawn("connection", async move {
        let _ignored = connection.await;
    });
    let found = client.query("SELECT n FROM t ORDER BY n", &[]).await.unwrap();
    let pid = nix::unistd::Pid::from_raw(i32::try_from(server.id().unwrap()).unwrap());
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGINT).unwrap();
    server.wait().await.unwrap();
    Ok(found.iter().map(|row| row.get(0)).collect())
}

pub(crate) async fn system_id(client: &Client) -> String {
    let sql = "SELECT system_identifier::text FROM pg_control_system()";
    client.query_one(sql, &[]).await.unwrap().get(0)
}

/// Starts a server, and sets up its target in `dir`.
pub(crate) async fn start_with_target(dir: &Path) -> (TestPostgres, BackupRepository, PathBuf) {
    let postgres = TestPostgres::start().await;
    let section = unencrypted_section(dir);
    let repository = adopt(&section, &system_id(&client(postgres.port).await).await).await;
    (postgres, repository, section.target.into())
}

/// Tests backup, archiving, restore and retention against one repository.
pub(crate) async fn round_trip(section: &BackupSection) {
    round_trip_with(section, SegmentSize::SMALL).await;
}

async fn round_trip_with(section: &BackupSection, size: SegmentSize) {
    let dir = temp_dir();
    let postgres = TestPostgres::with_segment_size(size.mebibytes()).await;
    let client = client(postgres.port).await;
    let repository = adopt(section, &system_id(&client).await).await;
    client
        .batch_execute("CREATE TABLE t (n int PRIMARY KEY)")
        .await
        .unwrap();
    insert_row(&client, 1).await;
    let before_finalization = CreateOptions {
        compression: Compression::Gzip,
        ..create_options(&postgres, dir.path())
    };
    let manifest = create(&repository, &before_finalization).await.unwrap();
    let (second, at_second) = insert_row(&client, 2).await;
    insert_row(&client, 3).await;
    archive(&client, &repository, &postgres, &manifest.system_id, 0).await;
    let (fourth, at_fourth) = insert_row(&client, 4).await;
    // Recovery needs a later commit to confirm that it has reached a target time.
    client.batch_execute("CREATE TABLE later ()").await.unwrap();
    archive(&client, &repository, &postgres, &manifest.system_id, 0).await;

    assert_eq!(
        repository.databases().await.unwrap(),
        std::slice::from_ref(&manifest.system_id)
    );
    let contents = repository.contents(&manifest.system_id).await.unwrap();
    assert!(
        contents.verified.is_empty(),
        "the files were not verified: {contents:?}"
    );
    let (timeline, until) = contents.inventory.wal_coverage(&manifest);
    assert!(timeline == 1 && until >= fourth, "{timeline} {until}");

    let at = |target| rows_at(&repository, &manifest, target, dir.path());
    assert_eq!(at(Target::Lsn(second)).await.unwrap(), [1, 2]);
    assert_eq!(at(Target::Time(at_second)).await.unwrap(), [1, 2]);
    assert_eq!(at(Target::Time(at_fourth)).await.unwrap(), [1, 2, 3, 4]);
    assert_eq!(at(Target::Latest).await.unwrap(), [1, 2, 3, 4]);
    let late = at(Target::Time(at_fourth + jiff::SignedDuration::from_hours(1)))
        .await
        .unwrap_err();
    assert!(matches!(late, BackupError::TargetNotReached(_)), "{late}");
    let far = at(Target::Lsn(Lsn(until.0 + 10 * manifest.segment_size.bytes())))
        .await
        .unwrap_err();
    assert!(matches!(far, BackupError::MissingWal { .. }), "{far}");

    assert_eq!(manifest.segment_size, size);

    // Archiving identical content again succeeds. Different content is rejected, and the stored object is unchanged.
    let archived = archive(&client, &repository, &postgres, &manifest.system_id, 0).await;
    let segment = *archived.first().unwrap();
    let other = Bytes::from(vec![7; usize::try_from(manifest.segment_size.bytes()).unwrap()]);
    let conflict = repository
        .put_segment(&manifest.system_id, segment, other.clone())
        .await
        .unwrap_err();
    assert!(matches!(conflict, BackupError::Conflict { .. }), "{conflict}");
    assert_ne!(repository.segment(&manifest.system_id, segment).await.unwrap(), other);
    repository
        .put_history("1", 2, Bytes::from_static(b"1\t0/1\tx\n"))
        .await
        .unwrap();
    repository
        .put_history("1", 2, Bytes::from_static(b"1\t0/1\tx\n"))
        .await
        .unwrap();
    assert!(
        repository
            .put_history("1", 2, Bytes::from_static(b"1\t0/2\tx\n"))
            .await
            .is_err()
    );

    // Retention keeps the second backup and the WAL that it needs.
    let newer = create(&repository, &create_options(&postgres, dir.path()))
        .await
        .unwrap();
    insert_row(&client, 5).await;
    archive(&client, &repository, &postgres, &manifest.system_id, 0).await;
    let pruned = prune(&repository, &manifest.system_id, "test", KEEP_ONE).await.unwrap();
    assert_eq!(pruned.backups, std::slice::from_ref(&manifest.id));
    assert!(pruned.segments > 0, "{pruned:?}");
    assert_eq!(
        rows_at(&repository, &newer, Target::Latest, dir.path()).await.unwrap(),
        [1, 2, 3, 4, 5]
    );
    assert!(!dir.path().join("work").exists(), "the password file is removed");
}

#[tokio::test(flavor = "multi_thread")]
async fn database_is_restored_from_a_private_directory() {
    let dir = temp_dir();
    round_trip_with(&unencrypted_section(dir.path()), SegmentSize::LARGE).await;
    crate::encryption::assert_private(&tree(&dir.path().join("backups")));
}

/// Corrupts and truncates a backup part, then removes the manifest. None of the results may be accepted as a backup.
#[tokio::test(flavor = "multi_thread")]
async fn incomplete_or_damaged_backup_is_rejected() {
    let dir = temp_dir();
    let (postgres, repository, target) = start_with_target(dir.path()).await;
    let client = client(postgres.port).await;
    client
        .batch_execute("CREATE TABLE t (n int PRIMARY KEY)")
        .await
        .unwrap();
    let manifest = create(&repository, &create_options(&postgres, dir.path()))
        .await
        .unwrap();
    let base = target.join(&manifest.system_id).join("base").join(&manifest.id);
    let part = base.join("data.0000");
    let original = std::fs::read(&part).unwrap();
    let mut changed = original.clone();
    let middle = changed.len() / 2;
    changed[middle] ^= 1;
    for damaged in [&changed[..], &original[..middle]] {
        std::fs::write(&part, damaged).unwrap();
        let error = rows_at(&repository, &manifest, Target::Latest, dir.path())
            .await
            .unwrap_err();
        assert!(matches!(error, BackupError::Damaged { .. }), "{error}");
    }
    std::fs::write(&part, &original).unwrap();
    assert_eq!(
        rows_at(&repository, &manifest, Target::Latest, dir.path())
            .await
            .unwrap(),
        Vec::<i32>::new(),
        "a backup can be restored without archived WAL"
    );

    // Damaged WAL must fail the restore, and not end it early. PostgreSQL itself takes zeros for the end of the WAL.
    for row in 1..=3 {
        insert_row(&client, row).await;
        archive(&client, &repository, &postgres, &manifest.system_id, 0).await;
    }
    let segments = repository
        .contents(&manifest.system_id)
        .await
        .unwrap()
        .inventory
        .segments;
    let damaged = *segments.iter().nth_back(1).unwrap();
    let object = target.join(format!("{}/wal/{}.gz", manifest.system_id, damaged.name()));
    std::fs::remove_file(&object).unwrap();
    let zeros = Bytes::from(vec![0; usize::try_from(manifest.segment_size.bytes()).unwrap()]);
    repository
        .put_segment(&manifest.system_id, damaged, zeros)
        .await
        .unwrap();
    for content in [std::fs::read(&object).unwrap(), b"not gzip".to_vec()] {
        std::fs::write(&object, content).unwrap();
        let error = rows_at(&repository, &manifest, Target::Latest, dir.path())
            .await
            .unwrap_err();
        assert!(matches!(error, BackupError::Damaged { .. }), "{error}");
    }

    std::fs::remove_file(base.join("manifest.json")).unwrap();
    let contents = repository.contents(&manifest.system_id).await.unwrap();
    assert_eq!(contents.inventory.backups.len(), 0);
    assert_eq!(contents.incomplete, std::slice::from_ref(&manifest.id));
    let error = contents.inventory.plan(Target::Latest, None, None).unwrap_err();
    assert!(error.to_string().contains("there is no complete backup"), "{error}");

    assert_backup_fails_with_external_tablespace(&postgres, &repository, dir.path()).await;
}

async fn assert_backup_fails_with_external_tablespace(
    postgres: &TestPostgres,
    repository: &BackupRepository,
    dir: &Path,
) {
    let location = dir.join("tablespace");
    std::fs::create_dir(&location).unwrap();
    programs().account.chown(&location).unwrap();
    let client = client(postgres.port).await;
    let create_tablespace = format!("CREATE TABLESPACE elsewhere LOCATION '{}'", location.display());
    client.batch_execute(&create_tablespace).await.unwrap();

    let error = create(repository, &create_options(postgres, dir)).await.unwrap_err();
    let message = error.to_string();
    assert!(message.contains("a tablespace outside the data directory"), "{message}");
}

/// A second cluster has read-only access until it takes over the repository. A newer version's backup is listed as
/// unusable and only blocks pruning.
#[tokio::test(flavor = "multi_thread")]
#[expect(clippy::disallowed_methods, reason = "the test deletes its own files")]
async fn repository_is_owned_by_one_cluster() {
    let dir = temp_dir();
    let (postgres, repository, target) = start_with_target(dir.path()).await;
    let options = create_options(&postgres, dir.path());
    let manifest = create(&repository, &options).await.unwrap();
    let system_id = &manifest.system_id;
    assert_eq!(repository.owner(system_id).await.unwrap().as_deref(), Some("test"));
    let drill = CreateOptions {
        owner: "drill".into(),
        ..options
    };
    for rejected in [
        create(&repository, &drill).await.map(drop),
        prune(&repository, system_id, "drill", KEEP_ONE).await.map(drop),
        repository.claim(system_id, "drill").await,
    ] {
        let rejected = rejected.unwrap_err();
        assert!(matches!(rejected, BackupError::Claimed { .. }), "{rejected}");
    }
    // Backups that have no claim file, as written by older versions, are protected too.
    std::fs::remove_file(target.join(system_id).join("owner.json")).unwrap();
    assert!(repository.claim(system_id, "drill").await.is_err());
    repository.claim(system_id, "test").await.unwrap();
    repository.take_over(system_id, "drill", None).await.unwrap();
    repository.claim(system_id, "drill").await.unwrap();
    assert!(repository.claim(system_id, "test").await.is_err());

    let base = target.join(system_id).join("base");
    for (id, text) in [("20990101T000000Z", r#"{"version": 99}"#), ("20200101T000000Z", "{")] {
        std::fs::create_dir(base.join(id)).unwrap();
        std::fs::write(base.join(id).join("manifest.json"), text).unwrap();
    }
    let contents = repository.contents(system_id).await.unwrap();
    assert!(contents.inventory.backups.contains_key(&manifest.id));
    assert_eq!(contents.unusable["20990101T000000Z"], UnusableReason::Newer(99));
    assert!(matches!(
        contents.unusable["20200101T000000Z"],
        UnusableReason::Damaged(_)
    ));
    assert_eq!(contents.incomplete, Vec::<String>::new());
    let rejected = prune(&repository, system_id, "drill", KEEP_ONE)
        .await
        .unwrap_err()
        .to_string();
    assert!(
        rejected.contains("20990101T000000Z") && rejected.contains("newer conclave"),
        "{rejected}"
    );
    std::fs::remove_dir_all(base.join("20990101T000000Z")).unwrap();
    let pruned = prune(&repository, system_id, "drill", KEEP_ONE).await.unwrap();
    assert_eq!(pruned.backups, ["20200101T000000Z"]);

    std::fs::remove_file(base.join(&manifest.id).join("data.0000")).unwrap();
    let contents = repository.contents(system_id).await.unwrap();
    let missing = UnusableReason::Damaged("data.0000 is missing".into());
    assert_eq!(contents.unusable[&manifest.id], missing);
}
