//! Redacts the tokens in agent install links for callers who may not create those agents.
//!
//! A link is stored in runtime properties, and from there it can reach outputs, events and searches. Responses are
//! therefore filtered here instead of in each route.

use std::collections::HashMap;
use std::sync::LazyLock;

use axum::body::{Body, HttpBody as _, to_bytes};
use axum::response::Response;
use conclave_auth::Permission;
use conclave_auth::Principal;
use conclave_services::{Error, Result};
use regex::bytes::Regex;

use crate::state::RestState;

/// Captures the agent's queue and the secret part of its token.
#[expect(clippy::expect_used, reason = "the pattern is a constant")]
static TOKEN: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"setup\.(agent-[0-9A-Za-z_-]+)\.([0-9a-f]{64})").expect("the pattern is valid"));
/// Maximum number of agents to look up per response. The tokens of any further agents are redacted.
const LOOKUPS_MAX: usize = 1000;

pub(crate) async fn redact_tokens(state: &RestState, principal: &Principal, response: Response) -> Result<Response> {
    // A body of unknown size is a file download.
    if principal.is_sys_admin() || response.body().size_hint().exact().is_none() {
        return Ok(response);
    }
    let (parts, body) = response.into_parts();
    let body = to_bytes(body, usize::MAX)
        .await
        .map_err(|error| Error::internal(error.to_string()))?;
    let queue_and_secret = |token: regex::bytes::Captures<'_>| {
        Some((String::from_utf8_lossy(&token[1]).into_owned(), token.get(2)?.range()))
    };
    let tokens: Vec<_> = TOKEN.captures_iter(&body).filter_map(queue_and_secret).collect();
    if tokens.is_empty() {
        return Ok(Response::from_parts(parts, body.into()));
    }
    let (mut body, mut allowed) = (Vec::from(body), HashMap::new());
    for (queue, secret) in tokens {
        if !allowed.contains_key(&queue) && allowed.len() < LOOKUPS_MAX {
            let agent = state.store.agent_find(&queue).await?;
            let may_create = agent.is_some_and(|agent| {
                principal
                    .authorize(Permission::AgentCreate, Some(&agent.tenant))
                    .is_ok()
            });
            allowed.insert(queue.clone(), may_create);
        }
        if allowed.get(&queue) != Some(&true) {
            body[secret].fill(b'*');
        }
    }
    Ok(Response::from_parts(parts, Body::from(body)))
}
