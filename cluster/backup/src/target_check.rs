//! Checks on every node that its backup target is the cluster's. The archive writes only to a target that has passed.

use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::ClusterState;
use conclave_cluster_state::backup::KnownTarget;
use conclave_cluster_state::settings::SettingError;
use conclave_net::ClusterKey;
use conclave_runtime::Tasks;
use conclave_runtime::job::{self, Condition, Job, Round, RoundResult, Work};
use conclave_types::TargetRole;
use tokio::sync::watch;

use crate::archive_slot::ArchiveSlot;
use crate::claim::Claim;
use crate::ownership::{self, inherit};
use crate::session::connect;
use crate::takeover::continue_claim;
use crate::{ArchiveOptions, BackupError, BackupRepository, BackupTarget, TargetUser, unfinished_owner};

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
pub struct CheckedTarget {
    state: watch::Receiver<TargetState>,
    target: BackupTarget,
    cluster_key: ClusterKey,
}

impl CheckedTarget {
    /// Starts the task that checks the target.
    pub(crate) fn start(options: &ArchiveOptions, tasks: &Tasks) -> Self {
        let (state, receiver) = watch::channel(TargetState::default());
        let check = TargetCheck {
            options: options.clone(),
            published: state,
            owner: None,
            checked_inputs: CheckInputs::read(options),
        };
        tasks.spawn_job(
            Job::new(options.role.pick("backup target", "second backup target"))
                .every(CHECK_INTERVAL)
                .quiet(),
            check,
        );
        Self {
            state: receiver,
            target: options.target.clone(),
            cluster_key: options.identity.cluster_key.clone(),
        }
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
        match self.state.borrow().clone() {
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

    /// Returns the repository for reading its claim, which may be possible although the check has failed.
    pub(crate) async fn for_claim(&self, known: Option<&KnownTarget>) -> Result<Option<BackupRepository>, BackupError> {
        match self.current() {
            Err(_) => self.target.open_without_passphrase(known, &self.cluster_key).await,
            checked => checked,
        }
    }

    /// Waits until a check has another result.
    pub(crate) async fn changed(&mut self) {
        job::changed(&mut self.state).await;
    }

    /// Returns a condition that holds while the target has passed its latest check.
    pub(crate) fn usable_condition(&self) -> Condition {
        Condition::watch(self.state.clone(), |state| matches!(state, TargetState::Usable(_)))
    }
}

/// The values whose change makes a check due early.
#[derive(PartialEq)]
struct CheckInputs {
    known: Result<Option<KnownTarget>, SettingError>,
    serving_epoch: Option<u64>,
    acts_as_production: bool,
    is_primary_changing: bool,
}

impl CheckInputs {
    fn read(options: &ArchiveOptions) -> Self {
        let state = options.consensus.state().borrow().clone();
        Self {
            known: state.known_target(options.role),
            serving_epoch: options.database.serving_epoch(),
            acts_as_production: state.acts_as_production(),
            is_primary_changing: state.database().change.is_some(),
        }
    }
}

struct TargetCheck {
    options: ArchiveOptions,
    published: watch::Sender<TargetState>,
    checked_inputs: CheckInputs,
    /// The target's owner at the last check. A change wakes the archivers, which may be waiting for a claim.
    owner: Option<String>,
}

impl Work for TargetCheck {
    async fn round(&mut self) -> RoundResult {
        self.checked_inputs = CheckInputs::read(&self.options);
        let previous_owner = self.owner.clone();
        let checked = tokio::time::timeout(CHECK_TIMEOUT, check(&self.options, &mut self.owner)).await;
        let state = match checked.unwrap_or(Err(BackupError::Timeout("checking backup.target"))) {
            Ok(Some(repository)) => TargetState::Usable(repository),
            Ok(None) => TargetState::Unknown,
            // The loss of the quorum says nothing about the target, so the previous result stays.
            Err(error @ BackupError::Consensus(_)) => return Err(error.into()),
            Err(BackupError::Claimed { place, owner }) => TargetState::Claimed { place, owner },
            Err(error) => TargetState::Unusable(error.to_string()),
        };
        let is_changed = *self.published.borrow() != state || self.owner != previous_owner;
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

async fn check(options: &ArchiveOptions, owner: &mut Option<String>) -> Result<Option<BackupRepository>, BackupError> {
    let mut state = Arc::clone(&options.consensus.state().borrow());
    let is_primary = options.database.serving_epoch().is_some();
    let mut known = known_target(options, &state)?;
    if is_primary && known.is_none() {
        state = options.consensus.linearizable().await?;
        known = known_target(options, &state)?;
    }
    // A new cluster's first target is set up first, so that a second name for the same place is noticed.
    if known.is_none() && options.role == TargetRole::Second && state.known_target(TargetRole::First) == Ok(None) {
        return Ok(None);
    }
    let cluster_key = &options.identity.cluster_key;
    let mut opened = match &known {
        Some(known) => options.target.open_known(known, cluster_key).await.map(Some),
        None => Ok(None),
    };
    let system_id = state.archive_id(options.database.is_external());
    let Some(system_id) = system_id.as_deref().filter(|_| is_primary) else {
        return opened;
    };
    let user = TargetUser {
        cluster_key,
        system_id,
        owner: &(options.owner)(),
    };
    if let Some(known) = known.as_ref().filter(|_| opened.is_err() && !state.is_copy()) {
        match options.target.put_back_target_file(known, user).await {
            Ok(true) => opened = options.target.open_known(known, cluster_key).await.map(Some),
            Ok(false) => {}
            // The first error says more about the target.
            Err(error) => tracing::debug!(%error, "failed to put the target's ID back"),
        }
    }
    // A cluster that has used another target must finish its claim before it can change to this one.
    let followed = async {
        let repository = match &opened {
            Ok(Some(repository)) => repository.clone(),
            Err(BackupError::Repository { .. }) => return Ok(None),
            Ok(None) | Err(_) => match options
                .target
                .open_without_passphrase(known.as_ref(), cluster_key)
                .await?
            {
                Some(repository) => repository,
                None => options.target.open().await?,
            },
        };
        follow_claim(options, &repository, &state, user).await
    };
    let current_owner = followed.await;
    let mut repository = opened?;
    *owner = current_owner?;
    // A first passphrase cannot lock any backup, so it needs no command.
    let had_passphrase = known.is_some_and(|known| known.passphrase_fingerprint.is_some());
    let is_new = |repository: &BackupRepository| repository.has_passphrase() && !had_passphrase;
    if repository.is_none() {
        options.target.check_not_in_use(&state, options.role).await?;
        reject_emptied_target(options).await?;
    }
    if repository.as_ref().is_none_or(is_new) {
        let known = options.target.adopt(user).await?;
        options.consensus.propose(options.settings().known.put(&known)).await?;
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
    let Some(database) = options.database.managed() else {
        return Ok(());
    };
    if !options.target.open().await?.databases().await?.is_empty() {
        return Ok(());
    }
    let client = connect(database.local()).await?;
    let slot = ArchiveSlot {
        client: &client,
        server: database.local(),
        role: options.role,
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

fn known_target(options: &ArchiveOptions, state: &ClusterState) -> Result<Option<KnownTarget>, BackupError> {
    state.known_target(options.role).map_err(BackupError::other)
}

/// Continues this cluster's claim if it is unfinished, and makes the cluster state follow it. Returns the target's
/// owner.
async fn follow_claim(
    options: &ArchiveOptions,
    repository: &BackupRepository,
    state: &ClusterState,
    user: TargetUser<'_>,
) -> Result<Option<String>, BackupError> {
    let progress = state.backup_progress(options.role);
    let is_own_target = progress.is_some_and(|progress| repository.id() == Some(&progress.target_id));
    let mut claim = match repository.read_claim(user.system_id).await {
        // A lifecycle rule may have taken the claim under which this cluster has been archiving.
        Ok(None) | Err(BackupError::Damaged { .. }) if is_own_target && !state.is_copy() => {
            Some(put_back_claim(repository, user).await?)
        }
        claim => claim?,
    };
    if let Some(inherited) = claim.as_ref().and_then(|claim| inherit(state, claim, user.owner)) {
        repository.write_claim(user.system_id, &inherited).await?;
        tracing::info!("replaced a claim that was outdated, or was that of nodes which this cluster has given up");
        claim = Some(inherited);
    }
    if claim
        .as_ref()
        .is_some_and(|claim| claim.owner == unfinished_owner(user.owner))
    {
        continue_claim(options, repository, state, user.system_id).await?;
        claim = repository.read_claim(user.system_id).await?;
    }
    let Some(claim) = claim else { return Ok(None) };
    for command in ownership::commands(state, &claim, user.owner).map_err(BackupError::other)? {
        options.consensus.propose(command).await?;
    }
    Ok(Some(claim.owner))
}

async fn put_back_claim(repository: &BackupRepository, user: TargetUser<'_>) -> Result<Claim, BackupError> {
    let claim = Claim {
        owner: user.owner.to_owned(),
        ..Claim::default()
    };
    repository.write_claim(user.system_id, &claim).await?;
    tracing::warn!("the claim in the backup target was missing or unreadable, and has been put back");
    Ok(claim)
}
