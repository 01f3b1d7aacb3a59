//! Makes deployments of a blueprint, one by one or for a group: from what a request says to what is stored.

use conclave_blueprint::deployment::{DeploymentPlan, DeploymentRequest, deployment_plan};
use conclave_blueprint::functions::{EvaluationContext, holds_calls};
use conclave_blueprint::{Map as PlanMap, Plan, Value as PlanValue};
use conclave_executor::{Assumptions, DeploymentData, RepeatedSuffix, new_dependencies, new_instances, new_node};
use conclave_runtime::clock;
use conclave_store::{DeploymentFacts, NewDeployment, Reader, Resource, StoreError, StoredBlueprint};
use conclave_types::ExecutionId;
use serde_json::{Value, json};
use unicode_normalization::UnicodeNormalization;
use uuid::Uuid;

use super::blueprints::{plan_of, tenant_of};
use super::identity::check_id;
use super::{named, schedules};
use crate::body::truth;
use crate::error::ApiError;
use crate::guard::Caller;
use crate::labels::{Labels, PARENT};
use crate::state::RestState;
use crate::visibility;

/// Nobody has to upload it.
const BUILT_INTO_AGENTS: &str = "cloudify-diamond-plugin";

/// A blueprint that deployments are made of.
pub(super) struct Mould {
    blueprint: String,
    plan: Plan,
}

impl Mould {
    pub(super) async fn find(state: &RestState, reader: &Reader, blueprint: &str) -> Result<Self, ApiError> {
        let shown = state.store.one(Resource::BLUEPRINTS, &reader.into(), blueprint).await?;
        let plan = plan_of(state, tenant_of(&shown), blueprint).await?;
        let blueprint = blueprint.to_owned();
        Ok(Self { blueprint, plan })
    }

    /// The blueprint's id.
    pub(super) fn blueprint(&self) -> &str {
        &self.blueprint
    }

    /// What the blueprint says of its deployments under this name, where that is a text.
    pub(super) fn setting(&self, name: &str) -> Option<String> {
        let settings = PlanValue::from(self.plan.deployment_settings.clone()).to_json();
        settings[name].as_str().map(str::to_owned)
    }

    /// The plan with its inputs, and with instances whose ids no others of the tenant have: among thousands, some that are drawn are taken.
    async fn fill(
        &self,
        state: &RestState,
        reader: &Reader,
        mut request: DeploymentRequest,
    ) -> Result<DeploymentPlan, ApiError> {
        let secrets = state.store.secret_keys(&reader.tenant, &reader.user).await?;
        let mut suffixes = RepeatedSuffix::default();
        loop {
            let assumed = Assumptions::with_secrets(secrets.clone());
            let made = deployment_plan(&self.plan, &request, &assumed, suffixes.rewound())?;
            let ids: Vec<&str> = made.instances.iter().map(|instance| &*instance.id).collect();
            let taken = state.store.instance_ids_taken(&reader.tenant, &ids).await?;
            if taken.is_empty() {
                named::check(state, reader, &assumed.into_named()).await?;
                return Ok(made);
            }
            request.taken_ids.extend(taken.into_iter().map(Into::into));
        }
    }

    /// Refuses a blueprint with a plugin that nobody has uploaded, and that says nothing of where else it is.
    async fn check_plugins(&self, state: &RestState, tenant: &str) -> Result<(), ApiError> {
        let plan = &self.plan;
        for plugin in plan
            .deployment_plugins_to_install
            .iter()
            .chain(plan.host_agent_plugins_to_install.iter())
        {
            let text = |key| {
                plugin
                    .0
                    .get(key)
                    .and_then(PlanValue::as_str)
                    .filter(|text| !text.trim().is_empty())
            };
            let is_wanted = plugin.0.get("install").is_some_and(|install| install.to_json() == true);
            let package = text("package_name").filter(|package| is_wanted && *package != BUILT_INTO_AGENTS);
            let (Some(package), None, version) = (package, text("source"), text("package_version")) else {
                continue;
            };
            let uploads = state.store.plugins_usable(tenant, Some(package)).await?;
            if !uploads
                .iter()
                .any(|upload| version.is_none_or(|version| version == upload.package.version))
            {
                let message = format!(
                    "the blueprint needs {} of the plugin {package}, which tenant {tenant} does not have: `cfy plugins upload` it, \
                     or go on with --skip-plugins-validation",
                    version.unwrap_or("any version")
                );
                return Err(ApiError::bad_as("deployment_plugin_not_found", message));
            }
        }
        Ok(())
    }

    /// A new deployment, as `body` wants it. `group_labels` are stored ones that it gets besides its own.
    pub(super) async fn deployment(
        &self,
        state: &RestState,
        caller: &Caller,
        id: &str,
        body: &Value,
        group_labels: &Value,
    ) -> Result<NewDeployment, ApiError> {
        let reader = caller.reader()?;
        let tenant = reader.tenant.clone();
        check_id("deployment_id", id)?;
        let text = |key: &str| match &body[key] {
            Value::Null => Ok(None),
            Value::String(text) => Ok(Some(text.clone()).filter(|text| !text.is_empty())),
            other => Err(ApiError::bad(format!("{key}: a text is expected, not {other}"))),
        };
        let is_private = truth(body, "private_resource")?;
        let asked = body["visibility"].as_str().filter(|_| !is_private);
        let visibility = visibility::read(caller, asked, is_private.then_some(true))?;
        if !truth(body, "skip_plugins_validation")? {
            self.check_plugins(state, &tenant).await?;
        }
        let site = text("site_name")?;
        site.as_deref().map_or(Ok(()), |name| check_id("site_name", name))?;
        let inputs = match &body["inputs"] {
            Value::Null => PlanMap::new(),
            Value::Object(inputs) => inputs
                .iter()
                .map(|(name, value)| (name.as_str(), PlanValue::from(value)))
                .collect(),
            _ => return Err(ApiError::bad("inputs parameter is expected to be of type dict")),
        };
        let request = DeploymentRequest {
            inputs,
            runtime_only: truth(body, "runtime_only_evaluation")?,
            auto_correct: truth(body, "auto_correct_types")?,
            taken_ids: Vec::new(),
        };
        let made = self.fill(state, &reader, request.clone()).await?;
        let section = |map: &PlanMap| PlanValue::from(map.clone()).to_json();
        let given = Labels::of_request(&body["labels"])?.with_stored(group_labels);
        let username = &caller.principal.user.username;
        let facts = DeploymentFacts {
            row_id: 0,
            tenant: tenant.clone(),
            id: id.to_owned(),
            display_name: id.to_owned(),
            blueprint: StoredBlueprint {
                tenant: tenant.clone(),
                id: self.blueprint.clone(),
                main_file_name: String::new(),
            },
            owner: username.clone(),
            runtime_only_evaluation: request.runtime_only,
            inputs: section(&made.plan.inputs),
            outputs: section(&made.plan.outputs),
            capabilities: section(&made.plan.capabilities),
            labels: given.to_json(username, clock::now()),
            resource_tags: section(&made.plan.resource_tags),
        };
        let declared = json!({
            "labels": section(&made.plan.labels), "display_name": section(&made.plan.deployment_settings)["display_name"],
        });
        let declared = at_once(state, &reader, &facts, declared).await?;
        let labels = given.with_declared(&declared["labels"])?;
        check_parents(state, &reader, &labels).await?;
        let named = text("display_name")?.or_else(|| declared["display_name"].as_str().map(str::to_owned));
        let named = named.filter(|name| !name.is_empty());
        let workflows = section(&made.plan.workflows);
        Ok(NewDeployment {
            tenant,
            id: id.to_owned(),
            display_name: display_name(named.as_deref().unwrap_or(id))?,
            blueprint: self.blueprint.clone(),
            visibility: visibility.unwrap_or_default(),
            creator: caller.principal.user.id,
            description: self.plan.description.as_str().map(str::to_owned),
            inputs: facts.inputs,
            outputs: facts.outputs,
            capabilities: facts.capabilities,
            schedules: schedules::declared(&section(&made.plan.deployment_settings), &workflows, clock::now())?,
            workflows,
            default_groups: default_groups(&section(&made.plan.deployment_settings))?,
            groups: section(&made.plan.groups),
            scaling_groups: section(&made.plan.scaling_groups),
            site,
            labels: labels.to_json(username, clock::now()),
            resource_tags: facts.resource_tags,
            runtime_only_evaluation: request.runtime_only,
            create_execution: ExecutionId(Uuid::new_v4()),
            nodes: made.plan.folded_nodes().iter().map(new_node).collect(),
            instances: new_instances(&made.instances, &PlanMap::new()),
            dependencies: new_dependencies(&made.dependencies),
        })
    }
}

fn default_groups(settings: &Value) -> Result<Vec<String>, ApiError> {
    let read = |id: &Value| {
        let id = id.as_str().map_or_else(|| id.to_string(), str::to_owned);
        check_id("default_groups", &id).map(|()| id)
    };
    settings["default_groups"]
        .as_array()
        .into_iter()
        .flatten()
        .map(read)
        .collect()
}

/// Evaluates what of a new deployment is stored as a plain value, and may read other deployments.
async fn at_once(
    state: &RestState,
    reader: &Reader,
    facts: &DeploymentFacts,
    declared: Value,
) -> Result<Value, ApiError> {
    if !holds_calls(&PlanValue::from(&declared)) {
        return Ok(declared);
    }
    let data = DeploymentData::planned(&state.store, &state.secrets, reader.clone(), facts.clone());
    Ok(data.evaluate(&declared, &EvaluationContext::default()).await?)
}

/// Refuses labels that name a parent which the reader does not see.
pub(super) async fn check_parents(state: &RestState, reader: &Reader, labels: &Labels) -> Result<(), ApiError> {
    for parent in labels.values(PARENT) {
        match state.store.deployment_facts_read(reader, parent).await {
            Err(StoreError::NotFound(_)) => {
                let message = format!("there is a parent named using label `{PARENT}` that does not exist: {parent}");
                return Err(ApiError::not_found_as("deployment_parent_not_found_error", message));
            }
            other => drop(other?),
        }
    }
    Ok(())
}

/// What people call a deployment: any text that a line can show.
pub(super) fn display_name(text: &str) -> Result<String, ApiError> {
    let name: String = text.nfkc().collect();
    if name.is_empty() || name.chars().count() > 256 || name.contains(char::is_control) {
        return Err(ApiError::bad(format!(
            "display_name: {text:?} is empty, too long or contains illegal characters: 1 to 256 are needed, without control characters"
        )));
    }
    Ok(name)
}
