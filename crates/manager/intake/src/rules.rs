//! Filter rules and constraints of searches (docs/labels-and-filters.md#filters).

use conclave_store::{LabelOperator, ListQuery, Operator, Resource, Rule, Store};
use serde_json::{Map, Value, json};

use crate::error::IntakeError;
use crate::fields::Fields;
use crate::labels::{Labels, read_key, read_value};

/// Names of operators in rules, and which need values.
const OPERATORS: [(&str, Operator, bool); 7] = [
    ("any_of", Operator::AnyOf, true),
    ("not_any_of", Operator::NotAnyOf, true),
    ("contains", Operator::Contains, true),
    ("not_contains", Operator::NotContains, true),
    ("starts_with", Operator::StartsWith, true),
    ("ends_with", Operator::EndsWith, true),
    ("is_not_empty", Operator::IsNotEmpty, false),
];
/// The same for rules about labels.
const LABEL_OPERATORS: [(&str, LabelOperator, bool); 5] = [
    ("any_of", LabelOperator::AnyOf, true),
    ("not_any_of", LabelOperator::NotAnyOf, true),
    ("is_not", LabelOperator::IsNot, true),
    ("is_null", LabelOperator::IsNull, false),
    ("is_not_null", LabelOperator::IsNotNull, false),
];

/// What is searched, and by what.
pub struct Subject {
    resource: Resource,
    /// The field that constraints are about.
    name: &'static str,
    /// The fields that rules may be about.
    attributes: &'static [&'static str],
    /// Fields that tell what an object belongs to: constraints may name one value of them.
    places: &'static [&'static str],
    /// Whether constraints have to name one of the places.
    needs_place: bool,
    /// Where filters are stored, if there are any: what has filters has labels.
    filters: Option<Resource>,
}

/// Blueprints.
pub const BLUEPRINTS: Subject = Subject {
    resource: Resource::BLUEPRINTS,
    name: "id",
    attributes: &["created_by", "state", "id", "tenant_name"],
    places: &[],
    needs_place: false,
    filters: Some(Resource::BLUEPRINTS_FILTERS),
};
/// Deployments.
pub const DEPLOYMENTS: Subject = Subject {
    resource: Resource::DEPLOYMENTS,
    name: "id",
    attributes: &[
        "id",
        "blueprint_id",
        "created_by",
        "site_name",
        SCHEDULES,
        "tenant_name",
        "display_name",
        "installation_status",
    ],
    places: &["blueprint_id"],
    needs_place: false,
    filters: Some(Resource::DEPLOYMENTS_FILTERS),
};
/// Nodes of deployments.
pub const NODES: Subject = Subject {
    resource: Resource::NODES,
    name: "id",
    attributes: &["id", "type", OPERATION_NAME],
    places: &["deployment_id", "blueprint_id"],
    needs_place: true,
    filters: None,
};
/// Their types.
pub const NODE_TYPES: Subject = Subject { name: "type", ..NODES };
pub(crate) const OPERATION_NAMES: Subject = Subject {
    name: OPERATION_NAME,
    ..NODES
};
/// Scaling groups. They are found among deployments.
pub const SCALING_GROUPS: Subject = Subject {
    resource: Resource::DEPLOYMENTS,
    name: PART_NAME,
    attributes: &[],
    places: &["deployment_id", "blueprint_id"],
    needs_place: true,
    filters: None,
};
/// Capabilities. They are found among deployments.
pub const CAPABILITIES: Subject = Subject {
    places: &["deployment_id"],
    ..SCALING_GROUPS
};
/// What constraints are about that choose among the parts of objects.
const PART_NAME: &str = "name";
/// Node instances.
pub const NODE_INSTANCES: Subject = Subject {
    resource: Resource::NODE_INSTANCES,
    name: "id",
    attributes: &["id"],
    places: &["deployment_id"],
    needs_place: false,
    filters: None,
};
/// Secrets.
pub const SECRETS: Subject = Subject {
    resource: Resource::SECRETS,
    name: "key",
    attributes: &["key", "provider_name"],
    places: &[],
    needs_place: false,
    filters: None,
};
/// Names the operations of nodes.
const OPERATION_NAME: &str = "operation_name";
/// Of which rules ask only whether there are any.
const SCHEDULES: &str = "schedules";

/// What a search's body asks for.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Wanted {
    /// All of them must hold.
    pub rules: Vec<Rule>,
    /// A stored filter.
    pub filter: Option<String>,
    /// Fields and the value that they must have.
    pub equal: Vec<(String, Vec<String>)>,
}

impl Wanted {
    /// Takes out what is about the names of parts.
    pub fn take_names(&mut self) -> Vec<(Operator, Vec<String>)> {
        let is_about_parts = |rule: &mut Rule| matches!(rule, Rule::Field { field, .. } if field == PART_NAME);
        let names = self.rules.extract_if(.., is_about_parts);
        names
            .filter_map(|rule| match rule {
                Rule::Field { operator, values, .. } => Some((operator, values)),
                Rule::Label { .. } => None,
            })
            .collect()
    }
}

impl Subject {
    /// What is listed for it.
    pub fn resource(&self) -> Resource {
        self.resource
    }

    /// Where its filters are stored.
    ///
    /// # Errors
    /// [`IntakeError::Malformed`] when it has none.
    pub fn filters(&self) -> Result<Resource, IntakeError> {
        self.filters
            .ok_or_else(|| IntakeError::malformed("this resource type does not support filters"))
    }

    /// Narrows a list by a stored filter that its viewer sees.
    ///
    /// # Errors
    /// [`IntakeError::Store`] when there is none.
    pub async fn filter(&self, store: &Store, id: &str, query: &mut ListQuery) -> Result<(), IntakeError> {
        let filter = store.one(self.filters()?, &query.scope, id).await?;
        query.rules.extend(self.rules(&filter["value"])?);
        Ok(())
    }

    /// Reads the body of a search.
    ///
    /// # Errors
    /// [`IntakeError::Rule`]; [`IntakeError::Malformed`] for a constraint.
    pub fn read(&self, body: &Fields) -> Result<Wanted, IntakeError> {
        match (body.get("filter_rules"), body.object("constraints")?) {
            (Some(_), Some(_)) => Err(IntakeError::malformed(
                "filter_rules and constraints are mutually exclusive",
            )),
            (Some(rules), None) => Ok(Wanted {
                rules: self.rules(rules)?,
                ..Wanted::default()
            }),
            (None, Some(constraints)) => self.constraints(constraints),
            (None, None) => Ok(Wanted::default()),
        }
    }

    /// Refuses constraints on what is nowhere, or in two places, where that takes too long to look for.
    ///
    /// # Errors
    /// [`IntakeError::Malformed`].
    pub fn check_place(&self, body: &Fields, equal: &[(String, Vec<String>)]) -> Result<(), IntakeError> {
        let places = equal.iter().filter(|(field, _)| self.places.contains(&field.as_str()));
        if self.needs_place && body.get("constraints").is_some() && places.count() != 1 {
            return Err(IntakeError::malformed(format!(
                "one of {} is required",
                self.places.join(" and ")
            )));
        }
        Ok(())
    }

    /// Reads a list of rules.
    ///
    /// # Errors
    /// [`IntakeError::Rule`]; [`IntakeError::Malformed`] when it is no list.
    pub fn rules(&self, rules: &Value) -> Result<Vec<Rule>, IntakeError> {
        let rules = rules.as_array();
        let rules = rules.ok_or_else(|| IntakeError::malformed("filter_rules: a list is expected"))?;
        rules.iter().map(|rule| self.rule(rule)).collect()
    }

    fn rule(&self, rule: &Value) -> Result<Rule, IntakeError> {
        let bad = |why: &str| bad_rule(rule, why);
        let text = |name: &str| rule[name].as_str().ok_or_else(|| bad(&format!("{name} is missing")));
        let (key, operator, kind) = (text("key")?, text("operator")?, text("type")?);
        let values = texts(&rule["values"]).ok_or_else(|| bad("values must be a list of strings"))?;
        if rule.as_object().is_some_and(|fields| fields.len() > 4) {
            return Err(bad("only key, values, operator and type are allowed"));
        }
        match kind {
            "label" if self.filters.is_some() => {
                let operator = known(&LABEL_OPERATORS, operator, &values).map_err(|why| bad(&why))?;
                let key = read_key(key).map_err(|error| bad(&error.to_string()))?;
                let values = values.into_iter().map(|value| read_value(&key, &value.into()));
                let values = values.collect::<Result<_, _>>();
                Ok(Rule::Label {
                    values: values.map_err(|error| bad(&error.to_string()))?,
                    key,
                    operator,
                })
            }
            "attribute" => {
                let field = key.to_lowercase();
                if !self.attributes.contains(&field.as_str()) {
                    return Err(bad(&format!("key must be one of {}", self.attributes.join(", "))));
                }
                let operator = known(&OPERATORS, operator, &values).map_err(|why| bad(&why))?;
                if field == SCHEDULES && operator != Operator::IsNotEmpty {
                    return Err(bad(
                        "for schedules a rule is only possible with the is_not_empty operator",
                    ));
                }
                Ok(Rule::Field {
                    field,
                    operator,
                    values,
                })
            }
            "label" => Err(bad("this resource type has no labels, so type must be attribute")),
            _ => Err(bad("type must be label or attribute")),
        }
    }

    /// Reads constraints, as searches and inputs have them.
    pub(crate) fn constraints(&self, constraints: &Map<String, Value>) -> Result<Wanted, IntakeError> {
        let mut wanted = Wanted::default();
        let field = |operator, values| Rule::Field {
            field: self.name.to_owned(),
            operator,
            values,
        };
        for (constraint, value) in constraints {
            let fault = |why: &str| IntakeError::malformed(format!("constraint {constraint}: {why}"));
            let list = || texts(value).ok_or_else(|| fault("a list of strings is expected"));
            let text = || value.as_str().ok_or_else(|| fault("a string is expected"));
            match constraint.as_str() {
                "valid_values" => wanted.rules.push(field(Operator::AnyOf, list()?)),
                "tenants" => wanted.rules.push(Rule::any_of("tenant_name", list()?)),
                "filter_id" if self.filters.is_some() => wanted.filter = Some(text()?.to_owned()),
                "labels" if self.filters.is_some() => {
                    let labels = value.as_array().ok_or_else(|| fault("a list is expected"))?;
                    for label in labels {
                        wanted.rules.extend(one_of(label)?);
                    }
                }
                place if self.places.contains(&place) => {
                    wanted.equal.push((place.to_owned(), vec![text()?.to_owned()]));
                }
                "operation_name_pattern" if self.attributes.contains(&OPERATION_NAME) => {
                    wanted.rules.extend(patterns(value, OPERATION_NAME).map_err(fault)?);
                }
                "name_pattern" => wanted.rules.extend(patterns(value, self.name).map_err(fault)?),
                _ => return Err(fault("this resource type does not support that constraint")),
            }
        }
        Ok(wanted)
    }
}

/// That a deployment is an environment.
pub fn environments() -> Rule {
    Rule::Label {
        key: "csys-obj-type".into(),
        operator: LabelOperator::AnyOf,
        values: vec!["environment".into()],
    }
}

/// What `{"contains": "x", "ends_with": "y"}` asks of a field.
fn patterns(value: &Value, field: &str) -> Result<Vec<Rule>, &'static str> {
    let patterns = value.as_object().ok_or("an object is expected")?;
    let rule = |(kind, pattern): (&String, &Value)| {
        Ok(Rule::Field {
            field: field.to_owned(),
            operator: match kind.as_str() {
                "contains" => Operator::Contains,
                "starts_with" => Operator::StartsWith,
                "ends_with" => Operator::EndsWith,
                "equals_to" => Operator::AnyOf,
                _ => return Err("the supported operators are contains, starts_with, ends_with and equals_to"),
            },
            values: vec![pattern.as_str().ok_or("strings are expected")?.to_owned()],
        })
    };
    patterns.iter().map(rule).collect()
}

/// What `{key: value}` and `{key: [value, …]}` ask for: one of the values.
fn one_of(label: &Value) -> Result<Option<Rule>, IntakeError> {
    let (keys, values): (Vec<_>, Vec<_>) = Labels::of_request(&json!([label]))?.into_pairs().unzip();
    Ok(keys.into_iter().next().map(|key| Rule::Label {
        key,
        operator: LabelOperator::AnyOf,
        values,
    }))
}

fn bad_rule(rule: &Value, why: &str) -> IntakeError {
    IntakeError::Rule {
        rule: rule.clone(),
        why: why.to_owned(),
    }
}

/// The operator of this name, if it takes these values.
fn known<T: Copy>(operators: &[(&str, T, bool)], name: &str, values: &[String]) -> Result<T, String> {
    let Some((_, operator, needs_values)) = operators.iter().find(|(known, ..)| *known == name) else {
        let names: Vec<&str> = operators.iter().map(|(name, ..)| *name).collect();
        return Err(format!("operator must be one of {}", names.join(", ")));
    };
    match (values.is_empty(), needs_values) {
        (true, true) => Err("values are missing".into()),
        (false, false) => Err("the operator takes no values".into()),
        _ => Ok(*operator),
    }
}

fn texts(value: &Value) -> Option<Vec<String>> {
    let items = value.as_array()?.iter();
    items.map(|item| item.as_str().map(str::to_owned)).collect()
}

/// Rules as they are stored and shown: in the words of requests.
pub fn shown(rules: &[Rule]) -> Value {
    fn name<T: Copy + PartialEq>(operators: &[(&'static str, T, bool)], operator: T) -> &'static str {
        let found = operators.iter().find(|(_, known, _)| *known == operator);
        found.map(|(name, ..)| *name).unwrap_or_default()
    }
    let rules = rules.iter().map(|rule| match rule {
        Rule::Field {
            field,
            operator,
            values,
        } => json!({"key": field, "values": values, "operator": name(&OPERATORS, *operator), "type": "attribute"}),
        Rule::Label { key, operator, values } => {
            json!({"key": key, "values": values, "operator": name(&LABEL_OPERATORS, *operator), "type": "label"})
        }
    });
    rules.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(subject: &Subject, body: Value) -> Result<Wanted, String> {
        let Value::Object(fields) = body else { unreachable!() };
        subject
            .read(&Fields::from(fields))
            .map_err(|error| format!("{error:?}"))
    }

    #[test]
    fn rules_are_read_and_shown() {
        let rules = json!([
            {"key": "site_name", "values": ["a", "b"], "operator": "starts_with", "type": "attribute"},
            {"key": "team", "values": ["roses"], "operator": "is_not", "type": "label"},
            {"key": "tier", "values": [], "operator": "is_null", "type": "label"}
        ]);
        let wanted = read(&DEPLOYMENTS, json!({ "filter_rules": rules })).unwrap();
        assert_eq!(
            wanted.rules[1],
            Rule::Label {
                key: "team".into(),
                operator: LabelOperator::IsNot,
                values: vec!["roses".into()]
            }
        );
        assert_eq!(shown(&wanted.rules), rules);
    }

    #[test]
    fn constraints_are_read() {
        let constraints = json!({"name_pattern": {"contains": "x", "equals_to": "axe"}, "valid_values": ["axe", "box"],
            "labels": [{"Team": "roses"}], "filter_id": "mine"});
        let wanted = read(&BLUEPRINTS, json!({ "constraints": constraints })).unwrap();
        assert_eq!(wanted.filter.as_deref(), Some("mine"));
        assert_eq!(wanted.rules[1], Rule::any_of("id", vec!["axe".into()]));
        assert_eq!(wanted.rules[2], Rule::any_of("id", vec!["axe".into(), "box".into()]));
        assert_eq!(shown(&wanted.rules[3..])[0]["key"], "team");
        assert_eq!(read(&SECRETS, json!({})).unwrap(), Wanted::default());
    }

    #[test]
    fn what_is_no_rule_is_refused() {
        let rule = |key: &str, operator: &str, kind: &str, values: Value| json!({"filter_rules": [{"key": key, "values": values, "operator": operator, "type": kind}]});
        for (body, named) in [
            (rule("value", "contains", "attribute", json!(["x"])), "key must be"),
            (rule("key", "like", "attribute", json!(["x"])), "operator must be"),
            (rule("key", "contains", "label", json!(["x"])), "labels"),
            (rule("key", "contains", "attribute", json!([])), "values are missing"),
            (rule("key", "contains", "attribute", json!([1])), "list of strings"),
            (
                json!({"filter_rules": [], "constraints": {"tenants": []}}),
                "mutually exclusive",
            ),
            (json!({"constraints": {"labels": []}}), "labels"),
        ] {
            let refused = read(&SECRETS, body).unwrap_err();
            assert!(refused.contains(named), "{refused}");
        }
        for (body, named) in [
            (rule("a b", "any_of", "label", json!(["x"])), "label key"),
            (rule("a", "is_null", "label", json!(["x"])), "takes no values"),
            (rule("a", "contains", "label", json!(["x"])), "operator must be"),
            (rule("schedules", "any_of", "attribute", json!(["x"])), "is_not_empty"),
        ] {
            let refused = read(&DEPLOYMENTS, body).unwrap_err();
            assert!(refused.contains(named) && refused.starts_with("Rule"), "{refused}");
        }
    }
}
