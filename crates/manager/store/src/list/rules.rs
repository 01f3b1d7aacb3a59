//! Rules of filters as conditions. Keys and values are parameters; what else a condition says stands here.

use serde_json::{Value, json};

use super::{Conditions, Resource, literal, searchable};
use crate::StoreError;

/// What rules call the operations of nodes.
const OPERATION_NAME: &str = "operation_name";

/// What a field must be like.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operator {
    /// One of the values.
    AnyOf,
    /// None of the values.
    NotAnyOf,
    /// One of the values is a part of it.
    Contains,
    /// None of the values is a part of it.
    NotContains,
    /// It begins with one of the values, whatever their capitals.
    StartsWith,
    /// It ends with one of the values, whatever their capitals.
    EndsWith,
    /// There is something.
    IsNotEmpty,
}

/// What the labels of a key must be like.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LabelOperator {
    /// One has one of the values.
    AnyOf,
    /// One has another value.
    NotAnyOf,
    /// None has one of the values.
    IsNot,
    /// There is none.
    IsNull,
    /// There is one.
    IsNotNull,
}

/// A rule of a filter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Rule {
    /// About a field.
    Field {
        /// Its name.
        field: String,
        /// What it must be like.
        operator: Operator,
        /// What it is compared with.
        values: Vec<String>,
    },
    /// About labels.
    Label {
        /// Their key.
        key: String,
        /// What they must be like.
        operator: LabelOperator,
        /// What they are compared with.
        values: Vec<String>,
    },
}

impl Rule {
    /// That a field has one of these values.
    pub fn any_of(field: &str, values: Vec<String>) -> Self {
        Self::Field {
            field: field.to_owned(),
            operator: Operator::AnyOf,
            values,
        }
    }
}

impl Conditions {
    pub(super) fn rule(&mut self, resource: Resource, rule: &Rule) -> Result<(), StoreError> {
        match rule {
            Rule::Field {
                field,
                operator,
                values,
            } if resource == Resource::NODES && field == OPERATION_NAME => self.operation_rule(*operator, values),
            Rule::Field {
                field,
                operator,
                values,
            } => {
                let column = format!("coalesce({}::text, '')", resource.attribute(field)?);
                self.field_rule(&column, *operator, values);
            }
            Rule::Label { key, operator, values } => {
                let condition = self.label_condition(key, *operator, values);
                let (view, table) = (resource.view(), resource.table());
                self.clauses.push(format!(
                    "{view}.place IN (SELECT t.ctid FROM {table} t WHERE {condition})"
                ));
            }
        }
        Ok(())
    }

    /// About the names of a node's operations: one of them has to be like that, or none.
    fn operation_rule(&mut self, operator: Operator, values: &[String]) {
        let (negation, operator) = match operator {
            Operator::NotAnyOf => ("NOT ", Operator::AnyOf),
            Operator::NotContains => ("NOT ", Operator::Contains),
            other => ("", other),
        };
        self.field_rule("o.name", operator, values);
        let condition = self.clauses.pop().unwrap_or_default();
        self.clauses.push(format!(
            "{negation}EXISTS (SELECT FROM nodes t, jsonb_object_keys(unfold_operations(t.operations)) o (name) WHERE t.ctid = api_nodes.place AND {condition})"
        ));
    }

    pub(super) fn field_rule(&mut self, column: &str, operator: Operator, values: &[String]) {
        let patterns = |before: &str, after: &str| -> Vec<String> {
            let values = values.iter();
            values
                .map(|value| format!("{before}{}{after}", literal(value)))
                .collect()
        };
        let text = searchable(column);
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

    /// A condition on the labels of a row `t`.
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
                "EXISTS (SELECT FROM jsonb_array_elements(t.labels) l WHERE l ->> 'key' = ${} AND l ->> 'value' <> ALL(${}))",
                self.bind(key.to_owned()),
                self.bind(values.to_vec())
            ),
        }
    }
}
