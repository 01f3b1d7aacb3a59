//! Shows, pauses and releases the policies of a deployment.

use conclave_model::{ChangePolicies, Deployment, DeploymentId, DeploymentPolicy, List, PolicyAction};

use crate::{Error, Result, Session};

impl Session {
    pub async fn deployment_policies(&self, id: DeploymentId) -> Result<List<DeploymentPolicy>> {
        let deployment: Deployment = self.read(&id).await?;
        let policies = self.store.policy_states(&deployment.owner.tenant_name, &id).await?;
        Ok(List::complete(policies))
    }

    pub async fn deployment_policies_change(
        &self,
        id: DeploymentId,
        request: ChangePolicies,
    ) -> Result<List<DeploymentPolicy>> {
        let target = self.modifiable(&id).await?;
        if request.action != PolicyAction::Pause {
            let deployment: Deployment = self.read(&id).await?;
            self.authorize_work_as(&deployment.owner, "resume or release the policies of a deployment")?;
            self.authorize_later_workflows(&id, "resume or release policies")
                .await?;
        }
        let mut policies = self.store.policy_states(target.tenant(), &id).await?;
        if let Some(group) = &request.group {
            policies.retain(|policy| policy.group == *group);
            if policies.is_empty() {
                return Err(Error::bad_request(format!(
                    "group: deployment `{id}` has no group `{group}` with policies"
                )));
            }
        }
        if let Some(name) = &request.name {
            policies.retain(|policy| policy.name == *name);
            if policies.is_empty() {
                return Err(Error::bad_request(format!("name: there is no policy `{name}`")));
            }
        }
        for policy in &policies {
            self.store.policy_change(&target, policy, request.action).await?;
        }
        self.deployment_policies(id).await
    }
}
