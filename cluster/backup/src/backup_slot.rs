//! Retains the WAL that a running base backup needs. `pg_basebackup` reads that WAL only at its end.

use std::process::Stdio;
use std::time::Duration;

use conclave_postgres::{DatabaseError, output_tail};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};

use crate::BackupError;

const TIMEOUT: Duration = Duration::from_secs(120);

/// A temporary replication slot. It ends with its connection, which ends with this value or this process.
pub(crate) struct BackupSlot {
    pub(crate) system_id: String,
    _psql: Child,
}

impl BackupSlot {
    /// `psql` must have the options with which it reaches the primary.
    pub(crate) async fn create(mut psql: Command) -> Result<Self, BackupError> {
        psql.args(["--no-psqlrc", "--quiet", "--no-align", "--tuples-only"])
            .args(["--set=ON_ERROR_STOP=1", "--dbname=replication=true"]);
        psql.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let failed = |output: String| DatabaseError::Program {
            program: "psql",
            output,
        };
        let mut child = psql.spawn().map_err(|error| failed(error.to_string()))?;
        let Ok(response) = tokio::time::timeout(TIMEOUT, create_slot(&mut child)).await else {
            return Err(BackupError::Timeout("creating the backup's replication slot"));
        };
        match response {
            Some(system_id) => Ok(Self {
                system_id,
                _psql: child,
            }),
            None => {
                let ended = child.wait_with_output().await;
                let output = ended.map_or_else(|error| error.to_string(), |ended| output_tail(&ended.stderr));
                Err(failed(output).into())
            }
        }
    }
}

/// Returns the database's system identifier, or `None` if `psql` has ended. Its standard error then has the reason.
async fn create_slot(psql: &mut Child) -> Option<String> {
    let name = format!("conclave_backup_{}", uuid::Uuid::new_v4().simple());
    let commands = format!("CREATE_REPLICATION_SLOT {name} TEMPORARY PHYSICAL RESERVE_WAL;\nIDENTIFY_SYSTEM;\n");
    psql.stdin.as_mut()?.write_all(commands.as_bytes()).await.ok()?;
    let mut rows = BufReader::new(psql.stdout.as_mut()?).lines();
    let _slot = rows.next_line().await.ok()??;
    let identity = rows.next_line().await.ok()??;
    identity.split('|').next().map(str::to_owned)
}
