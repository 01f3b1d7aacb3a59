//! Checks that a repeated join describes the cluster to which this node already belongs.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use conclave_config::NodeConfig;
use conclave_consensus::{JoinStep, discover, has_been_removed, identity_dir};
use conclave_net::{JoinSecret, NodeIdentity, ReusableToken};

use super::options::{JoinPlan, Token};

/// The file in the identity directory that has a line for each token that this node has accepted. Automation keeps
/// passing the same token after it was used or revoked, and after the cluster has replaced its CA.
const ACCEPTED_TOKENS_FILE: &str = "setup-ca-fingerprints";

fn accepted_tokens_file(config: &NodeConfig) -> PathBuf {
    identity_dir(&config.data_dir).join(ACCEPTED_TOKENS_FILE)
}

fn line_of(token: &Token) -> String {
    match token {
        Token::OneTime(secret) => secret.ca_fingerprint.clone(),
        Token::Reusable(token) => format!("reusable {}", token.id()),
    }
}

fn read_lines(file: &Path) -> Result<Vec<String>> {
    match std::fs::read_to_string(file) {
        Ok(text) => Ok(text.lines().map(str::to_owned).collect()),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error).with_context(|| format!("failed to read {}", file.display())),
    }
}

fn write_lines(file: &Path, lines: &[String]) -> Result<()> {
    let text = lines.join("\n") + "\n";
    let written = conclave_runtime::durable::write(file, text.as_bytes(), 0o600);
    written.with_context(|| format!("failed to update {}", file.display()))
}

/// Records the token with which a node is about to get its identity, in the place of that of a failed attempt. The
/// record comes first, so that no interruption leaves a member without it.
pub(crate) fn record_token(config: &NodeConfig, token: Option<&Token>) -> Result<()> {
    let directory = identity_dir(&config.data_dir);
    std::fs::create_dir_all(&directory).with_context(|| format!("failed to create {}", directory.display()))?;
    write_lines(&accepted_tokens_file(config), &Vec::from_iter(token.map(line_of)))
}

/// Fails if a member confirms that this node has been removed.
pub(crate) async fn check_not_removed(config: &NodeConfig, identity: &NodeIdentity, peers: &[String]) -> Result<()> {
    ensure!(
        !has_been_removed(&config.data_dir, identity, peers).await?,
        "this node has been removed from cluster {}: wipe {} before it joins or creates a cluster",
        identity.cluster_id,
        config.data_dir.display()
    );
    Ok(())
}

/// Fails unless this node is still a member of the cluster that `plan` describes.
pub(crate) async fn check_repeated(config: &NodeConfig, identity: &NodeIdentity, plan: &JoinPlan) -> Result<()> {
    let peers: Vec<String> = plan.peers.iter().map(ToString::to_string).collect();
    check_not_removed(config, identity, &peers).await?;
    if let Some(old) = &plan.replaces {
        crate::cluster::replacement::check_repeated(config, old)?;
    }
    let file = accepted_tokens_file(config);
    let mut accepted = read_lines(&file)?;
    let line = line_of(&plan.token);
    if accepted.contains(&line) {
        return Ok(());
    }
    let own_ca = JoinSecret::for_ca(&identity.ca_bundle.pem())?.ca_fingerprint;
    let token_cas = match &plan.token {
        Token::OneTime(secret) => vec![secret.ca_fingerprint.clone()],
        Token::Reusable(token) => discover_cas(config, plan, token).await?,
    };
    ensure!(
        token_cas.contains(&own_ca),
        "this machine already belongs to cluster {}, which has not confirmed the token: use a token of this cluster, \
         or run `conclave cluster leave` and wipe {} to join another one",
        identity.cluster_id,
        config.data_dir.display()
    );
    accepted.push(line);
    write_lines(&file, &accepted)
}

async fn discover_cas(config: &NodeConfig, plan: &JoinPlan, token: &ReusableToken) -> Result<Vec<String>> {
    let mut addresses = plan.addresses(config)?;
    addresses.others.extend(addresses.own.take());
    Ok(match discover(token, &addresses).await? {
        JoinStep::Join { members, .. } => members.into_iter().map(|(_, fingerprint)| fingerprint).collect(),
        _ => Vec::new(),
    })
}
