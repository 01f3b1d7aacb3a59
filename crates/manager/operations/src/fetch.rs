//! Scripts at addresses. A process of the operations' account brings them: it has no more rights than the script will have, and the same
//! variables.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt;

use crate::download::{DownloadError, DownloadLimits, download};
use crate::files;
use crate::outcome::OperationError;
use crate::reach::Actor;
use crate::workplace::Workplace;

/// The name that the program is called by when it is to bring a script.
pub(crate) const NAME: &str = "conclave-fetch";
const LIMITS: DownloadLimits = DownloadLimits {
    bytes: 64 * 1024 * 1024,
    time: Duration::from_secs(120),
};
/// The exit code when another attempt would end as this one.
const FINAL: i32 = 3;

/// What to bring.
#[derive(Serialize, Deserialize)]
struct Order {
    url: String,
    certificates: Option<String>,
}

/// Whether a script's path is an address.
pub(crate) fn is_address(path: &str) -> bool {
    path.starts_with("http://") || path.starts_with("https://")
}

/// Brings the script at an address. Its server is verified by `certificates` (PEM), else by what the system trusts.
pub(crate) async fn fetch(
    workplace: &Workplace,
    actor: &Actor,
    environment: &BTreeMap<String, String>,
    url: &str,
    certificates: Option<String>,
) -> Result<Vec<u8>, OperationError> {
    // A password in it is not for messages.
    let shown = url.rsplit('@').next().unwrap_or(url);
    let failed = |why: &dyn std::fmt::Display| {
        OperationError::recoverable(format!("failed to download the script at {shown}: {why}"))
    };
    let order = Order {
        url: url.to_owned(),
        certificates,
    };
    let order = serde_json::to_vec(&order).map_err(|error| failed(&error))?;
    let mut command = workplace.command(NAME);
    command.env_clear().envs(environment).current_dir("/");
    let output = files::run(actor, command, &order)
        .await
        .map_err(|error| failed(&error))?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    let why = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    let error = failed(&why);
    match output.status.code() {
        Some(FINAL) => Err(OperationError::non_recoverable(error.message)),
        _ => Err(error),
    }
}

/// Brings what the order on the standard input names, to the standard output; answers the exit code.
pub(crate) fn main() -> i32 {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let ended = runtime
        .map_err(DownloadError::Disk)
        .and_then(|runtime| runtime.block_on(bring()));
    let Err(error) = ended else { return 0 };
    // The manager reads it, if it is still there.
    let _unread = std::io::Write::write_all(&mut std::io::stderr(), error.to_string().as_bytes());
    match error {
        DownloadError::Broken(_) | DownloadError::Slow(_) | DownloadError::Disk(_) => 1,
        DownloadError::Refused { status, .. } if status.is_server_error() => 1,
        _ => FINAL,
    }
}

async fn bring() -> Result<(), DownloadError> {
    let mut order = Vec::new();
    tokio::io::stdin()
        .read_to_end(&mut order)
        .await
        .map_err(DownloadError::Disk)?;
    let order: Order = serde_json::from_slice(&order).map_err(|error| DownloadError::Address(error.to_string()))?;
    let mut file = None;
    if let Some(certificates) = order.certificates {
        let mut kept = tempfile::NamedTempFile::new().map_err(DownloadError::Disk)?;
        std::io::Write::write_all(&mut kept, certificates.as_bytes()).map_err(DownloadError::Disk)?;
        file = Some(kept);
    }
    let certificates = file.as_ref().map(tempfile::NamedTempFile::path);
    download(
        &order.url,
        certificates,
        LIMITS,
        conclave_net::Reach::default(),
        &mut tokio::io::stdout(),
    )
    .await
}
