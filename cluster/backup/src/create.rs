//! Creates a base backup: streams a copy of the database to the target, checks it on the way, reads it back, and writes
//! the manifest last.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use conclave_postgres::{DatabaseError, Launcher, output_tail};
use conclave_runtime::clock;
use conclave_runtime::process::Process;
use conclave_types::Credential;
use tokio::process::{Child, Command};

use crate::backup_slot::BackupSlot;
use crate::manifest::{Compression, Manifest};
use crate::{BackupError, BackupRepository, ScratchDirectory, pack};

/// The time for which a program may make no progress.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(3600);

/// Options for creating a base backup.
#[derive(Debug, Clone)]
pub struct CreateOptions {
    pub programs: Launcher,
    /// Host of the primary.
    pub host: String,
    /// Port of the primary.
    pub port: u16,
    /// User with the replication privilege.
    pub user: String,
    /// Password of `user`.
    pub password: Credential,
    /// A directory whose lock makes concurrent backups wait for each other. It is emptied first and removed at the end.
    pub work_dir: PathBuf,
    pub compression: Compression,
    pub cluster_id: String,
    /// Owner name of this cluster incarnation. A repository belongs to one incarnation.
    pub owner: String,
    pub node_name: String,
    /// Whether to read the backup back from the repository after the upload.
    pub verify: bool,
}

/// Creates a base backup. It counts as verified only after [`crate::state::FileVerifier`] has read its files too.
///
/// # Errors
/// Fails if the copy, the verification or the upload fails. A partial upload is never treated as a backup.
#[tracing::instrument(
    name = "base_backup",
    skip_all,
    fields(primary = options.host.as_str(), backup = tracing::field::Empty)
)]
pub async fn create(repository: &BackupRepository, options: &CreateOptions) -> Result<Manifest, BackupError> {
    let work_dir = ScratchDirectory::lock(&options.work_dir, &options.programs.account).await?;
    let result = back_up(repository, options, work_dir.path()).await;
    work_dir.remove()?;
    result
}

async fn back_up(repository: &BackupRepository, options: &CreateOptions, dir: &Path) -> Result<Manifest, BackupError> {
    let began_at = clock::now();
    let slot = BackupSlot::create(client_command(options, "psql", dir)?).await?;
    let system_id = slot.system_id.clone();
    repository.claim(&system_id, &options.owner).await?;
    let id = reserve_id(repository, &system_id, began_at).await?;
    tracing::Span::current().record("backup", id.as_str());

    let copy = async {
        let (program, tar) = start_copy(options, dir)?;
        let upload = pack::upload(repository, &system_id, &id, tar, options.compression);
        let (ended, uploaded) = tokio::join!(wait_for_copy(program), upload);
        // A failed upload makes the program fail, and a failed program leaves an incomplete archive.
        let (parts, checked) = uploaded?;
        ended?;
        let summary = checked.map_err(|error| BackupError::Damaged {
            what: "the copy of the database".into(),
            reason: error.to_string(),
        })?;
        Ok::<_, BackupError>((parts, summary))
    };
    let copied = copy.await;
    drop(slot);
    // The parts of a failed upload would keep a full target full.
    if copied.is_err()
        && let Err(error) = repository.remove_backup(&system_id, &id).await
    {
        tracing::warn!(%error, "failed to remove the incomplete backup; `conclave backup prune` removes it later");
    }
    let (parts, summary) = copied?;
    let manifest = Manifest {
        version: options.compression.manifest_version(),
        id,
        system_id,
        cluster_id: options.cluster_id.clone(),
        made_by: options.node_name.clone(),
        postgres_version: summary.postgres_version,
        began_at,
        ended_at: clock::now(),
        timeline: summary.timeline,
        start_lsn: summary.start_lsn,
        end_lsn: summary.end_lsn,
        segment_size: summary.segment_size,
        bytes: summary.bytes,
        parts,
    };
    if options.verify {
        pack::verify_checksums(repository, &manifest).await?;
    }
    repository.put_manifest(&manifest).await?;
    Ok(manifest)
}

/// Returns the command for one of PostgreSQL's clients, with the options that connect it to the primary.
fn client_command(options: &CreateOptions, program: &str, dir: &Path) -> Result<Command, BackupError> {
    let passfile = dir.join("passfile");
    let line = format!("*:*:*:{}:{}\n", options.user, options.password.expose());
    write_private(&passfile, &line)?;
    options.programs.account.chown(&passfile)?;
    let mut command = options.programs.command(program, dir);
    command
        .env("PGPASSFILE", &passfile)
        .args(["--host", &options.host, "--port", &options.port.to_string()])
        .args(["--username", &options.user, "--no-password"]);
    Ok(command)
}

/// Starts `pg_basebackup`. Its output is a tar archive that includes the WAL which makes the copy self-contained.
fn start_copy(options: &CreateOptions, dir: &Path) -> Result<(Child, File), BackupError> {
    let mut command = client_command(options, "pg_basebackup", dir)?;
    command
        .args(["--pgdata=-", "--format=tar", "--wal-method=fetch"])
        .args(["--checkpoint=fast", "--manifest-checksums=CRC32C"]);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut program = command.spawn().map_err(copy_failure)?;
    let output = program.stdout.take().ok_or_else(|| copy_failure("it has no pipe"))?;
    Ok((program, output.into_owned_fd().map_err(copy_failure)?.into()))
}

async fn wait_for_copy(program: Child) -> Result<(), BackupError> {
    let process = Process::from_child(&program).map_err(copy_failure)?;
    let ended = process
        .while_progressing(STALL_TIMEOUT, program.wait_with_output())
        .await;
    let ended = ended.map_err(|stalled| DatabaseError::Stalled("pg_basebackup", stalled))?;
    let ended = ended.map_err(copy_failure)?;
    if ended.status.success() {
        return Ok(());
    }
    let output = output_tail(&ended.stderr);
    if output.contains("single tablespace") {
        return Err(BackupError::other(
            "the database has a tablespace outside the data directory, which cannot be backed up: move its tables to \
             `pg_default`, and drop it",
        ));
    }
    Err(copy_failure(format!("{}: {output}", ended.status)))
}

fn copy_failure(output: impl std::fmt::Display) -> BackupError {
    let program = "pg_basebackup";
    let output = output.to_string();
    DatabaseError::Program { program, output }.into()
}

/// Reserves the ID of a backup. If two backups start in the same second, the later one gets a numeric suffix.
pub(crate) async fn reserve_id(
    repository: &BackupRepository,
    system_id: &str,
    began_at: jiff::Timestamp,
) -> Result<String, BackupError> {
    let time = began_at.strftime("%Y%m%dT%H%M%SZ").to_string();
    let mut id = time.clone();
    let mut number = 1;
    while !repository.reserve_backup_id(system_id, &id).await? {
        number += 1;
        id = format!("{time}-{number}");
    }
    Ok(id)
}

pub(crate) fn write_private(path: &Path, text: &str) -> Result<(), BackupError> {
    use std::io::Write;
    use std::os::unix::fs::OpenOptionsExt;
    let write = || {
        let mut options = std::fs::OpenOptions::new();
        options.create(true).write(true).truncate(true).mode(0o600);
        options.open(path)?.write_all(text.as_bytes())
    };
    write().map_err(BackupError::file("write", path))
}
