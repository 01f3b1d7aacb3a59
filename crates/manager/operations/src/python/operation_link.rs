//! Serves the log lines, node instances, script and component plan of a Python operation. `conclave_worker.py` is the
//! client.
//!
//! Each request and each response is one line of JSON. The client sends a declined request to the REST API, which also
//! provides the error messages that plugins expect.

use futures::{SinkExt, StreamExt};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::workflow_link::Link;
use crate::bigint::WithBigInts;
use crate::call::{NodeWithInstance, OperationCall, Subject};
use crate::component::PlanRequest;
use crate::dispatcher::SCRIPT_TASK;
use crate::services::{OperationServices, Origin, ServiceError};

const MAX_SCRIPT_BYTES: usize = 1 << 20;
const LEVELS: [&str; 5] = ["debug", "info", "warning", "error", "critical"];

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Request {
    ComponentPlan(Box<PlanRequest>),
    Lines {
        task_id: String,
        /// The node instance that the lines name. The lines of a relationship's operation name none.
        instance: Option<String>,
        lines: Vec<Line>,
    },
    Script {
        tenant: String,
        blueprint: String,
        deployment: String,
        path: String,
    },
    Read {
        instance: String,
    },
    Update {
        instance: String,
        version: i32,
        properties: Map<String, Value>,
    },
}

#[derive(Deserialize)]
struct Line {
    /// An event has no level.
    level: Option<String>,
    text: String,
}

#[derive(Serialize)]
#[serde(tag = "status", rename_all = "snake_case")]
enum Response {
    Done,
    Found(Box<NodeWithInstance>),
    Script { source: String },
    Planned { plan: Value },
    Conflict,
    Declined,
}

/// Responds to requests until the process disconnects. An agent serves only plans and reads, which the REST API
/// would count against the memory of the execution's user.
pub(super) async fn serve(
    link: Link,
    call: &OperationCall,
    services: &dyn OperationServices,
    is_central: bool,
) -> std::io::Result<()> {
    let mut connection = link.accept().await;
    while let Some(line) = connection.next().await {
        let line = line.map_err(std::io::Error::other)?;
        let response = match crate::bounded_json::parse(line.as_bytes()) {
            Ok(request) if is_central || matches!(request, Request::ComponentPlan(_) | Request::Read { .. }) => {
                respond(request, call, services).await
            }
            _ => Response::Declined,
        };
        let response = serde_json::to_value(response)?;
        let response = serde_json::to_string(&WithBigInts(&response))?;
        connection.send(response).await.map_err(std::io::Error::other)?;
    }
    Ok(())
}

fn is_subject(call: &OperationCall, id: &str) -> bool {
    match &call.subject {
        Subject::Deployment => false,
        Subject::NodeInstance(own) => own.instance.id == id,
        Subject::Relationship { source, target } => source.instance.id == id || target.instance.id == id,
    }
}

async fn respond(request: Request, call: &OperationCall, services: &dyn OperationServices) -> Response {
    match request {
        Request::ComponentPlan(request) => Response::Planned {
            plan: request.respond(),
        },
        Request::Lines {
            task_id,
            instance,
            lines,
        } => {
            let is_own = call.context.task_id == Some(task_id) && instance.is_none_or(|id| is_subject(call, &id));
            if !is_own || !lines.iter().all(has_standard_level) {
                return Response::Declined;
            }
            for line in lines {
                match &line.level {
                    Some(level) => services.log(level, &line.text).await,
                    None => services.event(&line.text).await,
                }
            }
            Response::Done
        }
        Request::Script {
            tenant,
            blueprint,
            deployment,
            path,
        } => {
            let context = &call.context;
            let is_own_deployment = context.tenant == Some(tenant) && context.deployment_id == Some(deployment);
            let is_own_script = call.inputs.get("script_path").and_then(Value::as_str) == Some(path.as_str());
            if !is_own_deployment || !is_own_script || context.blueprint_id != Some(blueprint) {
                return Response::Declined;
            }
            // For another plugin, the file is an ordinary resource.
            let origin = if context.task_name == SCRIPT_TASK {
                Origin::Script
            } else {
                Origin::Nearest
            };
            read_script(&path, origin, services).await
        }
        Request::Read { instance } if is_subject(call, &instance) => {
            match services.instances(&[instance]).await.map(|mut found| found.pop()) {
                Ok(Some(found)) => Response::Found(Box::new(found)),
                _ => Response::Declined,
            }
        }
        Request::Update {
            instance,
            version,
            properties,
        } if is_subject(call, &instance) => match services.update_instance(&instance, version, &properties).await {
            Ok(_) => Response::Done,
            Err(ServiceError::Conflict(_)) => Response::Conflict,
            Err(ServiceError::NotFound(_) | ServiceError::Failed(_)) => Response::Declined,
        },
        Request::Read { .. } | Request::Update { .. } => Response::Declined,
    }
}

/// Reads a script, for which Cloudify's library would need several HTTPS requests.
async fn read_script(path: &str, origin: Origin, services: &dyn OperationServices) -> Response {
    let Ok(content) = services.resource(path, origin).await else {
        return Response::Declined;
    };
    match std::str::from_utf8(&content) {
        Ok(source) if source.len() <= MAX_SCRIPT_BYTES => Response::Script {
            source: source.to_owned(),
        },
        _ => Response::Declined,
    }
}

fn has_standard_level(line: &Line) -> bool {
    line.level.as_deref().is_none_or(|level| LEVELS.contains(&level))
}
