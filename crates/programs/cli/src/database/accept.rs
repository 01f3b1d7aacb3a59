//! `conclave database accept`.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use conclave_cluster_state::ClusterState;
use conclave_cluster_state::database_identity::DatabaseAcceptance;
use conclave_cluster_state::settings::{DATABASE_ACCEPTANCE, DATABASE_LINEAGE};
use conclave_database_identity::{ExpectedDatabase, FilePlan, Verdict};
use conclave_store::{DatabaseIdentity, FileReferences, HeldWork, Store};
use serde_json::{Value, json};
use uuid::Uuid;

use crate::backup::describe_held_work;
use crate::cluster::{NodeArgs, identity};
use crate::state_copy::fetch_state;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(300);

#[derive(clap::Args)]
pub(crate) struct AcceptCommand {
    #[command(flatten)]
    node: NodeArgs,
    /// Accept the database. Without this option, the command only shows the effects.
    #[arg(long)]
    confirm: bool,
    /// Also accept a database that is empty or lacks this cluster's ID. Its previous cluster then refuses it.
    #[arg(long, requires = "confirm")]
    force: bool,
}

/// The effects of an acceptance.
#[derive(Default)]
struct Effects {
    files: FilePlan,
    work: HeldWork,
    /// The deployments that have a directory on this node, and no row.
    unknown_deployments: Vec<String>,
}

impl Effects {
    async fn read(node: &NodeArgs, state: &ClusterState, store: &Store, found: &DatabaseIdentity) -> Result<Self> {
        let (references, work) = match found {
            DatabaseIdentity::Unmarked => return Ok(Self::default()),
            DatabaseIdentity::Empty => (FileReferences::new(), HeldWork::default()),
            DatabaseIdentity::Marked(_) => (store.file_references().await?, store.held_work().await?),
        };
        let mut unknown_deployments = conclave_node::local_deployments(&node.load()?)?;
        unknown_deployments.retain(|name| !references.contains_key(&format!("deployments/{name}")));
        Ok(Self {
            files: FilePlan::new(state.files(), &references),
            work,
            unknown_deployments,
        })
    }

    fn recovered(&self) -> Vec<String> {
        self.files.recovered.keys().cloned().collect()
    }

    fn describe(&self) -> String {
        let mut lines = Vec::new();
        for (heading, names) in [
            (
                "deployments on this node that the database does not know",
                &self.unknown_deployments,
            ),
            ("files that move into quarantine", &self.files.quarantined),
            ("files that return from quarantine", &self.recovered()),
            ("files that the database needs, and that are gone", &self.files.missing),
            (
                "blueprints that have no digest, so check their files yourself",
                &self.files.unverified,
            ),
        ] {
            lines.push(format!("{heading}: {}", names.len()));
            lines.extend(names.iter().map(|name| format!("  {name}")));
        }
        lines.push("each node quarantines its working directories that differ from the database".to_owned());
        lines.push("this held work continues, unless you first run `conclave backup hold cancel --all`:".to_owned());
        lines.push(describe_held_work(&self.work));
        lines.join("\n")
    }

    fn to_json(&self) -> Value {
        json!({
            "unknown_deployments": self.unknown_deployments, "quarantined": self.files.quarantined,
            "recovered": self.recovered(), "missing": self.files.missing, "unverified": self.files.unverified,
            "held_work": self.work,
        })
    }
}

pub(super) async fn run(command: AcceptCommand) -> Result<()> {
    let node = &command.node;
    let (config, admin) = node.connect()?;
    let state = fetch_state(node).await?;
    let store = conclave_node::open_store(&config, &identity(&config)?)?;
    let found = store.identity().await?;
    let verdict = ExpectedDatabase::of(&state)?.judge(&found);
    let Some((code, cause)) = verdict.problem() else {
        let text = "the database is this cluster's, and current: there is nothing to accept";
        node.print_change(false, json!({"accepted": false, "cause": null}), text);
        return Ok(());
    };
    ensure!(verdict != Verdict::OtherServer, "{cause}. {}", code.remedy());
    let effects = Effects::read(node, &state, &store, &found).await?;
    let needs_force = verdict != Verdict::Outdated;
    let outcome = if command.confirm {
        ensure!(
            command.force || !needs_force,
            "{cause}. Check `external_database`, or add --force to use it anyway"
        );
        let acceptance = DatabaseAcceptance {
            id: Uuid::now_v7(),
            fingerprint: Some(found.fingerprint()),
        };
        admin.propose(DATABASE_ACCEPTANCE.put(&acceptance)).await?;
        let finished = tokio::time::timeout(TIMEOUT, wait_for_leader(node, acceptance.id)).await;
        finished
            .context("the acceptance is still pending: check that the leader runs this release, and read its log")??;
        "the cluster has accepted the database; run `conclave files quarantine list` on each node"
    } else if needs_force {
        "nothing was changed; to accept the database, add --confirm --force"
    } else {
        "nothing was changed; to accept the database, add --confirm"
    };
    let (description, details) = if found == DatabaseIdentity::Unmarked {
        let text = "its schema is too old for a preview; all files that it does not know move into quarantine";
        (text.to_owned(), Value::Null)
    } else {
        (effects.describe(), effects.to_json())
    };
    let value = json!({"accepted": command.confirm, "cause": code, "effects": details});
    node.print_change(command.confirm, value, &format!("{cause}\n{description}\n{outcome}"));
    Ok(())
}

async fn wait_for_leader(node: &NodeArgs, id: Uuid) -> Result<()> {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let state = fetch_state(node)
            .await
            .context("the acceptance continues, but its result is unknown")?;
        if state.setting(&DATABASE_ACCEPTANCE)?.is_some() {
            continue;
        }
        if state.setting(&DATABASE_LINEAGE)? != Some(id) {
            bail!(
                "the database was not accepted, because the leader found another one: check that all nodes have the \
                 same `external_database`, and that no other cluster uses it"
            );
        }
        return Ok(());
    }
}
