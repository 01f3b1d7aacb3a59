//! Derives from a type's schema whether its objects belong to a deployment, and which of their parts are masked. This
//! module does no I/O.

use std::any::TypeId;
use std::borrow::Cow;
use std::collections::BTreeMap;

use conclave_model::{DeploymentId, TenantName, schema_of};
use conclave_store::{JsonText, MaskSubject};
use conclave_types::GraphId;
use parking_lot::RwLock;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};

use super::exemptions::{self, FIELDS, KEYS, OBJECTS};

const TENANT_FIELD: &str = "tenant_name";
const GRAPH_FIELD: &str = "tasks_graph_id";
/// An object with one of these fields belongs to a deployment.
const OWNER_FIELDS: [&str; 3] = ["deployment_id", "source_deployment_id", GRAPH_FIELD];
/// The objects whose own ID is that of the deployment.
const DEPLOYMENTS: [&str; 2] = ["Deployment", "DeploymentHealth"];

/// How the mask of a deployment applies to one kind of its objects.
#[derive(Debug)]
pub struct ObjectMask {
    /// The field that names the deployment or the task graph.
    owner_field: &'static str,
    fields: Fields,
}

/// The rules for the fields of an object. A field without a rule is masked.
type Fields = BTreeMap<String, Rule>;

#[derive(Debug, PartialEq)]
enum Rule {
    Exempt,
    Masked,
    /// The values of an object are masked, but not its keys.
    MaskedValues,
    Object(Fields),
    List(Box<Rule>),
}

/// The fields of an object that can name its owner.
#[derive(Deserialize)]
struct Owner {
    tenant_name: TenantName,
    id: Option<DeploymentId>,
    deployment_id: Option<DeploymentId>,
    source_deployment_id: Option<DeploymentId>,
    tasks_graph_id: Option<GraphId>,
}

impl ObjectMask {
    /// Returns the mask for a `T`, or for the items of a `List<T>`. Returns `None` if they need none.
    pub fn of<T: JsonSchema + 'static>() -> Option<&'static Self> {
        static MASKS: RwLock<BTreeMap<TypeId, Option<&'static ObjectMask>>> = RwLock::new(BTreeMap::new());
        let cached = MASKS.read().get(&TypeId::of::<T>()).copied();
        cached.unwrap_or_else(|| {
            let name = T::schema_name();
            let schema = schema_of::<T>();
            let mask = match name.strip_prefix("List_of_") {
                Some(item) => Self::from_schema(item, &schema["properties"]["items"]["items"]),
                None => Self::from_schema(&name, schema),
            };
            let keep = || mask.map(|mask| &*Box::leak(Box::new(mask)));
            *MASKS.write().entry(TypeId::of::<T>()).or_insert_with(keep)
        })
    }

    /// Returns the mask for the objects with this schema, which must contain no references.
    pub fn from_schema(name: &str, schema: &Value) -> Option<Self> {
        if exemptions::contain(OBJECTS, name) {
            return None;
        }
        if let Some(alternatives) = schema["anyOf"].as_array() {
            return alternatives.iter().find_map(|schema| Self::from_schema(name, schema));
        }
        let has_field = |field: &&str| schema["properties"].get(*field).is_some();
        let owner_field = match DEPLOYMENTS.contains(&name) {
            true => "id",
            false => OWNER_FIELDS.into_iter().find(has_field)?,
        };
        let fields = field_rules(name, schema);
        Some(Self { owner_field, fields })
    }

    /// Returns the fields that an object must have in order to be masked.
    pub fn required_fields(&self) -> [&'static str; 2] {
        [TENANT_FIELD, self.owner_field]
    }

    pub fn covers(&self, field: &str) -> bool {
        self.fields.get(field) != Some(&Rule::Exempt)
    }

    /// Returns an object's tenant and the owner of its mask. The execution of a system workflow has none.
    pub(super) fn subject(&self, object: &JsonText) -> serde_json::Result<Option<(TenantName, MaskSubject)>> {
        // Some writes respond with an empty object if they have nothing to do.
        if object.0 == "{}" {
            return Ok(None);
        }
        let owner: Owner = serde_json::from_str(&object.0)?;
        let deployment = match self.owner_field {
            "id" => owner.id,
            _ => owner.deployment_id.or(owner.source_deployment_id),
        };
        let of_deployment = deployment.map(|id| MaskSubject::Deployment(owner.tenant_name.clone(), id));
        let subject = of_deployment.or(owner.tasks_graph_id.map(MaskSubject::Graph));
        Ok(subject.map(|subject| (owner.tenant_name, subject)))
    }

    /// Passes each masked part of an object to `visit`, and keeps its changes. Only one field is parsed at a time, and
    /// only if `is_relevant` accepts its text.
    pub(super) fn visit(
        &self,
        object: &mut JsonText,
        is_relevant: &dyn Fn(&str) -> bool,
        visit: &mut dyn FnMut(&mut Value),
    ) -> serde_json::Result<()> {
        if !is_relevant(&object.0) {
            return Ok(());
        }
        let stored: BTreeMap<String, &RawValue> = serde_json::from_str(&object.0)?;
        let mut fields = BTreeMap::new();
        for (name, text) in stored {
            let mut shown = Cow::Borrowed(text);
            if self.covers(&name) && is_relevant(text.get()) {
                let mut value = serde_json::from_str(text.get())?;
                self.fields.get(&name).unwrap_or(&Rule::Masked).visit(&mut value, visit);
                shown = Cow::Owned(to_raw_value(&value)?);
            }
            fields.insert(name, shown);
        }
        object.0 = serde_json::to_string(&fields)?;
        Ok(())
    }
}

fn field_rules(object: &str, schema: &Value) -> Fields {
    let mut rules = Fields::new();
    for (field, field_schema) in schema["properties"].as_object().into_iter().flatten() {
        let is_in = |list| exemptions::contain(list, field) || exemptions::contain(list, &format!("{object}.{field}"));
        let rule = match Rule::from_schema(field_schema) {
            _ if is_in(FIELDS) => Rule::Exempt,
            Rule::Masked if is_in(KEYS) => Rule::MaskedValues,
            rule => rule,
        };
        rules.insert(field.clone(), rule);
    }
    rules
}

impl Rule {
    /// Counts, flags, times, UUIDs and enumerations are exempt, because no operation or input decides their values.
    fn from_schema(schema: &Value) -> Self {
        if let Some(alternatives) = schema["anyOf"].as_array().or(schema["oneOf"].as_array()) {
            let mut rules = Vec::from_iter(alternatives.iter().map(Self::from_schema));
            rules.retain(|rule| *rule != Self::Exempt);
            return match rules.len() {
                0 => Self::Exempt,
                1 => rules.remove(0),
                _ => Self::Masked,
            };
        }
        let is_fixed = ["enum", "const", "format"]
            .iter()
            .any(|keyword| schema.get(keyword).is_some());
        // A type that can be null is a list, in which null comes last.
        match schema["type"].as_str().or(schema["type"][0].as_str()) {
            _ if is_fixed => Self::Exempt,
            Some("null" | "boolean" | "integer" | "number") => Self::Exempt,
            Some("object") if schema["properties"].is_object() => Self::Object(field_rules("", schema)),
            Some("array") => match Self::from_schema(&schema["items"]) {
                Self::Exempt => Self::Exempt,
                item => Self::List(Box::new(item)),
            },
            _ => Self::Masked,
        }
    }

    fn visit(&self, value: &mut Value, visit: &mut dyn FnMut(&mut Value)) {
        match (self, value) {
            (Self::Exempt, _) => {}
            (Self::MaskedValues, Value::Object(fields)) => fields.values_mut().for_each(visit),
            (Self::Object(rules), Value::Object(fields)) => {
                for (name, field) in fields {
                    rules.get(name).unwrap_or(&Self::Masked).visit(field, visit);
                }
            }
            (Self::List(rule), Value::Array(items)) => items.iter_mut().for_each(|item| rule.visit(item, visit)),
            (_, value) => visit(value),
        }
    }
}

#[cfg(test)]
mod tests {
    use conclave_model::{Blueprint, Event, Execution, List, NodeInstance};
    use serde_json::json;

    use super::*;

    fn masked(mask: &ObjectMask, object: &Value) -> Value {
        let mut text = JsonText(object.to_string());
        mask.visit(&mut text, &|_| true, &mut |value| *value = "masked".into())
            .unwrap();
        text.decode().unwrap()
    }

    #[test]
    fn a_new_kind_of_object_and_a_new_field_are_masked_without_a_declaration() {
        #[derive(JsonSchema)]
        #[expect(dead_code, reason = "only its schema is used")]
        struct Report {
            deployment_id: DeploymentId,
            count: i32,
            note: Option<String>,
            inputs: Value,
            executions: Vec<Execution>,
        }
        let execution = |parameters| json!({"status": "failed", "created_at": "2027", "parameters": parameters});
        let stored = json!({
            "deployment_id": "app", "count": 1, "note": "a", "inputs": {"port": 80}, "undeclared": 2,
            "executions": [execution(json!({"a": "b"}))],
        });
        let shown = json!({
            "deployment_id": "app", "count": 1, "note": "masked", "inputs": {"port": "masked"}, "undeclared": "masked",
            "executions": [execution(json!("masked"))],
        });
        assert_eq!(masked(ObjectMask::of::<Report>().unwrap(), &stored), shown);
    }

    #[test]
    fn only_the_objects_of_deployments_have_a_mask() {
        assert!(
            ObjectMask::of::<List<NodeInstance>>()
                .unwrap()
                .covers("runtime_properties")
        );
        assert!(ObjectMask::of::<List<Blueprint>>().is_none());
        assert!(ObjectMask::of::<Event>().is_none());
    }
}
