//! One user's REST client, and the fields of the resources that the test reads.

use std::time::Duration;

use bytes::Bytes;
use conclave_localcluster::RestClient;
use jiff::Timestamp;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::blueprint::DEFAULT_SCHEDULE_PREFIX;
use crate::scenario::Region;
use crate::violation::{Checked, Invariant};

const TIMEOUT: Duration = Duration::from_secs(120);

/// The body of an accepted request, or the error code and message of a refused one.
pub type Answer = Result<Value, String>;

pub struct Client(pub RestClient);

/// A resource that the API lists.
pub trait Listed: DeserializeOwned {
    /// The path, and the query that selects the type's fields.
    const PATH: &str;
}

impl Client {
    /// Sends a request such as `PUT /deployments/app`. The manager may refuse it, but must not fail.
    pub async fn send(&self, request: &str, body: Value) -> Checked<Answer> {
        let (method, path) = request.split_once(' ').unwrap();
        let body = match body {
            Value::Null => Bytes::new(),
            body => body.to_string().into(),
        };
        let response = match self.0.call(method, &format!("/api/v3.1{path}"), body, TIMEOUT).await {
            Ok(response) => response,
            Err(error) => return Invariant::ServerError.violated(format!("{request}: {error}")),
        };
        let text = |key: &str| response.body[key].as_str().unwrap_or_default().to_owned();
        let refusal = format!("{}: {}", text("error_code"), text("message"));
        match response.status {
            ..300 => Ok(Ok(response.body)),
            300..500 => Ok(Err(refusal)),
            status => Invariant::ServerError.violated(format!("{request}: {status} {refusal}")),
        }
    }

    /// Sends a request whose refusal violates this invariant.
    pub async fn require(&self, invariant: Invariant, request: &str, body: Value) -> Checked<Value> {
        let answer = self.send(request, body).await?;
        answer.or_else(|refusal| invariant.violated(format!("{request} is refused: {refusal}")))
    }

    pub async fn list<T: Listed>(&self) -> Checked<Vec<T>> {
        let request = format!("GET {}", T::PATH);
        let mut page = self.require(Invariant::ServerError, &request, Value::Null).await?;
        Ok(serde_json::from_value(page["items"].take()).unwrap_or_else(|error| panic!("{request}: {error}")))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Execution {
    pub id: String,
    pub deployment_id: Option<String>,
    pub workflow_id: String,
    pub status: String,
    pub error: Option<String>,
    pub created_at: Timestamp,
    pub ended_at: Option<Timestamp>,
}

impl Listed for Execution {
    const PATH: &str =
        "/executions?_sort=created_at&_include=id,deployment_id,workflow_id,status,error,created_at,ended_at";
}

impl Execution {
    pub fn deployment(&self) -> &str {
        self.deployment_id.as_deref().unwrap_or_default()
    }

    pub fn has_succeeded(&self) -> bool {
        self.status == "terminated"
    }

    pub fn has_stopped(&self) -> bool {
        self.status == "failed" || self.status == "cancelled"
    }

    pub fn has_ended(&self) -> bool {
        self.has_succeeded() || self.has_stopped()
    }

    pub fn is_scheduled(&self) -> bool {
        self.status == "scheduled"
    }

    pub fn is_queued(&self) -> bool {
        self.status == "queued"
    }

    pub fn is_running(&self) -> bool {
        !self.has_ended() && !self.is_scheduled() && !self.is_queued()
    }
}

#[derive(Debug, Deserialize)]
pub struct Instance {
    pub id: String,
    pub deployment_id: String,
    pub node_id: String,
    pub state: String,
    pub index: Option<u32>,
    system_properties: Option<Map<String, Value>>,
}

impl Listed for Instance {
    const PATH: &str = "/node-instances?_include=id,deployment_id,node_id,state,index,system_properties";
}

impl Instance {
    /// Returns whether the manager tells users that the instance differs from its blueprint.
    pub fn has_pending_changes(&self) -> bool {
        let mut properties = self.system_properties.iter().flatten();
        properties.any(|(key, _)| key.starts_with("pending_"))
    }
}

#[derive(Debug, Deserialize)]
pub struct Inputs {
    pub region: Option<Region>,
    pub url: Option<Value>,
}

#[derive(Debug, Deserialize)]
pub struct Label {
    pub key: String,
    pub value: String,
}

#[derive(Debug, Deserialize)]
pub struct StoredDeployment {
    pub id: String,
    pub blueprint_id: String,
    pub display_name: String,
    pub inputs: Inputs,
    pub labels: Vec<Label>,
}

impl Listed for StoredDeployment {
    const PATH: &str = "/deployments?_include=id,blueprint_id,display_name,inputs,labels";
}

#[derive(Debug, Deserialize)]
pub struct Health {
    pub id: String,
    pub status: String,
    pub reason: Option<String>,
}

impl Listed for Health {
    const PATH: &str = "/deployment-health";
}

#[derive(Debug, Deserialize)]
pub struct Update {
    pub deployment_id: String,
    pub execution_id: Option<String>,
    pub state: String,
    pub old_blueprint_id: String,
    pub old_inputs: Inputs,
}

impl Listed for Update {
    const PATH: &str =
        "/deployment-updates?_sort=created_at&_include=deployment_id,execution_id,state,old_blueprint_id,old_inputs";
}

impl Update {
    pub fn has_succeeded(&self) -> bool {
        self.state == "successful"
    }
}

#[derive(Debug, Deserialize)]
pub struct Modification {
    pub deployment_id: String,
    pub status: String,
}

impl Listed for Modification {
    const PATH: &str = "/deployment-modifications?_include=deployment_id,status";
}

#[derive(Debug, Deserialize)]
pub struct Schedule {
    pub id: String,
    pub deployment_id: String,
    pub next_occurrence: Option<Value>,
}

impl Listed for Schedule {
    const PATH: &str = "/execution-schedules?_include=id,deployment_id,next_occurrence";
}

impl Schedule {
    pub fn is_declared(&self) -> bool {
        self.id.starts_with(DEFAULT_SCHEDULE_PREFIX)
    }
}

#[derive(Debug, Deserialize)]
pub struct StoredBlueprint {
    pub id: String,
}

impl Listed for StoredBlueprint {
    const PATH: &str = "/blueprints?_include=id";
}
