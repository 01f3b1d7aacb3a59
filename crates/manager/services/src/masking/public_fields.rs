//! Keeps the secrets that an execution knows out of the fields that have no mask, such as IDs and labels.

use conclave_model::{BlueprintId, Execution, Label, stored};
use conclave_store::COMPONENT_LABEL;
use conclave_types::ExecutionId;
use serde_json::{Value, json};

use crate::{Error, Result, Session};

impl Session {
    /// Rejects a secret that an execution sends to a field without a mask. `blueprint` may declare that field.
    pub(crate) async fn reject_secrets_in(
        &self,
        field: &str,
        value: &Value,
        blueprint: Option<&BlueprintId>,
    ) -> Result<()> {
        let Some((execution, _)) = &self.principal.execution else {
            return Ok(());
        };
        let recorder = self.secret_recorder();
        // Most values contain no secret, so the plans are read only after a match.
        if !recorder.would_disclose(*execution, value, &Value::Null).await? {
            return Ok(());
        }
        let public = self.public_texts(*execution, blueprint).await?;
        if !recorder.would_disclose(*execution, value, &public).await? {
            return Ok(());
        }
        Err(Error::bad_request(format!(
            "{field}: the value contains a secret, which all users of the tenant could read there"
        )))
    }

    /// Returns the texts that every viewer can already read, and from which an execution takes its names. A secret can
    /// be an ordinary word, such as `ubuntu`, which must not make a node or a label of that name unusable.
    async fn public_texts(&self, execution: ExecutionId, blueprint: Option<&BlueprintId>) -> Result<Value> {
        let tenant = self.tenant()?;
        let mut texts = Vec::new();
        if let Some(blueprint) = blueprint {
            texts.push(self.store.blueprint_plan_get(tenant, blueprint).await?);
        }
        let execution: Execution = self.get(execution).await?;
        if let Some(id) = &execution.deployment_id {
            let own = self.store.deployment_info_get(tenant, id).await?;
            let plan = self.store.blueprint_plan_get(&own.blueprint.tenant, &own.blueprint.id);
            texts.push(plan.await?);
            // A user has typed these inputs, unless a parent has evaluated them.
            let labels: Vec<Label> = stored::read(&own.labels);
            if labels.iter().all(|label| label.key != COMPONENT_LABEL) {
                texts.push(own.inputs);
            }
            texts.push(json!([
                own.id,
                own.display_name,
                own.labels,
                own.blueprint.id,
                own.tenant
            ]));
        }
        Ok(texts.into())
    }
}
