//! Routes for agents, on the internal port (docs/development/messages.md#agents). Agents are not users, so each route
//! uses its own kind of credential.

use axum::body::{Body, Bytes};
use axum::extract::{DefaultBodyLimit, FromRequestParts, Path, RawQuery, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use conclave_agent_manager::AgentManagerError;
use conclave_agent_protocol::{Heartbeat, HeartbeatResponse, PROGRAM, TaskRequest};
use conclave_auth::secret_hash;
use conclave_runtime::{Payer, Reservation};
use conclave_services::{Error, Result, property_limit};
use conclave_store::{AgentRow, RemoteTask, StoreError};
use conclave_types::Credential;
use serde_json::{Value, json};
use tokio_util::io::ReaderStream;

use crate::error::Rejection;
use crate::input::{header_str, query_pairs};
use crate::request_memory::read_body;
use crate::state::RestState;

const HEARTBEAT_BYTES_MAX: usize = 2048;

/// Returns the routes under `/agent`.
pub fn agent_router(state: RestState) -> Router {
    let routes = Router::new()
        .route("/agent/program/{machine}", get(agent_binary))
        .route("/agent/script", get(install_script))
        .route("/agent/wagon/{id}", get(wagon))
        .route("/agent/python-packages", get(python_packages))
        .route("/agent/setup", get(setup))
        .route(
            "/agent/heartbeat",
            post(heartbeat).layer(DefaultBodyLimit::max(HEARTBEAT_BYTES_MAX)),
        )
        .route("/agent/task", post(task))
        .with_state(state);
    crate::traced(routes)
}

/// Serves the agent binary, which needs no authentication. A binary in the resource tree takes precedence over this
/// node's own.
async fn agent_binary(State(state): State<RestState>, Path(arch): Path<String>) -> Result<Response, Rejection> {
    let path = format!("cloudify_agent/{PROGRAM}-{arch}");
    if let Some(found) = state.files.entry(&path) {
        return Ok(Body::from_stream(state.files.open(&found.path).await?.read_all()).into_response());
    }
    if arch != std::env::consts::ARCH {
        return Err(Error::not_found(format!(
            "there is no agent program for this architecture: add one to the resource files as {path}"
        ))
        .into());
    }
    let read_error = |error: std::io::Error| Error::internal(format!("the agent's program: {error}"));
    let file = tokio::fs::File::open(state.agent_manager.program())
        .await
        .map_err(read_error)?;
    let length = file.metadata().await.map_err(read_error)?.len();
    Ok((
        [(header::CONTENT_LENGTH, length)],
        Body::from_stream(ReaderStream::with_capacity(file, 256 << 10)),
    )
        .into_response())
}

async fn install_script(State(state): State<RestState>, RawQuery(query): RawQuery) -> Result<String, Rejection> {
    let (_, token) = query_pairs(query.as_deref())
        .into_iter()
        .find(|(name, _)| name == "token")
        .unwrap_or_default();
    Ok(state
        .agent_manager
        .install_script(&state.agent_manager.setup_by_token(&token).await?.settings))
}

async fn setup(State(state): State<RestState>, headers: HeaderMap) -> Result<Json<Value>, Rejection> {
    Ok(Json(
        json!({"setup": state.agent_manager.setup_by_token(header_str(&headers, "authentication-token")).await?}),
    ))
}

/// Serves the wagon of a plugin that operations in the agent's tenant may use.
async fn wagon(State(state): State<RestState>, Path(id): Path<String>, headers: HeaderMap) -> Result<Body, Rejection> {
    let (queue, password) = broker_login(&headers);
    let agent = state.agent_manager.authenticate(queue, password).await?;
    let usable = state.store.plugins_usable(&agent.tenant, None).await?;
    let plugin = usable
        .iter()
        .find(|plugin| plugin.id.to_string() == id)
        .ok_or_else(|| StoreError::not_found("Plugin", &id))?;
    Ok(Body::from_stream(
        state
            .files
            .open(format!("plugins/{id}/{}", plugin.package.archive_name))
            .await?
            .read_all(),
    ))
}

/// Serves Cloudify's library and its dependencies to a host without a package index.
async fn python_packages(State(state): State<RestState>, headers: HeaderMap) -> Result<Bytes, Rejection> {
    let (queue, password) = broker_login(&headers);
    state.agent_manager.authenticate(queue, password).await?;
    let pack = async || state.environments.base_packages().await.map(Bytes::from);
    let archive = state.python_packages.get_or_try_init(pack).await;
    Ok(archive.map_err(|error| Error::conflict(error.message))?.clone())
}

/// Returns the queue and the broker password with which an agent identifies itself.
fn broker_login(headers: &HeaderMap) -> (&str, &str) {
    header_str(headers, "authentication-token")
        .split_once(':')
        .unwrap_or_default()
}

async fn heartbeat(
    State(state): State<RestState>,
    Json(beat): Json<Heartbeat>,
) -> Result<Json<HeartbeatResponse>, Rejection> {
    Ok(Json(state.agent_manager.heartbeat(&beat).await?))
}

/// An agent that is authenticated by the token of one of its tasks.
pub(crate) struct TaskCaller {
    pub(crate) agent: AgentRow,
    pub(crate) task: RemoteTask,
    token: Credential,
}

impl TaskCaller {
    pub(crate) async fn from_headers(state: &RestState, headers: &HeaderMap) -> Result<Option<Self>> {
        let token = header_str(headers, "execution-token").to_owned();
        let Some(task) = state.store.remote_task_find(&secret_hash(&token)).await? else {
            return Ok(None);
        };
        let Some(agent) = state.store.agent_find(&task.offer.worker).await? else {
            return Ok(None);
        };
        state.agent_manager.check_claimed()?;
        Ok(Some(Self {
            agent,
            task,
            token: token.into(),
        }))
    }
}

impl FromRequestParts<RestState> for TaskCaller {
    type Rejection = Rejection;

    async fn from_request_parts(parts: &mut Parts, state: &RestState) -> Result<Self, Rejection> {
        Ok(Self::from_headers(state, &parts.headers)
            .await?
            .ok_or(AgentManagerError::InvalidCredentials)?)
    }
}

async fn task(State(state): State<RestState>, caller: TaskCaller, body: Body) -> Result<Bytes, Rejection> {
    let (request, _reservation) =
        read_task_request(&state, Payer::Tenant(caller.agent.tenant.to_string()), body).await?;
    Ok(state
        .executor
        .serve_task(Some(&caller.agent), &caller.task, caller.token.expose(), request)
        .await?)
}

/// Reads the task request of an agent or a management worker.
pub(crate) async fn read_task_request(
    state: &RestState,
    payer: Payer,
    body: Body,
) -> Result<(TaskRequest, Reservation)> {
    let reservation = state.memory.reserve(payer);
    // No other task request is as large as an update of runtime properties.
    let bytes = read_body(&reservation, body, property_limit::MAX_REQUEST_BYTES).await?;
    let request = serde_json::from_slice(&bytes)
        .map_err(|error| Error::bad_request(format!("the request is invalid: {error}")))?;
    Ok((request, reservation))
}
