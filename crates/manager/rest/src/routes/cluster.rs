//! Routes for the status and the members of the cluster (docs/reference/rest-api.md#status).

use axum::Json;
use axum::http::StatusCode;
use axum::http::request::Parts;
use conclave_model::{
    Backup, ClusterService, ClusterState, ClusterStateOptions, ErrorCode, Health, List, LocalService, RollingRestart,
    SetTls, Status, StatusOptions, Switch, UpdateCluster, Version, non_empty,
};
use conclave_services::{Error, Result, Session};
use serde::Serialize;

use crate::authentication::authenticate;
use crate::list::{Paging, list};
use crate::reply::{Include, Rendered};
use crate::route_table::{Access, Route};
use crate::state::RestState;

pub(super) fn routes() -> Vec<Route> {
    routes! {
        /// Returns the versions of Conclave and of the API.
        GET "/version", Access::Open => version();
        /// Reports whether this node can serve requests. With `status_contract: active-only`, all nodes except the
        /// leader respond with 400.
        GET "/status", Access::Handler(StatusGet, "a node that does not lead may say so first") =>
            status(options: Query, request: Raw).or_status(&[503]).errors(&[ErrorCode::NotClusterMaster])
                .reports_health();
        /// Responds with `"OK"` if this node can use the database, for load balancers.
        GET "/ok", Access::Open => ok().or_status(&[500]);
        /// Reports that TLS is enabled.
        GET "/ssl", SslGet => tls();
        /// Confirms that TLS is enabled. It cannot be disabled.
        POST "/ssl", SslSet => set_tls(request: Body).audited("set TLS state", "state");
        /// Lists the nodes as managers.
        GET "/managers", ManagerGet => Session::managers(filters: Query);
        /// Removes a node from the cluster.
        DELETE "/managers/{name}", ManagerManage => Session::manager_remove(name: Path).audited("remove node", "");
        /// Lists the nodes as message brokers.
        GET "/brokers", BrokerGet => Session::brokers(filters: Query);
        /// Lists the nodes as database servers.
        GET "/db-nodes", DbNodesGet => Session::database_nodes();
        /// Lists the nodes as database servers. The list needs no refresh.
        POST "/db-nodes", ClusterNodeConfigUpdate =>
            Session::database_nodes_refresh(request: Body).errors(&[ErrorCode::UnknownAction])
                .audited("refresh database nodes", "action");
        /// Returns the health of all nodes. With `summary`, a failed cluster responds with 500.
        GET "/cluster-status", ClusterStatusGet => cluster_status(options: Query).or_status(&[500]).reports_health();
        /// Lists the failovers and switchovers of the database.
        GET "/cluster/switches", ClusterStatusGet => list<Switch>(selection: Raw);
        /// Stores a probe write of `conclave drill`, which deletes all probes when it ends. Probes are not audited.
        PUT "/cluster/drill-probes/{run}/{number}", ClusterConfigUpdate =>
            add_drill_probe(run: Path, number: Path).audited_if_denied("write drill probe");
        /// Lists the backups, newest first.
        GET "/backups", SnapshotList => backups(paging: StrictQuery);
        /// Returns the state of the cluster, as Cloudify 4.x does.
        GET "/cluster", ClusterStatusGet => cluster_state(options: Query).errors(&[ErrorCode::NoSuchIncludeField]);
        /// Responds with 409, because every manager already belongs to a cluster.
        PUT "/cluster", ClusterStartOrJoin => Session::cluster_bootstrap(request: LenientBody)
            .audited("start cluster", "host_ip node_name");
        /// Makes another node the active one.
        PATCH "/cluster", ClusterConfigUpdate => cluster_update(request: LenientBody)
            .audited("configure cluster", "master")
            .actions(&[("master", "*", "make node active")]).checkable();
        /// Lists the nodes, as Cloudify 4.x does.
        GET "/cluster/nodes", ClusterNodeList => Session::cluster_nodes();
        /// Returns a node, as Cloudify 4.x does.
        GET "/cluster/nodes/{name}", ClusterNodeGet => Session::cluster_node_get(name: Path);
        /// Creates a token with which a new node can join.
        PUT "/cluster/nodes/{name}", ClusterNodeValidate =>
            Session::cluster_node_invite(name: Path, request: LenientBody).audited("invite node", "host_ip node_name");
        /// Rejects every option of a node, because nodes read their configuration files.
        PATCH "/cluster/nodes/{name}", ClusterNodeConfigUpdate =>
            Session::cluster_node_update(name: Path, options: LenientBody).audited("configure node", "");
        /// Removes a node other than the active one.
        DELETE "/cluster/nodes/{name}", ClusterNodeRemove => Session::cluster_node_remove(name: Path)
            .audited("remove node", "").checkable();
        /// Drains a node. It hands over its roles and executions, and takes no new work. Running operations continue.
        PUT "/cluster/nodes/{name}/drain", ClusterNodeConfigUpdate => set_drained[true](name: Path)
            .audited("drain node", "").checkable();
        /// Lets a drained node take work again.
        DELETE "/cluster/nodes/{name}/drain", ClusterNodeConfigUpdate => set_drained[false](name: Path)
            .audited("undrain node", "").checkable();
        /// Returns the state of the latest rolling restart.
        GET "/cluster/restart", ClusterStatusGet => rolling_restart().errors(&[ErrorCode::NotFound]);
        /// Starts to restart the nodes, one at a time.
        POST "/cluster/restart", ClusterConfigUpdate => start_rolling_restart().audited("start rolling restart", "")
            .checkable();
        /// Starts to restart one node, with the steps of a rolling restart.
        POST "/cluster/nodes/{name}/restart", ClusterConfigUpdate => restart_node(name: Path)
            .audited("restart node", "").checkable();
    }
}

pub(super) async fn version(_: &RestState) -> Result<Version> {
    Ok(conclave_services::version())
}

async fn status(state: &RestState, options: StatusOptions, request: Parts) -> Result<Rendered<Status<LocalService>>> {
    if state.active_only.get() && !state.cluster.is_leader() {
        return Err(Error::new(
            ErrorCode::NotClusterMaster,
            "This node is not the active manager of the cluster",
        ));
    }
    let status = authenticate(&request, state, conclave_auth::Permission::StatusGet.into())
        .await?
        .status(options)
        .await;
    Ok(with_health(
        status.status == Health::Fail,
        StatusCode::SERVICE_UNAVAILABLE,
        status,
    ))
}

async fn ok(state: &RestState) -> Result<Rendered<&'static str>> {
    let is_ready = state.cluster.is_ready().await;
    Ok(with_health(
        !is_ready,
        StatusCode::INTERNAL_SERVER_ERROR,
        if is_ready { "OK" } else { "FAIL" },
    ))
}

async fn cluster_status(session: &Session, options: StatusOptions) -> Result<Rendered<Status<ClusterService>>> {
    let status = session.cluster_status(&options).await;
    Ok(with_health(
        options.summary && status.status == Health::Fail,
        StatusCode::INTERNAL_SERVER_ERROR,
        status,
    ))
}

fn with_health<T: Serialize>(has_failed: bool, failure: StatusCode, body: T) -> Rendered<T> {
    let status = if has_failed { failure } else { StatusCode::OK };
    Rendered::from_response((status, axum::Extension(crate::HealthVerdict), Json(body)))
}

async fn tls(_: &Session) -> Result<&'static str> {
    Ok("SSL enabled")
}

async fn set_tls(session: &Session, request: SetTls) -> Result<&'static str> {
    match request.state {
        true => tls(session).await,
        false => Err(Error::illegal_action("state: TLS cannot be disabled")),
    }
}

async fn add_drill_probe(session: &Session, run: uuid::Uuid, number: String) -> Result<()> {
    let cluster = session.writable_cluster()?;
    let Ok(number) = number.parse() else {
        return Err(Error::new(ErrorCode::BadParameters, "number: expected an integer"));
    };
    Ok(session.store.drill_probe_add(&cluster, run, number).await?)
}

async fn backups(session: &Session, paging: Paging) -> Result<List<Backup>> {
    Ok(paging.apply(session.cluster.backups().await?, |backup| &backup.id))
}

async fn cluster_state(session: &Session, options: ClusterStateOptions) -> Result<Rendered<ClusterState>> {
    let include = Include::of::<ClusterState>(non_empty(options._include.as_deref()).or(Some("initialized,consul")))?;
    include
        .render(&session.cluster_state(options.since.as_deref()))
        .map(Rendered::from_json)
}

async fn cluster_update(session: &Session, request: UpdateCluster) -> Result<Rendered<ClusterState>> {
    session.cluster_update(request).await?;
    cluster_state(session, ClusterStateOptions::default()).await
}

async fn set_drained(session: &Session, is_drained: bool, name: String) -> Result<()> {
    Ok(session
        .cluster
        .set_drained(&name, is_drained, session.username().as_str())
        .await?)
}

async fn rolling_restart(session: &Session) -> Result<RollingRestart> {
    session
        .cluster
        .rolling_restart()
        .ok_or_else(|| Error::new(ErrorCode::NotFound, "there has been no rolling restart"))
}

async fn start_rolling_restart(session: &Session) -> Result<RollingRestart> {
    Ok(session
        .cluster
        .start_rolling_restart(None, session.username().as_str())
        .await?)
}

async fn restart_node(session: &Session, name: String) -> Result<RollingRestart> {
    let user = session.username().as_str();
    Ok(session.cluster.start_rolling_restart(Some(&name), user).await?)
}
