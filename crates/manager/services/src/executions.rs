//! Starts, controls and deletes executions and groups of executions.

use conclave_executor::{ExecutionGroupRequest, StartError, StartExecutionRequest};
use conclave_model::{
    ControlExecution, DEFAULT_WAIT_AFTER_FAIL, DeleteExecutions, DeletedExecutions, Execution, ExecutionAction,
    ExecutionDetails, ExecutionGroup, ExecutionGroupId, ExecutionId, ExecutionStatus, GROUP_UPDATE_WORKFLOW,
    StartExecution, StartExecutionGroup, UpdateExecutionGroup, non_empty,
};
use conclave_runtime::clock;
use conclave_schedules::parse_schedule_time;
use conclave_store::{ExecutionGroupChange, ListQuery, NewExecution, Resource};
use conclave_store::{TenantScope, WritableResource};
use jiff::Timestamp;
use serde_json::Value;

use crate::{Error, Result, Session};

/// Default number of a group's executions that run concurrently.
const DEFAULT_CONCURRENCY: i32 = 5;

impl Session {
    pub async fn execution_get(&self, id: ExecutionId) -> Result<ExecutionDetails> {
        let execution: Execution = self.get(id).await?;
        let has_stopped = matches!(execution.status, ExecutionStatus::Failed | ExecutionStatus::Cancelled);
        Ok(ExecutionDetails {
            execution,
            can_resume: has_stopped && !self.store.execution_is_superseded(id).await?,
            waits_for: self.store.execution_waits_for(id).await?,
            schedule_id: self.store.schedule_of_execution(id).await?,
        })
    }

    /// Returns whether the execution has left the queue. The managers decide this and start it themselves.
    pub async fn execution_should_start(&self, id: ExecutionId) -> Result<bool> {
        let status = self.get::<Execution>(id).await?.status;
        Ok(matches!(status, ExecutionStatus::Pending | ExecutionStatus::Started))
    }

    pub async fn execution_start(&self, request: StartExecution) -> Result<Execution> {
        for (name, value) in [
            ("deployment_id", &*request.deployment_id),
            ("workflow_id", &request.workflow_id),
        ] {
            non_empty(Some(value)).ok_or_else(|| Error::bad_request(format!("{name} is missing")))?;
        }
        self.authorize_operation_inputs(&request.parameters)?;
        let deployment = self.modifiable(&request.deployment_id).await?;
        self.reject_decimal_parameters(deployment.id(), &request.workflow_id, &request.parameters)
            .await?;
        self.reject_protected_uninstall(&request).await?;
        if request.workflow_id == "uninstall" && request.parameters.get("recursive") == Some(&Value::Bool(true)) {
            let descendants = self.store.deployment_descendants(deployment.tenant(), deployment.id());
            for child in descendants.await? {
                self.affected_deployment(&child).await?;
            }
        }
        if non_empty(request.scheduled_time.as_deref()).is_some() {
            self.authorize_scheduled_execution(deployment.id()).await?;
        }
        let parameter_values: Value = request.parameters.values().cloned().collect();
        self.record_sent_secrets(deployment.id(), &parameter_values).await?;
        let start = StartExecutionRequest {
            deployment,
            workflow: request.workflow_id,
            parameters: request.parameters,
            creator: self.user_id(),
            is_dry_run: request.dry_run,
            allow_custom_parameters: request.allow_custom_parameters,
            force: request.force,
            queue: request.queue,
            scheduled_for: non_empty(request.scheduled_time.as_deref())
                .map(scheduled_time)
                .transpose()?,
            wait_after_fail: request.wait_after_fail.unwrap_or(DEFAULT_WAIT_AFTER_FAIL),
        };
        let id = request.id.unwrap_or_else(|| ExecutionId(uuid::Uuid::new_v4()));
        // With its own ID, a client can safely retry a request whose response was lost.
        let same = ListQuery::all(self.scope())
            .with("id", &id.to_string())
            .with("deployment_id", start.deployment.id())
            .with("workflow_id", &start.workflow)
            .with("created_by", self.username());
        let create = async {
            let cascade = self.prepare_cascade(&start).await?;
            let all = [
                vec![NewExecution {
                    id,
                    ..self.executor.prepare(start).await?
                }],
                cascade,
            ]
            .concat();
            Ok::<_, Error>(self.store.executions_create(&all).await.map_err(StartError::from)?)
        };
        match create.await {
            Ok(()) => self.get(id).await,
            Err(error) => Ok(self.store.find(&same).await?.pop().ok_or(error)?),
        }
    }

    /// Gives an early response to a request that the executor would fail because of deletion protection.
    pub(crate) async fn reject_protected_uninstall(&self, request: &StartExecution) -> Result<()> {
        if request.dry_run {
            return Ok(());
        }
        let id = &request.deployment_id;
        let protections = self.store.protections_for(&self.reader()?, id).await?;
        if protections.covers_all_instances()
            && self
                .executor
                .workflow_uninstalls(self.tenant()?, id, &request.workflow_id)
                .await?
        {
            protections.check_uninstall_all()?;
        }
        Ok(())
    }

    pub async fn execution_control(
        &self,
        id: ExecutionId,
        ControlExecution { action }: ControlExecution,
    ) -> Result<Execution> {
        self.control_one(id, &action).await?;
        let execution: Execution = self.get(id).await?;
        self.control_cascade(&execution, &action).await?;
        Ok(execution)
    }

    pub(crate) async fn control_one(&self, id: ExecutionId, action: &ExecutionAction) -> Result<()> {
        let target = self.modifiable(&id).await?;
        if matches!(action, ExecutionAction::Resume | ExecutionAction::ForceResume) {
            let execution: Execution = self.get(id).await?;
            self.authorize_work_as(&execution.owner, "resume an execution")?;
        }
        match action {
            ExecutionAction::Resume => self.executor.resume(&target, id, false).await?,
            ExecutionAction::ForceResume => self.executor.resume(&target, id, true).await?,
            cancel => self.executor.cancel(&target, id, cancel.as_str()).await?,
        }
        Ok(())
    }

    /// Deletes the finished executions that match a query.
    pub async fn executions_delete(&self, query: &ListQuery, request: DeleteExecutions) -> Result<DeletedExecutions> {
        if request.keep_last == Some(0) || request.keep_last.is_some() && request.to_datetime.is_some() {
            return Err(Error::bad_request(
                "either `to_datetime` or a positive `keep_last` is required",
            ));
        }
        let until = request
            .to_datetime
            .map(|text| parse_schedule_time(&text, clock::now()))
            .transpose()?;
        let deleted = self
            .store
            .executions_delete(
                &self.writable_scope()?,
                query,
                until,
                request.keep_last.unwrap_or_default(),
            )
            .await?;
        deleted.iter().for_each(|id| self.affected.add(id));
        Ok(DeletedExecutions {
            count: deleted.len() as u64,
        })
    }

    pub async fn execution_group_start(&self, request: StartExecutionGroup) -> Result<ExecutionGroup> {
        let deployment_group = non_empty(request.deployment_group_id);
        if request.deployment_ids.is_none() && deployment_group.is_none() {
            return Err(Error::bad_request("deployment_group_id is missing"));
        }
        for deployment in request.deployment_ids.iter().flatten() {
            self.modifiable(deployment).await?;
        }
        let per_deployment = request.parameters.values().filter_map(Value::as_object);
        for parameters in per_deployment.chain([&request.default_parameters]) {
            self.authorize_operation_inputs(parameters)?;
        }
        let default_max_failures = (request.workflow_id == GROUP_UPDATE_WORKFLOW).then_some(1);
        let request = ExecutionGroupRequest {
            principal: self.principal.clone(),
            tenant: self.tenant()?.to_owned(),
            workflow: request.workflow_id,
            deployment_group,
            deployments: request.deployment_ids.unwrap_or_default(),
            default_parameters: request.default_parameters,
            parameters: request.parameters,
            allow_custom_parameters: false,
            force: request.force,
            concurrency: request.concurrency.unwrap_or(DEFAULT_CONCURRENCY),
            max_failures: valid_max_failures(request.max_failures)?.or(default_max_failures),
        };
        self.record_secrets_sent_to_group(&request).await?;
        for deployment in self.executor.group_deployments(&request).await? {
            self.reject_decimal_parameters(&deployment, &request.workflow, &request.parameters_of(&deployment))
                .await?;
        }
        let id = match request.workflow.as_str() {
            GROUP_UPDATE_WORKFLOW => self.update_all(&request).await?,
            _ => self.executor.group_start(&request).await?,
        };
        let group: ExecutionGroup = self.get(ExecutionGroupId(id)).await?;
        self.affected.add_all(Resource::EXECUTIONS, &group.execution_ids);
        Ok(group)
    }

    /// Checks that the caller may change a group and all of its executions.
    pub(crate) async fn modifiable_group(&self, id: ExecutionGroupId) -> Result<WritableResource<ExecutionGroupId>> {
        let target = self.modifiable(&id).await?;
        let id = id.to_string();
        let count = async |scope| {
            let mut query = ListQuery::all(scope).with("execution_group_id", &id);
            query.size = Some(1);
            query.is_counted = true;
            let page = self.store.list_unparsed(Resource::EXECUTIONS, &query).await;
            page.map(|page| page.total)
        };
        if count(TenantScope::All).await? > count(self.scope()).await? {
            return Err(Error::forbidden(conclave_executor::AFFECTS_PRIVATE_DEPLOYMENT));
        }
        Ok(target)
    }

    pub async fn execution_group_control(
        &self,
        id: ExecutionGroupId,
        ControlExecution { action }: ControlExecution,
    ) -> Result<ExecutionGroup> {
        let target = self.modifiable_group(id).await?;
        if matches!(action, ExecutionAction::Resume | ExecutionAction::ForceResume) {
            let group: ExecutionGroup = self.get(id).await?;
            self.authorize_work_as(&group.owner, "resume an execution group")?;
        }
        match action {
            ExecutionAction::Resume => self.executor.group_resume(&target, id, false).await?,
            ExecutionAction::ForceResume => self.executor.group_resume(&target, id, true).await?,
            cancel => self.executor.group_cancel(&target, id, cancel.as_str()).await?,
        }
        self.get(id).await
    }

    pub async fn execution_group_update(
        &self,
        id: ExecutionGroupId,
        request: UpdateExecutionGroup,
    ) -> Result<ExecutionGroup> {
        let target = self.modifiable_group(id).await?;
        let change = ExecutionGroupChange {
            concurrency: request.concurrency,
            max_failures: valid_max_failures(request.max_failures)?,
            success_group: request.success_group_id.map(Into::into),
            failure_group: request.failure_group_id.map(Into::into),
        };
        self.store.execution_group_change(&target, &change).await?;
        self.get(id).await
    }
}

fn valid_max_failures(limit: Option<i32>) -> Result<Option<i32>> {
    match limit {
        Some(..=0) => Err(Error::bad_request(
            "max_failures must be at least 1, which pauses the group at its first failure",
        )),
        limit => Ok(limit),
    }
}

fn scheduled_time(text: &str) -> Result<Timestamp> {
    let parsed = jiff::fmt::strtime::parse("%Y%m%d%H%M%z", text).and_then(|time| time.to_timestamp());
    let parsed = parsed.or_else(|_| parse_schedule_time(text, clock::now()));
    parsed.map_err(|_| {
        Error::bad_request(format!(
            "scheduled_time: {text:?} is not a time such as 202701041530+0100, 2027-01-04 14:30 (in UTC) or +2 hours"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::scheduled_time;

    #[test]
    fn scheduled_time_requires_a_utc_offset() {
        assert_eq!(
            scheduled_time("202612171930+0200").unwrap().to_string(),
            "2026-12-17T17:30:00Z"
        );
        assert!(scheduled_time("202612171930").is_err());
        assert!(scheduled_time("tomorrow").is_err());
    }
}
