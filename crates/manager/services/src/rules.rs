//! Parses filter rules and search constraints (docs/applications/organizing.md#filters).

use conclave_model::stored;
use conclave_model::{ErrorCode, Filter, Search, Strictness};
use conclave_store::{FilterRule, LabelOperator, ListQuery, Operator, Resource, Store};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::labels::{Labels, parse_key, parse_value};
use crate::{Error, Result};

/// The most label rules, and the most attribute rules, in one request. The update of a stored filter replaces each type
/// separately, so a limit on their sum would not hold for the result.
const MAX_RULES_PER_TYPE: usize = 100;
/// The operators of attribute rules: name, operator, and whether it requires values.
const OPERATORS: [(&str, Operator, bool); 7] = [
    ("any_of", Operator::AnyOf, true),
    ("not_any_of", Operator::NotAnyOf, true),
    ("contains", Operator::Contains, true),
    ("not_contains", Operator::NotContains, true),
    ("starts_with", Operator::StartsWith, true),
    ("ends_with", Operator::EndsWith, true),
    ("is_not_empty", Operator::IsNotEmpty, false),
];
/// The operators of label rules, in the same format as `OPERATORS`.
const LABEL_OPERATORS: [(&str, LabelOperator, bool); 5] = [
    ("any_of", LabelOperator::AnyOf, true),
    ("not_any_of", LabelOperator::NotAnyOf, true),
    ("is_not", LabelOperator::IsNot, true),
    ("is_null", LabelOperator::IsNull, false),
    ("is_not_null", LabelOperator::IsNotNull, false),
];

/// A searchable resource type and the fields that it can be searched by.
pub struct SearchTarget {
    resource: Resource,
    /// The field that `name_pattern` and `valid_values` constraints apply to.
    name_field: &'static str,
    /// The fields that attribute rules may refer to.
    attributes: &'static [&'static str],
    /// The fields that identify an object's parent, such as its deployment. A constraint may specify one value for
    /// each.
    parent_fields: &'static [&'static str],
    /// Whether a search with constraints must specify one of `parent_fields`.
    requires_parent: bool,
    /// The resource that stores this type's filters, if it supports filters. Types with filters also have labels.
    filters: Option<Resource>,
}

pub const BLUEPRINTS: SearchTarget = SearchTarget {
    resource: Resource::BLUEPRINTS,
    name_field: "id",
    attributes: &["created_by", "state", "id", "tenant_name"],
    parent_fields: &[],
    requires_parent: false,
    filters: Some(Resource::BLUEPRINTS_FILTERS),
};
pub const DEPLOYMENTS: SearchTarget = SearchTarget {
    resource: Resource::DEPLOYMENTS,
    name_field: "id",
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
    parent_fields: &["blueprint_id"],
    requires_parent: false,
    filters: Some(Resource::DEPLOYMENTS_FILTERS),
};
pub const NODES: SearchTarget = SearchTarget {
    resource: Resource::NODES,
    name_field: "id",
    attributes: &["id", "type", OPERATION_NAME],
    parent_fields: &["deployment_id", "blueprint_id"],
    requires_parent: true,
    filters: None,
};
/// The types of the nodes of deployments.
pub const NODE_TYPES: SearchTarget = SearchTarget {
    name_field: "type",
    ..NODES
};
/// Scaling groups, which are searched inside deployments.
pub const SCALING_GROUPS: SearchTarget = SearchTarget {
    resource: Resource::DEPLOYMENTS,
    name_field: NESTED_ITEM_NAME,
    attributes: &[],
    parent_fields: &["deployment_id", "blueprint_id"],
    requires_parent: true,
    filters: None,
};
/// Capabilities, which are searched inside deployments.
pub const CAPABILITIES: SearchTarget = SearchTarget {
    parent_fields: &["deployment_id"],
    ..SCALING_GROUPS
};
/// The field name for constraints that select nested items, such as capabilities.
const NESTED_ITEM_NAME: &str = "name";
pub const NODE_INSTANCES: SearchTarget = SearchTarget {
    resource: Resource::NODE_INSTANCES,
    name_field: "id",
    attributes: &["id"],
    parent_fields: &["deployment_id"],
    requires_parent: false,
    filters: None,
};
pub const SECRETS: SearchTarget = SearchTarget {
    resource: Resource::SECRETS,
    name_field: "key",
    attributes: &["key", "provider_name"],
    parent_fields: &[],
    requires_parent: false,
    filters: None,
};
/// The attribute that matches the operation names of nodes.
const OPERATION_NAME: &str = "operation_name";
/// An attribute that supports only the `is_not_empty` operator.
const SCHEDULES: &str = "schedules";

/// The criteria from the body of a search request.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct SearchCriteria {
    /// Rules that must all match.
    pub rules: Vec<FilterRule>,
    /// The ID of a stored filter.
    pub filter: Option<String>,
    /// Fields with their required values.
    pub equal: Vec<(String, Vec<String>)>,
}

impl SearchCriteria {
    /// Removes and returns the rules that apply to the names of nested items.
    pub fn take_name_rules(&mut self) -> Vec<(Operator, Vec<String>)> {
        let is_name_rule =
            |rule: &mut FilterRule| matches!(rule, FilterRule::Field { field, .. } if field == NESTED_ITEM_NAME);
        let names = self.rules.extract_if(.., is_name_rule);
        names
            .filter_map(|rule| match rule {
                FilterRule::Field { operator, values, .. } => Some((operator, values)),
                FilterRule::Label { .. } => None,
            })
            .collect()
    }
}

impl SearchTarget {
    /// Returns the resource that a search lists.
    pub fn resource(&self) -> Resource {
        self.resource
    }

    /// Returns the resource that stores this type's filters.
    pub fn filters(&self) -> Result<Resource> {
        self.filters
            .ok_or_else(|| Error::bad_request("this resource type does not support filters"))
    }

    /// Adds the rules of a stored filter to `query`. The filter must be visible in the query's scope.
    pub async fn apply_filter(&self, store: &Store, id: &str, query: &mut ListQuery) -> Result<()> {
        let stored: Filter = store.resource_get(self.filters()?, &query.scope, id).await?;
        // An earlier release may have stored more rules than a request can have.
        for rule in &stored.value {
            query.rules.push(self.parse_rule(rule)?);
        }
        Ok(())
    }

    /// Parses the body of a search request.
    pub fn parse_search(&self, search: &Search) -> Result<SearchCriteria> {
        match (
            &search.filter_rules,
            search
                .constraints
                .as_ref()
                .filter(|constraints| !constraints.is_empty()),
        ) {
            (Some(_), Some(_)) => Err(Error::bad_request(
                "filter_rules and constraints are mutually exclusive",
            )),
            (Some(rules), None) => Ok(SearchCriteria {
                rules: self.parse_rules(rules)?,
                ..SearchCriteria::default()
            }),
            (None, Some(constraints)) => self.parse_constraints(constraints),
            (None, None) => Ok(SearchCriteria::default()),
        }
    }

    /// Checks that a search with constraints specifies exactly one parent, for the types where the search would
    /// otherwise be too slow.
    pub fn check_parent(&self, search: &Search, equal: &[(String, Vec<String>)]) -> Result<()> {
        let parents = equal
            .iter()
            .filter(|(field, _)| self.parent_fields.contains(&field.as_str()));
        if self.requires_parent && search.constraints.is_some() && parents.count() != 1 {
            return Err(Error::bad_request(format!(
                "one of {} is required",
                self.parent_fields.join(" and ")
            )));
        }
        Ok(())
    }

    /// Parses the rules of a request.
    pub(crate) fn parse_rules(&self, rules: &[Value]) -> Result<Vec<FilterRule>> {
        let parsed: Vec<FilterRule> = rules.iter().map(|rule| self.parse_rule(rule)).collect::<Result<_>>()?;
        check_rule_count(&parsed)?;
        Ok(parsed)
    }

    fn parse_rule(&self, rule: &Value) -> Result<FilterRule> {
        let invalid = |reason: &str| invalid_rule(rule, reason);
        let requested: RequestedRule = stored::read(rule);
        let key = requested.key.as_deref().ok_or_else(|| invalid("key is missing"))?;
        let operator = requested
            .operator
            .as_deref()
            .ok_or_else(|| invalid("operator is missing"))?;
        let kind = requested.kind.as_deref().ok_or_else(|| invalid("type is missing"))?;
        let values = requested
            .values
            .ok_or_else(|| invalid("values must be a list of strings"))?;
        if rule.as_object().is_some_and(|fields| fields.len() > 4) {
            return Err(invalid("only key, values, operator and type are allowed"));
        }
        match kind {
            "label" if self.filters.is_some() => {
                let operator =
                    parse_operator(&LABEL_OPERATORS, operator, &values).map_err(|reason| invalid(&reason))?;
                let key = parse_key(key).map_err(|error| invalid(&error.to_string()))?;
                let values = values.into_iter().map(|value| parse_value(&key, &value.into()));
                let values = values.collect::<Result<_, _>>();
                Ok(FilterRule::Label {
                    values: values.map_err(|error| invalid(&error.to_string()))?,
                    key,
                    operator,
                })
            }
            "attribute" => {
                let field = key.to_lowercase();
                if !self.attributes.contains(&field.as_str()) {
                    return Err(invalid(&format!("key must be one of {}", self.attributes.join(", "))));
                }
                let operator = parse_operator(&OPERATORS, operator, &values).map_err(|reason| invalid(&reason))?;
                if field == SCHEDULES && operator != Operator::IsNotEmpty {
                    return Err(invalid(
                        "for schedules a rule is only possible with the is_not_empty operator",
                    ));
                }
                Ok(FilterRule::Field {
                    field,
                    operator,
                    values,
                })
            }
            "label" => Err(invalid("this resource type has no labels, so type must be attribute")),
            _ => Err(invalid("type must be label or attribute")),
        }
    }

    /// Parses the constraints of a search or an input.
    pub(crate) fn parse_constraints(&self, constraints: &Map<String, Value>) -> Result<SearchCriteria> {
        let mut criteria = SearchCriteria::default();
        let field = |operator, values| FilterRule::Field {
            field: self.name_field.to_owned(),
            operator,
            values,
        };
        for (constraint, value) in constraints {
            let invalid = |reason: &str| Error::bad_request(format!("constraint {constraint}: {reason}"));
            let list = || string_list(value).ok_or_else(|| invalid("a list of strings is expected"));
            let text = || value.as_str().ok_or_else(|| invalid("a string is expected"));
            match constraint.as_str() {
                "valid_values" => criteria.rules.push(field(Operator::AnyOf, list()?)),
                "tenants" => criteria.rules.push(FilterRule::any_of("tenant_name", list()?)),
                "filter_id" if self.filters.is_some() => criteria.filter = Some(text()?.to_owned()),
                "labels" if self.filters.is_some() => {
                    let labels = value.as_array().ok_or_else(|| invalid("a list is expected"))?;
                    for label in labels {
                        criteria.rules.extend(label_rule(label)?);
                    }
                }
                parent if self.parent_fields.contains(&parent) => {
                    criteria.equal.push((parent.to_owned(), vec![text()?.to_owned()]));
                }
                "operation_name_pattern" if self.attributes.contains(&OPERATION_NAME) => {
                    criteria
                        .rules
                        .extend(pattern_rules(value, OPERATION_NAME).map_err(invalid)?);
                }
                "name_pattern" => criteria
                    .rules
                    .extend(pattern_rules(value, self.name_field).map_err(invalid)?),
                _ => return Err(invalid("this resource type does not support that constraint")),
            }
        }
        check_rule_count(&criteria.rules)?;
        Ok(criteria)
    }
}

fn check_rule_count(rules: &[FilterRule]) -> Result<()> {
    let is_label_rule = |rule: &&FilterRule| matches!(rule, FilterRule::Label { .. });
    let labels = rules.iter().filter(is_label_rule).count();
    for (kind, count) in [("label", labels), ("attribute", rules.len() - labels)] {
        if count > MAX_RULES_PER_TYPE {
            return Err(Error::bad_request(format!(
                "too many {kind} rules: {count} (limit: {MAX_RULES_PER_TYPE})"
            )));
        }
    }
    Ok(())
}

/// Returns the rule that matches deployments that are environments.
pub fn environments() -> FilterRule {
    FilterRule::Label {
        key: "csys-obj-type".into(),
        operator: LabelOperator::AnyOf,
        values: vec!["environment".into()],
    }
}

/// Converts a pattern such as `{"contains": "x", "ends_with": "y"}` to rules for `field`.
fn pattern_rules(value: &Value, field: &str) -> Result<Vec<FilterRule>, &'static str> {
    let patterns = value.as_object().ok_or("an object is expected")?;
    let rule = |(kind, pattern): (&String, &Value)| {
        Ok(FilterRule::Field {
            field: field.to_owned(),
            operator: match kind.as_str() {
                "contains" => Operator::Contains,
                "starts_with" => Operator::StartsWith,
                "ends_with" => Operator::EndsWith,
                "equals_to" => Operator::AnyOf,
                _ => return Err("the supported operators are contains, starts_with, ends_with and equals_to"),
            },
            values: match pattern {
                Value::String(text) => vec![text.clone()],
                Value::Number(number) => vec![number.to_string()],
                _ => return Err("strings are expected"),
            },
        })
    };
    patterns.iter().map(rule).collect()
}

/// Converts `{key: value}` or `{key: [value, …]}` to a rule that matches any of the values.
fn label_rule(label: &Value) -> Result<Option<FilterRule>> {
    let (keys, values): (Vec<_>, Vec<_>) =
        Labels::from_request(&[conclave_model::parse("labels", label.clone(), Strictness::Strict)?])?
            .into_pairs()
            .unzip();
    Ok(keys.into_iter().next().map(|key| FilterRule::Label {
        key,
        operator: LabelOperator::AnyOf,
        values,
    }))
}

fn invalid_rule(rule: &Value, reason: &str) -> Error {
    Error::new(
        ErrorCode::InvalidFilterRule,
        format!("The filter rule {rule} is not in the right format: {reason}"),
    )
    .with_field("err_filter_rule", rule.clone())
    .with_field("err_reason", reason)
}

/// Looks up an operator by name, and checks that it has values if and only if it requires them.
fn parse_operator<T: Copy>(operators: &[(&str, T, bool)], name: &str, values: &[String]) -> Result<T, String> {
    let Some((_, operator, needs_values)) = operators.iter().find(|(candidate, ..)| *candidate == name) else {
        let names: Vec<&str> = operators.iter().map(|(name, ..)| *name).collect();
        return Err(format!("operator must be one of {}", names.join(", ")));
    };
    match (values.is_empty(), needs_values) {
        (true, true) => Err("values are missing".into()),
        (false, false) => Err("the operator takes no values".into()),
        _ => Ok(*operator),
    }
}

fn string_list(value: &Value) -> Option<Vec<String>> {
    let items = value.as_array()?.iter();
    items.map(|item| item.as_str().map(str::to_owned)).collect()
}

/// A filter rule of a request, before validation.
#[derive(Default, Deserialize)]
#[serde(default)]
struct RequestedRule {
    #[serde(deserialize_with = "stored::if_valid")]
    key: Option<String>,
    #[serde(deserialize_with = "stored::if_valid")]
    operator: Option<String>,
    #[serde(rename = "type", deserialize_with = "stored::if_valid")]
    kind: Option<String>,
    #[serde(deserialize_with = "stored::if_valid")]
    values: Option<Vec<String>>,
}

/// Converts rules to the request format, in which they are also stored and returned by the API.
pub(crate) fn to_json(rules: &[FilterRule]) -> Value {
    fn name<T: Copy + PartialEq>(operators: &[(&'static str, T, bool)], operator: T) -> &'static str {
        let found = operators.iter().find(|(_, candidate, _)| *candidate == operator);
        found.map(|(name, ..)| *name).unwrap_or_default()
    }
    let rules = rules.iter().map(|rule| match rule {
        FilterRule::Field {
            field,
            operator,
            values,
        } => json!({"key": field, "values": values, "operator": name(&OPERATORS, *operator), "type": "attribute"}),
        FilterRule::Label { key, operator, values } => {
            json!({"key": key, "values": values, "operator": name(&LABEL_OPERATORS, *operator), "type": "label"})
        }
    });
    rules.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(target: &SearchTarget, body: Value) -> Result<SearchCriteria, String> {
        let search = conclave_model::parse("", body, conclave_model::Strictness::Strict).map_err(|error| error.0)?;
        target.parse_search(&search).map_err(|error| format!("{error:?}"))
    }

    #[test]
    fn rules_round_trip_through_json() {
        let rules = json!([
            {"key": "site_name", "values": ["a", "b"], "operator": "starts_with", "type": "attribute"},
            {"key": "team", "values": ["roses"], "operator": "is_not", "type": "label"},
            {"key": "tier", "values": [], "operator": "is_null", "type": "label"}
        ]);
        let criteria = read(&DEPLOYMENTS, json!({ "filter_rules": rules })).unwrap();
        assert_eq!(
            criteria.rules[1],
            FilterRule::Label {
                key: "team".into(),
                operator: LabelOperator::IsNot,
                values: vec!["roses".into()]
            }
        );
        assert_eq!(to_json(&criteria.rules), rules);
    }

    #[test]
    fn parses_constraints() {
        let constraints = json!({"name_pattern": {"contains": "x", "equals_to": "axe"}, "valid_values": ["axe", "box"],
            "labels": [{"Team": "roses"}], "filter_id": "mine"});
        let criteria = read(&BLUEPRINTS, json!({ "constraints": constraints })).unwrap();
        assert_eq!(criteria.filter.as_deref(), Some("mine"));
        assert_eq!(criteria.rules[1], FilterRule::any_of("id", vec!["axe".into()]));
        assert_eq!(
            criteria.rules[2],
            FilterRule::any_of("id", vec!["axe".into(), "box".into()])
        );
        assert_eq!(to_json(&criteria.rules[3..])[0]["key"], "team");
        assert_eq!(read(&SECRETS, json!({})).unwrap(), SearchCriteria::default());
    }

    #[test]
    fn invalid_rules_are_rejected() {
        let rule = |key: &str, operator: &str, kind: &str, values: Value| {
            let entry = json!({"key": key, "values": values, "operator": operator, "type": kind});
            json!({"filter_rules": [entry]})
        };
        for (body, expected) in [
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
            let error = read(&SECRETS, body).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
        for (body, expected) in [
            (rule("a b", "any_of", "label", json!(["x"])), "label key"),
            (rule("a", "is_null", "label", json!(["x"])), "takes no values"),
            (rule("a", "contains", "label", json!(["x"])), "operator must be"),
            (rule("schedules", "any_of", "attribute", json!(["x"])), "is_not_empty"),
        ] {
            let error = read(&DEPLOYMENTS, body).unwrap_err();
            assert!(
                error.contains(expected) && error.contains("InvalidFilterRule"),
                "{error}"
            );
        }
    }
}
