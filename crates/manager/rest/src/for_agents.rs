//! What agents ask for, on the internal port (docs/reference/messages.md#agents). They are no users: each route has a credential of its own.

use axum::body::{Body, Bytes};
use axum::extract::{DefaultBodyLimit, FromRequestParts, Path, RawQuery, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use conclave_agent_protocol::{Ask, Heartbeat, PROGRAM, Pulse};
use conclave_auth::secret_hash;
use conclave_fleet::FleetError;
use conclave_store::{AgentRow, RemoteTask, StoreError};
use serde_json::{Value, json};
use tokio_util::io::ReaderStream;

use crate::error::ApiError;
use crate::list::pairs;
use crate::state::RestState;

/// The result of an operation may have 32 MiB.
const TASK_BYTES_MAX: usize = 40 << 20;
const HEARTBEAT_BYTES_MAX: usize = 2048;

/// The routes below `/agent`.
pub fn for_agents(state: RestState) -> Router {
    Router::new()
        .route("/agent/program/{machine}", get(program))
        .route("/agent/script", get(script))
        .route("/agent/wagon/{id}", get(wagon))
        .route("/agent/setup", get(setup))
        .route(
            "/agent/heartbeat",
            post(heartbeat).layer(DefaultBodyLimit::max(HEARTBEAT_BYTES_MAX)),
        )
        .route("/agent/task", post(task).layer(DefaultBodyLimit::max(TASK_BYTES_MAX)))
        .with_state(state)
}

/// It is no secret. One in the resource tree comes before this node's own.
async fn program(State(state): State<RestState>, Path(machine): Path<String>) -> Result<Response, ApiError> {
    let place = format!("cloudify_agent/{PROGRAM}-{machine}");
    if let Some(found) = state.files.entry(&place) {
        return Ok(Body::from_stream(state.files.open(&found.path).await?.read_all()).into_response());
    }
    if machine != std::env::consts::ARCH {
        return Err(ApiError::not_found(format!(
            "there is no agent program for this architecture: add one to the resource files as {place}"
        )));
    }
    let unreadable = |error: std::io::Error| ApiError::internal(format!("the agent's program: {error}"));
    let file = tokio::fs::File::open(state.fleet.program()).await.map_err(unreadable)?;
    let length = file.metadata().await.map_err(unreadable)?.len();
    Ok((
        [(header::CONTENT_LENGTH, length)],
        Body::from_stream(ReaderStream::with_capacity(file, 256 << 10)),
    )
        .into_response())
}

async fn script(State(state): State<RestState>, RawQuery(query): RawQuery) -> Result<String, ApiError> {
    let (_, token) = pairs(query.as_deref())
        .into_iter()
        .find(|(name, _)| name == "token")
        .unwrap_or_default();
    Ok(state
        .fleet
        .install_script(&state.fleet.setup_by_token(&token).await?.settings))
}

fn text<'h>(headers: &'h HeaderMap, name: &str) -> &'h str {
    headers
        .get(name)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default()
}

async fn setup(State(state): State<RestState>, headers: HeaderMap) -> Result<Json<Value>, ApiError> {
    Ok(Json(
        json!({"setup": state.fleet.setup_by_token(text(&headers, "authentication-token")).await?}),
    ))
}

/// One that operations of the agent's tenant may use.
async fn wagon(State(state): State<RestState>, Path(id): Path<String>, headers: HeaderMap) -> Result<Body, ApiError> {
    let (queue, password) = text(&headers, "authentication-token")
        .split_once(':')
        .unwrap_or_default();
    let agent = state.fleet.authenticate(queue, password).await?;
    let usable = state.store.plugins_usable(&agent.tenant, None).await?;
    let plugin = usable
        .iter()
        .find(|plugin| plugin.id.to_string() == id)
        .ok_or_else(|| StoreError::unknown("Plugin", &id))?;
    Ok(Body::from_stream(
        state
            .files
            .open(format!("plugins/{id}/{}", plugin.package.archive_name))
            .await?
            .read_all(),
    ))
}

async fn heartbeat(State(state): State<RestState>, Json(beat): Json<Heartbeat>) -> Result<Json<Pulse>, ApiError> {
    Ok(Json(state.fleet.heartbeat(&beat).await?))
}

/// An agent that shows the token of one of its tasks.
pub(crate) struct AtWork {
    pub(crate) agent: AgentRow,
    pub(crate) task: RemoteTask,
    token: String,
}

impl AtWork {
    pub(crate) async fn of(state: &RestState, headers: &HeaderMap) -> Result<Option<Self>, ApiError> {
        let token = text(headers, "execution-token").to_owned();
        let Some(task) = state.store.remote_task_find(&secret_hash(&token)).await? else {
            return Ok(None);
        };
        Ok(state
            .store
            .agent_find(&task.offer.worker)
            .await?
            .map(|agent| Self { agent, task, token }))
    }
}

impl FromRequestParts<RestState> for AtWork {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &RestState) -> Result<Self, ApiError> {
        Ok(Self::of(state, &parts.headers).await?.ok_or(FleetError::Unknown)?)
    }
}

async fn task(State(state): State<RestState>, caller: AtWork, Json(ask): Json<Ask>) -> Result<Bytes, ApiError> {
    Ok(state
        .executor
        .serve_agent(&caller.agent, &caller.task, &caller.token, ask)
        .await?)
}
