//! The job that judges the database, holds the cluster if the database went back, and carries out an acceptance.
//!
//! A round does no I/O while the database is current and no connection has contradicted that.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use conclave_cluster_state::backup::RestoreHold;
use conclave_cluster_state::database_identity::DatabaseAcceptance;
use conclave_cluster_state::settings::{ADMIN_PASSWORD_HASH, DATABASE_ACCEPTANCE, DATABASE_LINEAGE, RESTORE_HOLD};
use conclave_cluster_state::{ClusterState, Command};
use conclave_consensus::{Consensus, IrreversibleStep, StepKind};
use conclave_filesync::FileSync;
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_runtime::{Tasks, clock, progress};
use conclave_store::{DatabaseIdentity, IdentityGuard, SchemaRelease, Store};
use tokio::sync::watch;
use uuid::Uuid;

use crate::bootstrap;
use crate::{DatabaseGuard, ExpectedDatabase, FilePlan, Verdict, server};

const INTERVAL: Duration = Duration::from_secs(1);
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(20);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Distinguishes this job's holds from those of `conclave backup restore`, which only an operator ends.
const HOLD_PREFIX: &str = "database-";

#[derive(Clone)]
pub struct Verification {
    pub guard: Arc<DatabaseGuard>,
    pub consensus: Consensus,
    pub store: Store,
    pub files: FileSync,
    pub release: SchemaRelease,
    pub is_managed: bool,
    /// The other nodes' servers that this node has made outdated.
    pub fenced_servers: BTreeSet<String>,
}

/// The cluster state, and the database's identity as a new connection has read it afterwards.
struct Observation {
    state: Arc<ClusterState>,
    expected: ExpectedDatabase,
    store: Store,
    found: DatabaseIdentity,
    /// The term in which this node was the leader before it read the state.
    leader_term: Option<u64>,
}

fn has_own_hold(state: &ClusterState) -> bool {
    matches!(state.setting(&RESTORE_HOLD), Ok(Some(hold)) if hold.id.starts_with(HOLD_PREFIX))
}

fn has_unfinished_work(state: &ClusterState) -> bool {
    has_own_hold(state) || state.setting(&DATABASE_ACCEPTANCE) != Ok(None)
}

async fn with_timeout<T>(request: impl Future<Output = T>) -> Result<T> {
    let response = tokio::time::timeout(REQUEST_TIMEOUT, request).await;
    response.context("timed out verifying the database's identity")
}

impl Work for Verification {
    async fn round(&mut self) -> RoundResult {
        let is_contradicted = self.guard.is_contradicted.swap(false, Ordering::SeqCst);
        let state = self.consensus.state().borrow().clone();
        let must_report = !self.is_managed && server::must_report(&state, self.consensus.me());
        if self.guard.is_current() && !is_contradicted && !must_report && !has_unfinished_work(&state) {
            self.fence_other_servers(&state).await?;
            return Ok(Round::Done);
        }
        let result = self.verify().await;
        if result.is_err() {
            self.guard.is_contradicted.store(true, Ordering::SeqCst);
        }
        Ok(result?)
    }
}

impl Verification {
    /// Starts the job. `can_connect` becomes `true` when the manager's database role exists.
    pub fn start(self, can_connect: &watch::Receiver<bool>, tasks: &Tasks) {
        let job = Job::new("database identity")
            .needs(can_connect)
            .every(INTERVAL)
            .backoff(FIRST_RETRY_DELAY, INTERVAL)
            .long_rounds(progress::LONG_ROUND)
            .quiet();
        tasks.spawn_job(job, self);
    }

    async fn observe(&self) -> Result<Observation> {
        let leadership = self.consensus.leadership().borrow().clone();
        let state = self.consensus.linearizable().await?;
        let store = self.store.without_guard()?;
        let found = with_timeout(store.identity()).await??;
        Ok(Observation {
            expected: ExpectedDatabase::of(&state)?,
            state,
            store,
            found,
            leader_term: leadership.is_leader.then_some(leadership.term),
        })
    }

    async fn verify(&self) -> Result<Round> {
        let seen = self.observe().await?;
        if self.report_server(&seen).await? {
            return Ok(Round::More);
        }
        let verdict = seen.expected.judge(&seen.found);
        if verdict == Verdict::OtherServer {
            self.guard.set_verdict(Some(verdict));
            return Ok(Round::Done);
        }
        if verdict == Verdict::Current {
            self.guard.set_verdict(Some(verdict));
            self.end_hold(&seen).await?;
            return Ok(Round::Done);
        }
        if let Some(acceptance) = seen.state.setting(&DATABASE_ACCEPTANCE)? {
            self.guard.set_verdict(None);
            if seen.leader_term.is_none() {
                return Ok(Round::Done);
            }
            if self.covers(&acceptance, &seen.found) {
                let accepted = self.accept(&acceptance, &seen).await;
                accepted.inspect_err(|error| tracing::warn!(%error, "failed to accept the database; retrying"))?;
            } else {
                self.propose(&seen, DATABASE_ACCEPTANCE.clear()).await?;
            }
            return Ok(Round::More);
        }
        if verdict == Verdict::Unclaimed {
            with_timeout(
                seen.store
                    .identity_claim(&seen.found, &seen.expected.cluster_id, Uuid::nil()),
            )
            .await??;
            return Ok(Round::More);
        }
        if verdict == Verdict::Outdated {
            self.hold(&seen).await?;
        }
        self.guard.set_verdict(Some(verdict));
        Ok(Round::Done)
    }

    /// Tells the cluster which server this node reaches. Returns whether that has changed the cluster state.
    async fn report_server(&self, seen: &Observation) -> Result<bool> {
        let DatabaseIdentity::Marked(row) = &seen.found else {
            return Ok(false);
        };
        if self.is_managed || row.cluster_id != seen.expected.cluster_id {
            return Ok(false);
        }
        let Some(command) = server::next_command(&seen.state, self.consensus.me(), &row.server)? else {
            return Ok(false);
        };
        self.consensus.propose(command).await?;
        // The next round must judge the database, even if this node's verdict is still that it is current.
        self.guard.is_contradicted.store(true, Ordering::SeqCst);
        Ok(true)
    }

    /// Renews the token when another node has reached a copy. That copy lacks the writes that this node still accepts,
    /// so it must count as outdated if a majority moves to it later.
    async fn fence_other_servers(&mut self, state: &ClusterState) -> Result<()> {
        let others = server::other_servers(state);
        if !others.is_subset(&self.fenced_servers) {
            with_timeout(self.store.identity_renew()).await??;
            self.fenced_servers = others;
        }
        Ok(())
    }

    async fn propose(&self, seen: &Observation, command: Command) -> Result<()> {
        let term = seen.leader_term.context("this node is not the leader")?;
        self.consensus.propose_in_term(term, command, REQUEST_TIMEOUT).await?;
        Ok(())
    }

    /// Holds the database first. A lagging standby or a deposed primary cannot commit that, and so raises no alarm.
    async fn hold(&self, seen: &Observation) -> Result<()> {
        if let DatabaseIdentity::Marked(row) = &seen.found
            && !row.is_outdated
        {
            let latest = self.consensus.linearizable().await?;
            let has_same_lineage = latest.setting(&DATABASE_LINEAGE)? == seen.state.setting(&DATABASE_LINEAGE)?;
            let is_being_accepted = latest.setting(&DATABASE_ACCEPTANCE)?.is_some();
            ensure!(
                has_same_lineage && !is_being_accepted,
                "the database was accepted during its check"
            );
            with_timeout(seen.store.identity_mark_outdated(row)).await??;
        }
        if seen.leader_term.is_some() && !seen.state.is_held() {
            let hold = RestoreHold {
                id: format!("{HOLD_PREFIX}{}", Uuid::new_v4()),
                since: clock::now(),
            };
            self.propose(seen, RESTORE_HOLD.put(&hold)).await?;
        }
        Ok(())
    }

    /// Ends this job's hold after an acceptance, or when the current database is back.
    async fn end_hold(&self, seen: &Observation) -> Result<()> {
        if seen.leader_term.is_none() || !has_unfinished_work(&seen.state) {
            return Ok(());
        }
        if has_own_hold(&seen.state) || !seen.state.is_held() {
            with_timeout(seen.store.hold_end()).await??;
            self.propose(seen, RESTORE_HOLD.clear()).await?;
        }
        self.propose(seen, DATABASE_ACCEPTANCE.clear()).await
    }

    fn covers(&self, acceptance: &DatabaseAcceptance, found: &DatabaseIdentity) -> bool {
        let is_begun = matches!(found, DatabaseIdentity::Marked(row) if row.lineage == acceptance.id);
        match &acceptance.fingerprint {
            Some(fingerprint) => is_begun || *fingerprint == found.fingerprint(),
            None => self.is_managed,
        }
    }

    /// Makes the files match the database. Every step can be repeated, and all nodes refuse the database between the
    /// first step and the last.
    async fn accept(&self, acceptance: &DatabaseAcceptance, seen: &Observation) -> Result<()> {
        let store = &seen.store;
        with_timeout(store.identity_claim(&seen.found, &seen.expected.cluster_id, acceptance.id)).await??;
        let admin_hash = seen.state.setting(&ADMIN_PASSWORD_HASH)?;
        bootstrap::prepare(store, &self.release, admin_hash.as_deref()).await?;

        let references = store.file_references().await?;
        let plan = FilePlan::new(seen.state.files(), &references);
        let steps = plan.steps(seen.state.files(), acceptance.id)?;
        self.files.change(move |_| Ok(steps)).await?;

        let action = format!(
            "the cluster accepted a database that was not current, and quarantined {} paths",
            plan.quarantined.len()
        );
        let evidence = match acceptance.fingerprint {
            Some(_) => "an operator confirmed `conclave database accept`",
            None => "an operator restored or recovered the cluster",
        };
        let step = IrreversibleStep::new(StepKind::DatabaseAccepted, "cluster", &action, evidence);
        self.propose(seen, step.command()).await?;
        self.propose(seen, DATABASE_LINEAGE.put(&acceptance.id)).await?;
        tracing::info!("{action}");
        Ok(())
    }
}
