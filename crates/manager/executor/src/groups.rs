//! Starting, cancelling and resuming a workflow on many deployments.

use conclave_auth::{new_secret, secret_hash};
use conclave_store::{GroupPart, NewExecution, NewExecutionGroup, Reader, StoreError};
use futures::{StreamExt, TryStreamExt};
use serde_json::{Map, Value};
use uuid::Uuid;

use crate::create::{NewRequest, cancellation, new_execution};
use crate::error::StartError;
use crate::handle::Executor;

/// Deployments that are looked at side by side.
const TOGETHER: usize = 8;

/// A wish to run a workflow on many deployments.
#[derive(Debug, Clone)]
pub struct GroupOrder {
    /// Who wants it, in which tenant.
    pub owner: Reader,
    /// The user's row.
    pub creator: i32,
    /// The workflow's name.
    pub workflow: String,
    /// All of this group of deployments.
    pub deployment_group: Option<String>,
    /// Deployments by their ids.
    pub deployments: Vec<String>,
    /// Parameters for all.
    pub default_parameters: Map<String, Value>,
    /// By deployment, before those for all.
    pub parameters: Map<String, Value>,
    /// Whether parameters that a workflow does not declare are allowed.
    pub allow_custom_parameters: bool,
    /// Whether other active executions are no obstacle.
    pub force: bool,
    /// How many run at once; none begins while it is 0.
    pub concurrency: i32,
}

impl GroupOrder {
    /// What the execution of one deployment is given.
    pub fn parameters_of(&self, deployment: &str) -> Map<String, Value> {
        let own = self.parameters.get(deployment).and_then(Value::as_object);
        let mut parameters = self.default_parameters.clone();
        parameters.extend(own.cloned().unwrap_or_default());
        parameters
    }

    fn request(&self, deployment: String) -> NewRequest {
        NewRequest {
            tenant: self.owner.tenant.clone(),
            workflow: self.workflow.clone(),
            parameters: self.parameters_of(&deployment),
            deployment,
            creator: self.creator,
            username: self.owner.user.clone(),
            is_dry_run: false,
            allow_custom_parameters: self.allow_custom_parameters,
            force: self.force,
            queue: true,
            scheduled_for: None,
            wait_after_fail: 600,
        }
    }
}

/// An execution, and why it cannot run.
type Prepared = (NewExecution, Option<StartError>);

fn part(group: Uuid, execution: NewExecution, refusal: Option<String>) -> GroupPart {
    let execution = NewExecution {
        group: Some(group),
        ..execution
    };
    GroupPart { execution, refusal }
}

impl Executor {
    /// Creates an execution for each deployment. One that cannot run there has failed from the beginning.
    ///
    /// # Errors
    /// When it can run on none of them; nothing is stored then.
    pub async fn group_start(&self, order: &GroupOrder) -> Result<Uuid, StartError> {
        let prepared = self.group_prepare(order).await?;
        if prepared.iter().all(|(_, refusal)| refusal.is_some()) {
            let first = prepared.into_iter().find_map(|(_, refusal)| refusal);
            return Err(first.unwrap_or_else(|| StartError::Illegal("there are no deployments to run it on".into())));
        }
        let id = Uuid::new_v4();
        self.group_create(id, order, prepared).await?;
        Ok(id)
    }

    /// The executions for the deployments of an order, and why some cannot run.
    pub(crate) async fn group_prepare(&self, order: &GroupOrder) -> Result<Vec<Prepared>, StartError> {
        let prepared = self.group_deployments(order).await?.into_iter().map(|deployment| {
            let request = order.request(deployment);
            async {
                match self.prepare(request.clone()).await {
                    Ok(execution) => Ok((execution, None)),
                    Err(StartError::Store(error)) => Err(StartError::Store(error)),
                    Err(refusal) => {
                        let given = request.parameters.clone();
                        Ok((new_execution(request, given), Some(refusal)))
                    }
                }
            }
        });
        futures::stream::iter(prepared).buffered(TOGETHER).try_collect().await
    }

    /// The deployments that an order is about, by id.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] for the group.
    pub async fn group_deployments(&self, order: &GroupOrder) -> Result<Vec<String>, StoreError> {
        let mut deployments = order.deployments.clone();
        if let Some(group) = &order.deployment_group {
            let members = self.store().deployment_group_members(&order.owner, group).await?;
            deployments.extend(members.into_iter().map(|member| member.deployment));
        }
        deployments.sort_unstable();
        deployments.dedup();
        Ok(deployments)
    }

    /// A group without executions: who makes them names it.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] for the group of deployments.
    pub async fn group_open(&self, order: &GroupOrder) -> Result<Uuid, StoreError> {
        let id = Uuid::new_v4();
        self.group_create(id, order, Vec::new()).await?;
        Ok(id)
    }

    pub(crate) async fn group_create(
        &self,
        id: Uuid,
        order: &GroupOrder,
        prepared: Vec<Prepared>,
    ) -> Result<(), StoreError> {
        let parts = prepared
            .into_iter()
            .map(|(execution, refusal)| part(id, execution, refusal.map(|refusal| refusal.to_string())));
        let new = NewExecutionGroup {
            id,
            tenant: order.owner.tenant.clone(),
            creator: order.creator,
            workflow: order.workflow.clone(),
            deployment_group: order.deployment_group.clone(),
            concurrency: order.concurrency,
        };
        self.store().execution_group_create(&new, parts.collect()).await
    }

    /// Adds executions to a group that have failed from the beginning: by deployment, why.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] for a deployment.
    pub async fn group_refuse(
        &self,
        id: Uuid,
        order: &GroupOrder,
        refused: Vec<(String, String)>,
    ) -> Result<(), StoreError> {
        let parts = refused.into_iter().map(|(deployment, why)| {
            let request = order.request(deployment);
            let given = request.parameters.clone();
            part(id, new_execution(request, given), Some(why))
        });
        self.store().execution_group_extend(parts.collect()).await
    }

    /// Asks for the end of all executions of a group.
    ///
    /// # Errors
    /// [`StoreError::NotFound`].
    pub async fn group_cancel(&self, tenant: &str, id: Uuid, action: &str) -> Result<(), StoreError> {
        let (from, to) = cancellation(action);
        self.store().execution_group_cancel(tenant, id, from, to).await
    }

    /// Lets those of a group go on that have failed or were cancelled, a few at a time as before.
    ///
    /// # Errors
    /// [`StoreError::NotFound`].
    pub async fn group_resume(&self, tenant: &str, id: Uuid, force: bool) -> Result<(), StoreError> {
        for execution in self.store().execution_group_unfinished(tenant, id).await? {
            let token = secret_hash(&new_secret(32));
            // One that somebody else has resumed meanwhile runs as well.
            self.store().execution_resume(execution, &token, force).await?;
        }
        Ok(())
    }
}
