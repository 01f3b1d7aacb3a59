//! `conclave consul app-token`: the named tokens of the Consul API.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use clap::{Args, Subcommand};
use conclave_cluster_state::Rejection;
use conclave_cluster_state::consul::{ALL_SERVICES, NamedToken, TokenScope};
use conclave_cluster_state::settings::CONSUL_TOKEN;
use conclave_consensus::ConsensusError;
use serde_json::json;

use crate::cluster::NodeArgs;
use crate::state_copy::fetch_state;

const MAX_NAME_LENGTH: usize = 64;

#[derive(Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a token and print it. It cannot be shown again.
    Create(CreateArgs),
    /// List the tokens with their scopes.
    List(NodeArgs),
    /// Revoke a token. Its sessions and their locks stay until they expire or are destroyed.
    Revoke {
        #[command(flatten)]
        node: NodeArgs,
        /// The token's name.
        name: String,
    },
}

#[derive(Args)]
pub(crate) struct CreateArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// The token's name: letters, digits, `-` and `_`.
    name: String,
    /// Allow the keys that begin with this text, or all keys with `*`, and sessions. The option can be repeated.
    #[arg(long = "key-prefix", value_name = "PREFIX")]
    key_prefixes: Vec<String>,
    /// Allow the service with this name, or all services with `*`. The option can be repeated.
    #[arg(long = "service", value_name = "NAME")]
    services: Vec<String>,
    /// Allow only reads.
    #[arg(long)]
    read_only: bool,
}

pub(super) async fn run(command: TokenCommand) -> Result<()> {
    match command {
        TokenCommand::Create(arguments) => create(arguments).await,
        TokenCommand::List(node) => list(&node).await,
        TokenCommand::Revoke { node, name } => revoke(&node, &name).await,
    }
}

fn validate(name: &str, scope: &TokenScope) -> Result<()> {
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || matches!(letter, '-' | '_');
    ensure!(
        (1..=MAX_NAME_LENGTH).contains(&name.len()) && name.chars().all(is_allowed),
        "the name {name:?} must consist of 1 to {MAX_NAME_LENGTH} letters, digits, `-` and `_`"
    );
    for prefix in &scope.key_prefixes {
        ensure!(
            !prefix.starts_with('/') && !prefix.ends_with('*'),
            "--key-prefix {prefix:?}: write the start of the keys as it is, without a leading `/` or a trailing `*`"
        );
    }
    for service in &scope.services {
        ensure!(
            service == ALL_SERVICES || !(service.is_empty() || service.contains(['*', ','])),
            "--service {service:?}: one whole name or `*` is expected"
        );
    }
    Ok(())
}

async fn create(arguments: CreateArgs) -> Result<()> {
    let CreateArgs { node, name, .. } = &arguments;
    let (_, admin) = node.connect()?;
    ensure!(
        !arguments.key_prefixes.is_empty() || !arguments.services.is_empty(),
        "the token would allow nothing: add --key-prefix or --service"
    );
    // An empty value is usually a shell variable that is not set.
    ensure!(
        !arguments.key_prefixes.contains(&String::new()),
        "--key-prefix is empty; `*` allows all keys"
    );
    let stored_prefix = |prefix: &String| if prefix == "*" { String::new() } else { prefix.clone() };
    let scope = TokenScope {
        key_prefixes: arguments.key_prefixes.iter().map(stored_prefix).collect(),
        services: arguments.services.clone(),
        read_only: arguments.read_only,
    };
    validate(name, &scope)?;
    let (secret, token) = conclave_consul_api::new_named_token(name, scope);
    match admin.propose(CONSUL_TOKEN.of(name).swap(None, &token)).await {
        Err(ConsensusError::Rejected(Rejection::SettingChanged(_))) => {
            return confirm_existing(node, name, &token.scope).await;
        }
        outcome => outcome?,
    };
    node.print_change(true, json!({"name": name, "token": secret}), &secret);
    Ok(())
}

/// Accepts a repeated creation, which cannot show the secret again.
async fn confirm_existing(node: &NodeArgs, name: &str, scope: &TokenScope) -> Result<()> {
    let existing = fetch_state(node).await?.setting(&CONSUL_TOKEN.of(name))?;
    let is_same = |other: &TokenScope| {
        BTreeSet::from_iter(&other.key_prefixes) == BTreeSet::from_iter(&scope.key_prefixes)
            && BTreeSet::from_iter(&other.services) == BTreeSet::from_iter(&scope.services)
            && other.read_only == scope.read_only
    };
    ensure!(
        existing.is_some_and(|token| is_same(&token.scope)),
        "the token {name} already exists with another scope; revoke it first, or choose another name"
    );
    // A script may take the standard output for the secret.
    eprintln!("the token {name} already exists, and keeps its secret; to get a new one, revoke it first");
    if node.is_json() {
        node.print_change(false, json!({"name": name, "token": null}), "");
    }
    Ok(())
}

fn describe(name: &str, token: &NamedToken) -> String {
    let scope = &token.scope;
    let prefixes = scope.key_prefixes.iter().map(|prefix| format!("keys {prefix:?}"));
    let services = scope.services.iter().map(|service| format!("service {service:?}"));
    let allowed = Vec::from_iter(prefixes.chain(services)).join(", ");
    let access = if scope.read_only { "read" } else { "write" };
    format!("{name:<24} {:.0}  {access:<5}  {allowed}", token.created_at)
}

async fn list(node: &NodeArgs) -> Result<()> {
    let mut lines = Vec::new();
    let mut items = Vec::new();
    for (name, token) in fetch_state(node).await?.consul_tokens() {
        let token = token?;
        lines.push(describe(&name, &token));
        items.push(json!({
            "name": name,
            "created_at": token.created_at,
            "key_prefixes": token.scope.key_prefixes,
            "services": token.scope.services,
            "read_only": token.scope.read_only,
        }));
    }
    if lines.is_empty() {
        lines.push("there are no tokens of applications; create one with `conclave consul app-token create`".into());
    }
    node.print_result(&json!({"tokens": items}), &lines.join("\n"));
    Ok(())
}

async fn revoke(node: &NodeArgs, name: &str) -> Result<()> {
    let state = fetch_state(node).await?;
    if state.is_cleared(&CONSUL_TOKEN.of(name)) {
        let text = format!("the token {name} has already been revoked");
        node.print_change(false, json!({"revoked": name}), &text);
        return Ok(());
    }
    ensure!(
        state.consul_tokens().contains_key(name),
        "there is no token {name:?}; `conclave consul app-token list` shows the names"
    );
    let (_, admin) = node.connect()?;
    admin.propose(CONSUL_TOKEN.of(name).clear()).await?;
    node.print_change(
        true,
        json!({"revoked": name}),
        &format!("the token {name} has been revoked; its sessions and their locks stay until they end"),
    );
    Ok(())
}
