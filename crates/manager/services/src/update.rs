//! Computes the changes that a deployment update makes to labels and schedules.

use conclave_executor::{UpdateDeploymentRequest, UpdatePlan};
use conclave_runtime::clock;
use conclave_store::SideEffects;
use serde_json::Value;

use crate::error::ResourceServiceError;
use crate::labels::Labels;
use crate::{ResourceService, default_schedules, input_references};

impl ResourceService {
    /// Returns the labels that an update adds to a deployment and the schedules that it creates or deletes.
    /// `deployment` is the current deployment as list queries return it.
    ///
    /// # Errors
    /// Fails if an input, label or schedule would also be rejected for a new deployment.
    pub async fn side_effects(
        &self,
        request: &UpdateDeploymentRequest,
        deployment: &Value,
        update_plan: &UpdatePlan,
    ) -> Result<SideEffects, ResourceServiceError> {
        input_references::check(self, &request.reader, &update_plan.references).await?;
        let declared = Labels::default().with_declared(&update_plan.plan()["labels"])?;
        let labels = declared.without(&deployment["labels"]);
        self.check_parents(&request.reader, &labels).await?;
        let (schedules, deleted_schedules) = default_schedules::changes(self, request, deployment, update_plan).await?;
        Ok(SideEffects {
            labels: labels.json_entries(&request.reader.user, clock::now()).collect(),
            schedules,
            former_schedules: deleted_schedules,
        })
    }
}
