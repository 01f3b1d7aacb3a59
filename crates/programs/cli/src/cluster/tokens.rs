//! `conclave cluster join-token`.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use conclave_cluster_state::settings::REUSABLE_TOKEN;
use conclave_cluster_state::{Command, Rejection, TokenId};
use conclave_consensus::{AdminClient, ConsensusError, seal_reusable_token};
use conclave_net::ReusableToken;
use serde_json::json;

use super::{NodeArgs, identity};
use crate::state_copy::fetch_state;

pub(super) const LIFETIME: Duration = Duration::from_secs(24 * 3600);
const ID_DIGITS: usize = 8;

pub(super) async fn create(node: &NodeArgs, token_file: Option<&Path>) -> Result<()> {
    if let Some(file) = token_file {
        return add_reusable(node, file).await;
    }
    let (_, admin) = node.connect()?;
    let token = admin.create_join_token(LIFETIME).await?;
    node.print_change(true, json!({"token": token}), &token);
    Ok(())
}

async fn add_reusable(node: &NodeArgs, file: &Path) -> Result<()> {
    let (config, admin) = node.connect()?;
    let text = crate::secret_file::read(file).context("--token-file")?;
    let token = ReusableToken::parse(text.expose()).with_context(|| format!("--token-file {}", file.display()))?;
    let id = token.id();
    let setting = REUSABLE_TOKEN.of(&id);
    let state = fetch_state(node).await?;
    // A playbook that still has a leaked token must not make it valid again.
    ensure!(
        !state.is_cleared(&setting),
        "the token {id} has been revoked: create another one with `openssl rand -hex 32`"
    );
    let stored = seal_reusable_token(&token, &identity(&config)?.cluster_key)?;
    let is_changed = match state.setting(&setting)? {
        Some(known) if known.secret_hash == stored.secret_hash => false,
        Some(_) => bail!("another token has the ID {id}: create another one with `openssl rand -hex 32`"),
        None => match admin.propose(setting.swap(None, &stored)).await {
            // Automation may run the same command on all nodes concurrently.
            Err(ConsensusError::Rejected(Rejection::SettingChanged(_))) => false,
            outcome => outcome.map(|_| true)?,
        },
    };
    let text = format!("the reusable token {id} admits machines until it is revoked");
    node.print_change(is_changed, json!({"id": id}), &text);
    Ok(())
}

pub(super) async fn list(node: &NodeArgs) -> Result<()> {
    let state = fetch_state(node).await?;
    let mut lines = Vec::new();
    let mut items = Vec::new();
    for token in state.tokens().values().filter(|token| token.id.ticket_of().is_none()) {
        lines.push(format!("{:<36} until {}", token.id.0, token.expires_at));
        items.push(json!({"id": token.id, "expires_at": token.expires_at, "reusable": false}));
    }
    for (id, token) in state.reusable_tokens()? {
        lines.push(format!("{id:<36} reusable, since {:.0}", token.created_at));
        items.push(json!({"id": id, "expires_at": null, "reusable": true}));
    }
    if lines.is_empty() {
        lines.push("there are no unused join tokens; create one with `conclave cluster join-token create`".into());
    }
    node.print_result(&json!({"tokens": items}), &lines.join("\n"));
    Ok(())
}

/// Returns whether the token still existed.
async fn revoke_one_time(admin: &AdminClient, id: TokenId) -> Result<bool> {
    match admin.propose(Command::RevokeToken(id)).await {
        Ok(_) => Ok(true),
        Err(ConsensusError::Rejected(Rejection::UnknownToken(_))) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

pub(super) async fn revoke(node: &NodeArgs, id: &str) -> Result<()> {
    let (_, admin) = node.connect()?;
    // A whole token in the place of its ID must not look revoked, and must not be printed.
    ensure!(
        id.len() == ID_DIGITS && id.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f')),
        "the ID of a token has {ID_DIGITS} hexadecimal digits: see `conclave cluster join-token list`"
    );
    let setting = REUSABLE_TOKEN.of(id);
    let is_reusable = fetch_state(node).await?.setting(&setting)?.is_some();
    if is_reusable {
        admin.propose(setting.clear()).await?;
    }
    let mut is_changed = is_reusable;
    // The tickets of a reusable token belong to the joins that are in progress.
    for one_time in admin.inspect().await?.tokens.into_keys().map(TokenId) {
        if one_time.0 == id || one_time.ticket_of() == Some(id) {
            is_changed |= revoke_one_time(&admin, one_time).await?;
        }
    }
    let text = match is_changed {
        true => format!("token {id} has been revoked"),
        false => format!("no token has the ID {id}: it was used or revoked, or never existed"),
    };
    node.print_change(is_changed, json!({"revoked": id}), &text);
    Ok(())
}
