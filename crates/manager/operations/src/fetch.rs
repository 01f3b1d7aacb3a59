//! Downloads scripts from URLs. The download runs in a tenant process, which has the same environment variables as the
//! script and no more privileges.

use std::collections::BTreeMap;
use std::time::Duration;

use conclave_net::{DownloadError, DownloadLimits, EgressFilter, HttpsClient, TrustedCas, download};
use conclave_types::SecretUrl;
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
    url: SecretUrl,
    certificates: Option<String>,
    #[serde(default)]
    insecure_hosts: Vec<String>,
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
    insecure_hosts: Vec<String>,
) -> Result<Vec<u8>, OperationError> {
    let url = SecretUrl::from(url);
    let redacted_url = url.origin_and_path();
    let failed = |reason: &dyn std::fmt::Display| {
        OperationError::recoverable(format!("failed to download the script at {redacted_url}: {reason}"))
    };
    let request = FetchRequest {
        url,
        certificates,
        insecure_hosts,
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
        DownloadError::HttpStatus { failure, .. } if failure.is_temporary() => 1,
        _ => EXIT_NON_RECOVERABLE,
    }
}

async fn download_to_stdout() -> Result<(), DownloadError> {
    let mut request = Vec::new();
    tokio::io::stdin()
        .read_to_end(&mut request)
        .await
        .map_err(DownloadError::Disk)?;
    let request: FetchRequest = serde_json::from_slice(&request).map_err(|error| DownloadError::Disk(error.into()))?;
    conclave_net::set_insecure_hosts(&request.insecure_hosts);
    let trusted = request.certificates.map_or(TrustedCas::System, TrustedCas::Only);
    let client = HttpsClient::with_egress_filter(EgressFilter::default(), &trusted);
    let client = client.map_err(|error| DownloadError::Connection(error.to_string()))?;
    download(&client, &request.url, LIMITS, &mut tokio::io::stdout()).await?;
    Ok(())
}
