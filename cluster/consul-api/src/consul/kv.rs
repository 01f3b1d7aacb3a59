//! `/v1/kv/KEY` (docs/reference/consul.md#keys).

use std::sync::Arc;

use conclave_cluster_state::consul::{ConsulCommand, ConsulResponse, KvEntry, KvOp, KvWrite, SessionId};
use serde::Serialize;

use super::Api;
use super::error::ApiError;
use super::request::ApiRequest;
use super::response::ApiResponse;
use super::view::View;
use crate::watch::Topic;

/// A key-value entry in Consul's JSON format.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct KvRow<'a> {
    lock_index: u64,
    key: &'a str,
    flags: u64,
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    session: Option<SessionId>,
    create_index: u64,
    modify_index: u64,
}

impl<'a> KvRow<'a> {
    pub(super) fn new(entry: &'a KvEntry, with_value: bool) -> Self {
        Self {
            lock_index: entry.lock_index,
            key: &entry.key,
            flags: entry.flags,
            value: if with_value { entry.value.to_base64() } else { None },
            session: entry.session,
            create_index: entry.create_index,
            modify_index: entry.modify_index,
        }
    }
}

pub(super) async fn get(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    let key = request.path_suffix.clone();
    if request.has("keys") {
        return api.read(request, Topic::Prefix(key), render_names).await;
    }
    if request.has("recurse") {
        return api.read(request, Topic::Prefix(key), render_entries).await;
    }
    if key.is_empty() {
        return Err(ApiError::BadRequest("Missing key name".into()));
    }
    // Lists omit the keys of others. A single key is rejected instead, because 404 would say that it does not exist.
    if !request.caller.has_key(&key) {
        return Err(ApiError::PermissionDenied);
    }
    api.read(request, Topic::Key(key), render_entry).await
}

fn render_entry(request: &ApiRequest, view: &View<'_>) -> Result<ApiResponse, ApiError> {
    match view.entry(&request.path_suffix) {
        None => Ok(ApiResponse::not_found()),
        Some(entry) if request.has("raw") => {
            let raw = ApiResponse::with_content_type("text/plain; charset=utf-8", entry.value.bytes().to_vec());
            Ok(raw
                .with_header("x-content-type-options", "nosniff")
                .with_header("content-security-policy", "sandbox"))
        }
        Some(entry) => request.json(&[KvRow::new(entry, true)]),
    }
}

fn render_entries(request: &ApiRequest, view: &View<'_>) -> Result<ApiResponse, ApiError> {
    let entries = view.entries(&request.path_suffix);
    let rows: Vec<_> = entries.map(|entry| KvRow::new(entry, true)).collect();
    if rows.is_empty() {
        return Ok(ApiResponse::not_found());
    }
    request.json(&rows)
}

fn render_names(request: &ApiRequest, view: &View<'_>) -> Result<ApiResponse, ApiError> {
    let names = view.key_names(&request.path_suffix, request.value("separator"));
    if names.is_empty() {
        return Ok(ApiResponse::not_found());
    }
    request.json(&names)
}

/// Rejects a request that has more than one of these mutually exclusive flags.
fn reject_conflict(request: &ApiRequest, flags: &[&str]) -> Result<(), ApiError> {
    if flags.iter().filter(|flag| request.has(flag)).count() > 1 {
        return Err(ApiError::BadRequest(format!(
            "Conflicting flags: {}",
            request.raw_query()
        )));
    }
    Ok(())
}

fn session(text: &str) -> Result<SessionId, ApiError> {
    // The message starts like the one for an invalidated session, because the two cases are equivalent for a client.
    text.parse()
        .map_err(|_| ApiError::Failed(format!("invalid session {text:?}")))
}

fn key(request: &ApiRequest) -> Result<Arc<str>, ApiError> {
    if request.path_suffix.is_empty() {
        return Err(ApiError::BadRequest("Missing key name".into()));
    }
    Ok(Arc::from(request.path_suffix.as_str()))
}

pub(super) async fn put(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    reject_conflict(request, &["cas", "acquire", "release"])?;
    let write = KvWrite {
        key: key(request)?,
        value: request.body.as_ref().into(),
        flags: request.number_param("flags")?.unwrap_or(0),
    };
    let operation = match (
        request.number_param("cas")?,
        request.value("acquire"),
        request.value("release"),
    ) {
        (Some(index), _, _) => KvOp::Cas { write, index },
        (None, Some(session_id), _) => KvOp::Lock {
            write,
            session: session(session_id)?,
        },
        (None, None, Some(session_id)) => KvOp::Unlock {
            write,
            session: session(session_id)?,
        },
        (None, None, None) => KvOp::Set(write),
    };
    propose_op(api, request, operation).await
}

pub(super) async fn delete(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    reject_conflict(request, &["recurse", "cas"])?;
    let operation = if request.has("recurse") {
        KvOp::DeleteTree {
            prefix: Arc::from(request.path_suffix.as_str()),
        }
    } else {
        let key = key(request)?;
        match request.number_param("cas")? {
            Some(index) => KvOp::DeleteCas { key, index },
            None => KvOp::Delete { key },
        }
    };
    propose_op(api, request, operation).await
}

async fn propose_op(api: &Api, request: &ApiRequest, operation: KvOp) -> Result<ApiResponse, ApiError> {
    let response = api.propose(request, ConsulCommand::Kv(operation)).await?;
    request.json(&(response == ConsulResponse::Written(true)))
}
