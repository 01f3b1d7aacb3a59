//! Keeps an execution from leaving schedules and policies behind, which would start workflows as its user
//! (docs/security/permissions.md#execution-tokens), and a limited token from starting work as another user.

use conclave_auth::Permission;
use conclave_model::stored::{self, Entries, NodeGroup};
use conclave_model::{Deployment, DeploymentId, Execution, Label, Ownership, PolicyAction};
use conclave_store::{COMPONENT_LABEL, NewDeployment};
use serde_json::Value;

use crate::{Error, Result, Session};

impl Session {
    /// Returns whether the caller may arrange later workflows on the deployment with these labels. An execution may do
    /// that only for a component that its own blueprint declares.
    pub(crate) async fn may_arrange_workflows(&self, labels: &[Label]) -> Result<bool> {
        let Some((execution, _)) = &self.principal.execution else {
            return Ok(true);
        };
        // Any script can set the label, so it is compared with the blueprint.
        match labels.iter().find(|label| label.key == COMPONENT_LABEL) {
            Some(label) => Ok(self.store.is_component_of_execution(*execution, &label.value).await?),
            None => Ok(false),
        }
    }

    /// Rejects an `action` that arranges later workflows, unless the caller may do that.
    pub(crate) async fn authorize_later_workflows(&self, id: &DeploymentId, action: &str) -> Result<()> {
        let Some((execution, _)) = &self.principal.execution else {
            return Ok(());
        };
        let deployment: Deployment = self.read(id).await?;
        if self.may_arrange_workflows(&deployment.labels).await? {
            return Ok(());
        }
        Err(Error::forbidden(format!(
            "execution `{execution}` is not permitted to {action}: it requires the user's password or API token"
        )))
    }

    /// Rejects a later workflow on this deployment, unless it is the calling execution's own. Such a workflow has only
    /// the rights of an execution, and does not start after its user has lost access.
    pub(crate) async fn authorize_scheduled_execution(&self, id: &DeploymentId) -> Result<()> {
        if let Some((execution, _)) = &self.principal.execution {
            let caller: Execution = self.get(*execution).await?;
            if caller.deployment_id.as_ref() == Some(id) {
                return Ok(());
            }
        }
        self.authorize_later_workflows(id, "set scheduled_time for another deployment")
            .await
    }

    /// Rejects an update to this plan if it changes the policies, unless the caller may arrange later workflows.
    pub(crate) async fn authorize_policy_changes(&self, current: &Deployment, plan: &Value) -> Result<()> {
        if plan["groups"] == current.groups || !has_policies(&plan["groups"]) {
            return Ok(());
        }
        self.authorize_work_as(&current.owner, "change the policies of a deployment")?;
        self.authorize_later_workflows(&current.id, "change policies").await
    }

    /// Rejects an `action` of a limited token that would make work run as another owner, who may have more rights. No
    /// execution has more rights than a tenant's manager.
    pub(crate) fn authorize_work_as(&self, owner: &Ownership, action: &str) -> Result<()> {
        let is_limited = self.principal.user.owner.is_some();
        let is_own = owner.created_by.as_ref() == Some(self.username());
        if !is_limited || is_own || self.authorize(Permission::Administrators).is_ok() {
            return Ok(());
        }
        Err(Error::forbidden(format!(
            "a limited token is not permitted to {action} that it has not created, because the workflows would run \
             with the rights of the creator"
        )))
    }

    /// Completes a deployment that an execution has just stored in this transaction. The deployment inherits the
    /// secrets in its inputs, and its policies wait for a user.
    pub(crate) async fn confine_new_deployment(&self, new: &NewDeployment) -> Result<()> {
        self.record_sent_secrets(&new.id, &new.inputs).await?;
        if !has_policies(&new.groups) || self.may_arrange_workflows(&new.labels).await? {
            return Ok(());
        }
        let target = self.modifiable(&new.id).await?;
        for policy in self.store.policy_states(target.tenant(), &new.id).await? {
            self.store.policy_change(&target, &policy, PolicyAction::Pause).await?;
        }
        Ok(())
    }
}

fn has_policies(groups: &Value) -> bool {
    let groups: Entries<NodeGroup<'_>> = stored::read(groups);
    groups.values().any(|group| !group.policies.is_empty())
}
