//! Records of irreversible steps: those that discard a node's data, or change the members or their addresses.
//!
//! A step is committed as a setting, which every release can store, and the leader copies it into the event history.
//! Each pair of a kind and a subject has one setting, so a step that repeats does not make the state grow. Code that
//! cannot commit, such as a command on a stopped node, queues the step in the data directory.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use conclave_cluster_state::settings::{STEP_IN_HISTORY, Setting, SettingError, SettingFamily, irreversible_step};
use conclave_cluster_state::{ClusterState, Command, Origin, Proposal, RequestId};
use conclave_runtime::job::{Condition, Job, Round, RoundResult, Work};
use conclave_runtime::{Tasks, clock, durable};
use serde::{Deserialize, Serialize};

use crate::{Consensus, ConsensusError, identity_dir};

const LATEST_STEP: SettingFamily<IrreversibleStep> = irreversible_step();
/// The prefix of the files of queued steps, in the identity directory.
const QUEUE_PREFIX: &str = "step-";
const QUEUE_INTERVAL: Duration = Duration::from_secs(2);

/// The kind of an irreversible step. Its name is stored, and a test requires a row in the manual for each name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum StepKind {
    NodeAdmitted,
    NodeRemoved,
    VotersChanged,
    AddressChanged,
    ClusterRecovered,
    ClusterRestored,
    BackupRestored,
    /// A node's PostgreSQL data directory was replaced with a copy of the primary's.
    DatabaseReplaced,
    /// A node discarded the WAL that had diverged from the primary's.
    DatabaseRewound,
    /// A node had acknowledged writes that the primary lacks, and set its data directory aside.
    DatabaseWritesLost,
    /// An operator deleted such a directory.
    LostWritesReleased,
    /// An operator accepted a database that was restored or moved.
    DatabaseAccepted,
    DatabaseUpgraded,
    BrokerReset,
    /// A node's InfluxDB continued without damaged files.
    MetricsLost,
    RaftStateDiscarded,
}

impl StepKind {
    pub const ALL: &[Self] = <Self as strum::VariantArray>::VARIANTS;

    /// Returns the name that is stored, and that the history shows.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// An irreversible step, with the evidence that justified it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IrreversibleStep {
    id: uuid::Uuid,
    pub at: jiff::Timestamp,
    /// The name of a [`StepKind`]. It is text, because later releases may add kinds.
    pub kind: String,
    /// The name of the node that the step affects, or `cluster`.
    pub subject: String,
    /// The action and its evidence.
    pub text: String,
    /// The command or the request that took the step. It is absent if the step was automatic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
}

impl IrreversibleStep {
    /// Describes a step. The action and the evidence are clauses, such as "node2 replaced its database" and "the
    /// primary no longer has the WAL that node2 needs".
    pub fn new(kind: StepKind, subject: &str, action: &str, evidence: &str) -> Self {
        Self {
            id: uuid::Uuid::now_v7(),
            at: clock::now(),
            kind: kind.name().to_owned(),
            subject: subject.to_owned(),
            text: Self::describe(action, evidence),
            origin: crate::process_origin(),
        }
    }

    /// Returns the text of a step in the history.
    pub fn describe(action: &str, evidence: &str) -> String {
        format!("{action}. Evidence: {evidence}")
    }

    /// Sets the ID of a step that several nodes may record, so that the history contains the step once.
    pub(crate) fn with_id(self, id: uuid::Uuid) -> Self {
        Self { id, ..self }
    }

    /// Records the step in a state that is about to be written as a snapshot.
    pub(crate) fn add_to(&self, state: &mut ClusterState, index: u64) {
        state.apply(index, Proposal::new(RequestId(self.id), self.at, self.command()));
    }

    /// Returns the command that records the step. Committing it twice records the step once.
    pub fn command(&self) -> Command {
        LATEST_STEP.of(self.key()).put(self)
    }

    /// Stores the step durably in the data directory of a node that has an identity. The node's manager commits the
    /// step once it runs and has a quorum. This function blocks.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn queue(&self, data_dir: &Path) -> Result<(), ConsensusError> {
        let path = identity_dir(data_dir).join(format!("{QUEUE_PREFIX}{}.json", self.id));
        let content = serde_json::json!(self).to_string();
        let written = durable::write(&path, content.as_bytes(), 0o644);
        written.map_err(ConsensusError::storage("record the step for the cluster's history"))
    }

    /// Returns whether the cluster has ever begun a step of this kind for the subject.
    pub fn is_recorded(state: &ClusterState, kind: StepKind, subject: &str) -> bool {
        let setting = LATEST_STEP.of(Self::new(kind, subject, "", "").key());
        state.settings().contains_key(setting.key())
    }

    /// Returns the latest step of each kind and subject.
    pub fn all(state: &ClusterState) -> impl Iterator<Item = Result<Self, SettingError>> + '_ {
        Self::keys(state).filter_map(move |key| state.setting(&LATEST_STEP.of(key)).transpose())
    }

    /// Returns the committed steps that the leader has not copied into the history yet.
    pub fn pending(state: &ClusterState) -> impl Iterator<Item = Result<Self, SettingError>> + '_ {
        Self::keys(state).filter_map(move |key| Self::pending_at(state, key).transpose())
    }

    fn keys(state: &ClusterState) -> impl Iterator<Item = &str> {
        let prefix = LATEST_STEP.prefix();
        let settings = state.settings().range(prefix.to_owned()..);
        settings.map_while(move |(key, _)| key.strip_prefix(prefix))
    }

    /// Returns the command with which the leader confirms that the step is in the history.
    pub fn confirmation(&self) -> Command {
        self.confirmation_setting().put(&self.id)
    }

    fn pending_at(state: &ClusterState, key: &str) -> Result<Option<Self>, SettingError> {
        let Some(step) = state.setting(&LATEST_STEP.of(key))? else {
            return Ok(None);
        };
        let confirmed = state.setting(&step.confirmation_setting())?;
        Ok((confirmed != Some(step.id)).then_some(step))
    }

    fn confirmation_setting(&self) -> Setting<uuid::Uuid> {
        STEP_IN_HISTORY.of(self.key())
    }

    fn key(&self) -> String {
        format!("{}.{}", self.kind, self.subject)
    }
}

/// The job that commits this node's queued steps.
pub(crate) struct StepQueue {
    consensus: Consensus,
    dir: PathBuf,
}

impl StepQueue {
    pub(crate) fn start(consensus: Consensus, data_dir: &Path, tasks: &Tasks) {
        let has_quorum = Condition::watch(consensus.leadership(), |view| view.has_quorum);
        let job = Job::new("step queue").every(QUEUE_INTERVAL).only_while(has_quorum);
        let dir = identity_dir(data_dir);
        tasks.spawn_job(job, Self { consensus, dir });
    }

    /// Returns the files of the queued steps, oldest first.
    async fn files(&self) -> io::Result<Vec<PathBuf>> {
        let mut files = Vec::new();
        let mut entries = tokio::fs::read_dir(&self.dir).await?;
        while let Some(entry) = entries.next_entry().await? {
            if entry.file_name().to_string_lossy().starts_with(QUEUE_PREFIX) {
                files.push(entry.path());
            }
        }
        files.sort();
        Ok(files)
    }

    async fn commit(&self, file: &Path) -> RoundResult {
        let content = tokio::fs::read(file).await?;
        let step: IrreversibleStep = serde_json::from_slice(&content)?;
        let state = self.consensus.linearizable().await?;
        // The step would overwrite its predecessor, so it stays queued until the predecessor is in the history.
        if IrreversibleStep::pending_at(&state, &step.key())?.is_none() {
            self.consensus.propose(step.command()).await?;
            tokio::fs::remove_file(file).await?;
        }
        Ok(Round::Done)
    }
}

impl Work for StepQueue {
    async fn round(&mut self) -> RoundResult {
        let mut result = Ok(Round::Done);
        for file in self.files().await? {
            if let Err(error) = self.commit(&file).await {
                result = Err(format!("failed to record {} in the history: {error}", file.display()));
            }
        }
        Ok(result?)
    }
}
