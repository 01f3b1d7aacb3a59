//! Accepts posted logs and events, and counts and deletes stored ones.

use conclave_events::{EventOrigin, parse_posted};
use conclave_model::{EventClass, EventRate, ExecutionGroup, ExecutionId, List, PostEvents};
use conclave_runtime::clock;
use conclave_store::ListQuery;

use crate::{Error, Result, Session};

impl Session {
    /// Returns the number of lines. The response waits until they are stored, because the client then forgets them.
    /// During a database outage, an operation's lines stay queued instead, so that logging does not fail it.
    pub async fn events_post(&self, request: PostEvents) -> Result<usize> {
        self.tenant()?;
        let origin = EventOrigin {
            execution: self.posting_execution(&request).await?,
            manager: request.manager_name,
            agent: request.agent_name,
        };
        let mut lines = Vec::new();
        for (key, class, messages) in [
            ("events", EventClass::Event, request.events),
            ("logs", EventClass::Log, request.logs),
        ] {
            let invalid = |reason| Error::bad_request(format!("{key}: an item is invalid: {reason}"));
            lines.extend(parse_posted(&origin, class.as_str(), messages, clock::now()).map_err(invalid)?);
        }
        let count = lines.len();
        if self.principal.execution.is_none() {
            self.logs.store(lines).await?;
        } else {
            for line in lines {
                self.logs.send(line).await;
            }
            self.logs.flush().await;
        }
        Ok(count)
    }

    /// Returns the execution that the lines belong to. An execution token can only write to its own execution; other
    /// callers must specify an execution or a group in their tenant.
    async fn posting_execution(&self, request: &PostEvents) -> Result<ExecutionId> {
        let requested = match (request.execution_id, request.execution_group_id) {
            (Some(_), Some(_)) => {
                return Err(Error::conflict(
                    "execution_id and execution_group_id are mutually exclusive",
                ));
            }
            (None, Some(group)) => self.get::<ExecutionGroup>(group).await?.execution_ids.first().copied(),
            (execution, None) => execution,
        };
        match (&self.principal.execution, requested) {
            // The status is 400 because clients retry a 403 for a minute.
            (Some((own, _)), Some(requested)) if *own != requested => Err(Error::bad_request(format!(
                "execution_id: the token belongs to execution {own}"
            ))),
            (Some((own, _)), _) => Ok(*own),
            (None, Some(requested)) => self.modifiable(&requested).await.map(|_| requested),
            (None, None) => Err(Error::conflict("execution_id is missing")),
        }
    }

    /// Deletes the events of the deployment that the query selects, and also its logs if the query includes them.
    pub async fn events_delete(&self, query: &ListQuery) -> Result<u64> {
        let filter_on = |field: &str| query.equal.iter().find(|(name, _)| name == field);
        if filter_on("deployment_id").is_none() {
            return Err(Error::bad_request(
                "deployment_id is missing: events are deleted by deployment",
            ));
        }
        if filter_on("type").is_none_or(|(_, kinds)| !kinds.iter().any(|kind| kind == EventClass::Event.as_str())) {
            return Err(Error::bad_request(
                "type: cloudify_event is required; cloudify_log may be added",
            ));
        }
        Ok(self.store.events_delete(&self.writable_scope()?, query).await?)
    }

    pub async fn event_rates(&self) -> Result<List<EventRate>> {
        let reader = self.reader()?;
        let query = ListQuery::all((&reader).into());
        Ok(List::complete(self.store.event_rates(&query).await?))
    }
}
