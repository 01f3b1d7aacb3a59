//! `conclave backup`: backups of the database, and the way back to a point in time.
//!
//! Exit codes as for `conclave cluster`: 0 done, 1 not done (standard error says why and what to do), 2 wrong usage.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use clap::Subcommand;
use conclave_backup::plan::Target;
use conclave_backup::{Contents, CreateOptions, Depot, Manifest, Programs, Pruned, RestoreOptions, Restored};
use conclave_catalog::database::Lsn;
use conclave_config::NodeConfig;
use conclave_consensus::{StoppedNode, life_of};
use conclave_postgres::{REPLICATION_USER, SUPERUSER, StoppedDatabase};
use conclave_runtime::account::Account;
use serde_json::{Value, json};

use crate::cluster::{Node, identity, take_stopped};

#[derive(Subcommand)]
pub(crate) enum BackupCommand {
    /// Create a base backup of the database.
    ///
    /// Together with the archived WAL, it can be restored to any later point in time.
    #[command(after_help = "Example:\n  conclave backup create --keep 7")]
    Create {
        #[command(flatten)]
        node: Node,
        /// Afterwards, keep only this many of the newest backups, and their WAL.
        #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
        keep: Option<u64>,
        /// Do not read the stored backup back to verify it.
        #[arg(long)]
        no_verify: bool,
        /// Directory for the temporary copy, which is as large as the database [default: below `data_dir`].
        #[arg(long)]
        spool: Option<PathBuf>,
    },
    /// List the backups and the archived WAL.
    List(Node),
    /// Delete all but the newest backups and their WAL.
    #[command(after_help = "Example:\n  conclave backup prune --keep 7")]
    Prune {
        #[command(flatten)]
        node: Node,
        /// Number of backups to keep.
        #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
        keep: u64,
        /// System identifier of the database, if the backup target holds several.
        #[arg(long)]
        database: Option<String>,
    },
    /// Take ownership of the backup target from a cluster that is permanently gone.
    Claim {
        #[command(flatten)]
        node: Node,
        /// System identifier of the database [default: this cluster's].
        #[arg(long)]
        database: Option<String>,
    },
    /// Restore the database on this stopped node, which becomes a single-node cluster.
    #[command(after_help = "Example:\n  \
        conclave backup restore --to-time 2026-11-27T12:00:00Z --replace-database --give-up-other-nodes")]
    Restore {
        #[command(flatten)]
        node: Node,
        /// Restore up to this time by the primary's clock, such as 2026-11-27T12:00:00Z [default: the latest
        /// point].
        #[arg(long, conflicts_with = "to_lsn")]
        to_time: Option<jiff::Timestamp>,
        /// Restore up to this WAL position, such as 16/B374D848.
        #[arg(long)]
        to_lsn: Option<Lsn>,
        /// Start from this base backup [default: the latest one before the target].
        #[arg(long)]
        backup: Option<String>,
        /// Follow this timeline [default: the newest one that continues the backup].
        #[arg(long)]
        timeline: Option<u32>,
        /// System identifier of the database, if the backup target holds several.
        #[arg(long)]
        database: Option<String>,
        /// Confirm that this node's database is replaced. The old one is kept in `postgres/data.old`.
        #[arg(long)]
        replace_database: bool,
        /// Confirm that the other nodes' data is discarded. They must be wiped before they join again.
        #[arg(long)]
        give_up_other_nodes: bool,
    },
}

pub(crate) async fn run(command: BackupCommand) -> Result<ExitCode> {
    match command {
        BackupCommand::Create {
            node,
            keep,
            no_verify,
            spool,
        } => create(&node, keep, !no_verify, spool).await?,
        BackupCommand::List(node) => list(&node).await?,
        BackupCommand::Prune { node, keep, database } => prune(&node, keep, database).await?,
        BackupCommand::Claim { node, database } => claim(&node, database).await?,
        BackupCommand::Restore {
            node,
            to_time,
            to_lsn,
            backup,
            timeline,
            database,
            replace_database,
            give_up_other_nodes,
        } => {
            let wish = Wish {
                target: match (to_time, to_lsn) {
                    (Some(time), _) => Target::Time(time),
                    (None, Some(lsn)) => Target::Lsn(lsn),
                    (None, None) => Target::Latest,
                },
                backup,
                timeline,
                database,
                replace_database,
                give_up_other_nodes,
            };
            restore(&node, wish).await?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn open(config: &NodeConfig) -> Result<Depot> {
    let Some(backup) = &config.backup else {
        bail!(
            "no backup target is configured: set `backup.target` to the same value on all nodes \
             (docs/configuration.md)"
        );
    };
    Ok(Depot::open(&backup.target, &backup.s3)?)
}

async fn create(node: &Node, keep: Option<u64>, verify: bool, spool: Option<PathBuf>) -> Result<()> {
    let config = node.load()?;
    let depot = open(&config)?;
    let identity = identity(&config)?;
    let seen = node.connect()?.1.inspect().await?;
    if let Some(system_id) = &seen.database.system_id {
        // Before everything is copied.
        depot.claim(system_id, &seen.life).await?;
    }
    let bin = conclave_postgres::programs_dir(&config.data_dir, config.postgres_bin_dir.as_deref())?;
    let options = CreateOptions {
        programs: Programs {
            bin,
            account: Account::for_children(&config.accounts.postgres)?,
        },
        host: config.proxy_address().to_string(),
        port: config.ports.database_proxy,
        user: REPLICATION_USER.into(),
        password: conclave_postgres::replication_password(&identity),
        spool: spool.unwrap_or_else(|| config.data_dir.join("postgres/backup")),
        cluster_id: identity.cluster_id.clone(),
        owner: seen.life.clone(),
        node_name: config.node.name.clone(),
        verify,
    };
    let manifest = conclave_backup::create(&depot, &options).await?;
    let pruned = match keep {
        Some(keep) => {
            Some(conclave_backup::prune(&depot, &manifest.system_id, &seen.life, usize::try_from(keep)?).await?)
        }
        None => None,
    };
    let mut value = facts(&manifest);
    value["verified"] = json!(verify);
    value["pruned"] = json!(pruned);
    let removed = pruned
        .map(|pruned| format!("\n{}", removal(&pruned)))
        .unwrap_or_default();
    let text = format!(
        "backup {} is complete{}: {} bytes, {} stored; WAL {} to {} on timeline {}{removed}",
        manifest.id,
        if verify { " and verified" } else { "" },
        manifest.bytes,
        manifest.stored_bytes(),
        manifest.start_lsn,
        manifest.end_lsn,
        manifest.timeline,
    );
    node.answer(&value, &text);
    Ok(())
}

fn facts(manifest: &Manifest) -> Value {
    json!({
        "id": manifest.id, "system_id": manifest.system_id, "cluster_id": manifest.cluster_id, "made_by": manifest.made_by,
        "postgres_version": manifest.postgres_version, "began_at": manifest.began_at, "ended_at": manifest.ended_at,
        "timeline": manifest.timeline, "start_lsn": manifest.start_lsn.to_string(), "end_lsn": manifest.end_lsn.to_string(),
        "bytes": manifest.bytes, "stored_bytes": manifest.stored_bytes(),
    })
}

async fn list(node: &Node) -> Result<()> {
    let config = node.load()?;
    let depot = open(&config)?;
    let mut databases = Vec::new();
    let mut lines = Vec::new();
    for system_id in depot.databases().await? {
        let contents = depot.contents(&system_id).await?;
        describe(&system_id, &contents, &mut lines);
        let backups = contents.inventory.backups.values().map(|manifest| {
            let mut value = facts(manifest);
            let verified = contents.verified.get(&manifest.id);
            let (timeline, until) = contents.inventory.covered(manifest);
            value["verified"] = json!(verified.is_some());
            value["verified_at"] = json!(verified.map(|verified| verified.at));
            value["restorable_until"] = json!({"timeline": timeline, "lsn": until.to_string()});
            value
        });
        let unusable = contents.unusable.iter();
        let unusable: Vec<Value> = unusable
            .map(|(id, why)| json!({"id": id, "why": why.to_string()}))
            .collect();
        databases.push(json!({
            "system_id": system_id,
            "owner": depot.owner(&system_id).await?,
            "unusable": unusable,
            "backups": backups.collect::<Vec<_>>(),
            "incomplete": contents.incomplete,
            "archive": {
                "segments": contents.inventory.segments.len(), "bytes": contents.archive_bytes,
                "archived_at": contents.archived_at, "last_timeline": contents.inventory.last_timeline(),
            },
        }));
    }
    if databases.is_empty() {
        lines.push("there are no backups yet: create one with `conclave backup create`".to_owned());
    }
    let target = config.backup.as_ref().map(|backup| backup.target.as_str());
    node.answer(&json!({"target": target, "databases": databases}), &lines.join("\n"));
    Ok(())
}

fn describe(system_id: &str, contents: &Contents, lines: &mut Vec<String>) {
    lines.push(format!(
        "database {system_id}: {} WAL segments archived, {} bytes; last archived: {}",
        contents.inventory.segments.len(),
        contents.archive_bytes,
        contents
            .archived_at
            .map_or_else(|| "never".to_owned(), |at| at.to_string())
    ));
    lines.push(format!(
        "{:<20} {:<9} {:<14} {:<14} {:<20} {:>14} {:>14} {}",
        "BACKUP", "TIMELINE", "START", "END", "RESTORABLE UNTIL", "BYTES", "STORED", "VERIFIED"
    ));
    for manifest in contents.inventory.backups.values() {
        let (timeline, until) = contents.inventory.covered(manifest);
        let verified = contents.verified.get(&manifest.id);
        lines.push(format!(
            "{:<20} {:<9} {:<14} {:<14} {:<20} {:>14} {:>14} {}",
            manifest.id,
            manifest.timeline,
            manifest.start_lsn.to_string(),
            manifest.end_lsn.to_string(),
            format!("{until} (timeline {timeline})"),
            manifest.bytes,
            manifest.stored_bytes(),
            verified.map_or_else(|| "no".to_owned(), |verified| verified.at.to_string())
        ));
    }
    for (id, why) in &contents.unusable {
        lines.push(format!("{id:<20} cannot be used: {why}"));
    }
    for id in &contents.incomplete {
        lines.push(format!(
            "{id:<20} is incomplete: it is still being created, or was abandoned"
        ));
    }
}

async fn prune(node: &Node, keep: u64, database: Option<String>) -> Result<()> {
    let config = node.load()?;
    let depot = open(&config)?;
    let this = this_cluster(node, &config).await?;
    let system_id = choose(&depot, database, this.system_id.as_deref()).await?;
    let pruned = conclave_backup::prune(&depot, &system_id, &this.life, usize::try_from(keep)?).await?;
    node.answer(&serde_json::to_value(&pruned)?, &removal(&pruned));
    Ok(())
}

async fn claim(node: &Node, database: Option<String>) -> Result<()> {
    let config = node.load()?;
    let depot = open(&config)?;
    let this = this_cluster(node, &config).await?;
    let system_id = choose(&depot, database, this.system_id.as_deref()).await?;
    let former = depot.owner(&system_id).await?;
    depot.take_over(&system_id, &this.life).await?;
    let text = format!(
        "this cluster now owns the backups of database {system_id}; {}",
        match &former {
            Some(former) if *former != this.life => format!("cluster {former} can only read them"),
            _ => "they had no other owner".to_owned(),
        }
    );
    let value = json!({"system_id": system_id, "owner": this.life, "former_owner": former});
    node.answer(&value, &text);
    Ok(())
}

/// What a place for backups knows a cluster by.
struct ThisCluster {
    life: String,
    system_id: Option<String>,
}

/// From the running node, or from the files of one that is stopped.
async fn this_cluster(node: &Node, config: &NodeConfig) -> Result<ThisCluster> {
    let unavailable = match node.connect()?.1.inspect().await {
        Ok(seen) => {
            return Ok(ThisCluster {
                life: seen.life,
                system_id: seen.database.system_id,
            });
        }
        Err(error) => error,
    };
    // A manager that runs and does not answer has the folder.
    let Ok(_folder) = take_stopped(config).await else {
        return Err(unavailable.into());
    };
    let stopped = StoppedNode::open(&config.data_dir).await?;
    Ok(ThisCluster {
        life: life_of(stopped.state()),
        system_id: stopped.state().database().system_id.clone(),
    })
}

fn removal(pruned: &Pruned) -> String {
    format!(
        "removed {} backups, {} incomplete backups and {} WAL segments",
        pruned.backups.len(),
        pruned.incomplete.len(),
        pruned.segments
    )
}

/// Which database is meant: the named one, the present one, or the only one.
async fn choose(depot: &Depot, named: Option<String>, present: Option<&str>) -> Result<String> {
    let kept = depot.databases().await?;
    if let Some(named) = named {
        if !kept.contains(&named) {
            bail!("the backup target has no database {named}; it has: {}", kept.join(", "));
        }
        return Ok(named);
    }
    if let Some(present) = present.filter(|present| kept.iter().any(|kept| kept == present)) {
        return Ok(present.to_owned());
    }
    match kept.as_slice() {
        [] => bail!("the backup target is empty: create a backup with `conclave backup create`"),
        [only] => Ok(only.clone()),
        several => bail!(
            "the backup target holds several databases: use --database to choose one of {}",
            several.join(", ")
        ),
    }
}

struct Wish {
    target: Target,
    backup: Option<String>,
    timeline: Option<u32>,
    database: Option<String>,
    replace_database: bool,
    give_up_other_nodes: bool,
}

/// The whole restore happens beside what is there. Only when it is proven, and the database stopped cleanly, the replicated state and
/// the data directory change; a node on which only one of them has does not start.
async fn restore(node: &Node, wish: Wish) -> Result<()> {
    let config = node.load()?;
    let identity = identity(&config).context(
        "this node must be initialized before a database is restored: run `conclave cluster init`, or `conclave \
         cluster restore` with a backup of the cluster state, and do not start the node yet",
    )?;
    let _folder = take_stopped(&config).await?;
    let depot = open(&config)?;
    let stopped = StoppedNode::open(&config.data_dir).await?;
    let others = stopped.others();
    if !others.is_empty() && !wish.give_up_other_nodes {
        bail!(
            "{} are in this cluster and may have newer data. A restore turns this node into a single-node cluster: \
             the other nodes must be stopped, and wiped before they join again. To confirm, add \
             --give-up-other-nodes",
            others.join(", ")
        );
    }
    let account = Account::for_children(&config.accounts.postgres)?;
    let place = StoppedDatabase::open(&config.data_dir, config.postgres_bin_dir.as_deref(), account.clone())?;
    if place.has_data() && !wish.replace_database {
        bail!(
            "this node already has a database. To replace it, add --replace-database; the old one is kept in {}",
            config.data_dir.join("postgres/data.old").display()
        );
    }
    let present = stopped.state().database();
    let system_id = choose(&depot, wish.database, present.system_id.as_deref()).await?;
    let above_timeline = present.last_timeline;
    let contents = depot.contents(&system_id).await?;
    let wanted = wish.backup.as_ref().and_then(|id| contents.unusable.get_key_value(id));
    if let Some((id, why)) = wanted {
        bail!("backup {id} cannot be used: {why}");
    }
    let life = life_of(stopped.state());
    let owner = depot.owner(&system_id).await?.filter(|owner| *owner != life);
    let plan = contents
        .inventory
        .plan(wish.target, wish.backup.as_deref(), wish.timeline)?;
    let manifest = contents
        .inventory
        .backups
        .get(&plan.backup)
        .context("the planned backup is listed")?;
    let options = RestoreOptions {
        programs: Programs {
            bin: place.bin().to_owned(),
            account,
        },
        work: place.work_dir(),
        socket_dir: place.socket_dir().to_owned(),
        target: wish.target,
        passwords: vec![
            (SUPERUSER.into(), conclave_postgres::superuser_password(&identity)),
            (
                REPLICATION_USER.into(),
                conclave_postgres::replication_password(&identity),
            ),
        ],
        above_timeline,
    };
    if !node.is_json() {
        eprintln!(
            "restoring backup {} and {} WAL segments next to the current database …",
            plan.backup,
            plan.segments.len()
        );
    }
    let restored = conclave_backup::restore(&depot, manifest, &plan, &options).await?;
    place.begin_replacing()?;
    let peer_address = format!("{}:{}", config.node.address, config.ports.peer);
    let recovered = stopped
        .go_on_with_database(&peer_address, system_id.clone(), restored.timeline)
        .await?;
    place.replace(&restored.data)?;
    conclave_backup::clear(&options.work)?;
    let value = json!({
        "system_id": system_id, "backup": plan.backup, "node_id": recovered.node, "given_up": recovered.given_up,
        "timeline": restored.timeline, "reached_lsn": restored.reached.to_string(), "last_commit": restored.last_commit,
        "backups_belong_to": owner,
    });
    let mut text = report(&restored, &plan.backup, &recovered.given_up, node);
    if let Some(owner) = owner {
        text += &format!(
            "\nthe backups belong to cluster {owner}, so this cluster can only read them. If that cluster is \
             permanently gone, run `conclave backup claim`; otherwise give this cluster its own backup.target"
        );
    }
    node.answer(&value, &text);
    Ok(())
}

fn report(restored: &Restored, backup: &str, given_up: &[String], node: &Node) -> String {
    let last = match restored.last_commit {
        Some(at) => format!("its last commit is from {at}"),
        None => "it has no commit after the backup".to_owned(),
    };
    let others = if given_up.is_empty() {
        String::new()
    } else {
        format!(
            "\nthis node is now a single-node cluster; {} must never start again with their old data: wipe them \
             and join them again",
            given_up.join(", ")
        )
    };
    format!(
        "restored the database from backup {backup}, up to {} on timeline {}; {last}{others}\nstart this node with \
         `conclave manager --config {}`, check the data, and create a new backup",
        restored.reached,
        restored.timeline,
        node.config_file().display()
    )
}
