//! `/v1/txn`: atomic transactions on keys (docs/reference/consul.md#transactions).

use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::consul::{
    ConsulCommand, ConsulResponse, KvOp, KvWrite, SessionId, TxnError, TxnRow, Value,
};
use http::StatusCode;
use serde_json::json;

use super::Api;
use super::error::ApiError;
use super::fields::Fields;
use super::kv::KvRow;
use super::read::Consistency;
use super::request::ApiRequest;
use super::response::ApiResponse;
use crate::watch::Topic;

/// Maximum number of operations in a transaction.
const MAX_OPERATIONS: usize = 64;

pub(super) async fn put(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    let body: serde_json::Value = serde_json::from_slice(&request.body)
        .map_err(|error| ApiError::BadRequest(format!("Failed to parse body: {error}")))?;
    let list = body
        .as_array()
        .ok_or_else(|| ApiError::BadRequest("Failed to parse body: a list is expected".into()))?;
    if list.len() > MAX_OPERATIONS {
        return Err(ApiError::TxnTooLong(list.len(), MAX_OPERATIONS));
    }
    let mut operations = Vec::new();
    let mut errors = Vec::new();
    for (operation, entry) in list.iter().enumerate() {
        match parse(entry)? {
            Ok(parsed) => operations.push(parsed),
            Err(what) => errors.push(TxnError { operation, what }),
        }
    }
    if !errors.is_empty() {
        return render(request, Err(&errors), None);
    }
    if operations.iter().all(KvOp::is_read) {
        return read_only(api, request, operations).await;
    }
    match api.propose(request, ConsulCommand::Txn(operations)).await? {
        ConsulResponse::Txn(Ok(rows)) => render(request, Ok(&rows), None),
        ConsulResponse::Txn(Err(errors)) => render(request, Err(&errors), None),
        ConsulResponse::Done | ConsulResponse::Written(_) => {
            Err(ApiError::Failed("unexpected response to a transaction".into()))
        }
    }
}

async fn read_only(api: &Api, request: &ApiRequest, operations: Vec<KvOp>) -> Result<ApiResponse, ApiError> {
    if !operations
        .iter()
        .all(|operation| request.caller.has_operation(operation))
    {
        return Err(ApiError::PermissionDenied);
    }
    let consistency = api.confirm(request).await?;
    let state = api.state();
    let is_stale = consistency == Consistency::Stale;
    let freshness = Freshness {
        index: state.consul().kv().index().max(1),
        last_contact: if is_stale { api.last_contact() } else { Duration::ZERO },
        has_leader: api.leader().is_some(),
        consistency,
    };
    let is_large = match operations.as_slice() {
        [KvOp::Get { key }] => Topic::Key(key.to_string()).is_large(state.consul()),
        _ => true,
    };
    let request = request.clone();
    let run = move || {
        let outcome = state.consul().read_txn(&operations);
        let response = render(&request, outcome.as_deref().map_err(Vec::as_slice), Some(freshness))?;
        Ok::<_, ApiError>(response.compressed_for(&request))
    };
    let response = if is_large {
        api.compute(run).await??.within(&api.unsent)?
    } else {
        run()?
    };
    let response = response.with_header("x-consul-index", &freshness.index.to_string());
    Ok(api.with_consistency_headers(response, consistency))
}

/// Describes the state that a read-only transaction has seen.
#[derive(Clone, Copy)]
struct Freshness {
    index: u64,
    last_contact: Duration,
    has_leader: bool,
    consistency: Consistency,
}

/// Responds with 200 and the results, or with 409 and the errors.
fn render(
    request: &ApiRequest,
    outcome: Result<&[TxnRow], &[TxnError]>,
    freshness: Option<Freshness>,
) -> Result<ApiResponse, ApiError> {
    let (status, mut body) = match outcome {
        Ok(rows) => {
            let results: Vec<_> = rows
                .iter()
                .map(|row| json!({"KV": KvRow::new(&row.entry, row.with_value)}))
                .collect();
            (StatusCode::OK, json!({"Results": results, "Errors": null}))
        }
        Err(errors) => {
            let errors: Vec<_> = errors
                .iter()
                .map(|error| json!({"OpIndex": error.operation, "What": error.what}))
                .collect();
            (StatusCode::CONFLICT, json!({"Results": null, "Errors": errors}))
        }
    };
    if let (Some(freshness), Some(fields)) = (freshness, body.as_object_mut()) {
        let last_contact = u64::try_from(freshness.last_contact.as_nanos()).unwrap_or(u64::MAX);
        fields.insert("Index".into(), freshness.index.into());
        fields.insert("LastContact".into(), last_contact.into());
        fields.insert("KnownLeader".into(), freshness.has_leader.into());
        fields.insert("ConsistencyLevel".into(), freshness.consistency.as_str().into());
    }
    Ok(request.json(&body)?.with_status(status))
}

/// Parses one operation. The inner error fails the transaction, and the outer error fails the entire request.
fn parse(entry: &serde_json::Value) -> Result<Result<KvOp, String>, ApiError> {
    let entry = Fields::from_value(entry)?;
    let Some(kv) = entry.get("KV") else {
        let other = ["Node", "Service", "Check"]
            .into_iter()
            .find(|kind| entry.get(kind).is_some());
        return Ok(Err(match other {
            Some(kind) => format!("{kind} operations are not supported in transactions"),
            None => "unknown operation type".into(),
        }));
    };
    let kv = Fields::from_value(kv)?;
    let verb = kv.string_or_empty("Verb")?;
    let key: Arc<str> = Arc::from(kv.string_or_empty("Key")?);
    let value = match kv.string("Value")? {
        None => Value::default(),
        Some(text) => Value::from_base64(&text)
            .ok_or_else(|| ApiError::BadRequest("Failed to parse body: Value is not valid base64".into()))?,
    };
    let index = kv.number("Index")?.unwrap_or(0);
    let session = kv.string_or_empty("Session")?;
    let write = KvWrite {
        key: Arc::clone(&key),
        value,
        flags: kv.number("Flags")?.unwrap_or(0),
    };
    let session =
        || -> Result<SessionId, String> { session.parse().map_err(|_| format!("invalid session {session:?}")) };
    if key.is_empty() && !matches!(verb.as_str(), "get-tree" | "delete-tree") {
        return Ok(Err("Missing key name".into()));
    }
    Ok(match verb.as_str() {
        "set" => Ok(KvOp::Set(write)),
        "cas" => Ok(KvOp::Cas { write, index }),
        "lock" => session().map(|session| KvOp::Lock { write, session }),
        "unlock" => session().map(|session| KvOp::Unlock { write, session }),
        "get" => Ok(KvOp::Get { key }),
        "get-tree" => Ok(KvOp::GetTree { prefix: key }),
        "check-index" => Ok(KvOp::CheckIndex { key, index }),
        "check-session" => session().map(|session| KvOp::CheckSession { key, session }),
        "check-not-exists" => Ok(KvOp::CheckNotExists { key }),
        "delete" => Ok(KvOp::Delete { key }),
        "delete-tree" => Ok(KvOp::DeleteTree { prefix: key }),
        "delete-cas" => Ok(KvOp::DeleteCas { key, index }),
        other => Err(format!("unknown KV verb {other:?}")),
    })
}
