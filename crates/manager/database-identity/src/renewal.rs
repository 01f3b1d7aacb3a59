//! The leader's job that renews the database's token after changes. An idle cluster renews nothing.

use std::time::{Duration, Instant};

use anyhow::Result;
use conclave_consensus::Consensus;
use conclave_runtime::Tasks;
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_store::{DatabaseActivity, Store};
use tokio::sync::watch;

use crate::DatabaseGuard;
use crate::file_plan::archive_digest;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest time between two renewals for changes that involve no files.
const ROW_CHANGE_INTERVAL: Duration = Duration::from_secs(5);

/// The state of the database and the file store at one time.
struct Sample {
    activity: DatabaseActivity,
    files_version: u64,
    at: Instant,
}

impl Sample {
    fn needs_renewal_after(&self, renewed: &Self) -> bool {
        let have_files_changed = self.files_version != renewed.files_version
            || self.activity.directory_version != renewed.activity.directory_version;
        let have_rows_changed = self.activity != renewed.activity;
        have_files_changed || have_rows_changed && self.at.duration_since(renewed.at) >= ROW_CHANGE_INTERVAL
    }
}

struct Renewal {
    consensus: Consensus,
    store: Store,
    /// The sample that preceded the last renewal.
    renewed: Option<Sample>,
}

pub fn start_renewal(
    guard: &DatabaseGuard,
    consensus: Consensus,
    store: Store,
    schema: &watch::Receiver<bool>,
    tasks: &Tasks,
) {
    let job = Job::new("database token")
        .needs(schema)
        .only_while(consensus.leader_condition())
        .only_while(guard.current_condition())
        .every(POLL_INTERVAL)
        .quiet();
    tasks.spawn_job(
        job,
        Renewal {
            consensus,
            store,
            renewed: None,
        },
    );
}

impl Work for Renewal {
    async fn round(&mut self) -> RoundResult {
        let files_version = self.consensus.state().borrow().files().version();
        let sample = Sample {
            activity: self.store.activity().await?,
            files_version,
            at: Instant::now(),
        };
        if self
            .renewed
            .as_ref()
            .is_none_or(|renewed| sample.needs_renewal_after(renewed))
        {
            self.store.identity_renew().await?;
            self.backfill_digests().await?;
            self.renewed = Some(sample);
        }
        Ok(Round::Done)
    }

    fn suspend(&mut self) {
        self.renewed = None;
    }
}

impl Renewal {
    /// Stores the digests of the blueprints that an earlier release has uploaded, or that its snapshot has restored.
    async fn backfill_digests(&self) -> Result<()> {
        let blueprints = self.store.blueprints_without_digest().await?;
        if blueprints.is_empty() {
            return Ok(());
        }
        let state = self.consensus.linearizable().await?;
        for (row_id, name) in blueprints {
            if let Some(digest) = archive_digest(state.files(), &format!("uploaded-blueprints/{name}")) {
                self.store.blueprint_digest_backfill(row_id, &digest).await?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_token_is_renewed_only_after_changes() {
        let start = Instant::now();
        let sample = |last_event, directory_version, files_version, seconds| Sample {
            activity: DatabaseActivity {
                last_audit_entry: None,
                last_event: Some(last_event),
                directory_version,
            },
            files_version,
            at: start + Duration::from_secs(seconds),
        };
        let renewed = sample(1, None, 1, 0);
        assert!(!sample(1, None, 1, 86_400).needs_renewal_after(&renewed));
        assert!(!sample(2, None, 1, 1).needs_renewal_after(&renewed));
        assert!(sample(2, None, 1, 5).needs_renewal_after(&renewed));
        assert!(sample(2, Some(1), 1, 1).needs_renewal_after(&renewed));
        assert!(sample(1, None, 2, 1).needs_renewal_after(&renewed));
    }
}
