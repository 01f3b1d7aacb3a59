//! Uninstalling the deployments that another one is the parent of, before that one.

use std::collections::BTreeSet;
use std::time::Duration;

use conclave_store::{Reader, StoreError};
use conclave_types::ExecutionStatus;
use conclave_workflow::{Phase, Verdict};
use serde_json::{Map, json};

use crate::error::StartError;
use crate::groups::GroupOrder;
use crate::run::{Run, Stop};

/// Between two looks at how far they are.
const PAUSE: Duration = Duration::from_secs(1);
/// So many are uninstalled at once.
const CONCURRENCY: i32 = 5;

impl Run {
    /// Uninstalls them by a group of executions, which has the id of this one: whoever takes this one over finds it. Each does the same with its own.
    pub(crate) async fn uninstall_children(&mut self) -> Result<Phase, Stop> {
        let group = self.claim.id.0;
        let progress = self.patiently(|| self.store().execution_group_progress(group)).await?;
        match progress {
            None => self.start_children().await?,
            // Whoever resumes this one resumes those that have failed.
            Some(progress) if progress.is_over && self.claim.resume => {
                let tenant = self.claim.tenant.clone();
                self.patiently(|| self.executor.group_resume(&tenant, group, false))
                    .await?;
            }
            Some(_) => {}
        }
        let verdict = loop {
            let progress = self.patiently(|| self.store().execution_group_progress(group)).await?;
            match progress {
                Some(progress) if !progress.is_over => {}
                Some(progress) if !progress.failures.is_empty() => {
                    let why = progress.failures.join("; ");
                    break Verdict::Failed(format!("failed to uninstall child deployments: {why}"));
                }
                _ => break Verdict::Succeeded,
            }
            self.pause().await?;
        };
        Ok(Phase {
            name: "children".into(),
            verdict,
            passed_over: BTreeSet::new(),
            instances: BTreeSet::new(),
            difference: None,
        })
    }

    async fn start_children(&self) -> Result<(), Stop> {
        let claim = &self.claim;
        let (creator, deployments) = self.patiently(|| self.store().children_of(claim)).await?;
        if deployments.is_empty() {
            return Ok(());
        }
        let parameters = json!({"recursive": true, "ignore_failure": claim.parameters["ignore_failure"]});
        let order = GroupOrder {
            owner: Reader {
                tenant: claim.tenant.clone(),
                user: claim.creator.clone(),
            },
            creator,
            workflow: claim.workflow.clone(),
            deployment_group: None,
            deployments,
            default_parameters: parameters.as_object().cloned().unwrap_or_default(),
            parameters: Map::new(),
            // Blueprints with older types do not declare both.
            allow_custom_parameters: true,
            force: false,
            concurrency: CONCURRENCY,
        };
        let start = || async {
            // An answer may have been lost.
            if self.store().execution_group_progress(claim.id.0).await?.is_some() {
                return Ok(());
            }
            let prepared = match self.executor.group_prepare(&order).await {
                Ok(prepared) => prepared,
                Err(StartError::Store(error)) => return Err(error),
                Err(error) => return Err(StoreError::Conflict(error.to_string())),
            };
            self.executor.group_create(claim.id.0, &order, prepared).await
        };
        self.patiently(start).await
    }

    /// Waits a little. Whoever ends this execution ends theirs.
    async fn pause(&mut self) -> Result<(), Stop> {
        tokio::select! {
            () = self.stop.requested() => return Err(Stop::Stopping),
            () = self.news.notified() => {}
            () = tokio::time::sleep(PAUSE) => {}
        }
        let heeded = self.heed(false).await;
        if let Err(Stop::Cancelled(status)) = &heeded {
            let action = match status {
                ExecutionStatus::Cancelling => "cancel",
                ExecutionStatus::ForceCancelling => "force-cancel",
                _ => "kill",
            };
            let (tenant, group) = (self.claim.tenant.clone(), self.claim.id.0);
            self.patiently(|| self.executor.group_cancel(&tenant, group, action))
                .await?;
        }
        heeded
    }
}
