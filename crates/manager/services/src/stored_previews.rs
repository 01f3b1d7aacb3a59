//! Applies a stored preview of an update (docs/applications/approvals.md#applying-a-preview).

use conclave_executor::comparable_effect;
use conclave_model::{DeploymentUpdate, StartUpdate, UpdateEffect, UpdateId};
use conclave_store::StoredPreview;

use crate::{Error, Result, Session};

impl Session {
    /// Starts the update of a preview. A repeated request returns the same update, unless that has failed.
    pub async fn preview_apply(&self, id: UpdateId) -> Result<DeploymentUpdate> {
        let visible: DeploymentUpdate = self.read(&id).await?;
        self.modifiable(&visible.deployment_id).await?;
        // Without the lock, two requests could both find the preview unused.
        self.store
            .deployments_lock(&self.writable_tenant()?, &[visible.deployment_id])
            .await?;
        let Some(StoredPreview {
            deployment,
            request,
            fingerprint,
            effect,
            applied_by,
        }) = self.store.preview_get(&id).await?
        else {
            return Err(Error::bad_request(format!(
                "{id} is not a preview that can be applied; create one with `cfy deployments update --preview`"
            )));
        };
        if let Some(update) = applied_by {
            return self.update_get(update).await;
        }
        let request = StartUpdate {
            preview: false,
            ..request
        };
        let planned = self.plan_update(deployment, request).await?;
        let own_change = planned.plan.fingerprint.change_since(&fingerprint);
        let has_other_effect = !has_same_effect(&effect, &planned.preview);
        let change_below = has_other_effect.then_some("the update would change its components in another way");
        if let Some(change) = own_change.or(change_below) {
            return Err(Error::conflict(format!(
                "preview {id} is outdated, because {change}. Create a new preview"
            )));
        }
        let update = self.store_update(planned, Some(id)).await?;
        self.update_get(update).await
    }
}

fn has_same_effect(shown: &UpdateEffect, current: &UpdateEffect) -> bool {
    shown.changed_code == current.changed_code
        && comparable_effect(&shown.affected) == comparable_effect(&current.affected)
        && comparable_effect(&shown.possibly_affected) == comparable_effect(&current.possibly_affected)
}
