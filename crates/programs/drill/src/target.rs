//! The manager's side of a drill: it stores probe writes, and injects faults into its own node.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, Result, bail, ensure};
use axum::Router;
use axum::extract::{Path, Query, Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Json, Response};
use axum::routing::{delete, get, post, put};
use conclave_auth::ApiToken;
use conclave_cluster_state::database::ChangeKind;
use conclave_cluster_state::{ClusterState, NodeId};
use conclave_consensus::Consensus;
use conclave_executor::Executor;
use conclave_messaging::Broker;
use conclave_net::NodeIdentity;
use conclave_postgres::Database;
use conclave_runtime::process::{Process, Signal};
use conclave_runtime::{Tasks, clock};
use conclave_status::{DrillLock, DrillReport, RunningDrill, Severity};
use conclave_status_api::StatusCollector;
use conclave_store::{NewToken, Store, StoreError, WritableCluster, retry_on_unavailable};
use conclave_virtual_ip::{ProbeError, VirtualIp};
use http::{StatusCode, header};
use uuid::Uuid;

use crate::client::Client;
use crate::fault_progress::ensure_no_restart;
use crate::lease::{LEASE_TTL, Lease, Renewal};
use crate::partition::Partition;
use crate::plan::Fault;
use crate::process_fault::ProcessFault;
use crate::protocol::{ChangeStage, DrillState, DrillToken, FaultRequest, TOKEN_PURPOSE};

/// Lifetime of a drill's API token. Only a drill that is killed does not revoke its token earlier.
const TOKEN_TTL: jiff::SignedDuration = jiff::SignedDuration::from_hours(12);
const INITIAL_ADMIN_ID: i32 = 0;

type Failure = (StatusCode, String);

/// The components of a node that a drill uses.
pub struct DrillTarget {
    pub consensus: Consensus,
    pub status: StatusCollector,
    pub identity: NodeIdentity,
    pub store: Store,
    /// The node's PostgreSQL, unless the database is external.
    pub database: Option<Database>,
    pub broker: Broker,
    pub executor: Executor,
    pub virtual_ip: VirtualIp,
    pub data_dir: PathBuf,
    /// The manager's executable.
    pub program: PathBuf,
    /// The manager's configuration file, unless the node runs inside another process.
    pub config_file: Option<PathBuf>,
    pub tasks: Tasks,
    /// The number of packets that the latest network fault has dropped.
    pub dropped_packets: Arc<AtomicU64>,
}

impl DrillTarget {
    /// Returns the routes below `/drill`.
    pub fn router(self) -> Router {
        let target = Arc::new(self);
        Router::new()
            .route("/drill/state", get(state))
            .route("/drill/faults", post(inject))
            .route("/drill/lease", get(lease))
            .route("/drill/custom-workflows", get(custom_workflows))
            .route("/drill/token", post(create_token))
            .route("/drill/token/{id}", delete(revoke_token))
            .route("/drill/virtual-ip", get(probe_virtual_ip))
            .route("/drill/probes", delete(delete_probes))
            .route("/drill/probes/{run}", get(list_probes))
            .route("/drill/probes/{run}/{number}", put(add_probe))
            .route_layer(from_fn_with_state(Arc::clone(&target), authorize))
            .with_state(target)
    }

    async fn inject(&self, request: &FaultRequest) -> Result<()> {
        request.options.validate()?;
        self.check_support(request.fault).await?;
        if request.is_dry_run {
            return Ok(());
        }
        let state = self.consensus.linearizable().await?;
        ensure!(
            DrillLock::read(&state).is_some_and(|lock| lock.run == request.run),
            "another drill has started"
        );
        let status = self.status.status().await;
        ensure_no_restart(&status)?;
        if let Some(cause) = status.causes_from(Severity::Error).next() {
            bail!("the cluster is not healthy: {}: {}", cause.what, cause.why);
        }
        let ends_workflows = request.fault.is_lasting() && !self.executor.custom_workflows().is_empty();
        ensure!(
            request.may_end_workflows || !ends_workflows,
            "a custom workflow has started on this node, and the fault would end it"
        );
        tracing::warn!(fault = ?request.fault, "a drill is injecting a fault into this node");
        let postmaster = self
            .database
            .as_ref()
            .and_then(|database| Process::running(database.status().process?));
        let config_file = self.config_file.clone().unwrap_or_default();
        let manager = std::process::id().cast_signed();
        let lease = || request.lease.clone().context("a lasting fault needs a lease");
        let process_fault = |kill, lease| ProcessFault {
            manager,
            kill,
            config_file,
            lease,
        };
        match request.fault {
            // The runner performs the switchover.
            Fault::Switchover => {}
            Fault::KillDatabase => postmaster.context("PostgreSQL is not running")?.signal(Signal::SIGKILL),
            Fault::Freeze => process_fault(None, lease()?).spawn(&self.program, &self.tasks)?,
            Fault::Kill => {
                let servers = postmaster
                    .map(|server| server.pid)
                    .into_iter()
                    .chain(self.broker.status().borrow().pid);
                process_fault(Some(servers.collect()), lease()?).spawn(&self.program, &self.tasks)?;
            }
            Fault::Cut | Fault::Loss => {
                let loss_percent = (request.fault == Fault::Loss).then(|| request.options.loss_percent());
                self.start_partition(&state, loss_percent, lease()?).await?;
            }
        }
        Ok(())
    }

    async fn start_partition(&self, state: &ClusterState, loss_percent: Option<u8>, lease: Lease) -> Result<()> {
        let partition = Partition::of_node(state, self.consensus.me(), loss_percent).await?;
        let client = Client::new(self.identity.clone())?;
        let data_dir = self.data_dir.clone();
        let dropped_packets = Arc::clone(&self.dropped_packets);
        let shutdown = self.tasks.shutdown();
        let drill = Arc::new(RunningDrill {
            id: DrillLock::read(state).and_then(|lock| lock.drill),
            node: Some(self.identity.name.clone()),
        });
        self.status.show_own_fault(&drill);
        dropped_packets.store(0, Ordering::Relaxed);
        partition.renew().await?;
        self.tasks.spawn("drill partition", async move {
            let end = async {
                shutdown.run_until(lease.wait_for_end(&data_dir, &client)).await;
            };
            if let Err(error) = partition.keep_until(end, &dropped_packets).await {
                tracing::warn!("failed to delete a drill's nftables rules, which expire instead: {error:#}");
            }
            // The node needs a moment to rejoin, and to receive the drill's current lock.
            shutdown.sleep(LEASE_TTL.get()).await;
            drop(drill);
        });
        Ok(())
    }

    async fn check_support(&self, fault: Fault) -> Result<()> {
        match fault {
            Fault::Switchover => {}
            Fault::KillDatabase => ensure!(self.database.is_some(), "the database is external"),
            Fault::Kill | Fault::Freeze => {
                ensure!(
                    can_be_signalled(std::process::id(), self.config_file.is_some()),
                    "the manager is process 1 or part of another program, so it cannot be signalled"
                );
            }
            Fault::Cut | Fault::Loss => {
                let node_count = self.consensus.state().borrow().nodes().len();
                ensure!(node_count > 1, "this node has no peers");
                Partition::check_support().await?;
            }
        }
        Ok(())
    }
}

/// Returns whether a drill may kill or freeze the manager. A manager without a configuration file runs inside another
/// program.
fn can_be_signalled(process_id: u32, has_config_file: bool) -> bool {
    has_config_file && process_id != 1
}

async fn authorize(State(target): State<Arc<DrillTarget>>, request: Request, next: Next) -> Response {
    let keys = &target.identity.member_keys;
    let given = request.headers().get(header::AUTHORIZATION);
    if !given.is_some_and(|value| keys.accepts_authorization(TOKEN_PURPOSE, value.as_bytes())) {
        return (
            StatusCode::UNAUTHORIZED,
            "a drill needs the identity of a current member",
        )
            .into_response();
    }
    next.run(request).await
}

#[derive(serde::Deserialize)]
struct StateQuery {
    #[serde(default)]
    with_slot: bool,
}

async fn state(
    State(target): State<Arc<DrillTarget>>,
    Query(query): Query<StateQuery>,
) -> Result<Json<DrillState>, Failure> {
    let state = target.consensus.state().borrow().clone();
    let database = state.database();
    let change = database
        .change
        .as_ref()
        .filter(|change| !matches!(change.kind, ChangeKind::QuorumMembers(_)));
    let now = clock::now();
    let latest = DrillReport::latest_result(&state, now);
    let next_slot = query.with_slot.then(|| DrillReport::next_slot(&state, now)).transpose();
    Ok(Json(DrillState {
        next_slot: next_slot.map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?,
        has_leases: true,
        dropped_packets: target.dropped_packets.load(Ordering::Relaxed),
        cluster_version: state.cluster_version(),
        last_passed: latest.map(|(_, has_passed)| has_passed),
        lock: DrillLock::read(&state),
        last_report: latest.map_or(0, |(id, _)| id),
        timeline: database.replication_config.as_ref().map_or(0, |config| config.timeline),
        change: change.map(|change| {
            if change.candidate.is_some() {
                ChangeStage::Promoting
            } else {
                ChangeStage::Electing
            }
        }),
    }))
}

async fn lease(State(target): State<Arc<DrillTarget>>) -> Result<Json<Option<Renewal>>, Failure> {
    let renewal = Renewal::read(&target.data_dir).map(Json);
    renewal.map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
}

async fn custom_workflows(State(target): State<Arc<DrillTarget>>) -> Json<Vec<String>> {
    Json(target.executor.custom_workflows())
}

async fn inject(
    State(target): State<Arc<DrillTarget>>,
    Json(request): Json<FaultRequest>,
) -> Result<Json<()>, Failure> {
    target
        .inject(&request)
        .await
        .map(Json)
        .map_err(|error| (StatusCode::CONFLICT, format!("{error:#}")))
}

fn unavailable(error: StoreError) -> Failure {
    (StatusCode::SERVICE_UNAVAILABLE, error.to_string())
}

#[expect(
    clippy::disallowed_methods,
    reason = "the request was authenticated with a member's keys"
)]
fn operator() -> WritableCluster {
    conclave_auth::operator_authority()
}

/// Creates an administrator's token. The caller has a member's keys, with which it could also reset that password.
async fn create_token(State(target): State<Arc<DrillTarget>>) -> Result<Json<DrillToken>, Failure> {
    let token = ApiToken::random();
    let new = NewToken {
        id: token.id().into(),
        secret_hash: token.secret_hash(),
        description: Some("conclave drill".to_owned()),
        expires_at: Some(clock::now() + TOKEN_TTL),
    };
    target
        .store
        .operator_token_create(&operator(), &new)
        .await
        .map_err(unavailable)?;
    Ok(Json(DrillToken {
        id: new.id.0,
        value: token.value(),
    }))
}

async fn revoke_token(State(target): State<Arc<DrillTarget>>, Path(id): Path<String>) -> Result<Json<()>, Failure> {
    let account = operator().account(INITIAL_ADMIN_ID);
    let id = id.as_str().into();
    match retry_on_unavailable(|| target.store.token_delete(&account, &id)).await {
        Ok(()) | Err(StoreError::NotFound { .. }) => Ok(Json(())),
        Err(error) => Err(unavailable(error)),
    }
}

async fn add_probe(
    State(target): State<Arc<DrillTarget>>,
    Path((run, number)): Path<(Uuid, i64)>,
) -> Result<Json<()>, Failure> {
    let operator = operator();
    retry_on_unavailable(|| target.store.drill_probe_add(&operator, run, number))
        .await
        .map(Json)
        .map_err(unavailable)
}

async fn probe_virtual_ip(State(target): State<Arc<DrillTarget>>) -> Result<Json<Option<NodeId>>, Failure> {
    match target.virtual_ip.probe_holder().await {
        Ok(holder) => Ok(Json(Some(holder))),
        Err(ProbeError::LocalAddress) => Ok(Json(None)),
        Err(error) => Err((StatusCode::BAD_GATEWAY, error.to_string())),
    }
}

async fn list_probes(State(target): State<Arc<DrillTarget>>, Path(run): Path<Uuid>) -> Result<Json<Vec<i64>>, Failure> {
    retry_on_unavailable(|| target.store.drill_probes(run))
        .await
        .map(Json)
        .map_err(unavailable)
}

async fn delete_probes(State(target): State<Arc<DrillTarget>>) -> Result<Json<()>, Failure> {
    retry_on_unavailable(|| target.store.drill_probes_delete())
        .await
        .map(Json)
        .map_err(unavailable)
}

#[cfg(test)]
mod tests {
    use super::can_be_signalled;

    #[test]
    fn kill_and_freeze_are_refused_for_process_1_and_embedded_managers() {
        assert!(can_be_signalled(2, true));
        assert!(!can_be_signalled(1, true));
        assert!(!can_be_signalled(2, false));
    }
}
