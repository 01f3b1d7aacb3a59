//! Uploads, deploys and installs the example blueprint.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use conclave_archive::pack_tar_gz;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::cluster::{Progress, UpError};
use crate::rest::{RestClient, RestError};
use crate::wait::STALL_TIMEOUT;

const NAME: &str = "hello-world";
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Installs the blueprint in `dir` as the deployment `hello-world` and returns its outputs. An existing blueprint or
/// deployment of that name is left unchanged.
///
/// # Errors
/// When a request or an operation fails, or the installation stalls.
pub async fn run_demo(
    client: &RestClient,
    dir: &Path,
    inputs: Value,
    progress: &dyn Progress,
) -> Result<Value, UpError> {
    let archive = pack_tar_gz(dir, NAME).map_err(|source| UpError::System {
        action: format!("pack {}", dir.display()),
        source,
    })?;
    create(client, "blueprints", archive.into()).await?;
    let deployment = body(&json!({"blueprint_id": NAME, "inputs": inputs}));
    if create(client, "deployments", deployment).await? {
        progress.step("installing the example");
        install(client).await?;
        progress.step("installed the example");
    } else {
        progress.step("the example deployment already exists");
    }
    let mut response = get(client, &format!("deployments/{NAME}/outputs")).await?;
    Ok(response["outputs"].take())
}

/// Creates the example's resource in a collection. Returns `false` if it already exists.
async fn create(client: &RestClient, collection: &str, body: Bytes) -> Result<bool, RestError> {
    match client
        .expect("PUT", &format!("/api/v3.1/{collection}/{NAME}"), body)
        .await
    {
        Ok(_) => Ok(true),
        Err(RestError::Rejected { status: 409, .. }) => Ok(false),
        Err(error) => Err(error),
    }
}

async fn get(client: &RestClient, path: &str) -> Result<Value, RestError> {
    client.expect("GET", &format!("/api/v3.1/{path}"), Bytes::new()).await
}

fn body(value: &Value) -> Bytes {
    value.to_string().into()
}

async fn install(client: &RestClient) -> Result<(), UpError> {
    let start = body(&json!({"deployment_id": NAME, "workflow_id": "install"}));
    let execution = client.expect("POST", "/api/v3.1/executions", start).await?;
    let id = execution["id"].as_str().unwrap_or_default();
    let mut events_seen = 0;
    let mut last_event = Instant::now();
    loop {
        let execution = get(client, &format!("executions/{id}")).await?;
        let status = execution["status"].as_str().unwrap_or_default();
        match status {
            "terminated" => return Ok(()),
            "failed" | "cancelled" => {
                let error = execution["error"].as_str().unwrap_or_default();
                return Err(UpError::Example(format!("execution {id} {status} {error}")));
            }
            _ => {}
        }
        let page = get(
            client,
            &format!("events?execution_id={id}&_offset={events_seen}&_sort=_storage_id"),
        )
        .await?;
        let events = page["items"].as_array().map(Vec::as_slice).unwrap_or_default();
        if let Some(failure) = events.iter().find_map(failure) {
            // The workflow would retry the operation for 15 minutes.
            let cancel = body(&json!({"action": "force-cancel"}));
            client
                .expect("POST", &format!("/api/v3.1/executions/{id}"), cancel)
                .await?;
            return Err(UpError::Example(failure));
        }
        if !events.is_empty() {
            (events_seen, last_event) = (events_seen + events.len(), Instant::now());
        } else if last_event.elapsed() >= STALL_TIMEOUT {
            return Err(UpError::Stalled {
                step: format!("execution {id} (status: {status})"),
                timeout: STALL_TIMEOUT,
                log: "manager.log".into(),
            });
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the error message if the event reports a failed operation.
fn failure(event: &Value) -> Option<String> {
    let kind = event["event_type"].as_str()?;
    matches!(kind, "task_failed" | "task_rescheduled")
        .then(|| event["message"].as_str().unwrap_or("an operation failed").to_owned())
}
