//! Creates, prunes and verifies backups on their schedules, while this node has the primary. A gap in the archive
//! starts a backup too.

use std::time::Duration;

use conclave_cluster_state::backup::BackupVerification;
use conclave_filesync::FileIntegrity;
use conclave_runtime::job::{self, Condition, Job, Round, RoundResult, Work};
use conclave_runtime::{Tasks, clock, progress};
use conclave_status::details::WalArchiveDetails;
use jiff::SignedDuration;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::manifest::Manifest;
use crate::monitor::BackupStatus;
use crate::state::{FileVerifier, StateStatus, incomplete_backup};
use crate::target_check::CheckedTarget;
use crate::{ArchiveOptions, BackupError, BackupRepository, FileBackup, create, prune};

const MAX_POLL_INTERVAL: Duration = Duration::from_secs(60);
/// A failed trial restore is repeated after this time, because the target may only have been unreachable.
const VERIFY_RETRY_DELAY: SignedDuration = SignedDuration::from_hours(1);

/// Starts the task. The returned value is the error of the last scheduled backup.
pub(crate) fn start(
    options: &ArchiveOptions,
    target: CheckedTarget,
    backups: watch::Receiver<BackupStatus>,
    wal: watch::Receiver<WalArchiveDetails>,
    state: watch::Receiver<StateStatus>,
    tasks: &Tasks,
) -> watch::Receiver<Option<String>> {
    let (backup_error, receiver) = watch::channel(None);
    let interval = options.interval.min(MAX_POLL_INTERVAL);
    let is_external = options.database.is_external();
    // The target check and the WAL archiver report a target that cannot be used.
    let job = Job::new(options.role.pick("backup schedule", "second backup schedule"))
        .every(interval)
        .retry_after(interval)
        .max_age(crate::MAX_UPLOAD_AGE)
        .only_while(options.database.primary_condition())
        .only_while(target.usable_condition())
        .only_while(Condition::watch(wal, move |wal| is_external || wal.active))
        .quiet();
    let scheduler = Scheduler {
        options: options.clone(),
        target,
        backups,
        state,
        gap_closed_at: None,
        backup_error,
        backup_failed_at: None,
        prune_failed_at: None,
        unverified: None,
        verifier: FileVerifier::default(),
        is_prune_deferred: false,
    };
    tasks.spawn_job(job, scheduler);
    receiver
}

#[derive(Clone)]
struct NewBackup {
    repository: BackupRepository,
    manifest: Manifest,
    /// Backups after gaps must not displace the scheduled ones.
    is_scheduled: bool,
}

struct Scheduler {
    options: ArchiveOptions,
    target: CheckedTarget,
    backups: watch::Receiver<BackupStatus>,
    state: watch::Receiver<StateStatus>,
    /// The time of the last backup after a gap. It limits their rate in a target that keeps losing WAL.
    gap_closed_at: Option<Instant>,
    backup_error: watch::Sender<Option<String>>,
    backup_failed_at: Option<Instant>,
    prune_failed_at: Option<Instant>,
    /// The new backup whose files have not been verified yet.
    unverified: Option<NewBackup>,
    verifier: FileVerifier,
    /// Whether a pruning waits for the nodes to agree about retention.
    is_prune_deferred: bool,
}

impl Work for Scheduler {
    async fn round(&mut self) -> RoundResult {
        let system_id = self.options.system_id();
        let Some((system_id, repository)) = system_id.zip(self.target.current()?) else {
            return Ok(Round::NotDue);
        };
        // A failed backup, pruning or trial restore has its own cause in the status, so it does not fail the round.
        self.run_schedules(&repository, &system_id).await?;
        Ok(Round::Done)
    }

    async fn wake(&mut self) {
        loop {
            tokio::select! {
                () = self.target.changed() => return,
                () = job::changed(&mut self.backups) => {}
            }
            if self.backups.borrow().needs_backup {
                return;
            }
        }
    }

    fn suspend(&mut self) {
        self.unverified = None;
        self.set_backup_error(None);
    }
}

impl Scheduler {
    fn set_backup_error(&mut self, error: Option<String>) {
        self.backup_failed_at = error.as_ref().map(|_| Instant::now());
        self.backup_error.send_replace(error);
    }

    fn may_retry(&self, failed_at: Option<Instant>) -> bool {
        failed_at.is_none_or(|at| at.elapsed() >= self.options.retry_delay())
    }

    async fn run_schedules(&mut self, repository: &BackupRepository, system_id: &str) -> Result<(), BackupError> {
        match repository.check_owner(system_id, &(self.options.owner)()).await {
            // The WAL archiver reports this.
            Err(error) if error.awaits_claim() => return Ok(()),
            checked => checked?,
        }
        // A backup or pruning would prefer this cluster's data to the newer writes in the target.
        if self.options.consensus.state().borrow().is_reverted() {
            return Ok(());
        }
        // The monitor reports a twin of this cluster. Pruning would keep the twin's backups instead of this cluster's.
        if self.backups.borrow().details.error.is_some() {
            return Ok(());
        }
        self.back_up_if_due(repository, system_id).await?;
        let is_created = self.unverified.is_some()
            && progress::allow(progress::LONG_ROUND, self.verify_new_backup(repository)).await?;
        let state = self.options.consensus.state().borrow().clone();
        let prune_error = state
            .setting(&self.options.settings().prune_error)
            .map_err(BackupError::other)?;
        // The state lacks the error if the proposal that records it has failed too.
        let has_prune_failed = prune_error.is_some() || self.prune_failed_at.is_some();
        if is_created || self.is_prune_deferred || has_prune_failed && self.may_retry(self.prune_failed_at) {
            self.prune(repository, system_id, prune_error).await?;
        }
        self.verify_if_due(repository).await
    }

    /// Returns whether a new scheduled backup has intact files, so that older ones may be pruned. A failure fails the
    /// round, and the next round tries again.
    async fn verify_new_backup(&mut self, repository: &BackupRepository) -> Result<bool, BackupError> {
        let Some(backup) = self
            .unverified
            .clone()
            .filter(|backup| backup.repository == *repository)
        else {
            return Ok(false);
        };
        let copies = self.options.files.copies();
        let intact = match copies.integrity().await? {
            FileIntegrity::Intact(intact) => intact,
            FileIntegrity::Lost(lost) => return Err(incomplete_backup(&backup.manifest, &lost)),
        };
        // A trial restore may have found damage that the target's listing does not show.
        let last_trial = self
            .options
            .consensus
            .state()
            .borrow()
            .backup_verification(self.options.role);
        if last_trial.is_some_and(|trial| !trial.passed) {
            self.verifier = FileVerifier::default();
        }
        self.verifier
            .verify(repository, &backup.manifest, copies.current_files(), copies, intact)
            .await?;
        self.unverified = None;
        Ok(backup.is_scheduled)
    }

    async fn back_up_if_due(&mut self, repository: &BackupRepository, system_id: &str) -> Result<(), BackupError> {
        let listed = self.backups.borrow().clone();
        if self.options.schedule.is_none() && !listed.needs_backup {
            self.set_backup_error(None);
            return Ok(());
        }
        let contents = repository.base_backups(system_id).await?;
        let newest = contents.inventory.oldest_first().pop();
        let began_at = newest.map(|backup| backup.began_at);
        let schedule = self.options.schedule.as_ref();
        let is_scheduled = schedule.is_some_and(|schedule| schedule.is_due(began_at, clock::now()));
        let has_gap = listed.needs_backup && listed.details.id.as_ref() == newest.map(|backup| &backup.id);
        let closes_gap = has_gap && self.may_retry(self.gap_closed_at);
        if !is_scheduled && !closes_gap {
            self.set_backup_error(None);
            return Ok(());
        }
        if !self.may_retry(self.backup_failed_at) {
            return Ok(());
        }
        let creating = self.create_backup(repository);
        let created = progress::allow(progress::LONG_ROUND, creating).await;
        match &created {
            Ok(manifest) => tracing::info!(backup = manifest.id, closes_gap, "created the scheduled backup"),
            Err(error) => tracing::warn!(%error, "failed to create the scheduled backup; retrying"),
        }
        let error = created.as_ref().err();
        self.set_backup_error(error.map(|error| format!("failed to create the scheduled backup: {error}")));
        if closes_gap && created.is_ok() {
            self.gap_closed_at = Some(Instant::now());
        }
        if let Ok(manifest) = created {
            self.unverified = Some(NewBackup {
                repository: repository.clone(),
                manifest,
                is_scheduled,
            });
        }
        Ok(())
    }

    async fn create_backup(&self, repository: &BackupRepository) -> Result<Manifest, BackupError> {
        let options = &self.options;
        if !options.database.is_external() {
            return create(repository, &(options.create_options)()?).await;
        }
        let backup = FileBackup {
            repository,
            identity: &options.identity,
            owner: (options.owner)(),
        };
        let state = options.consensus.linearizable().await?;
        let propose = |command| options.consensus.propose(command);
        backup
            .create(&state, propose, || std::future::ready(self.archiving_problem()))
            .await
    }

    fn archiving_problem(&self) -> Option<String> {
        if self.options.database.serving_epoch().is_none() {
            return Some("this node is no longer the leader".into());
        }
        let details = self.state.borrow().details.clone();
        details.error.or(details.warning)
    }

    /// Prunes, and records a failure in the cluster state, so that the next primary reports and retries it too.
    async fn prune(
        &mut self,
        repository: &BackupRepository,
        system_id: &str,
        previous_error: Option<String>,
    ) -> Result<(), BackupError> {
        let keep = self.options.keep.get();
        self.is_prune_deferred = keep.is_none();
        let Some(keep) = keep else { return Ok(()) };
        let mut error = None;
        // Without a schedule, an operator decides which backups are kept.
        if self.options.schedule.is_some() {
            let owner = (self.options.owner)();
            let pruning = prune(repository, system_id, &owner, keep);
            let pruned = progress::allow(progress::LONG_ROUND, pruning).await;
            error = pruned.err().map(|error| error.to_string());
        }
        self.prune_failed_at = error.as_ref().map(|_| Instant::now());
        if let Some(error) = &error {
            tracing::warn!(error, "failed to remove old backups; retrying");
        }
        if error != previous_error {
            let setting = self.options.settings().prune_error;
            let command = error.map_or_else(|| setting.clear(), |error| setting.put(&error));
            self.options.consensus.propose(command).await?;
        }
        Ok(())
    }

    async fn verify_if_due(&self, repository: &BackupRepository) -> Result<(), BackupError> {
        let Some(schedule) = &self.options.verify_schedule else {
            return Ok(());
        };
        let state = self.options.consensus.state().borrow().clone();
        let progress = state.backup_progress(self.options.role);
        // Until there is a recovery point, the status already says that nothing can be restored.
        let Some(progress) = progress.filter(|progress| progress.recovery_point.is_some()) else {
            return Ok(());
        };
        let last = state.backup_verification(self.options.role);
        let now = clock::now();
        let needs_retry = |last: &BackupVerification| !last.passed && now.duration_since(last.at) >= VERIFY_RETRY_DELAY;
        if !schedule.is_due(last.as_ref().map(|last| last.at), now) && !last.as_ref().is_some_and(needs_retry) {
            return Ok(());
        }
        let verifying = (self.options.verify)(repository.clone(), progress.system_id);
        let verified = progress::allow(progress::LONG_ROUND, verifying).await;
        match &verified {
            Ok(()) => tracing::info!("the scheduled trial restore has passed"),
            Err(error) => tracing::warn!(%error, "the scheduled trial restore has failed"),
        }
        let verification = BackupVerification {
            target_id: progress.target_id,
            at: clock::now(),
            node: self.options.identity.name.clone(),
            passed: verified.is_ok(),
        };
        self.options
            .consensus
            .propose(self.options.settings().verification.put(&verification))
            .await?;
        Ok(())
    }
}
