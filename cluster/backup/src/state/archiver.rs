//! The task that archives the cluster state while this node has the primary.

use std::convert::Infallible;
use std::time::Duration;

use conclave_cluster_state::database::Lsn;
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_runtime::{Tasks, progress};
use conclave_status::details::{StateArchiveDetails, WalArchiveDetails};
use futures::future::BoxFuture;
use tokio::sync::watch;

use super::ExactTimes;
use super::backlog::{ArchiverContext, Backlog};
use super::position_source::PositionSource;
use super::sampler;
use crate::monitor::BackupStatus;
use crate::target_check::CheckedTarget;
use crate::{ArchiveOptions, BackupError};

const FIRST_RETRY_DELAY: Duration = Duration::from_millis(250);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(10);
/// Maximum time for which the WAL archiver waits for a large upload.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(30);

/// The progress of the task.
#[derive(Debug, Clone, Default)]
pub(crate) struct StateStatus {
    pub(crate) details: StateArchiveDetails,
    /// Every change before this position is archived, with the contents of its files.
    pub(crate) complete_until: Lsn,
    /// Every change before this time is archived, with the contents of its files.
    pub(crate) complete_at: Option<jiff::Timestamp>,
    /// The archive lacks the times of some changes, for example because their primary has crashed.
    pub(crate) exact_times: ExactTimes,
    /// An operator has deleted the archive before this position, so that WAL is no longer needed.
    pub(crate) discarded_until: Lsn,
}

/// Handle to the state archiver task.
pub(crate) struct StateArchiver {
    /// The position up to which the WAL archiver needs the state.
    flush_target: watch::Sender<Lsn>,
    status: watch::Receiver<StateStatus>,
    /// The task's archived position when a flush last timed out.
    stalled_at: parking_lot::Mutex<Option<Lsn>>,
}

impl StateArchiver {
    pub(crate) fn start(
        options: &ArchiveOptions,
        target: CheckedTarget,
        backups: watch::Receiver<BackupStatus>,
        wal: watch::Receiver<WalArchiveDetails>,
        is_stopping: watch::Receiver<bool>,
        tasks: &Tasks,
    ) -> Self {
        let flush_target = watch::Sender::new(Lsn(0));
        let status = watch::Sender::default();
        let archiver = Self {
            flush_target: flush_target.clone(),
            status: status.subscribe(),
            stalled_at: parking_lot::Mutex::default(),
        };
        let context = ArchiverContext {
            options: options.clone(),
            target,
            backups,
            wal,
            flush_target,
            is_stopping,
            status,
        };
        // The first round uploads all files.
        let job = Job::new(options.role.pick("state archiver", "second state archiver"))
            .every(MAX_RETRY_DELAY)
            .backoff(FIRST_RETRY_DELAY, MAX_RETRY_DELAY)
            .max_age(crate::MAX_UPLOAD_AGE)
            .long_rounds(progress::LONG_ROUND)
            .only_while(options.database.primary_condition())
            .interruptible();
        let work = StateArchiverJob {
            context,
            session: None,
            sampler_error: None,
        };
        tasks.spawn_job(job, work);
        archiver
    }

    pub(crate) fn status(&self) -> watch::Receiver<StateStatus> {
        self.status.clone()
    }

    /// Waits until the state is archived up to a position. Returns early on an error or a timeout, because WAL must not
    /// accumulate in the meantime.
    pub(crate) async fn flush(&self, position: Lsn) {
        self.flush_target.send_replace(position);
        let stalled_at = || self.stalled_at.lock();
        let mut status = self.status.clone();
        let before = status.borrow().details.archived_until;
        if *stalled_at() == Some(before) {
            return;
        }
        let is_done =
            |StateStatus { details, .. }: &StateStatus| details.archived_until >= position || details.error.is_some();
        if tokio::time::timeout(FLUSH_TIMEOUT, status.wait_for(is_done))
            .await
            .is_err()
        {
            *stalled_at() = Some(before);
        }
    }
}

struct StateArchiverJob {
    context: ArchiverContext,
    session: Option<Session>,
    /// The error with which the sampler has ended between two rounds.
    sampler_error: Option<BackupError>,
}

/// The work of one replication epoch, on one connection to the primary.
struct Session {
    epoch: u64,
    /// The sampler runs both during the rounds and between them. Its failure ends the session.
    sampler: BoxFuture<'static, Result<Infallible, BackupError>>,
    backlog: Backlog,
}

impl Session {
    async fn open(context: &ArchiverContext, epoch: u64) -> Result<Self, BackupError> {
        let database = PositionSource::open(&context.options.database).await?;
        let queue = watch::Sender::default();
        let backlog = Backlog::open(context.clone(), database.clone(), queue.clone()).await?;
        let consensus = context.options.consensus.clone();
        let flush_target = context.flush_target.subscribe();
        let is_stopping = context.is_stopping.clone();
        let files = context.options.files.clone();
        let sampler =
            Box::pin(
                async move { sampler::run(&database, &consensus, &files, &queue, flush_target, is_stopping).await },
            );
        Ok(Self {
            epoch,
            sampler,
            backlog,
        })
    }
}

impl StateArchiverJob {
    async fn archive(&mut self) -> Result<Round, BackupError> {
        if let Some(error) = self.sampler_error.take() {
            return Err(error);
        }
        let Some(epoch) = self.context.options.database.serving_epoch() else {
            return Ok(Round::NotDue);
        };
        let current = self.session.take().filter(|session| session.epoch == epoch);
        let mut session = match current {
            Some(session) => session,
            None => Session::open(&self.context, epoch).await?,
        };
        let result = tokio::select! {
            Err(error) = &mut session.sampler => return Err(error),
            result = session.backlog.archive() => result,
        };
        self.session = Some(session);
        result
    }
}

impl Work for StateArchiverJob {
    async fn round(&mut self) -> RoundResult {
        let result = self.archive().await;
        if let Err(error) = &result {
            let text = format!("failed to archive files: {error}");
            self.context
                .status
                .send_modify(|status| status.details.error = Some(text));
        }
        match result {
            // A restored copy waits for its claim, which has its own cause in the status.
            Err(error) if error.awaits_claim() => Ok(Round::Done),
            other => Ok(other?),
        }
    }

    async fn wake(&mut self) {
        let Some(session) = &mut self.session else {
            return std::future::pending().await;
        };
        tokio::select! {
            Err(error) = &mut session.sampler => {
                self.session = None;
                self.sampler_error = Some(error);
            }
            () = session.backlog.changed() => {}
        }
    }

    fn suspend(&mut self) {
        self.session = None;
        self.sampler_error = None;
        self.context.status.send_replace(StateStatus::default());
        self.context.flush_target.send_replace(Lsn(0));
    }
}
