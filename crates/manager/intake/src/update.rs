//! What an update brings to a deployment besides its nodes.

use conclave_executor::{Outlook, UpdateOrder};
use conclave_runtime::clock;
use conclave_store::SideEffects;
use serde_json::Value;

use crate::error::IntakeError;
use crate::labels::Labels;
use crate::{Intake, default_schedules, named};

impl Intake {
    /// The labels and schedules that a deployment gets by an update. `now` is the deployment as lists show it.
    ///
    /// # Errors
    /// What a new deployment would be refused for: an input, a label or a schedule.
    pub async fn side_effects(
        &self,
        order: &UpdateOrder,
        now: &Value,
        outlook: &Outlook,
    ) -> Result<SideEffects, IntakeError> {
        named::check(self, &order.reader, &outlook.named).await?;
        let declared = Labels::default().with_declared(&outlook.plan()["labels"])?;
        let labels = declared.without(&now["labels"]);
        self.check_parents(&order.reader, &labels).await?;
        let (schedules, former_schedules) = default_schedules::changes(self, order, now, outlook).await?;
        Ok(SideEffects {
            labels: labels.shown(&order.reader.user, clock::now()).collect(),
            schedules,
            former_schedules,
        })
    }
}
