//! Deployment data for intrinsic functions and operations.
//!
//! Data that does not change during an execution is read once. Instances, secrets and the capabilities of other
//! deployments are read when a function needs them. Functions are evaluated in rounds: [`EvaluationCache`] evaluates
//! with the data loaded so far and records what is missing. This module then loads that data and repeats the
//! evaluation. Capabilities recurse through these steps, so the large ones are boxed to keep the stack small.

mod audience;
mod cache;
mod call;
mod child_inputs;
mod group;
mod runtime_properties;
mod secret_tracking;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use conclave_agent_manager::{AgentManagerError, TokenAccess, fill_install_tokens};
use conclave_blueprint::functions::{
    EvaluationContext, MASK, Storage, evaluate, evaluate_capabilities, evaluate_outputs, not_found,
};
use conclave_blueprint::{BlueprintError, ErrorClass, Map as PlanMap, MemoryBudget, Text, Value as PlanValue};
use conclave_model::{DeploymentId, TenantName};
use conclave_operations::{NodeWithInstance, OperationCall};
use conclave_secrets::{SecretContent, SecretError, Secrets};
use conclave_store::InstanceRow;
use conclave_store::{ClaimedExecution, DeploymentInfo, SecretRow, Store, StoreError, StoredBlueprint, TenantUser};
use conclave_types::InstallToken;
use conclave_types::OperationId;
use conclave_workflow::{InstalledValues, OperationTask};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use serde_json::{Map, Value};
use tokio::sync::OnceCell;

pub use self::audience::{Audience, Recipient};
use self::cache::{DataKey, EvaluationCache, Nodes, installed_nodes, map, nodes};
pub use self::child_inputs::ChildValue;
use crate::mask::{SecretValue, remember_deployment};

/// Number of rounds in which instances are loaded individually. An evaluation that needs more instances after that is
/// traversing the deployment, so all instances are loaded.
const SELECTIVE_LOAD_ROUNDS: usize = 3;
/// Maximum number of rounds in one evaluation. Each round uses data that the previous round found missing.
const MAX_ROUNDS: usize = 100;
/// Maximum length of a chain of deployments whose capabilities refer to each other.
const MAX_CAPABILITY_DEPTH: usize = 20;
/// The charge for reading another deployment. It limits capabilities that each refer to several others.
const DEPLOYMENT_READ_BYTES: usize = 4096;

type LoadedSecret = Result<Option<SecretContent>, BlueprintError>;

/// Evaluated capabilities of one deployment.
#[derive(Default)]
struct EvaluatedCapabilities {
    /// Each capability's name, with its value or its error.
    values: Vec<(String, Result<PlanValue, BlueprintError>)>,
    /// The secrets that the values contain.
    secrets: Vec<Text>,
    /// The names of the capabilities that contain a private or hidden secret.
    protected: Vec<String>,
}

/// A value whose functions are evaluated.
pub struct Evaluated {
    pub value: Value,
    /// The secrets that the value may contain.
    pub secrets: Vec<Text>,
    /// Whether any of those secrets is private or hidden. For a value to store, also whether it shows any other secret.
    pub is_protected: bool,
}

/// Error from evaluating deployment data.
#[derive(Debug, Clone, thiserror::Error)]
pub enum DataError {
    /// A function cannot be evaluated. Retrying would not help.
    #[error("{0}")]
    Value(BlueprintError),
    /// The database or a secrets provider cannot be read.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl conclave_store::Transient for DataError {
    fn is_transient(&self) -> bool {
        matches!(self, Self::Store(error) if error.is_transient())
    }
}

/// The section of a deployment to evaluate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Section {
    /// The deployment's outputs.
    Outputs,
    /// The deployment's capabilities.
    Capabilities,
}

/// Lazily loaded data of a deployment. It is created once per execution or request.
pub struct DeploymentData {
    store: Store,
    secrets: Secrets,
    /// The user whose visibility determines which secrets and other deployments can be read.
    reader: TenantUser,
    facts: DeploymentInfo,
    nodes: OnceCell<Nodes>,
    former_blueprints: OnceCell<Vec<String>>,
    /// The number of capability references between the original deployment and this one.
    depth: usize,
    /// The deployments that are already stored as dependencies of this one.
    stored_dependencies: Mutex<HashSet<String>>,
    audience: Audience,
    /// The values that were already added to the mask of the audience's execution.
    recorded: Mutex<HashSet<SecretValue>>,
    /// Whether a function has read a hidden or private value from a runtime property.
    has_protected_attribute: AtomicBool,
    /// The budget that all evaluations of a request share. An execution has none, because each operation gets its own.
    shared_budget: Option<Arc<MemoryBudget>>,
}

impl DeploymentData {
    /// Loads a deployment of the reader's tenant, or a global deployment.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if there is no such deployment.
    pub async fn load(
        store: &Store,
        secrets: &Secrets,
        reader: TenantUser,
        deployment: &DeploymentId,
        audience: Audience,
    ) -> Result<Self, StoreError> {
        let facts = store.deployment_info_get(&reader.tenant, deployment).await?;
        Self::stored(store, secrets, reader, facts, audience).await
    }

    /// Returns the data of a deployment that exists.
    pub async fn stored(
        store: &Store,
        secrets: &Secrets,
        reader: TenantUser,
        facts: DeploymentInfo,
        audience: Audience,
    ) -> Result<Self, StoreError> {
        Self::planned(store, secrets, reader, facts, audience)
            .with_masked_declarations()
            .await
    }

    /// Returns the data of a deployment that is about to be created, and has no nodes or instances yet.
    pub fn planned(
        store: &Store,
        secrets: &Secrets,
        reader: TenantUser,
        facts: DeploymentInfo,
        audience: Audience,
    ) -> Self {
        let is_request = !matches!(audience, Audience::Execution(_));
        Self {
            store: store.clone(),
            secrets: secrets.clone(),
            reader,
            facts,
            nodes: OnceCell::new(),
            former_blueprints: OnceCell::new(),
            depth: 0,
            stored_dependencies: Mutex::default(),
            audience,
            recorded: Mutex::default(),
            has_protected_attribute: AtomicBool::new(false),
            shared_budget: is_request.then(|| crate::request_budget(MemoryBudget::for_functions())),
        }
    }

    /// Shares a budget with the other deployments that the request evaluates.
    #[must_use]
    pub fn with_budget(mut self, budget: Arc<MemoryBudget>) -> Self {
        self.shared_budget = Some(budget);
        self
    }

    /// Returns the deployment of an execution, as its operations see it.
    pub(crate) async fn of_execution(
        store: &Store,
        secrets: &Secrets,
        claim: &ClaimedExecution,
    ) -> Result<Self, StoreError> {
        let reader = TenantUser {
            tenant: claim.tenant.clone(),
            user: claim.creator.clone(),
        };
        remember_deployment(claim);
        Self::load(store, secrets, reader, &claim.deployment, Audience::Execution(claim.id)).await
    }

    /// Evaluates a value that is stored where every reader of the deployment sees it. The result lists a secret also
    /// if the value contains one from a runtime property.
    ///
    /// # Errors
    /// Fails if a function cannot be evaluated or the database cannot be read. The error shows no secret.
    pub async fn evaluate_for_storage(&self, value: &Value) -> Result<Evaluated, DataError> {
        let context = EvaluationContext::default();
        let for_readers = self.for_other(self.facts.clone(), Audience::AnyReader, self.depth);
        let masked = for_readers.evaluate(value, &context).await;
        match (self.evaluate_with_secrets(value, &context).await, masked) {
            (Err(error @ DataError::Store(_)), _) | (_, Err(error @ DataError::Store(_))) => Err(error),
            // Only the error of the masked evaluation may be shown.
            (Err(_), Err(error)) => Err(error),
            (Err(_), Ok(_)) => {
                let message = "a function fails on the value of a secret";
                Err(DataError::Value(BlueprintError::new(
                    ErrorClass::FunctionEvaluation,
                    message,
                    "",
                )))
            }
            (Ok(evaluated), Ok(masked)) if masked == evaluated.value => Ok(evaluated),
            (Ok(mut evaluated), _) => {
                evaluated.is_protected = true;
                let text = evaluated.value.as_str().map(Text::from);
                evaluated
                    .secrets
                    .push(text.unwrap_or_else(|| evaluated.value.to_string().into()));
                Ok(evaluated)
            }
        }
    }

    fn for_other(&self, facts: DeploymentInfo, audience: Audience, depth: usize) -> Self {
        Self {
            depth,
            ..Self::planned(&self.store, &self.secrets, self.reader.clone(), facts, audience)
        }
    }

    /// Fills in the secrets of the install links of this tenant's agents, if the audience is one of its operations.
    /// Responses to requests are completed after their evaluation.
    fn with_install_tokens(&self, mut rows: Vec<InstanceRow>) -> BoxFuture<'_, Result<Vec<InstanceRow>, StoreError>> {
        Box::pin(async move {
            if !matches!(self.audience, Audience::Execution(_)) || self.reader.tenant != self.facts.tenant {
                return Ok(rows);
            }
            let access = |tenant: &TenantName| {
                if *tenant == self.facts.tenant {
                    TokenAccess::Secret
                } else {
                    TokenAccess::Unchanged
                }
            };
            for row in &mut rows {
                for text in InstallToken::strings_in(&mut row.runtime_properties) {
                    let filled = fill_install_tokens(&self.store, &self.secrets, text, access).await;
                    filled.map_err(|error| match error {
                        AgentManagerError::Store(error) => error,
                        other => StoreError::Internal(other.to_string()),
                    })?;
                }
            }
            Ok(rows)
        })
    }

    /// Masks what the audience may not read in runtime properties.
    fn for_audience(&self, mut rows: Vec<InstanceRow>) -> BoxFuture<'_, Result<Vec<InstanceRow>, StoreError>> {
        Box::pin(async move {
            let Some(mask) = self.audience_mask().await? else {
                return self.with_install_tokens(rows).await;
            };
            for row in &mut rows {
                mask.apply(&mut row.runtime_properties);
            }
            Ok(rows)
        })
    }

    /// Evaluates the functions in an instance's runtime properties. Functions that need a private or hidden secret are
    /// left unevaluated.
    ///
    /// # Errors
    /// [`DataError::Value`] if any other function cannot be evaluated.
    pub async fn runtime_properties(
        &self,
        properties: &Value,
        context: &EvaluationContext,
    ) -> Result<Value, DataError> {
        let work = |cache: &EvaluationCache<'_>| cache.evaluated_runtime_properties(properties, context);
        Ok(self.evaluate_in_rounds(&mut self.new_cache(), work).await?.into())
    }

    /// Evaluates the functions in a value.
    ///
    /// # Errors
    /// [`DataError::Value`] if a function cannot be evaluated.
    pub async fn evaluate(&self, value: &Value, context: &EvaluationContext) -> Result<Value, DataError> {
        Ok(self.evaluate_with_secrets(value, context).await?.value)
    }

    /// Evaluates the functions in a value, and also returns the secrets that were read.
    ///
    /// # Errors
    /// [`DataError::Value`] if a function cannot be evaluated.
    pub async fn evaluate_with_secrets(
        &self,
        value: &Value,
        context: &EvaluationContext,
    ) -> Result<Evaluated, DataError> {
        let value = PlanValue::from(value);
        let work = |cache: &EvaluationCache<'_>| {
            cache.collect_missing(&value, &|call| drop(evaluate(call, context, cache)));
            evaluate(&value, context, cache)
        };
        let mut cache = self.new_cache();
        let value = self.evaluate_in_rounds(&mut cache, work).await?.to_json();
        self.record_result(vec![&value]).await?;
        Ok(Evaluated {
            value,
            secrets: cache.secrets_read(),
            is_protected: !cache.protected.is_empty(),
        })
    }

    /// Returns the current values of a section, by name. An entry that cannot be evaluated holds its error message.
    pub async fn section(&self, section: Section) -> Result<Map<String, Value>, DataError> {
        let declared = map(match section {
            Section::Outputs => &self.facts.outputs,
            Section::Capabilities => &self.facts.capabilities,
        });
        let context = EvaluationContext::default();
        let value_of = |name: &str, entry: &PlanValue, cache: &EvaluationCache<'_>| {
            cache.collect_missing(entry, &|call| drop(evaluate(call, &context, cache)));
            let single: PlanMap = [(name, entry.clone())].into_iter().collect();
            let values = match section {
                Section::Outputs => evaluate_outputs(&single, cache),
                Section::Capabilities => evaluate_capabilities(&single, cache),
            };
            match values {
                Ok(values) => values.get(name).map(PlanValue::to_json),
                Err(error) => Some(Value::String(format!("<ERROR: {error}>"))),
            }
        };
        let all = |cache: &EvaluationCache<'_>| {
            let entries = declared.iter();
            Ok(entries
                .filter_map(|(name, entry)| Some((name.to_string(), value_of(name, entry, cache)?)))
                .collect())
        };
        let values: Map<String, Value> = self.evaluate_in_rounds(&mut self.new_cache(), all).await?;
        self.record_result(values.values().collect()).await?;
        Ok(values)
    }

    /// Builds the call for an operation, with its inputs and context.
    ///
    /// # Errors
    /// [`DataError::Value`] if its inputs or its node's properties cannot be evaluated, or its instance no longer
    /// exists.
    pub async fn call(
        &self,
        id: OperationId,
        task: &OperationTask,
        claim: &ClaimedExecution,
        token: &str,
    ) -> Result<OperationCall, DataError> {
        let nodes = self.nodes().await?;
        let installed = task.installed_values.as_deref();
        let previous_nodes = installed.map(|installed| installed_nodes(nodes, installed));
        let mut cache = self.new_cache();
        cache.set_nodes(nodes);
        if let Some((nodes, installed)) = previous_nodes.as_ref().zip(installed) {
            cache.use_installed(nodes, installed);
        }
        let instances = call::instances(task);
        let found = self.store.instances_with_hosts(&self.facts, &instances).await?;
        cache.add_instances(&instances, self.with_install_tokens(found).await?);
        let mut call = self
            .evaluate_in_rounds(&mut cache, |cache| call::call(cache, id, task, claim, token))
            .await?;
        let load_former = || self.store.former_blueprints(self.facts.row_id);
        call.context.former_blueprints = self.former_blueprints.get_or_try_init(load_former).await?.clone();
        let stored = call::properties_for_protection(&cache, task);
        if let Some(stored) = stored {
            let settings = serde_json::json!(self.protected_settings(task, &stored).await?);
            call.context.fields.insert("protected_settings".into(), settings);
        }
        self.store_dependencies(cache.take_used(), task).await?;
        Ok(call)
    }

    /// Returns node instances with their nodes, as the operation `task` sees them. A Python plugin reads its node this
    /// way, so the node must have the same installed values as in the operation's call.
    ///
    /// # Errors
    /// [`DataError::Value`] if a property cannot be evaluated.
    pub(crate) async fn instances_for_task(
        &self,
        ids: &[String],
        task: &OperationTask,
    ) -> Result<Vec<NodeWithInstance>, DataError> {
        let installed = task.installed_values.as_deref();
        match self.instances_with_nodes(ids, installed).await {
            // Previous values can refer to a node or a secret that no longer exists. The call has warned about it.
            Err(DataError::Value(_)) if installed.is_some() => Box::pin(self.instances_with_nodes(ids, None)).await,
            result => result,
        }
    }

    /// Returns node instances with their nodes. Instances that no longer exist are omitted.
    ///
    /// # Errors
    /// [`DataError::Value`] if a property cannot be evaluated.
    pub(crate) async fn instances_with_nodes(
        &self,
        ids: &[String],
        installed: Option<&InstalledValues>,
    ) -> Result<Vec<NodeWithInstance>, DataError> {
        let nodes = self.nodes().await?;
        let previous_nodes = installed.map(|installed| installed_nodes(nodes, installed));
        let mut cache = self.new_cache();
        cache.set_nodes(nodes);
        if let Some((nodes, installed)) = previous_nodes.as_ref().zip(installed) {
            cache.use_installed(nodes, installed);
        }
        let found = self.store.instances_with_hosts(&self.facts, ids).await?;
        let exists = |id: &&String| found.iter().any(|row| row.id == **id);
        let existing: Vec<String> = ids.iter().filter(exists).cloned().collect();
        cache.add_instances(ids, self.with_install_tokens(found).await?);
        let instances_with_nodes = |cache: &EvaluationCache<'_>| {
            let mut instances = Vec::new();
            for id in &existing {
                let instance = call::instance_with_node(cache, id)?;
                // Each instance has its own copy of its node.
                cache.memory_budget().charge_value(&instance.node.properties)?;
                instances.push(instance);
            }
            Ok(instances)
        };
        self.evaluate_in_rounds(&mut cache, instances_with_nodes).await
    }

    /// Returns the deployment's blueprint.
    pub(crate) fn blueprint(&self) -> &StoredBlueprint {
        &self.facts.blueprint
    }

    /// Stores a dependency on each deployment whose capabilities were read. A function may have computed the
    /// deployment's ID, so the plan does not always name it.
    async fn store_dependencies(&self, used: HashSet<String>, task: &OperationTask) -> Result<(), StoreError> {
        for target in used {
            if self.stored_dependencies.lock().contains(&target) {
                continue;
            }
            let creator = format!("nodes.{}.operations.{}.get_capability", task.node, task.operation);
            self.store
                .dependency_record(self.facts.row_id, &creator, &target.as_str().into())
                .await?;
            self.stored_dependencies.lock().insert(target);
        }
        Ok(())
    }

    fn new_cache(&self) -> EvaluationCache<'_> {
        let budget = self
            .shared_budget
            .clone()
            .unwrap_or_else(|| Arc::new(MemoryBudget::for_functions()));
        EvaluationCache::new(&self.facts, self.nodes.get(), budget)
    }

    async fn nodes(&self) -> Result<&Nodes, StoreError> {
        let load = || async {
            let mut rows = self.store.nodes_get(self.facts.row_id).await?;
            if let Some(mask) = self.declaration_mask().await? {
                rows.iter_mut()
                    .for_each(|row| mask.apply_to_literals(&mut row.properties));
            }
            Ok(nodes(rows))
        };
        self.nodes.get_or_try_init(load).await
    }

    /// Repeats `work`, loading the data that it reports as missing, until nothing is missing.
    async fn evaluate_in_rounds<'d, T>(
        &'d self,
        cache: &mut EvaluationCache<'d>,
        work: impl Fn(&EvaluationCache<'d>) -> Result<T, BlueprintError>,
    ) -> Result<T, DataError> {
        let budget = cache.memory_budget();
        let mut has_tracked_attributes = false;
        for round in 0..MAX_ROUNDS {
            let used = budget.used();
            cache.probe_budget.rewind(0);
            let outcome = work(cache);
            let missing = cache.take_missing();
            if missing.is_empty() {
                let must_repeat = !has_tracked_attributes && Box::pin(self.track_attributes(cache)).await?;
                has_tracked_attributes = true;
                if !must_repeat {
                    self.record_derived_secrets(cache).await?;
                    return outcome.map_err(DataError::Value);
                }
            }
            drop(outcome);
            budget.rewind(used);
            self.load_missing(cache, missing, round).await?;
        }
        let message = format!("its functions are nested more than {MAX_ROUNDS} lookups deep");
        Err(DataError::Value(BlueprintError::new(ErrorClass::Limit, message, "")))
    }

    async fn load_missing<'d>(
        &'d self,
        cache: &mut EvaluationCache<'d>,
        missing: HashSet<DataKey>,
        round: usize,
    ) -> Result<(), DataError> {
        let budget = cache.memory_budget();
        let mut instances = Vec::new();
        let mut of_nodes = Vec::new();
        let mut capabilities: HashMap<String, Vec<String>> = HashMap::new();
        if missing
            .iter()
            .any(|key| matches!(key, DataKey::Secret(_) | DataKey::Capability(..)))
        {
            self.check_creator_access().await?;
        }
        for need in missing {
            match need {
                DataKey::Nodes => cache.set_nodes(self.nodes().await?),
                DataKey::Instance(id) => instances.push(id),
                DataKey::InstancesOf(node) => of_nodes.push(node),
                DataKey::Secret(name) => {
                    let row = self.store.secret_get(&self.reader, &name.as_str().into()).await?;
                    if row.as_ref().is_some_and(|row| row.owner_if_protected().is_some()) {
                        cache.protected.insert(DataKey::Secret(name.clone()));
                    }
                    let value = self.secret(row.as_ref()).await?;
                    if let Ok(Some(SecretContent { text, is_json })) = &value {
                        cache.json_secrets.extend(is_json.then(|| name.clone()));
                        budget.charge(1, text.len()).map_err(DataError::Value)?;
                    }
                    let text = value.map(|found| found.map(|content| content.text.into()));
                    cache.secrets.insert(name, text);
                }
                DataKey::Group(id) => {
                    let members = match self
                        .store
                        .deployment_group_members(&self.reader, &id.as_str().into())
                        .await
                    {
                        Ok(members) => Ok(members),
                        Err(StoreError::NotFound(_)) => Err(not_found("deployment group", &id)),
                        Err(error) => return Err(error.into()),
                    };
                    cache.groups.insert(id, members);
                }
                DataKey::Consumers => {
                    let consumers = self.store.deployment_consumers(&self.reader, self.facts.row_id).await?;
                    let pairs = consumers.into_iter().map(|(id, name)| (id.into(), name.into()));
                    cache.consumers = Some(pairs.collect());
                }
                DataKey::Capability(deployment, name) => capabilities.entry(deployment).or_default().push(name),
            }
        }
        if round >= SELECTIVE_LOAD_ROUNDS && !(instances.is_empty() && of_nodes.is_empty()) {
            let found = self.store.instances_of_nodes(self.facts.row_id, None).await?;
            cache.add_all_instances(self.for_audience(found).await?);
        } else {
            if !instances.is_empty() {
                let found = self.store.instances_with_hosts(&self.facts, &instances).await?;
                cache.add_instances(&instances, self.for_audience(found).await?);
            }
            if !of_nodes.is_empty() {
                let found = self
                    .store
                    .instances_of_nodes(self.facts.row_id, Some(&of_nodes))
                    .await?;
                cache.add_instances_of(&of_nodes, self.for_audience(found).await?);
            }
        }
        for (deployment, names) in capabilities {
            budget.charge(1, DEPLOYMENT_READ_BYTES).map_err(DataError::Value)?;
            let result = self
                .capabilities_of(&deployment.as_str().into(), names, &budget)
                .await?;
            cache.secrets_elsewhere.extend(result.secrets);
            let protected = result.protected.into_iter();
            cache
                .protected
                .extend(protected.map(|name| DataKey::Capability(deployment.clone(), name)));
            for (name, value) in result.values {
                cache.capabilities.insert((deployment.clone(), name), value);
            }
        }
        Ok(())
    }

    /// Returns the value of a secret that is visible to the reader. The inner error means that the secret exists but
    /// cannot be read.
    fn secret<'a>(&'a self, row: Option<&'a SecretRow>) -> BoxFuture<'a, Result<LoadedSecret, StoreError>> {
        Box::pin(async move {
            let Some(row) = row else { return Ok(Ok(None)) };
            if !self.audience.may_read(row) {
                return Ok(Ok(Some(SecretContent {
                    text: MASK.into(),
                    is_json: false,
                })));
            }
            // One job starts the schedules or heals of all tenants, so it must not wait for each request to time out.
            if matches!(self.audience, Audience::Manager | Audience::AnyUploader)
                && let Some(provider) = row.external_provider()
                && self.secrets.has_outage(provider)
            {
                let reason = format!(
                    "the provider `{}` of the secret `{}` is unavailable",
                    provider.name, row.key
                );
                return Err(StoreError::ProviderUnavailable(reason));
            }
            // A user who reads outputs or capabilities gets the error in place of the one value.
            let shows_errors =
                matches!(self.audience, Audience::SectionReader(_)) && self.audience.execution().is_none();
            let content = match self.audience.recipient() {
                Some(recipient) => recipient.reveal(row).await,
                None => self.secrets.content(row).await,
            };
            match content {
                Ok(None) => Ok(Ok(None)),
                Ok(Some(value)) => {
                    self.record_secret(SecretValue::of(row, &value.text)).await?;
                    Ok(Ok(Some(value)))
                }
                Err(error) if error.is_provider_outage() && !shows_errors => {
                    Err(StoreError::ProviderUnavailable(error.to_string()))
                }
                Err(SecretError::Store(error)) => Err(error),
                Err(SecretError::Unavailable(reason)) => Err(StoreError::Unavailable(reason)),
                Err(error) => Ok(Err(BlueprintError::new(
                    ErrorClass::FunctionEvaluation,
                    error.to_string(),
                    "",
                ))),
            }
        })
    }

    /// Evaluates capabilities in the context of another deployment. The future is boxed because capabilities can refer
    /// to further deployments recursively.
    fn capabilities_of<'a>(
        &'a self,
        deployment: &'a DeploymentId,
        names: Vec<String>,
        budget: &'a Arc<MemoryBudget>,
    ) -> BoxFuture<'a, Result<EvaluatedCapabilities, StoreError>> {
        Box::pin(async move {
            let all = |validation_error: BlueprintError| EvaluatedCapabilities {
                values: names
                    .iter()
                    .map(|name| (name.clone(), Err(validation_error.clone())))
                    .collect(),
                ..EvaluatedCapabilities::default()
            };
            if self.depth >= MAX_CAPABILITY_DEPTH {
                let message = format!(
                    "capabilities refer through more than {MAX_CAPABILITY_DEPTH} deployments: \
                     check for a reference cycle"
                );
                return Ok(all(BlueprintError::new(ErrorClass::Limit, message, "")));
            }
            let facts = match self.store.deployment_info_get_visible(&self.reader, deployment).await {
                Ok(facts) => facts,
                Err(StoreError::NotFound(_)) => {
                    let missing = StoreError::not_found("Deployment", deployment).to_string();
                    return Ok(all(BlueprintError::new(ErrorClass::NotFound, missing, "")));
                }
                Err(error) => return Err(error),
            };
            let other = self
                .for_other(facts, self.audience.clone(), self.depth + 1)
                .with_budget(Arc::clone(budget))
                .with_masked_declarations()
                .await?;
            let mut result = EvaluatedCapabilities::default();
            for name in names {
                let value = match other.facts.capabilities.get(&name) {
                    Some(capability) => match other
                        .evaluate_with_secrets(&capability["value"], &EvaluationContext::default())
                        .await
                    {
                        Ok(evaluated) => {
                            result.secrets.extend(evaluated.secrets);
                            result.protected.extend(evaluated.is_protected.then(|| name.clone()));
                            budget
                                .charge_value(&evaluated.value)
                                .map(|()| PlanValue::from(&evaluated.value))
                        }
                        Err(DataError::Value(validation_error)) => Err(validation_error),
                        Err(DataError::Store(error)) => return Err(error),
                    },
                    None => {
                        let message =
                            format!("Requested capability `{name}` is not declared in deployment `{deployment}`");
                        Err(BlueprintError::new(ErrorClass::FunctionEvaluation, message, ""))
                    }
                };
                result.values.push((name, value));
            }
            self.has_protected_attribute
                .fetch_or(other.has_protected_attribute.into_inner(), Ordering::Relaxed);
            Ok(result)
        })
    }
}
