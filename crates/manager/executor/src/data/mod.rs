//! A deployment as functions and operations see it.
//!
//! What does not change while an execution runs is read once; instances, secrets and capabilities of other deployments when a
//! function asks for them. Functions are evaluated in rounds: [`known`] evaluates with what is there and notes what it misses, and this
//! file reads that and lets it try again.

mod call;
mod group;
mod known;

use std::collections::{HashMap, HashSet};
use std::sync::{Mutex, PoisonError};

use conclave_blueprint::functions::{EvaluationContext, evaluate, evaluate_capabilities, evaluate_outputs, not_found};
use conclave_blueprint::{Class, Fault, Map as PlanMap, Text, Value as PlanValue};
use conclave_operations::{End, OperationCall};
use conclave_secrets::{SecretError, Secrets};
use conclave_store::{ClaimedExecution, DeploymentFacts, Reader, Store, StoreError, StoredBlueprint};
use conclave_types::OperationId;
use conclave_workflow::OperationTask;
use futures::future::BoxFuture;
use serde_json::{Map, Value};
use tokio::sync::OnceCell;

use self::known::{Known, Need, Nodes, map, nodes};

/// Rounds in which instances are read one by one. Whoever still asks then walks through the deployment, and is given all of it.
const NARROW_ROUNDS: usize = 3;
/// Rounds of one evaluation: each answers something that the one before has asked.
const ROUNDS_MAX: usize = 100;
/// Deployments whose capabilities lead to each other.
const DEPLOYMENTS_MAX: usize = 20;

/// Capabilities of one deployment.
#[derive(Default)]
struct Offered {
    /// By name, each with its value or why it has none.
    values: Vec<(String, Result<PlanValue, Fault>)>,
    /// That are in the values.
    secrets: Vec<Text>,
}

/// A value whose functions are evaluated.
pub(crate) struct Evaluated {
    pub(crate) value: Value,
    /// That may be in it.
    pub(crate) secrets: Vec<Text>,
}

/// Why there is no value.
#[derive(Debug, Clone, thiserror::Error)]
pub enum DataError {
    /// A function has none; trying again would change nothing.
    #[error("{0}")]
    Value(Fault),
    /// The record cannot be read.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// What the outcome of an evaluation is asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Section {
    /// The deployment's outputs.
    Outputs,
    /// Its capabilities.
    Capabilities,
}

/// A deployment, read as far as it was needed. Made once for an execution or a request.
pub struct DeploymentData {
    store: Store,
    secrets: Secrets,
    /// Who asks: he decides which secrets and which other deployments are seen.
    reader: Reader,
    facts: DeploymentFacts,
    nodes: OnceCell<Nodes>,
    /// How many deployments lie between this one and the one that was asked first.
    distance: usize,
    /// Deployments that the record knows to be used by this one.
    noted: Mutex<HashSet<String>>,
}

impl DeploymentData {
    /// A deployment of the reader's tenant, or a global one.
    ///
    /// # Errors
    /// [`StoreError::NotFound`].
    pub async fn load(store: &Store, secrets: &Secrets, reader: Reader, deployment: &str) -> Result<Self, StoreError> {
        let facts = store.deployment_facts_get(&reader.tenant, deployment).await?;
        Ok(Self::new(store, secrets, reader, facts, 0))
    }

    /// A deployment that is about to be made: it has neither nodes nor instances.
    pub fn planned(store: &Store, secrets: &Secrets, reader: Reader, facts: DeploymentFacts) -> Self {
        Self::new(store, secrets, reader, facts, 0)
    }

    fn new(store: &Store, secrets: &Secrets, reader: Reader, facts: DeploymentFacts, distance: usize) -> Self {
        Self {
            store: store.clone(),
            secrets: secrets.clone(),
            reader,
            facts,
            nodes: OnceCell::new(),
            distance,
            noted: Mutex::default(),
        }
    }

    /// Evaluates the functions in a value.
    ///
    /// # Errors
    /// [`DataError::Value`] when one has no value.
    pub async fn evaluate(&self, value: &Value, context: &EvaluationContext) -> Result<Value, DataError> {
        Ok(self.evaluate_with_secrets(value, context).await?.value)
    }

    /// The same, and which secrets were read for it.
    pub(crate) async fn evaluate_with_secrets(
        &self,
        value: &Value,
        context: &EvaluationContext,
    ) -> Result<Evaluated, DataError> {
        let value = PlanValue::from(value);
        let work = |known: &Known<'_>| {
            known.survey(&value, &|call| drop(evaluate(call, context, known)));
            evaluate(&value, context, known)
        };
        let mut known = self.known();
        let value = self.settle(&mut known, work).await?.to_json();
        Ok(Evaluated {
            value,
            secrets: known.secrets_read(),
        })
    }

    /// The values of a section as they are now, by name. One that has none shows the reason.
    ///
    /// # Errors
    /// When the record cannot be read.
    pub async fn section(&self, section: Section) -> Result<Map<String, Value>, DataError> {
        let declared = map(match section {
            Section::Outputs => &self.facts.outputs,
            Section::Capabilities => &self.facts.capabilities,
        });
        let context = EvaluationContext::default();
        let value_of = |name: &str, entry: &PlanValue, known: &Known<'_>| {
            known.survey(entry, &|call| drop(evaluate(call, &context, known)));
            let single: PlanMap = [(name, entry.clone())].into_iter().collect();
            let values = match section {
                Section::Outputs => evaluate_outputs(&single, known),
                Section::Capabilities => evaluate_capabilities(&single, known),
            };
            match values {
                Ok(values) => values.get(name).map(PlanValue::to_json),
                Err(fault) => Some(Value::String(format!("<ERROR: {fault}>"))),
            }
        };
        let all = |known: &Known<'_>| {
            let entries = declared.iter();
            Ok(entries
                .filter_map(|(name, entry)| Some((name.to_string(), value_of(name, entry, known)?)))
                .collect())
        };
        self.settle(&mut self.known(), all).await
    }

    /// What an operation's run needs to know.
    ///
    /// # Errors
    /// [`DataError::Value`] when its inputs or its node's properties have no value, or its instance is gone.
    pub async fn call(
        &self,
        id: OperationId,
        task: &OperationTask,
        claim: &ClaimedExecution,
        token: &str,
    ) -> Result<OperationCall, DataError> {
        let mut known = self.known();
        known.set_nodes(self.nodes().await?);
        let instances = call::instances(task);
        let found = self.store.instances_with_hosts(&self.facts, &instances).await?;
        known.add_instances(&instances, found);
        let call = self
            .settle(&mut known, |known| call::call(known, id, task, claim, token))
            .await?;
        self.note_used(known.take_used(), task).await?;
        Ok(call)
    }

    /// Node instances with their nodes, as operations see them. Those that are gone are left out.
    ///
    /// # Errors
    /// [`DataError::Value`] when a property has no value.
    pub(crate) async fn ends(&self, ids: &[String]) -> Result<Vec<End>, DataError> {
        let mut known = self.known();
        known.set_nodes(self.nodes().await?);
        let found = self.store.instances_with_hosts(&self.facts, ids).await?;
        let is_there = |id: &&String| found.iter().any(|row| row.id == **id);
        let there: Vec<String> = ids.iter().filter(is_there).cloned().collect();
        known.add_instances(ids, found);
        let ends = |known: &Known<'_>| there.iter().map(|id| call::end(known, id)).collect();
        self.settle(&mut known, ends).await
    }

    /// What the deployment was made of.
    pub(crate) fn blueprint(&self) -> &StoredBlueprint {
        &self.facts.blueprint
    }

    /// Lets the record know which deployments this one has read capabilities of: functions may have named them.
    async fn note_used(&self, used: HashSet<String>, task: &OperationTask) -> Result<(), StoreError> {
        for target in used {
            if self
                .noted
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .contains(&target)
            {
                continue;
            }
            let creator = format!("nodes.{}.operations.{}.get_capability", task.node, task.operation);
            self.store.dependency_note(self.facts.row_id, &creator, &target).await?;
            self.noted.lock().unwrap_or_else(PoisonError::into_inner).insert(target);
        }
        Ok(())
    }

    fn known(&self) -> Known<'_> {
        Known::new(&self.facts, self.nodes.get())
    }

    async fn nodes(&self) -> Result<&Nodes, StoreError> {
        let read = || async { Ok(nodes(self.store.nodes_get(self.facts.row_id).await?)) };
        self.nodes.get_or_try_init(read).await
    }

    /// Lets `work` try until it misses nothing.
    async fn settle<'d, T>(
        &'d self,
        known: &mut Known<'d>,
        work: impl Fn(&Known<'d>) -> Result<T, Fault>,
    ) -> Result<T, DataError> {
        for round in 0..ROUNDS_MAX {
            let outcome = work(known);
            let missing = known.take_missing();
            if missing.is_empty() {
                return outcome.map_err(DataError::Value);
            }
            self.read(known, missing, round).await?;
        }
        let message = format!("its functions are nested more than {ROUNDS_MAX} lookups deep");
        Err(DataError::Value(Fault::new(Class::Limit, message, "")))
    }

    async fn read<'d>(&'d self, known: &mut Known<'d>, missing: HashSet<Need>, round: usize) -> Result<(), DataError> {
        let (mut instances, mut of_nodes) = (Vec::new(), Vec::new());
        let mut capabilities: HashMap<String, Vec<String>> = HashMap::new();
        for need in missing {
            match need {
                Need::Nodes => known.set_nodes(self.nodes().await?),
                Need::Instance(id) => instances.push(id),
                Need::InstancesOf(node) => of_nodes.push(node),
                Need::Secret(name) => {
                    let value = self.secret(&name).await?;
                    known.secrets.insert(name, value);
                }
                Need::Group(id) => {
                    let members = match self.store.deployment_group_members(&self.reader, &id).await {
                        Ok(members) => Ok(members),
                        Err(StoreError::NotFound(_)) => Err(not_found("deployment group", &id)),
                        Err(error) => return Err(error.into()),
                    };
                    known.groups.insert(id, members);
                }
                Need::Consumers => {
                    let consumers = self.store.deployment_consumers(self.facts.row_id).await?;
                    let texts = consumers.into_iter().map(|(id, name)| (id.into(), name.into()));
                    known.consumers = Some(texts.collect());
                }
                Need::Capability(deployment, name) => capabilities.entry(deployment).or_default().push(name),
            }
        }
        if round >= NARROW_ROUNDS && !(instances.is_empty() && of_nodes.is_empty()) {
            known.add_all_instances(self.store.instances_of_nodes(self.facts.row_id, None).await?);
        } else {
            if !instances.is_empty() {
                let found = self.store.instances_with_hosts(&self.facts, &instances).await?;
                known.add_instances(&instances, found);
            }
            if !of_nodes.is_empty() {
                let found = self
                    .store
                    .instances_of_nodes(self.facts.row_id, Some(&of_nodes))
                    .await?;
                known.add_instances_of(&of_nodes, found);
            }
        }
        for (deployment, names) in capabilities {
            let offered = self.capabilities_of(&deployment, names).await?;
            known.secrets_elsewhere.extend(offered.secrets);
            for (name, value) in offered.values {
                known.capabilities.insert((deployment.clone(), name), value);
            }
        }
        Ok(())
    }

    /// A secret that the reader sees; the fault of one that is there and cannot be had.
    async fn secret(&self, name: &str) -> Result<Result<Option<Text>, Fault>, StoreError> {
        match self.secrets.read(&self.reader.tenant, &self.reader.user, name).await {
            Ok(value) => Ok(Ok(value.map(Text::from))),
            Err(SecretError::Store(error)) => Err(error),
            Err(SecretError::Unavailable(why)) => Err(StoreError::Unavailable(why)),
            Err(error) => Ok(Err(Fault::new(Class::FunctionEvaluation, error.to_string(), ""))),
        }
    }

    /// Capabilities of another deployment, evaluated there. Boxed: they may lead to further ones.
    fn capabilities_of<'a>(
        &'a self,
        deployment: &'a str,
        names: Vec<String>,
    ) -> BoxFuture<'a, Result<Offered, StoreError>> {
        Box::pin(async move {
            let all = |fault: Fault| Offered {
                values: names.iter().map(|name| (name.clone(), Err(fault.clone()))).collect(),
                ..Offered::default()
            };
            if self.distance >= DEPLOYMENTS_MAX {
                let message = format!(
                    "capabilities refer through more than {DEPLOYMENTS_MAX} deployments: check for a reference cycle"
                );
                return Ok(all(Fault::new(Class::Limit, message, "")));
            }
            let facts = match self.store.deployment_facts_read(&self.reader, deployment).await {
                Ok(facts) => facts,
                Err(StoreError::NotFound(_)) => {
                    let missing = StoreError::unknown("Deployment", deployment).to_string();
                    return Ok(all(Fault::new(Class::NotFound, missing, "")));
                }
                Err(error) => return Err(error),
            };
            let other = Self::new(
                &self.store,
                &self.secrets,
                self.reader.clone(),
                facts,
                self.distance + 1,
            );
            let mut offered = Offered::default();
            for name in names {
                let value = match other.facts.capabilities.get(&name) {
                    Some(capability) => match other
                        .evaluate_with_secrets(&capability["value"], &EvaluationContext::default())
                        .await
                    {
                        Ok(evaluated) => {
                            offered.secrets.extend(evaluated.secrets);
                            Ok(PlanValue::from(&evaluated.value))
                        }
                        Err(DataError::Value(fault)) => Err(fault),
                        Err(DataError::Store(error)) => return Err(error),
                    },
                    None => {
                        let message =
                            format!("Requested capability `{name}` is not declared in deployment `{deployment}`");
                        Err(Fault::new(Class::FunctionEvaluation, message, ""))
                    }
                };
                offered.values.push((name, value));
            }
            Ok(offered)
        })
    }
}
