//! Evaluates intrinsic functions: in outputs, capabilities, properties and arbitrary values.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use conclave_blueprint::functions::{EvaluationContext, contains_calls};
use conclave_blueprint::{MemoryBudget, Value as PlanValue};
use conclave_executor::Audience;
use conclave_executor::{DeploymentData, Section, request_budget};
use conclave_model::{
    DeploymentCapabilities, DeploymentId, DeploymentOutputs, EvaluateFunctions, EvaluatedFunctions, Evaluation, NodeId,
    NodeInstance, TenantName,
};
use conclave_store::JsonText;
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};

use crate::{Result, Session};

/// The fields that [`Session::nodes_evaluate`] needs in each node.
pub const NODE_EVALUATION_FIELDS: &[&str] = &["id", "tenant_name", "deployment_id", "properties"];

#[derive(Deserialize)]
struct NodeProperties {
    id: NodeId,
    tenant_name: TenantName,
    deployment_id: DeploymentId,
    properties: Value,
}

/// The deployments of one page, which share a budget.
struct LoadedDeployments {
    deployments: HashMap<(TenantName, DeploymentId), DeploymentData>,
    budget: Arc<MemoryBudget>,
}

impl LoadedDeployments {
    fn new() -> Self {
        Self {
            deployments: HashMap::new(),
            budget: request_budget(MemoryBudget::for_functions()),
        }
    }
}

impl Session {
    fn section_audience(&self) -> Audience {
        Audience::SectionReader(Arc::new(self.clone()))
    }

    async fn deployment_data(&self, id: &DeploymentId, audience: Audience) -> Result<DeploymentData> {
        let reader = self.reader()?;
        let facts = self.store.deployment_info_get_visible(&reader, id).await?;
        Ok(DeploymentData::stored(&self.store, &self.secrets, reader, facts, audience).await?)
    }

    pub async fn deployment_outputs(&self, deployment_id: DeploymentId) -> Result<DeploymentOutputs> {
        let outputs = self
            .deployment_data(&deployment_id, self.section_audience())
            .await?
            .section(Section::Outputs)
            .await?
            .into();
        Ok(DeploymentOutputs { deployment_id, outputs })
    }

    pub async fn deployment_capabilities(&self, deployment_id: DeploymentId) -> Result<DeploymentCapabilities> {
        let capabilities = self
            .deployment_data(&deployment_id, self.section_audience())
            .await?
            .section(Section::Capabilities)
            .await?
            .into();
        Ok(DeploymentCapabilities {
            deployment_id,
            capabilities,
        })
    }

    pub async fn functions_evaluate(&self, request: EvaluateFunctions) -> Result<EvaluatedFunctions> {
        let EvaluateFunctions {
            deployment_id,
            context,
            payload,
        } = request;
        let data = self.deployment_data(&deployment_id, self.audience()).await?;
        let context = EvaluationContext {
            self_id: context.self_id,
            source_id: context.source,
            target_id: context.target,
            ..EvaluationContext::default()
        };
        let payload = data.evaluate(&payload, &context).await?;
        Ok(EvaluatedFunctions { deployment_id, payload })
    }

    /// Evaluates the functions in the properties of nodes, if the options ask for it.
    /// The other fields stay unparsed, because parsed operations take eight times the memory of their text.
    pub async fn nodes_evaluate(&self, nodes: &mut [JsonText], options: &Evaluation) -> Result<()> {
        let mut loaded = LoadedDeployments::new();
        for text in nodes {
            tokio::task::yield_now().await;
            let node: NodeProperties = text.decode()?;
            if !needs_evaluation(options, &node.properties) {
                continue;
            }
            let data = self
                .load_once(&mut loaded, &node.tenant_name, &node.deployment_id)
                .await?;
            let context = context(options._instance_context.clone(), &node.id);
            let evaluated = data.evaluate(&node.properties, &context).await?;
            let properties = to_raw_value(&evaluated)?;
            let mut fields: BTreeMap<&str, &RawValue> = serde_json::from_str(&text.0)?;
            fields.insert("properties", &properties);
            *text = JsonText(serde_json::to_string(&fields)?);
        }
        Ok(())
    }

    /// Like [`Self::nodes_evaluate`], for runtime properties.
    pub async fn node_instances_evaluate(&self, instances: &mut [NodeInstance], options: &Evaluation) -> Result<()> {
        let mut loaded = LoadedDeployments::new();
        for instance in instances
            .iter_mut()
            .filter(|instance| needs_evaluation(options, &instance.runtime_properties))
        {
            let data = self
                .load_once(&mut loaded, &instance.owner.tenant_name, &instance.deployment_id)
                .await?;
            let context = context(Some(instance.id.to_string()), &instance.node_id);
            instance.runtime_properties = data.runtime_properties(&instance.runtime_properties, &context).await?;
        }
        Ok(())
    }

    async fn load_once<'l>(
        &self,
        loaded: &'l mut LoadedDeployments,
        tenant: &TenantName,
        id: &DeploymentId,
    ) -> Result<&'l DeploymentData> {
        Ok(match loaded.deployments.entry((tenant.clone(), id.clone())) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let reader = self.reader_for_tenant(tenant)?;
                let data = DeploymentData::load(&self.store, &self.secrets, reader, id, self.audience()).await?;
                entry.insert(data.with_budget(Arc::clone(&loaded.budget)))
            }
        })
    }
}

/// Most properties contain no functions, so their deployment need not be loaded.
fn needs_evaluation(options: &Evaluation, properties: &Value) -> bool {
    options._evaluate_functions && contains_calls(&PlanValue::from(properties))
}

fn context(instance: Option<String>, node: &NodeId) -> EvaluationContext {
    EvaluationContext {
        self_id: instance,
        self_node: Some(node.to_string()),
        ..EvaluationContext::default()
    }
}
