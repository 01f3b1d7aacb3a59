//! Translates filter rules to SQL conditions. Keys and values are bound as parameters, and the rest of the SQL is
//! defined in this file.

use serde_json::{Value, json};

use super::{Conditions, Resource, escape_like, trigram_expression};
use crate::StoreError;

/// The field name that rules use for the operations of nodes.
const OPERATION_NAME: &str = "operation_name";

/// A comparison operator for a field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operator {
    /// The field equals one of the values.
    AnyOf,
    /// The field equals none of the values.
    NotAnyOf,
    /// The field contains one of the values.
    Contains,
    /// The field contains none of the values.
    NotContains,
    /// The field starts with one of the values, ignoring case.
    StartsWith,
    /// The field ends with one of the values, ignoring case.
    EndsWith,
    /// The field is not empty.
    IsNotEmpty,
}

/// A comparison operator for the labels with a given key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LabelOperator {
    /// At least one label has one of the values.
    AnyOf,
    /// At least one label has a value that is not among the values.
    NotAnyOf,
    /// No label has one of the values.
    IsNot,
    /// No label has the key.
    IsNull,
    /// At least one label has the key.
    IsNotNull,
}

/// A rule of a filter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FilterRule {
    /// A rule on a field.
    Field {
        /// Field name.
        field: String,
        operator: Operator,
        /// Values to compare the field with.
        values: Vec<String>,
    },
    /// A rule on labels.
    Label {
        /// Label key.
        key: String,
        operator: LabelOperator,
        /// Values to compare the labels with.
        values: Vec<String>,
    },
}

impl FilterRule {
    /// Creates a rule that a field equals one of `values`.
    pub fn any_of(field: &str, values: Vec<String>) -> Self {
        Self::Field {
            field: field.to_owned(),
            operator: Operator::AnyOf,
            values,
        }
    }
}

impl Conditions {
    /// Adds rules that must all match. The label rules share one subquery, because the time to plan a join for each
    /// would grow much faster than their number.
    pub(super) fn rules(&mut self, resource: Resource, rules: &[FilterRule]) -> Result<(), StoreError> {
        let mut label_conditions = Vec::new();
        for rule in rules {
            match rule {
                FilterRule::Field {
                    field,
                    operator,
                    values,
                } if resource == Resource::NODES && field == OPERATION_NAME => self.operation_rule(*operator, values),
                FilterRule::Field {
                    field,
                    operator,
                    values,
                } => {
                    let column = format!("coalesce({}::text, '')", resource.attribute(field)?);
                    self.field_rule(&column, *operator, values);
                }
                FilterRule::Label { key, operator, values } => {
                    label_conditions.push(self.label_condition(key, *operator, values));
                }
            }
        }
        if !label_conditions.is_empty() {
            let view = resource.view();
            let table = resource.table();
            let condition = label_conditions.join(" AND ");
            self.clauses.push(format!(
                "{view}.place IN (SELECT t.ctid FROM {table} t WHERE {condition})"
            ));
        }
        Ok(())
    }

    /// Adds a rule on the names of a node's operations. At least one name must match or, for a negated operator, none
    /// may match.
    fn operation_rule(&mut self, operator: Operator, values: &[String]) {
        let (negation, operator) = match operator {
            Operator::NotAnyOf => ("NOT ", Operator::AnyOf),
            Operator::NotContains => ("NOT ", Operator::Contains),
            other => ("", other),
        };
        self.field_rule("o.name", operator, values);
        let condition = self.clauses.pop().unwrap_or_default();
        // `OFFSET 0` keeps the planner from turning each rule into a join.
        self.clauses.push(format!(
            "{negation}EXISTS (SELECT FROM nodes t, jsonb_object_keys(unfold_operations(t.operations)) o (name)
                WHERE t.ctid = api_nodes.place AND {condition} OFFSET 0)"
        ));
    }

    pub(super) fn field_rule(&mut self, column: &str, operator: Operator, values: &[String]) {
        let patterns = |before: &str, after: &str| -> Vec<String> {
            let values = values.iter();
            values
                .map(|value| format!("{before}{}{after}", escape_like(value)))
                .collect()
        };
        let text = trigram_expression(column);
        match operator {
            Operator::AnyOf => self.add(|n| format!("{column} = ANY(${n})"), values.to_vec()),
            Operator::NotAnyOf => self.add(|n| format!("{column} <> ALL(${n})"), values.to_vec()),
            Operator::Contains => self.add(|n| format!("{text} LIKE ANY(${n})"), patterns("%", "%")),
            Operator::NotContains => self.add(|n| format!("{column} NOT LIKE ALL(${n})"), patterns("%", "%")),
            Operator::StartsWith => self.add(|n| format!("{text} ILIKE ANY(${n})"), patterns("", "%")),
            Operator::EndsWith => self.add(|n| format!("{text} ILIKE ANY(${n})"), patterns("%", "")),
            Operator::IsNotEmpty => self.clauses.push(format!("{column} <> ''")),
        }
    }

    /// Returns an SQL condition on the labels of row `t`.
    fn label_condition(&mut self, key: &str, operator: LabelOperator, values: &[String]) -> String {
        let with_values = || -> Vec<Value> {
            let values = values.iter();
            values.map(|value| json!([{"key": key, "value": value}])).collect()
        };
        match operator {
            LabelOperator::AnyOf => format!("t.labels @> ANY(${})", self.bind(with_values())),
            LabelOperator::IsNot => format!("NOT t.labels @> ANY(${})", self.bind(with_values())),
            LabelOperator::IsNotNull => format!("t.labels @> ${}", self.bind(json!([{"key": key}]))),
            LabelOperator::IsNull => format!("NOT t.labels @> ${}", self.bind(json!([{"key": key}]))),
            LabelOperator::NotAnyOf => format!(
                "EXISTS (SELECT FROM jsonb_array_elements(t.labels) l
                    WHERE l ->> 'key' = ${} AND l ->> 'value' <> ALL(${}))",
                self.bind(key.to_owned()),
                self.bind(values.to_vec())
            ),
        }
    }
}
