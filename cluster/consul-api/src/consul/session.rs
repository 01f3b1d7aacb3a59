//! `/v1/session/…` (docs/reference/consul.md#sessions).

use std::time::Duration;

use conclave_cluster_state::consul::{Behavior, ConsulCommand, NewSession, SERF_HEALTH, Session, SessionId, Ttl};
use serde_json::{Value, json};

use super::access::find_named_token;
use super::error::ApiError;
use super::fields::{Fields, object};
use super::request::ApiRequest;
use super::response::ApiResponse;
use super::view::View;
use super::{Api, duration};
use crate::expiry::{Renewal, Timer};
use crate::watch::Topic;

const MAX_TTL: Duration = Duration::from_secs(24 * 3600);
const DEFAULT_LOCK_DELAY: Duration = Duration::from_secs(15);
const MAX_LOCK_DELAY: Duration = Duration::from_secs(60);
/// A numeric lock-delay below this value means seconds. Other values mean nanoseconds.
const LOCK_DELAY_SECONDS_THRESHOLD: f64 = 1000.0;

fn row(session: &Session) -> Value {
    let service_checks: Vec<_> = session
        .service_checks
        .iter()
        .map(|id| json!({"ID": id, "Namespace": ""}))
        .collect();
    json!({
        "ID": session.id,
        "Name": session.name,
        "Node": session.node,
        "LockDelay": session.lock_delay_ns,
        "Behavior": match session.behavior {
            Behavior::Release => "release",
            Behavior::Delete => "delete",
        },
        "TTL": session.ttl.as_ref().map_or("", |ttl| &ttl.text),
        "NodeChecks": session.node_checks,
        "Checks": session.node_checks,
        "ServiceChecks": if service_checks.is_empty() { Value::Null } else { service_checks.into() },
        "CreateIndex": session.create_index,
        "ModifyIndex": session.modify_index,
    })
}

fn id(text: &str) -> Result<SessionId, ApiError> {
    text.parse()
        .map_err(|_| ApiError::Failed(format!("invalid session {text:?}")))
}

pub(super) async fn create(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    let body = object(&request.body)?;
    let new = parse(api, request, &Fields::new(&body))?;
    let id = new.id;
    api.propose(request, ConsulCommand::CreateSession(new)).await?;
    request.json(&json!({"ID": id}))
}

fn parse(api: &Api, request: &ApiRequest, fields: &Fields<'_>) -> Result<NewSession, ApiError> {
    let behavior = match fields.string_or_empty("Behavior")?.as_str() {
        "" | "release" => Behavior::Release,
        "delete" => Behavior::Delete,
        other => return Err(ApiError::Failed(format!("Invalid Behavior setting '{other}'"))),
    };
    // A missing list means the default check, and an empty list means no checks.
    let node_checks = match fields.strings("NodeChecks")? {
        Some(checks) => checks,
        None => fields
            .strings("Checks")?
            .unwrap_or_else(|| vec![SERF_HEALTH.to_owned()]),
    };
    let service_checks = fields.list("ServiceChecks")?.into_iter().flatten();
    let service_checks = service_checks.map(|check| match check {
        Value::String(id) => Ok(id.clone()),
        other => Fields::from_value(other)?.string_or_empty("ID"),
    });
    // A session that is created while token checks are disabled must stay with its token when they are enabled.
    let owner = request.token().and_then(|token| find_named_token(&api.state(), token));
    Ok(NewSession {
        id: owner.as_ref().unwrap_or(&request.caller).new_session_id(),
        name: fields.string_or_empty("Name")?,
        node: fields
            .string("Node")?
            .filter(|node| !node.is_empty())
            .unwrap_or_else(|| request.own_node.clone()),
        lock_delay_ns: u64::try_from(lock_delay(fields)?.as_nanos()).unwrap_or(u64::MAX),
        behavior,
        ttl: ttl(api, &fields.string_or_empty("TTL")?)?,
        node_checks,
        service_checks: service_checks.collect::<Result<_, _>>()?,
    })
}

fn lock_delay(fields: &Fields<'_>) -> Result<Duration, ApiError> {
    let invalid =
        || ApiError::BadRequest("Request decode failed: LockDelay: a duration of 0s to 60s is expected".into());
    let delay = match fields.get("LockDelay") {
        None => DEFAULT_LOCK_DELAY,
        Some(Value::String(text)) => duration::parse(text).ok_or_else(invalid)?,
        Some(Value::Number(number)) => {
            let number = number.as_f64().filter(|number| *number >= 0.0).ok_or_else(invalid)?;
            let seconds = if number < LOCK_DELAY_SECONDS_THRESHOLD {
                number
            } else {
                number / 1e9
            };
            Duration::try_from_secs_f64(seconds).map_err(|_| invalid())?
        }
        Some(_) => return Err(invalid()),
    };
    if delay > MAX_LOCK_DELAY {
        return Err(invalid());
    }
    Ok(delay)
}

fn ttl(api: &Api, text: &str) -> Result<Option<Ttl>, ApiError> {
    if text.is_empty() {
        return Ok(None);
    }
    let malformed = || ApiError::Failed(format!("Session TTL '{text}' invalid: not a duration"));
    let ttl = duration::parse(text).ok_or_else(malformed)?;
    if ttl.is_zero() {
        return Ok(None);
    }
    if ttl < api.session_ttl_min.get() || ttl > MAX_TTL {
        let min = duration::format_duration(api.session_ttl_min.get());
        let max = duration::format_duration(MAX_TTL);
        let nanos = ttl.as_nanos();
        return Err(ApiError::Failed(format!(
            "Invalid Session TTL '{nanos}', must be between [{min}={max}]"
        )));
    }
    let millis = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
    Ok(Some(Ttl {
        text: text.to_owned(),
        millis,
    }))
}

pub(super) async fn destroy(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    api.propose(request, ConsulCommand::EndSessions(vec![id(&request.path_suffix)?]))
        .await?;
    request.json(&true)
}

pub(super) async fn renew(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    let id = id(&request.path_suffix)?;
    let unknown = || ApiError::NotFound(format!("Session id '{id}' not found"));
    // A client whose token has other keys now creates a new session when it is told that its old one is gone.
    if !request.caller.has_session(id) || !request.caller.may_write() {
        return Err(unknown());
    }
    if api.renewer.renew(&Timer::Session(id)).await? == Renewal::Unknown {
        return Err(unknown());
    }
    let lookup = |api: &Api| api.state().consul().sessions().get(&id).cloned();
    let session = match lookup(api) {
        Some(session) => session,
        None => {
            // This node lags behind the leader, so it catches up first.
            api.barrier.wait().await?;
            lookup(api).ok_or_else(unknown)?
        }
    };
    request.json(&[row(&session)])
}

pub(super) async fn info(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    let topic = Topic::Session(id(&request.path_suffix)?);
    api.read(request, topic, |request, view| {
        let session = view.session(id(&request.path_suffix)?);
        request.json(&Vec::from_iter(session.map(|session| row(session))))
    })
    .await
}

pub(super) async fn list(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    api.read(request, Topic::Sessions, |request, view| {
        request.json(&rows(view, |_| true))
    })
    .await
}

pub(super) async fn list_for_node(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    api.read(request, Topic::Sessions, |request, view| {
        request.json(&rows(view, |session| *session.node == *request.path_suffix))
    })
    .await
}

fn rows(view: &View<'_>, is_selected: impl Fn(&Session) -> bool) -> Vec<Value> {
    let selected = view.sessions().filter(|session| is_selected(session));
    selected.map(|session| row(session)).collect()
}
