//! Joins a cluster (docs/operations/automation.md), for `conclave cluster join` and `conclave setup`.

mod attempts;
mod options;
mod repetition;

use anyhow::{Result, ensure};
use conclave_config::NodeConfig;
use conclave_consensus::JoinedCluster;
use conclave_net::ReusableToken;
use conclave_node::ExternalConnection;
use conclave_restore::stopped_node::prepare_data_dir;
use serde_json::json;

use super::init::{self, AdminPasswordArgs};
use super::{NodeArgs, replacement, settings};
use attempts::Attempts;
pub(super) use attempts::PeerChecks;
use options::Token;
pub(super) use options::{JoinArgs, JoinPlan, PeerAddress};
pub(super) use repetition::{check_not_removed, check_repeated, record_token};

#[derive(clap::Args)]
pub(crate) struct JoinCommand {
    #[command(flatten)]
    node: NodeArgs,
    /// The addresses of members, separated by commas, each with its port if `ports.peer` is not 8300. The list may
    /// contain this machine.
    #[arg(long, required = true, value_delimiter = ',', value_parser = PeerAddress::parse)]
    peer: Vec<PeerAddress>,
    #[command(flatten)]
    options: JoinArgs,
    /// The planned number of nodes. If the cluster has that many, a machine with a reusable token replaces one that is
    /// down, or waits.
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=9))]
    nodes: Option<u8>,
    #[command(flatten)]
    password: AdminPasswordArgs,
}

impl JoinPlan {
    pub(super) fn reusable_token(&self) -> Option<&ReusableToken> {
        match &self.token {
            Token::Reusable(token) => Some(token),
            Token::OneTime(_) => None,
        }
    }
}

/// Obtains this node's identity from a member. Returns `None` if this machine must create the cluster instead.
pub(super) async fn join(config: &NodeConfig, plan: &JoinPlan, checks: PeerChecks) -> Result<Option<JoinedCluster>> {
    init::ensure_no_orphaned_data(&config.data_dir)?;
    plan.addresses(config)?;
    if let Some(section) = &config.external_database {
        // The check comes first, because joining uses up a one-time token.
        ExternalConnection::open(section).await?;
    }
    prepare_data_dir(config)?;
    replacement::begin(config, plan.replaces.as_deref())?;
    record_token(config, Some(&plan.token))?;
    let joined = Attempts::new(config, plan, checks).run().await?;
    if let Some(joined) = &joined {
        settings::after_join(config, joined)?;
    }
    Ok(joined)
}

pub(super) async fn run(command: JoinCommand) -> Result<()> {
    let node = &command.node;
    let config = node.load()?;
    let plan = command.options.plan(&command.peer, command.nodes)?;
    let password = command.password.read()?;
    ensure!(
        password.is_none() || plan.may_bootstrap,
        "--admin-password-file applies only to a new cluster: add --bootstrap, or omit it"
    );
    let existing = super::existing_identity(&config)?;
    let is_changed = existing.is_none();
    let (identity, removed_node) = match existing {
        Some(identity) => {
            check_repeated(&config, &identity, &plan).await?;
            (identity, None)
        }
        None => match join(&config, &plan, PeerChecks::Skip).await? {
            Some(joined) => (joined.identity, joined.removed_node),
            None => return init::create_and_print(node, &config, password, plan.reusable_token()).await,
        },
    };
    let mut value = json!({"cluster_id": identity.cluster_id, "node_id": identity.node_id, "removed": removed_node});
    let verb = if is_changed { "joined" } else { "already belongs to" };
    let mut text = format!("{verb} cluster {} as node {}", identity.cluster_id, identity.node_id);
    if let Some(old) = &plan.replaces {
        let is_running = conclave_node::running_manager(&config.data_dir)?.is_some();
        if is_running {
            replacement::follow(node, old).await?;
            text = format!("{} has replaced {old}", config.node.name);
        } else {
            text += &format!("; start its manager to continue the replacement of {old}");
        }
        value["replaces"] = json!(old);
        value["is_complete"] = json!(is_running);
    } else if let Some(old) = removed_node {
        text += &format!(", in the place of {old}");
    }
    node.print_change(is_changed, value, &text);
    Ok(())
}
