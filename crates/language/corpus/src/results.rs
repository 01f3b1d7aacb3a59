//! Runs a case and returns its results in the format of the expected results.

use conclave_blueprint::deployment::{DeploymentPlan, DeploymentRequest, EntitySearch, ManagerLookup, deployment_plan};
use conclave_blueprint::functions::{
    EvaluationContext, evaluate_capabilities, evaluate_node, evaluate_node_instance, evaluate_outputs, evaluate_payload,
};
use conclave_blueprint::modification::{Changes, ModificationInput, modify};
use conclave_blueprint::topology::Instance;
use conclave_blueprint::{
    BlueprintError, DirectoryResolver, Map, ParseOptions, Plan, PluginMetadata, Value, parse_with,
};
use indexmap::IndexMap;
use serde_json::{Value as Json, json};

use crate::canonical;
use crate::case::{Case, Corpus, CorpusError};
use crate::case_storage::CaseStorage;
use crate::ids::SeededIds;

/// The results of a case, each in the format of the file `expected.<name>.json`.
#[derive(Debug, Clone, PartialEq)]
pub struct Results {
    /// `{"plan": …}` or `{"error": …}`. Large sections are inline instead of being replaced by fragments.
    pub plan: Json,
    /// `{"deployment": …}` or `{"error": …}`, for cases that have inputs and a valid plan.
    pub deployment: Option<Json>,
    /// `{"steps": …}`, for cases that have modifications and a valid deployment.
    pub modify: Option<Json>,
    /// `{"results": …}`, for cases that have evaluations.
    pub evaluate: Option<Json>,
}

/// An error in the format of the corpus.
struct Failure {
    class: &'static str,
    code: Option<i32>,
    path: String,
    message: String,
}

impl From<BlueprintError> for Failure {
    fn from(error: BlueprintError) -> Self {
        Self {
            class: error.class.name(),
            code: error.code,
            path: error.path,
            message: error.message,
        }
    }
}

impl Failure {
    /// Returns the error as JSON. The message is only for readers; expected results do not contain one.
    fn to_json(&self) -> Json {
        let mut error = json!({"class": self.class, "code": self.code, "message": self.message});
        if !self.path.is_empty() {
            error["path"] = self.path.as_str().into();
        }
        json!({"error": error})
    }
}

/// Runs a case and returns its results.
///
/// # Errors
/// If the files of the case cannot be read.
pub fn results(corpus: &Corpus, case: &Case) -> Result<Results, CorpusError> {
    let plan = parse_case(corpus, case);
    let mut results = Results {
        plan: plan_result(case, &plan),
        deployment: None,
        modify: None,
        evaluate: None,
    };
    if let Some(evaluations) = case.file("evaluate.json")? {
        results.evaluate = Some(evaluate_all(&evaluations));
    }
    let (Some(conditions), Ok(plan)) = (case.file("inputs.json")?, plan) else {
        return Ok(results);
    };
    let deployed = deploy(&plan, &conditions);
    results.deployment = Some(match &deployed {
        Ok(deployed) => json!({"deployment": canonical::deployment(&plan.to_json(), &deployed.to_json())}),
        Err(failure) => failure.to_json(),
    });
    if let (Some(request), Ok(deployed)) = (case.file("modify.json")?, deployed) {
        results.modify = Some(modify_all(&request, deployed));
    }
    Ok(results)
}

fn plan_result(case: &Case, plan: &Result<Plan, Failure>) -> Json {
    match plan {
        Ok(plan) => json!({"plan": canonical::plan(&plan.to_json(), case.is_compact())}),
        Err(failure) => failure.to_json(),
    }
}

fn parse_case(corpus: &Corpus, case: &Case) -> Result<Plan, Failure> {
    let mut resolver = DirectoryResolver::new(&case.dir).with_resources(&corpus.resources());
    let records = case.description["resolver"]["plugin_metadata"].as_object();
    for (package, record) in records.into_iter().flatten() {
        let part = |key: &str| Value::from(&record[key]);
        let record = PluginMetadata {
            labels: part("labels"),
            blueprint_labels: part("blueprint_labels"),
            resource_tags: part("resource_tags"),
        };
        resolver = resolver.with_plugin_record(package, record);
    }
    let options = ParseOptions {
        validate_version: case.validates_version(),
        ..ParseOptions::default()
    };
    parse_with(case.main(), &resolver, &options).map_err(|diagnostics| {
        let first = diagnostics.first();
        Failure {
            class: first.class.name(),
            code: first.code,
            path: first.path.clone(),
            message: diagnostics.to_string(),
        }
    })
}

/// A mock of the manager's data for creating a deployment.
struct MockManager<'c>(&'c Json);

impl ManagerLookup for MockManager<'_> {
    fn has_secret(&self, name: &str) -> Result<Option<bool>, BlueprintError> {
        let supported = self.0["no_secrets_support"] != true;
        Ok(supported.then(|| self.0["secrets"].get(name).is_some()))
    }

    fn search(&self) -> Option<&dyn EntitySearch> {
        self.0["values_getter"].is_object().then_some(self)
    }
}

impl EntitySearch for MockManager<'_> {
    fn has_deployment(&self) -> bool {
        self.0["values_getter"]["deployment_id"].is_string()
    }

    fn has_blueprint(&self) -> bool {
        self.0["values_getter"]["blueprint_id"].is_string()
    }

    fn entity_exists(
        &self,
        _input: &str,
        type_name: &str,
        value: &Value,
        constraints: &[(&str, &Value)],
    ) -> Result<bool, BlueprintError> {
        let known = self.0["values_getter"]["values"][type_name].as_array();
        let known = known.is_some_and(|known| known.contains(&value.to_json()));
        let name = value.as_str().unwrap_or_default();
        let matches_pattern = |pattern: &Value| {
            let satisfies = |(key, part): (&conclave_blueprint::Text, &Value)| {
                let part = part.as_str().unwrap_or_default();
                match &**key {
                    "starts_with" => name.starts_with(part),
                    "ends_with" => name.ends_with(part),
                    "contains" => name.contains(part),
                    "equals_to" => name == part,
                    _ => true,
                }
            };
            pattern.as_map().is_none_or(|pattern| pattern.iter().all(satisfies))
        };
        let mut patterns = constraints.iter().filter(|(operator, _)| *operator == "name_pattern");
        Ok(known && patterns.all(|(_, pattern)| matches_pattern(pattern)))
    }
}

fn map(value: &Json) -> Map {
    Value::from(value).as_map().cloned().unwrap_or_default()
}

fn deploy(plan: &Plan, conditions: &Json) -> Result<DeploymentPlan, Failure> {
    let request = DeploymentRequest {
        inputs: map(&conditions["inputs"]),
        runtime_only: conditions["runtime_only_evaluation"] == true,
        auto_correct: conditions["auto_correct_types"] == true,
        taken_ids: Vec::new(),
    };
    Ok(deployment_plan(
        plan,
        &request,
        &MockManager(conditions),
        &mut SeededIds::new(1),
    )?)
}

fn modify_all(request: &Json, deployed: DeploymentPlan) -> Json {
    let mut plan = deployed.plan;
    let mut instances = deployed.instances;
    let mut ids = SeededIds::new(2);
    let mut steps = Vec::new();
    for step in request["steps"].as_array().into_iter().flatten() {
        let before = to_json(&instances);
        let modified = with_real_ids(&step["modified"], &canonical::instances(&before).ids);
        let result = Changes::from_values(&map(&modified)).and_then(|changes| {
            let input = ModificationInput {
                nodes: &plan.nodes,
                previous_nodes: &plan.nodes,
                scaling_groups: &plan.scaling_groups,
                instances: &instances,
            };
            modify(&input, &changes, &mut ids)
        });
        let modification = match result {
            Ok(modification) => modification,
            Err(error) => {
                steps.push(Failure::from(error).to_json());
                continue;
            }
        };
        let lists = serde_json::to_value(&modification).unwrap_or_default();
        instances = modification.instances_after_finish(&instances);
        steps.push(json!({
            "modification": canonical::modification(&lists, &before).value,
            "after": canonical::instances(&to_json(&instances)).value,
        }));
        set_counts(&mut plan, &modified);
    }
    json!({"steps": steps})
}

fn evaluate_all(request: &Json) -> Json {
    let items = request["items"].as_array().into_iter().flatten();
    let results: Vec<Json> = items
        .map(|item| match evaluate(item) {
            Ok(value) => json!({"value": value.to_json()}),
            Err(error) => Failure::from(error).to_json(),
        })
        .collect();
    json!({"results": results})
}

fn evaluate(item: &Json) -> Result<Value, BlueprintError> {
    let storage = CaseStorage(&item["storage"]);
    let payload = map(&item["payload"]);
    let context_value = |key: &str| item["context"][key].as_str().map(str::to_owned);
    let context = EvaluationContext {
        self_id: context_value("self"),
        source_id: context_value("source"),
        target_id: context_value("target"),
        self_node: None,
        source_node: context_value("source_node"),
        target_node: context_value("target_node"),
    };
    let result = match item["kind"].as_str() {
        Some("outputs") => evaluate_outputs(&payload, &storage),
        Some("capabilities") => evaluate_capabilities(&payload, &storage),
        Some("node") => evaluate_node(&payload, context_value("instance").as_deref(), &storage),
        Some("node_instance") => evaluate_node_instance(&payload, &storage),
        _ => evaluate_payload(&payload, &context, &storage),
    };
    result.map(Value::Map)
}

fn to_json(instances: &[Instance]) -> Vec<Json> {
    instances
        .iter()
        .map(|instance| serde_json::to_value(instance).unwrap_or_default())
        .collect()
}

/// Replaces the canonical instance IDs in the hints with the real IDs.
fn with_real_ids(modified: &Json, canonical: &IndexMap<String, String>) -> Json {
    let real: IndexMap<&str, &str> = canonical
        .iter()
        .map(|(id, name)| (name.as_str(), id.as_str()))
        .collect();
    let mut modified = modified.clone();
    for change in modified
        .as_object_mut()
        .into_iter()
        .flat_map(serde_json::Map::values_mut)
    {
        for hint in ["removed_ids_include_hint", "removed_ids_exclude_hint"] {
            for id in change.get_mut(hint).and_then(Json::as_array_mut).into_iter().flatten() {
                if let Some(real) = id.as_str().and_then(|id| real.get(id)) {
                    *id = json!(real);
                }
            }
        }
    }
    modified
}

/// Updates the stored instance counts, as finishing a modification does.
fn set_counts(plan: &mut Plan, modified: &Json) {
    for (name, change) in modified.as_object().into_iter().flatten() {
        let count = Value::from(&change["instances"]);
        for node in plan.nodes.iter_mut().filter(|node| *node.name == **name) {
            let properties = &mut node.capabilities.scalable.properties;
            properties.insert("current_instances", count.clone());
            properties.insert("planned_instances", count.clone());
        }
        let group = plan.scaling_groups.get_mut(name.as_str()).and_then(Value::as_map_mut);
        if let Some(Value::Map(properties)) = group.and_then(|group| group.get_mut("properties")) {
            properties.insert("current_instances", count.clone());
            properties.insert("planned_instances", count);
        }
    }
}
