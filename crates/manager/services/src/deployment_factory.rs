//! Creates deployments from a blueprint, individually or for a group. Converts a user's request into the rows to store.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use conclave_blueprint::deployment::{DeploymentPlan, DeploymentRequest, deployment_plan};
use conclave_blueprint::functions::contains_calls;
use conclave_blueprint::{Map as PlanMap, Value as PlanValue};
use conclave_executor::Audience;
use conclave_executor::{Assumptions, DeploymentData, ReplayableSuffix, new_dependencies, new_instances, new_node};
use conclave_model::stored::{self, DeclaredLabels, DeclaredPlugin, DeclaredSettings};
use conclave_model::{
    BlueprintId, DeploymentGroupId, DeploymentId, DeploymentSettings, ErrorCode, Label, New, SiteName, non_empty,
};
use conclave_runtime::clock;
use conclave_store::COMPONENT_LABEL;
use conclave_store::{DeploymentInfo, GivenValues, NewDeployment, StoreError, StoredBlueprint, TenantUser, Visibility};
use conclave_types::ExecutionId;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use unicode_normalization::UnicodeNormalization;
use uuid::Uuid;

use crate::labels::{Labels, PARENT_KEY};
use crate::plan_cache::CachedPlan;
use crate::schedule_spec::parse_default_schedules;
use crate::{Error, Result, Services, Session, input_references};

/// A plugin that agents implement themselves, so it needs no upload.
const BUILT_INTO_AGENTS: &str = "cloudify-diamond-plugin";
/// Up to this many random instance IDs rarely collide, and planning them again is cheap if they do.
const MAX_UNCHECKED_IDS: usize = 100;

/// A loaded blueprint from which one user creates deployments.
pub(crate) struct DeploymentFactory {
    session: Session,
    blueprint: BlueprintId,
    cached: Arc<CachedPlan>,
    /// Whether a collision among a few instance IDs is left to the database's unique index.
    is_optimistic: bool,
}

/// The fields of a deployment whose intrinsic functions are evaluated when it is created or updated.
#[derive(Default, Deserialize)]
#[serde(default)]
struct EvaluatedFields {
    labels: DeclaredLabels,
    display_name: Option<String>,
}

/// Reads a mapping of a plan as one of the types of [`stored`].
pub(crate) fn read_section<T: DeserializeOwned + Default>(section: &PlanMap) -> T {
    stored::read(&PlanValue::from(section.clone()).to_json())
}

impl Session {
    /// Loads a blueprint that the caller can see and returns a factory for its deployments.
    pub(crate) async fn deployment_factory(&self, id: &BlueprintId) -> Result<DeploymentFactory> {
        Ok(DeploymentFactory {
            cached: self.cached_plan(id).await?,
            is_optimistic: false,
            session: self.clone(),
            blueprint: id.clone(),
        })
    }

    /// Checks the labels that a deployment gets. Every parent that they name must be visible to the caller.
    pub(crate) async fn check_new_labels(&self, labels: &Labels) -> Result<()> {
        if labels.values(conclave_types::APPROVAL_LABEL).next().is_some() {
            self.check_approvals_are_supported()?;
        }
        for parent in labels.values(PARENT_KEY) {
            match self
                .store
                .deployment_info_get_visible(&self.reader()?, &parent.into())
                .await
            {
                Err(StoreError::NotFound(_)) => {
                    let message =
                        format!("there is a parent named using label `{PARENT_KEY}` that does not exist: {parent}");
                    return Err(Error::new(ErrorCode::ParentNotFound, message));
                }
                other => drop(other?),
            }
        }
        Ok(())
    }
}

impl DeploymentFactory {
    pub(crate) fn blueprint(&self) -> &str {
        &self.blueprint
    }

    pub(crate) fn declared_settings(&self) -> DeclaredSettings {
        read_section(&self.cached.plan.deployment_settings)
    }

    /// Builds and stores one deployment. Like [`Self::build_deployment`], it needs its own thread.
    pub(crate) async fn create(
        mut self,
        id: &New<DeploymentId>,
        request: DeploymentSettings,
        visibility: Visibility,
    ) -> Result<NewDeployment> {
        self.is_optimistic = true;
        loop {
            let (new, _) = self.build_deployment(id, request.clone(), visibility, &[]).await?;
            match self.session.store.deployment_create(&new).await {
                Ok(()) => return Ok(new),
                // An instance ID may be in use. Any other conflict fails the second attempt too.
                Err(StoreError::Conflict(_)) if self.is_optimistic && new.instances.len() <= MAX_UNCHECKED_IDS => {
                    self.is_optimistic = false;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Builds the deployment plan with its inputs and node instances. Instance IDs are random and can collide in a
    /// tenant with thousands of instances, so this retries until none of the IDs is in use.
    async fn build_plan(&self, mut request: DeploymentRequest, is_component: bool) -> Result<DeploymentPlan> {
        let service = &self.session;
        let reader = &self.session.reader()?;
        let mut secrets = None;
        let no_secrets = HashSet::new();
        let mut suffixes = ReplayableSuffix::default();
        loop {
            if secrets.is_none() && self.cached.uses_secrets.load(Ordering::Relaxed) {
                secrets = Some(service.store.secret_keys(reader).await?);
            }
            let visible_secrets = secrets.as_ref().unwrap_or(&no_secrets);
            let assumptions = Assumptions::new(&self.cached.plan, visible_secrets).for_component(is_component);
            let planned = deployment_plan(&self.cached.plan, &request, &assumptions, suffixes.rewind());
            if secrets.is_none() && assumptions.has_checked_secret() {
                self.cached.uses_secrets.store(true, Ordering::Relaxed);
                continue;
            }
            let planned = planned?;
            let references = assumptions.into_references();
            let ids: Vec<&str> = planned.instances.iter().map(|instance| &*instance.id).collect();
            let taken = if self.is_optimistic && ids.len() <= MAX_UNCHECKED_IDS {
                Vec::new()
            } else {
                service.store.instance_ids_taken(&reader.tenant, &ids).await?
            };
            if taken.is_empty() {
                input_references::check(service, reader, &references).await?;
                return Ok(planned);
            }
            request.taken_ids.extend(taken.into_iter().map(Into::into));
        }
    }

    /// Rejects a blueprint that needs a plugin that has not been uploaded and has no `source`.
    async fn check_plugins(&self) -> Result<()> {
        let service = &self.session;
        let tenant = self.session.tenant()?;
        let plan = &self.cached.plan;
        for plugin in plan
            .deployment_plugins_to_install
            .iter()
            .chain(plan.host_agent_plugins_to_install.iter())
        {
            let plugin: DeclaredPlugin = read_section(&plugin.0);
            let package = plugin.package_name.as_str();
            let has_source = !plugin.source.trim().is_empty();
            if !plugin.install || has_source || package.trim().is_empty() || package == BUILT_INTO_AGENTS {
                continue;
            }
            let version = Some(plugin.package_version.as_str()).filter(|version| !version.trim().is_empty());
            let uploads = service.store.plugins_usable(tenant, Some(package)).await?;
            if !uploads
                .iter()
                .any(|upload| version.is_none_or(|version| version == upload.package.version))
            {
                let message = format!(
                    "the blueprint needs {} of the plugin {package}, which tenant {tenant} does not have: upload it \
                     with `cfy plugins upload`, or use --skip-plugins-validation",
                    version.unwrap_or("any version")
                );
                return Err(Error::new(ErrorCode::PluginNotFound, message));
            }
        }
        Ok(())
    }

    /// Validates a request and returns the deployment to store, with its size in memory. `group_labels` are stored
    /// labels that the deployment gets in addition to its own.
    ///
    /// The run time grows with the size of the plan, so do not call this on a thread that other tasks share.
    pub(crate) async fn build_deployment(
        &self,
        id: &New<DeploymentId>,
        request: DeploymentSettings,
        visibility: Visibility,
        group_labels: &[Label],
    ) -> Result<(NewDeployment, usize)> {
        let service = &self.session;
        let reader = &service.reader()?;
        let id: &DeploymentId = id;
        let tenant = reader.tenant.clone();
        let username = &reader.user;
        let site = non_empty(request.site_name)
            .map(|name| New::<SiteName>::parse(name.0))
            .transpose()?;
        let given_labels = Labels::from_request(&request.labels)?;
        let requested_labels = given_labels.clone().with_stored(group_labels);
        if request.skip_plugins_validation != Some(true) {
            self.check_plugins().await?;
        }
        let inputs = request.inputs.iter();
        let plan_request = DeploymentRequest {
            inputs: inputs
                .map(|(name, value)| (name.as_str(), PlanValue::from(value)))
                .collect(),
            runtime_only: request.runtime_only_evaluation,
            // `cfy` sends `-i port=81` as a string.
            auto_correct: true,
            taken_ids: Vec::new(),
        };
        let is_component = requested_labels.values(COMPONENT_LABEL).next().is_some();
        // A component gets its inputs from a stored blueprint, which must keep working.
        if !is_component {
            conclave_blueprint::deployment::reject_decimal_inputs(&self.cached.plan, &plan_request.inputs)?;
        }
        let planned = self.build_plan(plan_request, is_component).await?;
        let section = |map: &PlanMap| PlanValue::from(map.clone()).to_json();

        let info = DeploymentInfo {
            row_id: 0,
            tenant: tenant.clone(),
            id: id.to_owned(),
            display_name: id.to_string(),
            blueprint: StoredBlueprint {
                tenant: tenant.clone(),
                id: self.blueprint.clone(),
                main_file_name: String::new(),
            },
            owner: username.clone(),
            runtime_only_evaluation: request.runtime_only_evaluation,
            inputs: section(&planned.plan.inputs),
            outputs: section(&planned.plan.outputs),
            capabilities: section(&planned.plan.capabilities),
            labels: json!(requested_labels.clone().created_by(username)),
            resource_tags: section(&planned.plan.resource_tags),
        };
        service.check_secret_inputs(&self.cached.plan, &info).await?;
        let settings: DeclaredSettings = read_section(&planned.plan.deployment_settings);
        let declared = json!({
            "labels": section(&planned.plan.labels),
            "display_name": settings.display_name,
        });
        let declared = evaluate_public_fields(service, reader, &info, declared).await?;
        let declared: EvaluatedFields = stored::read(&declared);
        let labels = requested_labels.with_declared(&declared.labels)?;
        service.check_new_labels(&labels).await?;
        service.check_required_capabilities(&planned.plan, &labels).await?;
        let given_name = non_empty(request.display_name)
            .as_deref()
            .map(display_name)
            .transpose()?;
        let name = match &given_name {
            Some(name) => name.clone(),
            None => derived_name(id, declared.display_name)?,
        };
        let names = json!([id, name, labels.clone().without(group_labels).free_values()]);
        service
            .reject_secrets_in("id, display_name or labels", &names, Some(&self.blueprint))
            .await?;
        let private_owner = service.owner_of_private_parent(&labels).await?;
        let has_workflow = |name: &str| planned.plan.workflows.contains_key(name);
        let labels = labels.created_by(username);
        let given = GivenValues {
            inputs: Value::Object(request.inputs),
            display_name: given_name,
            labels: Vec::from_iter(labels.iter().filter(|label| given_labels.contains(label)).cloned()),
        };
        let mut new = NewDeployment {
            tenant: service.writable_tenant()?,
            id: id.to_owned(),
            display_name: name,
            blueprint: self.blueprint.clone(),
            visibility: private_owner.map_or(visibility, |_| Visibility::PRIVATE),
            creator: private_owner.unwrap_or(service.user_id()),
            description: self.cached.plan.description.as_str().map(str::to_owned),
            inputs: info.inputs,
            outputs: info.outputs,
            capabilities: info.capabilities,
            schedules: parse_default_schedules(&settings, has_workflow, clock::now())?,
            workflows: section(&planned.plan.workflows),
            default_groups: default_groups(&settings)?,
            groups: section(&planned.plan.groups),
            scaling_groups: section(&planned.plan.scaling_groups),
            site: site.map(|name| name.into_inner().0),
            labels,
            given,
            resource_tags: info.resource_tags,
            runtime_only_evaluation: request.runtime_only_evaluation,
            create_execution: ExecutionId(Uuid::new_v4()),
            nodes: planned.plan.folded_nodes().iter().map(new_node).collect(),
            instances: new_instances(&planned.instances, &PlanMap::new()),
            dependencies: new_dependencies(&planned.dependencies),
        };
        if !new.schedules.is_empty() && !service.may_arrange_workflows(&new.labels).await? {
            for (_, schedule) in &mut new.schedules {
                schedule.enabled = false;
            }
        }
        Ok((new, planned.memory_bytes))
    }
}

fn default_groups(settings: &DeclaredSettings) -> Result<Vec<DeploymentGroupId>> {
    let parse_id = |id: &Value| {
        let id = id.as_str().map_or_else(|| id.to_string(), str::to_owned);
        let id = New::<DeploymentGroupId>::parse(id)
            .map_err(|error| Error::bad_request(format!("default_groups: {error}")))?;
        Ok(id.into_inner())
    };
    settings.default_groups.iter().map(parse_id).collect()
}

/// Evaluates the intrinsic functions in the fields of a deployment that are stored as plain values. The functions may
/// read other deployments.
pub(crate) async fn evaluate_public_fields(
    service: &Services,
    reader: &TenantUser,
    info: &DeploymentInfo,
    declared: Value,
) -> Result<Value> {
    if !contains_calls(&PlanValue::from(&declared)) {
        return Ok(declared);
    }
    let data = DeploymentData::planned(
        &service.store,
        &service.secrets,
        reader.clone(),
        info.clone(),
        Audience::Manager,
    );
    let evaluated = data.evaluate_for_storage(&declared).await?;
    if evaluated.is_protected {
        return Err(Error::bad_request(
            "labels and display_name cannot contain a secret, because all readers see them",
        ));
    }
    Ok(evaluated.value)
}

/// Returns the name of a deployment to which no user has given one. `declared` is the blueprint's evaluated name.
pub(crate) fn derived_name(id: &DeploymentId, declared: Option<String>) -> Result<String> {
    display_name(non_empty(declared).as_deref().unwrap_or(id))
}

/// Validates and normalizes a deployment's display name, which may be any printable single-line string of up to 256
/// characters.
pub(crate) fn display_name(text: &str) -> Result<String> {
    let name: String = text.nfkc().collect();
    if name.is_empty() || name.chars().count() > 256 || name.contains(char::is_control) {
        return Err(Error::bad_request(format!(
            "display_name: {text:?} is empty, too long or contains illegal characters: use 1 to 256 characters, \
             without control characters"
        )));
    }
    Ok(name)
}
