//! Asks whichever manager answers.

use std::time::{Duration, Instant};

use bytes::Bytes;
use conclave_agent_protocol::Ask;
use conclave_net::HttpsClient;
use conclave_operations::ApiAccess;
use conclave_runtime::Backoff;
use http_body_util::{BodyExt, Full};
use serde::Serialize;
use serde_json::Value;

use crate::AgentError;

/// A manager that has not said anything for so long is left for the next.
const SILENCE: Duration = Duration::from_secs(15);

pub(crate) struct Request {
    path: String,
    headers: Vec<(&'static str, String)>,
    method: &'static str,
    body: Bytes,
}

impl Request {
    pub(crate) fn get(path: String) -> Self {
        Self {
            path,
            headers: Vec::new(),
            method: "GET",
            body: Bytes::new(),
        }
    }

    pub(crate) fn post(path: &str, body: &impl Serialize) -> Result<Self, AgentError> {
        Ok(Self {
            method: "POST",
            body: serde_json::to_vec(body)?.into(),
            ..Self::get(path.to_owned())
        })
    }

    pub(crate) fn put(path: &str, body: &impl Serialize) -> Result<Self, AgentError> {
        Ok(Self {
            method: "PUT",
            ..Self::post(path, body)?
        })
    }

    pub(crate) fn with(mut self, header: &'static str, value: &str) -> Self {
        self.headers.push((header, value.to_owned()));
        self
    }
}

/// Cheap to clone.
#[derive(Clone)]
pub(crate) struct Managers {
    pub(crate) access: ApiAccess,
    client: HttpsClient,
}

impl Managers {
    pub(crate) fn new(access: ApiAccess) -> Result<Self, AgentError> {
        Ok(Self {
            client: HttpsClient::trusting(&access.authorities)?,
            access,
        })
    }

    /// Asks for a task, for as long as it takes: its operation waits through an outage of all managers.
    pub(crate) async fn for_task(&self, token: &str, ask: &Ask) -> Result<Bytes, AgentError> {
        self.ask(
            &Request::post("/agent/task", ask)?.with("execution-token", token),
            Duration::MAX,
        )
        .await
    }

    /// Asks one after the other, each at least once, until the patience is over.
    pub(crate) async fn ask(&self, request: &Request, patience: Duration) -> Result<Bytes, AgentError> {
        let begun = Instant::now();
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
        loop {
            let mut last = String::new();
            for host in self.access.hosts() {
                match self.ask_one(&host, request).await {
                    Err(AgentError::Unreachable(why)) => last = why,
                    answered => return answered,
                }
                self.access.pass_over(&host);
            }
            if begun.elapsed() >= patience {
                return Err(AgentError::Unreachable(last));
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    async fn ask_one(&self, host: &str, request: &Request) -> Result<Bytes, AgentError> {
        let lost = |why: &dyn std::fmt::Display| AgentError::Unreachable(format!("{host}: {why}"));
        let mut builder = http::Request::builder()
            .method(request.method)
            .uri(self.access.url(host, &request.path))
            .header("content-type", "application/json");
        for (name, value) in &request.headers {
            builder = builder.header(*name, value);
        }
        let built = builder
            .body(Full::new(request.body.clone()))
            .map_err(AgentError::invalid)?;
        let mut answer = self.client.open(built, SILENCE).await.map_err(|error| lost(&error))?;
        let mut body = Vec::new();
        while let Some(frame) = tokio::time::timeout(SILENCE, answer.frame())
            .await
            .map_err(|error| lost(&error))?
        {
            body.extend_from_slice(&frame.map_err(|error| lost(&error))?.into_data().unwrap_or_default());
        }
        let status = answer.status().as_u16();
        if status < 300 {
            return Ok(body.into());
        }
        let said: Value = serde_json::from_slice(&body).unwrap_or_default();
        let message = said["message"]
            .as_str()
            .map_or_else(|| String::from_utf8_lossy(&body).into_owned(), str::to_owned);
        Err(if status > 500 {
            lost(&message)
        } else {
            AgentError::Refused { status, message }
        })
    }
}
