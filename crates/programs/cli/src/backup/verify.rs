//! `conclave backup verify`.

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use conclave_backup::plan::Target;
use conclave_backup::{RestoreOptions, ScratchDirectory, Verified, state};
use conclave_runtime::clock;
use serde_json::json;

use super::restore::{RestoreSource, describe_missing};
use super::{choose_database, local_cluster_ids, open_repository};
use crate::cluster::NodeArgs;

#[derive(clap::Args)]
pub(crate) struct VerifyCommand {
    #[command(flatten)]
    node: NodeArgs,
    /// Start from this base backup [default: the latest one].
    #[arg(long)]
    backup: Option<String>,
    /// System identifier of the database, if the backup target holds several.
    #[arg(long)]
    database: Option<String>,
    /// Directory for the temporary copy, which is as large as the database and its WAL [default: below `data_dir`].
    #[arg(long)]
    spool: Option<PathBuf>,
}

pub(super) async fn run(command: VerifyCommand) -> Result<()> {
    let node = &command.node;
    let config = node.load()?;
    let repository = open_repository(&config)?;
    // Verification also works on a machine that has no cluster.
    let local = local_cluster_ids(node, &config).await.ok();
    let own_database = local.as_ref().and_then(|local| local.system_id.as_deref());
    let system_id = choose_database(&repository, command.database, own_database).await?;
    let source = RestoreSource::plan(repository, system_id, Target::Latest, command.backup.as_deref(), None).await?;
    let (repository, system_id, id) = (&source.repository, &source.system_id, &source.plan.backup);

    let passphrase_file = config
        .backup
        .as_ref()
        .and_then(|backup| backup.passphrase_file.as_ref());
    if let Some(file) = passphrase_file {
        state::read_keys(repository, system_id, file).await?;
    }

    let programs = conclave_node::postgres_programs(&config)?;
    let spool = command.spool.map_or_else(
        || config.data_dir.join("postgres/verify"),
        |spool| spool.join("conclave-verify"),
    );
    let scratch = ScratchDirectory::lock(&spool, &programs.account).await?;
    // The socket is placed in /tmp because socket paths have a short length limit.
    let private = std::fs::Permissions::from_mode(0o700);
    let socket_dir = tempfile::Builder::new()
        .prefix("conclave-verify")
        .permissions(private)
        .tempdir_in("/tmp")?;
    programs.account.chown(socket_dir.path())?;
    let options = RestoreOptions {
        programs,
        work: scratch.path().join("restore"),
        socket_dir: socket_dir.path().to_owned(),
        target: Target::Latest,
        passwords: Vec::new(),
        above_timeline: 0,
    };
    let restored = source.recover(node, &options).await;
    scratch.remove()?;
    let restored = restored?;

    let archived = source.state(&restored).await?;
    let archived =
        archived.with_context(|| format!("the database of backup {id} can be restored, but no files are archived"))?;
    if let Some(end) = archived.ends_early_at {
        bail!(
            "the database can be restored up to {}, but files are archived only up to {end}",
            restored.reached
        );
    }
    let missing = state::fetch_files(repository, system_id, &archived.snapshot, None).await?;
    if !missing.is_empty() {
        bail!(
            "{}. Delete the damaged objects below `chunks` and restart the primary's node, which uploads missing ones again",
            describe_missing(&missing)
        );
    }
    if repository.owner(system_id).await? == local.map(|local| local.incarnation) {
        repository
            .set_verified(source.manifest()?, &Verified { at: clock::now() })
            .await?;
    }
    let (files, has_keys) = (archived.snapshot.files().count(), passphrase_file.is_some());
    let keys = match has_keys {
        true => "the passphrase decrypts the cluster's keys",
        false => "the cluster's keys were not checked, because `backup.passphrase_file` is not set",
    };
    let text = format!(
        "backup {id} can be restored up to {}, with {files} files; {keys}",
        restored.reached
    );
    let value = json!({
        "system_id": system_id, "backup": id, "reached_lsn": restored.reached.to_string(),
        "last_commit": restored.last_commit, "files": files, "keys_verified": has_keys,
    });
    node.print_result(&value, &text);
    Ok(())
}
