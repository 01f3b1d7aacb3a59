//! Restores to a time within an idle period, whatever the WAL contains after the start of that period.

use conclave_backup::plan::Target;
use conclave_backup::{BackupError, create};
use conclave_cluster_state::backup::RecoveryPoint;
use conclave_cluster_state::database::Lsn;
use jiff::SignedDuration;
use serde_json::json;

use crate::roundtrip::{archive, client, create_options, insert_row, rows_at, start_with_target};
use crate::temp_dir;

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_period_is_restorable_although_its_wal_has_no_later_commit() {
    let dir = temp_dir();
    let (postgres, repository, target) = start_with_target(dir.path()).await;
    let client = client(postgres.port).await;
    client.batch_execute("CREATE TABLE t (n int)").await.unwrap();
    let options = create_options(&postgres, dir.path());
    let manifest = create(&repository, &options).await.unwrap();
    let (_, start_time) = insert_row(&client, 1).await;
    // If the clock was wrong, an idle period can contain a commit. The restore must include that commit.
    let (lsn, last_commit) = insert_row(&client, 2).await;
    archive(&client, &repository, &postgres, &manifest.system_id, 0).await;

    let start = RecoveryPoint { time: start_time, lsn };
    let end_time = last_commit + SignedDuration::from_hours(1);
    let end = RecoveryPoint { time: end_time, lsn };
    let records = target.join(&manifest.system_id).join("idle");
    std::fs::create_dir(&records).unwrap();
    let period = json!({"start": start, "end": end});
    std::fs::write(records.join("00000001.json"), period.to_string()).unwrap();

    let at = |time| rows_at(&repository, &manifest, Target::Time(time), dir.path());
    assert_eq!(at(end_time).await.unwrap(), [1, 2]);
    let late = at(end_time + SignedDuration::from_secs(1)).await.unwrap_err();
    assert!(matches!(late, BackupError::TargetNotReached(_)), "{late}");

    // An invalid record in the last segment would also end the recovery before the period's start.
    let unreachable = RecoveryPoint {
        time: start_time,
        lsn: Lsn(u64::MAX),
    };
    let period = json!({"start": unreachable, "end": end});
    std::fs::write(records.join("00000001.json"), period.to_string()).unwrap();
    let incomplete = at(end_time).await.unwrap_err();
    assert!(matches!(incomplete, BackupError::Damaged { .. }), "{incomplete}");
}
