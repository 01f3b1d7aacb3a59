//! Downloads scripts from URLs. The download runs in a tenant process, which has the same environment variables as the
//! script and no more privileges.

use std::collections::BTreeMap;
use std::time::Duration;

use conclave_net::{DownloadError, DownloadLimits, download};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt;

use crate::files;
use crate::outcome::OperationError;
use crate::sandbox::{Program, Sandbox};

/// The `argv[0]` that makes this program act as the download helper.
pub(crate) const NAME: &str = "conclave-fetch";
const LIMITS: DownloadLimits = DownloadLimits {
    max_bytes: 64 * 1024 * 1024,
    timeout: Duration::from_secs(120),
};
/// The exit code for an error that a retry would not fix.
const EXIT_NON_RECOVERABLE: i32 = 3;

/// The request that the helper reads from standard input.
#[derive(Serialize, Deserialize)]
struct FetchRequest {
    url: String,
    certificates: Option<String>,
}

/// Returns whether a script path is an HTTP or HTTPS URL.
pub(crate) fn is_url(path: &str) -> bool {
    path.starts_with("http://") || path.starts_with("https://")
}

/// Downloads a script. The server is verified with `certificates` (PEM), or else with the system's trusted CAs.
pub(crate) async fn fetch(
    sandbox: &Sandbox,
    environment: BTreeMap<String, String>,
    url: &str,
    certificates: Option<String>,
) -> Result<Vec<u8>, OperationError> {
    // A password in the URL must not appear in messages.
    let redacted_url = url.rsplit('@').next().unwrap_or(url);
    let failed = |reason: &dyn std::fmt::Display| {
        OperationError::recoverable(format!("failed to download the script at {redacted_url}: {reason}"))
    };
    let request = FetchRequest {
        url: url.to_owned(),
        certificates,
    };
    let request = serde_json::to_vec(&request).map_err(|error| failed(&error))?;
    let mut program = Program::helper(NAME);
    program.environment = environment;
    let output = files::run(sandbox, &program, &request)
        .await
        .map_err(|error| failed(&error))?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    let reason = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    let error = failed(&reason);
    match output.status.code() {
        Some(EXIT_NON_RECOVERABLE) => Err(OperationError::non_recoverable(error.message)),
        _ => Err(error),
    }
}

/// Runs as the download helper: reads a request from standard input and writes the file to standard output. Returns the
/// exit code.
pub(crate) fn main() -> i32 {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let result = runtime
        .map_err(DownloadError::Disk)
        .and_then(|runtime| runtime.block_on(download_to_stdout()));
    let Err(error) = result else { return 0 };
    // The manager reads this message, unless it has exited.
    let _ignored = std::io::Write::write_all(&mut std::io::stderr(), error.to_string().as_bytes());
    match error {
        DownloadError::Connection(_) | DownloadError::Timeout(_) | DownloadError::Disk(_) => 1,
        DownloadError::HttpStatus { status, .. } if status.is_server_error() => 1,
        _ => EXIT_NON_RECOVERABLE,
    }
}

async fn download_to_stdout() -> Result<(), DownloadError> {
    let mut request = Vec::new();
    tokio::io::stdin()
        .read_to_end(&mut request)
        .await
        .map_err(DownloadError::Disk)?;
    let request: FetchRequest =
        serde_json::from_slice(&request).map_err(|error| DownloadError::InvalidUrl(error.to_string()))?;
    let mut file = None;
    if let Some(certificates) = request.certificates {
        let mut temp_file = tempfile::NamedTempFile::new().map_err(DownloadError::Disk)?;
        std::io::Write::write_all(&mut temp_file, certificates.as_bytes()).map_err(DownloadError::Disk)?;
        file = Some(temp_file);
    }
    let certificates = file.as_ref().map(tempfile::NamedTempFile::path);
    download(
        &request.url,
        certificates,
        LIMITS,
        conclave_net::EgressFilter::default(),
        &mut tokio::io::stdout(),
    )
    .await
}
