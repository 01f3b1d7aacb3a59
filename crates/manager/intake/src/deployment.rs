//! Makes deployments of a blueprint, one by one or for a group: from what a user says to what is stored.

use conclave_blueprint::deployment::{DeploymentPlan, DeploymentRequest, deployment_plan};
use conclave_blueprint::functions::{EvaluationContext, holds_calls};
use conclave_blueprint::{Map as PlanMap, Plan, Value as PlanValue};
use conclave_executor::{Assumptions, DeploymentData, RepeatedSuffix, new_dependencies, new_instances, new_node};
use conclave_runtime::clock;
use conclave_store::{DeploymentFacts, NewDeployment, Reader, Resource, StoreError, StoredBlueprint, Visibility};
use conclave_types::ExecutionId;
use serde_json::{Map, Value, json};
use unicode_normalization::UnicodeNormalization;
use uuid::Uuid;

use crate::error::IntakeError;
use crate::ids::check_id;
use crate::labels::{Labels, PARENT};
use crate::{Creator, Intake, named, schedule};

/// Nobody has to upload it.
const BUILT_INTO_AGENTS: &str = "cloudify-diamond-plugin";

/// What a user says of a new deployment.
#[derive(Debug)]
pub struct DeploymentOrder {
    /// Its id.
    pub id: String,
    /// In place of the one that the blueprint gives, or of the id.
    pub display_name: Option<String>,
    /// Who sees it.
    pub visibility: Visibility,
    /// Where it is.
    pub site: Option<String>,
    /// By name.
    pub inputs: Map<String, Value>,
    /// Besides those that the blueprint declares.
    pub labels: Labels,
    /// Whether a plugin that nobody has uploaded is no reason to refuse it.
    pub skip_plugins_validation: bool,
    /// Whether its functions are evaluated each time that they are used.
    pub runtime_only_evaluation: bool,
    /// Whether inputs are converted to their declared types.
    pub auto_correct_types: bool,
}

/// A blueprint that somebody makes deployments of.
pub struct Mould {
    intake: Intake,
    by: Creator,
    blueprint: String,
    plan: Plan,
}

impl Intake {
    /// A blueprint that the creator sees, to make deployments of.
    ///
    /// # Errors
    /// [`StoreError::NotFound`].
    pub async fn mould(&self, by: Creator, blueprint: &str) -> Result<Mould, IntakeError> {
        let shown = self
            .store
            .one(Resource::BLUEPRINTS, &(&by.reader).into(), blueprint)
            .await?;
        // A global one may be another tenant's.
        let tenant = shown["tenant_name"].as_str().unwrap_or_default();
        Ok(Mould {
            plan: self.plan(tenant, blueprint).await?,
            intake: self.clone(),
            by,
            blueprint: blueprint.to_owned(),
        })
    }

    /// Refuses labels that name a parent which the reader does not see.
    ///
    /// # Errors
    /// [`IntakeError::MissingParent`].
    pub async fn check_parents(&self, reader: &Reader, labels: &Labels) -> Result<(), IntakeError> {
        for parent in labels.values(PARENT) {
            match self.store.deployment_facts_read(reader, parent).await {
                Err(StoreError::NotFound(_)) => return Err(IntakeError::MissingParent(parent.to_owned())),
                other => drop(other?),
            }
        }
        Ok(())
    }
}

impl Mould {
    /// The blueprint's id.
    pub fn blueprint(&self) -> &str {
        &self.blueprint
    }

    /// What the blueprint says of its deployments under this name, where that is a text.
    pub fn setting(&self, name: &str) -> Option<String> {
        let settings = PlanValue::from(self.plan.deployment_settings.clone()).to_json();
        settings[name].as_str().map(str::to_owned)
    }

    /// The plan with its inputs, and with instances whose ids no others of the tenant have: among thousands, some that are drawn are taken.
    async fn fill(&self, mut request: DeploymentRequest) -> Result<DeploymentPlan, IntakeError> {
        let (intake, reader) = (&self.intake, &self.by.reader);
        let secrets = intake.store.secret_keys(&reader.tenant, &reader.user).await?;
        let mut suffixes = RepeatedSuffix::default();
        loop {
            let assumed = Assumptions::with_secrets(secrets.clone());
            let made = deployment_plan(&self.plan, &request, &assumed, suffixes.rewound())?;
            let ids: Vec<&str> = made.instances.iter().map(|instance| &*instance.id).collect();
            let taken = intake.store.instance_ids_taken(&reader.tenant, &ids).await?;
            if taken.is_empty() {
                named::check(intake, reader, &assumed.into_named()).await?;
                return Ok(made);
            }
            request.taken_ids.extend(taken.into_iter().map(Into::into));
        }
    }

    /// Refuses a blueprint with a plugin that nobody has uploaded, and that says nothing of where else it is.
    async fn check_plugins(&self) -> Result<(), IntakeError> {
        let (intake, tenant, plan) = (&self.intake, &self.by.reader.tenant, &self.plan);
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
            let uploads = intake.store.plugins_usable(tenant, Some(package)).await?;
            if !uploads
                .iter()
                .any(|upload| version.is_none_or(|version| version == upload.package.version))
            {
                return Err(IntakeError::MissingPlugin {
                    package: package.to_owned(),
                    version: version.map(str::to_owned),
                    tenant: tenant.clone(),
                });
            }
        }
        Ok(())
    }

    /// A deployment that is fit to be stored. `group_labels` are stored ones that it gets besides its own. It takes the longer the larger the
    /// plan is: not for a thread that others wait for.
    ///
    /// # Errors
    /// [`IntakeError::Plan`] for its inputs; [`IntakeError::MissingPlugin`]; [`IntakeError::MissingParent`]; [`IntakeError::Malformed`].
    pub async fn deployment(&self, order: DeploymentOrder, group_labels: &Value) -> Result<NewDeployment, IntakeError> {
        let (intake, reader, id) = (&self.intake, &self.by.reader, order.id.as_str());
        let (tenant, username) = (reader.tenant.clone(), &reader.user);
        check_id("deployment_id", id)?;
        order
            .site
            .as_deref()
            .map_or(Ok(()), |name| check_id("site_name", name))?;
        if !order.skip_plugins_validation {
            self.check_plugins().await?;
        }
        let inputs = order.inputs.iter();
        let request = DeploymentRequest {
            inputs: inputs
                .map(|(name, value)| (name.as_str(), PlanValue::from(value)))
                .collect(),
            runtime_only: order.runtime_only_evaluation,
            auto_correct: order.auto_correct_types,
            taken_ids: Vec::new(),
        };
        let made = self.fill(request).await?;
        let section = |map: &PlanMap| PlanValue::from(map.clone()).to_json();
        let given = order.labels.with_stored(group_labels);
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
            runtime_only_evaluation: order.runtime_only_evaluation,
            inputs: section(&made.plan.inputs),
            outputs: section(&made.plan.outputs),
            capabilities: section(&made.plan.capabilities),
            labels: given.to_json(username, clock::now()),
            resource_tags: section(&made.plan.resource_tags),
        };
        let declared = json!({
            "labels": section(&made.plan.labels), "display_name": section(&made.plan.deployment_settings)["display_name"],
        });
        let declared = at_once(intake, reader, &facts, declared).await?;
        let labels = given.with_declared(&declared["labels"])?;
        intake.check_parents(reader, &labels).await?;
        let named = order
            .display_name
            .or_else(|| declared["display_name"].as_str().map(str::to_owned));
        let named = named.filter(|name| !name.is_empty());
        let workflows = section(&made.plan.workflows);
        Ok(NewDeployment {
            tenant,
            id: id.to_owned(),
            display_name: display_name(named.as_deref().unwrap_or(id))?,
            blueprint: self.blueprint.clone(),
            visibility: order.visibility,
            creator: self.by.id,
            description: self.plan.description.as_str().map(str::to_owned),
            inputs: facts.inputs,
            outputs: facts.outputs,
            capabilities: facts.capabilities,
            schedules: schedule::declared(&section(&made.plan.deployment_settings), &workflows, clock::now())?,
            workflows,
            default_groups: default_groups(&section(&made.plan.deployment_settings))?,
            groups: section(&made.plan.groups),
            scaling_groups: section(&made.plan.scaling_groups),
            site: order.site,
            labels: labels.to_json(username, clock::now()),
            resource_tags: facts.resource_tags,
            runtime_only_evaluation: order.runtime_only_evaluation,
            create_execution: ExecutionId(Uuid::new_v4()),
            nodes: made.plan.folded_nodes().iter().map(new_node).collect(),
            instances: new_instances(&made.instances, &PlanMap::new()),
            dependencies: new_dependencies(&made.dependencies),
        })
    }
}

fn default_groups(settings: &Value) -> Result<Vec<String>, IntakeError> {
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
    intake: &Intake,
    reader: &Reader,
    facts: &DeploymentFacts,
    declared: Value,
) -> Result<Value, IntakeError> {
    if !holds_calls(&PlanValue::from(&declared)) {
        return Ok(declared);
    }
    let data = DeploymentData::planned(&intake.store, &intake.secrets, reader.clone(), facts.clone());
    Ok(data.evaluate(&declared, &EvaluationContext::default()).await?)
}

/// What people call a deployment: any text that a line can show.
///
/// # Errors
/// [`IntakeError::Malformed`].
pub fn display_name(text: &str) -> Result<String, IntakeError> {
    let name: String = text.nfkc().collect();
    if name.is_empty() || name.chars().count() > 256 || name.contains(char::is_control) {
        return Err(IntakeError::malformed(format!(
            "display_name: {text:?} is empty, too long or contains illegal characters: use 1 to 256 characters, \
             without control characters"
        )));
    }
    Ok(name)
}
