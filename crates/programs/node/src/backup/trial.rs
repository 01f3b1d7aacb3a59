//! A trial restore, which proves that a backup can be restored and changes nothing.

use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use conclave_backup::plan::Target;
use conclave_backup::state::{self, ArchivedChunks, ArchivedKeys};
use conclave_backup::{
    BackupError, BackupRepository, Manifest, ProgressFn, RecoveredServer, RestoreOptions, RestoreSource,
    RestoredDatabase, ScratchDirectory, Verified,
};
use conclave_config::NodeConfig;
use conclave_consensus::identity_dir;
use conclave_filesync::{FilePath, PACKS_DIR, summarize_files};
use conclave_net::NodeIdentity;
use conclave_runtime::{allow_blocking, clock};
use conclave_store::RecoveredStore;
use conclave_workdirs::ArchivedDirectories;

use crate::ExternalConnection;

/// The maximum number of files or values that a message names.
const MAX_LISTED: usize = 5;

/// The options of a trial restore.
pub struct TrialOptions {
    pub system_id: String,
    /// The ID of the base backup. By default, the latest one is used.
    pub backup: Option<String>,
    /// The directory for the temporary copy, which is emptied. By default, it is below `data_dir`.
    pub spool: Option<PathBuf>,
    /// This cluster's owner name. Only the owner records the verification in the target.
    pub owner: Option<String>,
    pub report: Arc<ProgressFn>,
}

/// The result of a trial restore that has passed.
pub struct Trial {
    /// The ID of the base backup.
    pub backup: String,
    /// The recovered database, unless the database is external.
    pub database: Option<RestoredDatabase>,
    /// The number of files.
    pub files: usize,
    /// Whether the archived keys were used to decrypt every secret. That needs the passphrase.
    pub has_keys: bool,
    /// The number of newer versions of the keys that the passphrase does not decrypt.
    pub skipped_keys: usize,
}

/// Recovers the database to the latest archived point, decrypts its secrets and reads all files.
///
/// # Errors
/// Fails if a real restore would fail or lose something.
#[expect(clippy::disallowed_methods, reason = "the trial has read all files")]
pub async fn trial_restore(config: &NodeConfig, repository: BackupRepository, options: TrialOptions) -> Result<Trial> {
    let system_id = &options.system_id;
    let inventory = repository.base_backups(system_id).await?.inventory;
    let newest = inventory.oldest_first().pop();
    if let Some(newest) = newest.filter(|backup| !backup.has_database()) {
        let id = options.backup.as_ref().unwrap_or(&newest.id);
        let backup = inventory
            .backups
            .get(id)
            .with_context(|| format!("the target has no backup {id}"))?;
        return check_file_backup(config, &repository, backup, &options).await;
    }
    let source = RestoreSource::plan(repository, system_id, Target::Latest, options.backup.as_deref(), None).await?;
    let repository = &source.repository;
    let keys = match repository.has_passphrase() {
        true => Some(state::read_keys(repository, system_id).await?),
        false => None,
    };
    let (database, files) = recover_and_check(config, &source, keys.as_ref(), &options).await?;
    if repository.owner(system_id).await? == options.owner {
        repository
            .set_verified(&source.manifest, &Verified { at: clock::now() })
            .await?;
    }
    Ok(Trial {
        backup: source.manifest.id.clone(),
        database: Some(database),
        files,
        has_keys: keys.is_some(),
        skipped_keys: keys.map_or(0, |keys| keys.skipped),
    })
}

/// Reads all files of a cluster with an external database, and decrypts that database's secrets with the archived keys.
#[expect(clippy::disallowed_methods, reason = "the trial has read all files")]
async fn check_file_backup(
    config: &NodeConfig,
    repository: &BackupRepository,
    backup: &Manifest,
    trial: &TrialOptions,
) -> Result<Trial> {
    let system_id = &trial.system_id;
    let is_owner = repository.owner(system_id).await? == trial.owner;
    let requested = trial.backup.as_ref().map(|_| backup);
    let time = requested.map(|backup| backup.ended_at);
    let timeline = requested.map(|backup| backup.timeline);
    let archived = state::files_at(repository, system_id, time, timeline).await?;
    ensure!(
        archived.is_complete,
        "records of the files are missing after {:.0}: run `conclave backup create`",
        archived.reached
    );
    let missing = state::fetch_files(repository, system_id, &archived.snapshot, None, &*trial.report).await?;
    if !missing.is_empty() {
        let problem = describe_missing_files(&missing);
        if is_owner {
            repository.clear_verified(backup).await.context(problem.clone())?;
        }
        bail!("{problem}. Run `conclave backup create`, which replaces damaged contents from the cluster");
    }
    let mut skipped_keys = 0;
    if repository.has_passphrase() {
        let keys = state::read_keys(repository, system_id).await?;
        check_external_secrets(config, &keys).await?;
        skipped_keys = keys.skipped;
    }
    if is_owner {
        repository.set_verified(backup, &Verified { at: clock::now() }).await?;
    }
    Ok(Trial {
        backup: backup.id.clone(),
        database: None,
        files: archived.snapshot.files().count(),
        has_keys: repository.has_passphrase(),
        skipped_keys,
    })
}

async fn check_external_secrets(config: &NodeConfig, keys: &ArchivedKeys) -> Result<()> {
    let section = config.external_database.as_ref().context(
        "the files and keys are readable, but checking the secrets needs the cluster's `external_database` section",
    )?;
    let database = ExternalConnection::open(section).await?;
    let cluster_id = keys.backup.about.cluster_id.as_str();
    ensure!(
        database.cluster_id() == Some(cluster_id),
        "the external database does not belong to the backup's cluster, {cluster_id}"
    );
    check_decryption(&database.store, keys).await
}

pub(super) async fn run_scheduled(
    config: NodeConfig,
    repository: BackupRepository,
    system_id: String,
    owner: String,
) -> Result<(), BackupError> {
    let options = TrialOptions {
        system_id,
        backup: None,
        spool: None,
        owner: Some(owner),
        report: Arc::new(|_| {}),
    };
    let trial = allow_blocking(trial_restore(&config, repository, options)).await;
    trial
        .map(drop)
        .map_err(|error| BackupError::Other(format!("{error:#}")))
}

/// Reads all files from the target, and follows the recovered database's roots to them. Returns the number of files.
async fn check_files(server: &RecoveredServer, source: &RestoreSource, trial: &TrialOptions) -> Result<usize> {
    let repository = &source.repository;
    let system_id = &trial.system_id;
    let backup = &source.manifest.id;
    let archived = source.state(server.restored()).await?;
    let mut archived = archived
        .with_context(|| format!("the database of backup {backup} can be restored, but no files are archived"))?;
    if let Some(end) = archived.ends_early_at {
        let reached = server.restored().reached;
        bail!("the database can be restored up to {reached}, but files are archived only up to {end}");
    }
    let missing = state::fetch_files(repository, system_id, &archived.snapshot, None, &*trial.report).await?;
    archived.snapshot.remove_files(&missing);

    let mut problems = Vec::new();
    if !missing.is_empty() {
        problems.push(describe_missing_files(&missing));
    }
    if let Some(client) = server.connect(conclave_postgres::DATABASE).await? {
        let directories = ArchivedDirectories {
            database: RecoveredStore(client),
            intact_files: archived.snapshot.files().collect(),
            chunks: Arc::new(ArchivedChunks {
                repository: repository.clone(),
                system_id: system_id.clone(),
            }),
        };
        let damaged = directories.damaged_files().await?;
        if !damaged.is_empty() {
            problems.push(format!("a restore would lack {}", summarize_files(&damaged)));
        }
    }
    if problems.is_empty() {
        return Ok(archived.snapshot.files().count());
    }
    if repository.owner(system_id).await? == trial.owner
        && let Err(error) = repository.clear_verified(&source.manifest).await
    {
        problems.push(format!("the backup is still listed as verified: {error}"));
    }
    bail!(
        "{}. Run `conclave backup create`, which replaces damaged contents from the cluster",
        problems.join("; ")
    )
}

/// Returns the recovered database and the number of files.
async fn recover_and_check(
    config: &NodeConfig,
    source: &RestoreSource,
    keys: Option<&ArchivedKeys>,
    trial: &TrialOptions,
) -> Result<(RestoredDatabase, usize)> {
    let programs = super::programs_for(config, &source.manifest)?;
    let spool = trial
        .spool
        .clone()
        .unwrap_or_else(|| config.data_dir.join("postgres/verify"));
    let scratch = ScratchDirectory::lock(&spool, &programs.account).await?;
    // The socket is placed in /tmp because socket paths have a short length limit.
    let socket_dir = tempfile::Builder::new()
        .prefix("conclave-verify")
        .permissions(std::fs::Permissions::from_mode(0o700))
        .tempdir_in("/tmp")?;
    programs.account.chown(socket_dir.path())?;
    let options = RestoreOptions {
        programs,
        work: scratch.path().join("restore"),
        socket_dir: socket_dir.path().to_owned(),
        passwords: Vec::new(),
        above_timeline: 0,
        reserved_bytes: reserved_bytes(&config.data_dir, &spool)?,
        report: Arc::clone(&trial.report),
    };
    let recovering = async {
        let server = conclave_backup::recover(source, &options).await?;
        let checks = async {
            check_secrets(&server, keys).await?;
            check_files(&server, source, trial).await
        };
        let checked = checks.await;
        let database = server.finish().await?;
        checked.map(|files| (database, files))
    };
    let recovered = recovering.await;
    let removed = scratch.remove();
    let recovered = recovered?;
    removed?;
    Ok(recovered)
}

/// Returns the space that a node on the disk of `spool` needs, so that it does not hand over its roles.
fn reserved_bytes(data_dir: &Path, spool: &Path) -> std::io::Result<u64> {
    let has_node = NodeIdentity::exists(&identity_dir(data_dir));
    if !has_node || data_dir.metadata()?.dev() != spool.metadata()?.dev() {
        return Ok(0);
    }
    crate::disk::comfortable_bytes(data_dir)
}

async fn check_secrets(server: &RecoveredServer, keys: Option<&ArchivedKeys>) -> Result<()> {
    let client = server.connect(conclave_postgres::DATABASE).await?;
    let Some((client, keys)) = client.zip(keys) else {
        return Ok(());
    };
    check_decryption(&RecoveredStore(client), keys).await
}

async fn check_decryption(store: &RecoveredStore, keys: &ArchivedKeys) -> Result<()> {
    let cluster_key = keys.backup.cluster_key()?;
    let lost = conclave_secrets::undecryptable_values(store, keys.backup.state.settings(), &cluster_key).await?;
    ensure!(lost.is_empty(), describe_undecryptable(&lost));
    Ok(())
}

fn list_some(items: &[impl ToString]) -> String {
    let listed: Vec<String> = items.iter().take(MAX_LISTED).map(ToString::to_string).collect();
    let more = if items.len() > MAX_LISTED { ", …" } else { "" };
    format!("{}{more}", listed.join(", "))
}

/// Describes the values that a restore cannot decrypt.
pub fn describe_undecryptable(values: &[String]) -> String {
    format!(
        "the keys cannot decrypt {} values in the database: {}",
        values.len(),
        list_some(values)
    )
}

/// Describes the files whose contents a restore cannot read.
pub fn describe_missing_files(missing: &[FilePath]) -> String {
    let is_pack = |path: &FilePath| path.first_component() == PACKS_DIR.as_bytes();
    let note = match missing.iter().any(is_pack) {
        true => " (a pack holds files of deployments, which `conclave backup verify` names)",
        false => "",
    };
    format!(
        "the contents of {} files are missing or damaged in the backup target: {}{note}",
        missing.len(),
        list_some(missing)
    )
}
