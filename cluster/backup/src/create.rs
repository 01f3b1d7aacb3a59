//! Creates a base backup: copies the database, checks the copy with `pg_verifybackup`, uploads it, reads it back, and
//! writes the manifest last.

use std::path::{Path, PathBuf};
use std::time::Duration;

use conclave_cluster_state::database::Lsn;
use conclave_postgres::{Launcher, run_program};
use conclave_runtime::clock;
use conclave_types::Credential;

use crate::manifest::{Manifest, PostgresManifest, VERSION};
use crate::wal::SegmentSize;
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
    /// Staging directory for the copy, which needs as much space as the data directory. It is emptied first and removed
    /// at the end.
    pub spool: PathBuf,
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
    let spool = ScratchDirectory::lock(&options.spool, &options.programs.account).await?;
    let result = copy_and_upload(repository, options, &spool).await;
    spool.remove()?;
    result
}

async fn copy_and_upload(
    repository: &BackupRepository,
    options: &CreateOptions,
    spool: &ScratchDirectory,
) -> Result<Manifest, BackupError> {
    let began_at = clock::now();
    let data = spool.path().join("data");
    copy(options, spool.path(), &data).await?;
    verify(&options.programs, spool.path(), &data).await?;
    let (timeline, start_lsn, end_lsn) = wal_range(&data)?;
    let control = options.programs.control_data(&data).await?;
    let system_id = control.system_id.as_str();
    let segment_size = SegmentSize::try_from(control.segment_bytes).map_err(BackupError::other)?;
    let version_file = data.join("PG_VERSION");
    let version = std::fs::read_to_string(&version_file).map_err(BackupError::file("read", &version_file))?;
    repository.claim(system_id, &options.owner).await?;
    let id = reserve_id(repository, system_id, began_at).await?;
    tracing::Span::current().record("backup", id.as_str());
    let uploaded = pack::upload(repository, system_id, &id, &data).await;
    // The parts of a failed upload would keep a full target full.
    if uploaded.is_err()
        && let Err(error) = repository.remove_backup(system_id, &id).await
    {
        tracing::warn!(%error, "failed to remove the incomplete backup; `conclave backup prune` removes it later");
    }
    let parts = uploaded?;
    let manifest = Manifest {
        version: VERSION,
        id,
        system_id: system_id.to_owned(),
        cluster_id: options.cluster_id.clone(),
        made_by: options.node_name.clone(),
        postgres_version: version.trim().to_owned(),
        began_at,
        ended_at: clock::now(),
        timeline,
        start_lsn,
        end_lsn,
        segment_size,
        bytes: disk_usage(&data)?,
        parts,
    };
    if options.verify {
        pack::verify_checksums(repository, &manifest).await?;
    }
    repository.put_manifest(&manifest).await?;
    Ok(manifest)
}

/// Copies the primary with `pg_basebackup`, including the WAL that makes the copy self-contained.
async fn copy(options: &CreateOptions, dir: &Path, data: &Path) -> Result<(), BackupError> {
    let passfile = dir.join("passfile");
    let line = format!("*:*:*:{}:{}\n", options.user, options.password.expose());
    write_private(&passfile, &line)?;
    options.programs.account.chown(&passfile)?;
    let mut command = options.programs.command("pg_basebackup", dir);
    command
        .env("PGPASSFILE", &passfile)
        .arg("--pgdata")
        .arg(data)
        .args(["--host", &options.host, "--port", &options.port.to_string()])
        .args(["--username", &options.user, "--no-password"])
        .args([
            "--wal-method=stream",
            "--checkpoint=fast",
            "--manifest-checksums=SHA256",
            // The copy is only uploaded. Syncing it would stall the commits on the same disk.
            "--no-sync",
        ]);
    run_program("pg_basebackup", command, STALL_TIMEOUT).await?;
    reject_external_tablespaces(data)
}

/// Fails if the copy links to a tablespace outside it, whose data the backup would lack.
fn reject_external_tablespaces(data: &Path) -> Result<(), BackupError> {
    let dir = data.join("pg_tblspc");
    for entry in std::fs::read_dir(&dir).map_err(BackupError::file("list", &dir))? {
        let path = entry.map_err(BackupError::file("list", &dir))?.path();
        if path.is_symlink() {
            let target = std::fs::read_link(&path).map_err(BackupError::file("read", &path))?;
            return Err(BackupError::Other(format!(
                "the tablespace in {} is outside the data directory, and cannot be backed up: move its tables to \
                 `pg_default`, and drop it",
                target.display()
            )));
        }
    }
    Ok(())
}

/// Runs `pg_verifybackup`, which checks every file, every checksum and the required WAL against PostgreSQL's manifest.
pub(crate) async fn verify(programs: &Launcher, dir: &Path, data: &Path) -> Result<(), BackupError> {
    let mut command = programs.command("pg_verifybackup", dir);
    command.arg("--quiet").arg(data);
    run_program("pg_verifybackup", command, STALL_TIMEOUT).await?;
    Ok(())
}

fn wal_range(data: &Path) -> Result<(u32, Lsn, Lsn), BackupError> {
    let file = data.join("backup_manifest");
    let text = std::fs::read(&file).map_err(BackupError::file("read", &file))?;
    let malformed = |reason: String| BackupError::Damaged {
        what: file.display().to_string(),
        reason,
    };
    let manifest: PostgresManifest = serde_json::from_slice(&text).map_err(|error| malformed(error.to_string()))?;
    let lsn = |text: &str| text.parse::<Lsn>().map_err(|error| malformed(error.to_string()));
    // There are several ranges if the copy was taken from a standby whose primary changed during the copy.
    match (manifest.ranges.first(), manifest.ranges.last()) {
        (Some(first), Some(last)) => Ok((last.timeline, lsn(&first.start)?, lsn(&last.end)?)),
        _ => Err(malformed("it does not name a WAL position".into())),
    }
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

fn disk_usage(path: &Path) -> Result<u64, BackupError> {
    let meta = path.symlink_metadata().map_err(BackupError::file("inspect", path))?;
    if !meta.is_dir() {
        return Ok(meta.len());
    }
    let mut sum = 0;
    for entry in std::fs::read_dir(path).map_err(BackupError::file("list", path))? {
        sum += disk_usage(&entry.map_err(BackupError::file("list", path))?.path())?;
    }
    Ok(sum)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_that_links_to_a_tablespace_is_rejected() {
        let data = tempfile::tempdir().unwrap();
        std::fs::create_dir(data.path().join("pg_tblspc")).unwrap();
        reject_external_tablespaces(data.path()).unwrap();
        std::os::unix::fs::symlink("/srv/fast", data.path().join("pg_tblspc/16384")).unwrap();
        let error = reject_external_tablespaces(data.path()).unwrap_err();
        assert!(error.to_string().contains("the tablespace in /srv/fast"), "{error}");
    }
}
