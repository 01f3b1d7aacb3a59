//! Checks on every node that its backup target is the cluster's. The archive writes only to a target that has passed.

use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::ClusterState;
use conclave_cluster_state::backup::KnownTarget;
use conclave_cluster_state::settings::{BACKUP_TARGET, RESTORE_HOLD, SettingError};
use conclave_runtime::Tasks;
use conclave_runtime::job::{self, Condition, Job, Round, RoundResult, Work};
use tokio::sync::watch;

use crate::archive_slot::ArchiveSlot;
use crate::session::connect;
use crate::{ArchiveOptions, BackupError, BackupRepository, TargetUser};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Interval at which a node looks for a change of its role or of the cluster's target.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout for a check. Setting up a target takes about ten requests.
const CHECK_TIMEOUT: Duration = Duration::from_secs(45);

#[derive(Debug, Clone, Default, PartialEq)]
enum TargetState {
    /// The target has not been checked, or the primary's node has not set it up yet.
    #[default]
    Unknown,
    Usable(BackupRepository),
    Unusable(String),
    /// The cluster has no target yet, and another cluster owns this one.
    Claimed {
        place: String,
        owner: String,
    },
}

/// The result of the latest check. Cheap to clone.
#[derive(Clone)]
pub struct CheckedTarget(watch::Receiver<TargetState>);

impl CheckedTarget {
    /// Starts the task that checks the target.
    pub(crate) fn start(options: &ArchiveOptions, tasks: &Tasks) -> Self {
        let (state, receiver) = watch::channel(TargetState::default());
        let check = TargetCheck {
            options: options.clone(),
            published: state,
            checked_inputs: CheckInputs::read(options),
        };
        tasks.spawn_job(Job::new("backup target").every(CHECK_INTERVAL).quiet(), check);
        Self(receiver)
    }

    /// Returns the reason why this node cannot use its target.
    pub fn error(&self) -> Option<String> {
        self.current().err().map(|error| error.to_string())
    }

    /// Returns the repository, or `None` if the target has not been checked or set up yet.
    ///
    /// # Errors
    /// Returns the error of the latest check.
    pub fn current(&self) -> Result<Option<BackupRepository>, BackupError> {
        match self.0.borrow().clone() {
            TargetState::Unknown => Ok(None),
            TargetState::Usable(repository) => Ok(Some(repository)),
            TargetState::Unusable(error) => Err(BackupError::Other(error)),
            TargetState::Claimed { place, owner } => Err(BackupError::Claimed { place, owner }),
        }
    }

    /// Returns the repository, and waits for the first check if necessary.
    pub(crate) async fn repository(&self) -> Result<BackupRepository, BackupError> {
        loop {
            if let Some(repository) = self.current()? {
                return Ok(repository);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until a check has another result.
    pub(crate) async fn changed(&mut self) {
        job::changed(&mut self.0).await;
    }

    /// Returns a condition that holds while the target has passed its latest check.
    pub(crate) fn usable_condition(&self) -> Condition {
        Condition::watch(self.0.clone(), |state| matches!(state, TargetState::Usable(_)))
    }
}

/// The values whose change makes a check due early.
#[derive(PartialEq)]
struct CheckInputs {
    known: Result<Option<KnownTarget>, SettingError>,
    serving_epoch: Option<u64>,
}

impl CheckInputs {
    fn read(options: &ArchiveOptions) -> Self {
        let known = options.consensus.state().borrow().setting(&BACKUP_TARGET);
        let serving_epoch = options.database.serving_epoch();
        Self { known, serving_epoch }
    }
}

struct TargetCheck {
    options: ArchiveOptions,
    published: watch::Sender<TargetState>,
    checked_inputs: CheckInputs,
}

impl Work for TargetCheck {
    async fn round(&mut self) -> RoundResult {
        self.checked_inputs = CheckInputs::read(&self.options);
        let checked = tokio::time::timeout(CHECK_TIMEOUT, check(&self.options)).await;
        let state = match checked.unwrap_or(Err(BackupError::Timeout("checking backup.target"))) {
            Ok(Some(repository)) => TargetState::Usable(repository),
            Ok(None) => TargetState::Unknown,
            // The loss of the quorum says nothing about the target, so the previous result stays.
            Err(error @ BackupError::Consensus(_)) => return Err(error.into()),
            Err(BackupError::Claimed { place, owner }) => TargetState::Claimed { place, owner },
            Err(error) => TargetState::Unusable(error.to_string()),
        };
        let is_changed = *self.published.borrow() != state;
        if is_changed {
            if let TargetState::Unusable(error) = &state {
                tracing::warn!(error, "this node cannot use the backup target; retrying");
            }
            self.published.send_replace(state);
        }
        // An unusable target has its own cause in the status, so it does not fail the round as well.
        Ok(Round::Done)
    }

    async fn wake(&mut self) {
        while CheckInputs::read(&self.options) == self.checked_inputs {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

async fn check(options: &ArchiveOptions) -> Result<Option<BackupRepository>, BackupError> {
    let mut state = Arc::clone(&options.consensus.state().borrow());
    let is_primary = options.database.serving_epoch().is_some();
    let mut known = known_target(&state)?;
    if is_primary && known.is_none() {
        state = options.consensus.linearizable().await?;
        known = known_target(&state)?;
    }
    let cluster_key = &options.identity.cluster_key;
    let mut repository = match &known {
        Some(known) => Some(options.target.open_known(known, cluster_key).await?),
        None => None,
    };
    let Some(system_id) = state.database().system_id.as_deref().filter(|_| is_primary) else {
        return Ok(repository);
    };
    let user = TargetUser {
        cluster_key,
        system_id,
        owner: &(options.owner)(),
    };
    if let Some(hold) = state.setting(&RESTORE_HOLD).map_err(BackupError::other)? {
        release_if_claimed(options, user, &hold.id).await?;
    }
    // A first passphrase cannot lock any backup, so it needs no command.
    let had_passphrase = known.is_some_and(|known| known.passphrase_fingerprint.is_some());
    let is_new = |repository: &BackupRepository| repository.has_passphrase() && !had_passphrase;
    if repository.is_none() {
        reject_emptied_target(options).await?;
    }
    if repository.as_ref().is_none_or(is_new) {
        let known = options.target.adopt(user).await?;
        options.consensus.propose(BACKUP_TARGET.put(&known)).await?;
        tracing::info!(
            target = options.target.location(),
            "the cluster uses this backup target from now on"
        );
        repository = Some(options.target.open_known(&known, cluster_key).await?);
    }
    Ok(repository)
}

/// Releases 1 to 3 did not record their target. An empty one is a share that is not mounted, if this server has
/// archived.
async fn reject_emptied_target(options: &ArchiveOptions) -> Result<(), BackupError> {
    if !options.target.open().await?.databases().await?.is_empty() {
        return Ok(());
    }
    let client = connect(options.database.local()).await?;
    let slot = ArchiveSlot {
        client: &client,
        server: options.database.local(),
    };
    if !slot.is_from_old_release().await? {
        return Ok(());
    }
    Err(BackupError::Target {
        target: options.target.location().to_owned(),
        reason: "it is empty, although this cluster has archived before. Check that it is mounted, or run \
            `conclave backup change-target` to use this target from now on"
            .into(),
    })
}

fn known_target(state: &ClusterState) -> Result<Option<KnownTarget>, BackupError> {
    state.setting(&BACKUP_TARGET).map_err(BackupError::other)
}

/// Completes a `conclave backup claim` that ran while the node was stopped, or was interrupted.
async fn release_if_claimed(options: &ArchiveOptions, user: TargetUser<'_>, hold: &str) -> Result<(), BackupError> {
    let claim = options.target.open().await?.read_claim(user.system_id).await?;
    let is_released =
        claim.is_some_and(|claim| claim.owner == user.owner && claim.released_hold.as_deref() == Some(hold));
    if is_released {
        options.consensus.propose(RESTORE_HOLD.clear()).await?;
    }
    Ok(())
}
