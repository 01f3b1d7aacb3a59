//! The format of 4.x to 7.0: what `pg_dump` writes of Cloudify's tables. Its rows are read; its statements are not.

use std::collections::HashMap;
use std::io::{BufRead, BufReader};
use std::path::Path;

use serde_json::{Map, Value};

use super::{DUMP, LEFT_OUT, Sink, damaged, pickle};
use crate::SnapshotError;

/// A column that holds the number of a row, that row's table, and the field that gets its name.
const LINKS: [(&str, &str, &str); 25] = [
    ("_tenant_id", "tenants", "tenant_name"),
    ("tenant_id", "tenants", "tenant_name"),
    ("_creator_id", "users", "created_by"),
    ("user_id", "users", "username"),
    ("group_id", "groups", "group"),
    ("role_id", "roles", "role"),
    ("_blueprint_fk", "blueprints", "blueprint_id"),
    ("_default_blueprint_fk", "blueprints", "default_blueprint_id"),
    ("_deployment_fk", "deployments", "deployment_id"),
    ("_source_deployment", "deployments", "source_deployment_id"),
    ("_target_deployment", "deployments", "target_deployment_id"),
    ("_node_fk", "nodes", "node_id"),
    ("_site_fk", "sites", "site_name"),
    ("_execution_fk", "executions", "execution_id"),
    ("_secrets_provider_fk", "secrets_providers", "provider"),
    ("_deployment_group_fk", "deployment_groups", "deployment_group_id"),
    (
        "deployment_groups_deployments.deployment_group_id",
        "deployment_groups",
        "group",
    ),
    (
        "deployment_groups_deployments.deployment_id",
        "deployments",
        "deployment_id",
    ),
    (
        "execution_groups_executions.execution_group_id",
        "execution_groups",
        "group",
    ),
    ("execution_groups_executions.execution_id", "executions", "execution_id"),
    ("deployments_labels._labeled_model_fk", "deployments", "of"),
    ("deployments_labels._deployment_fk", "deployments", "of"),
    ("blueprints_labels._labeled_model_fk", "blueprints", "of"),
    ("deployment_groups_labels._labeled_model_fk", "deployment_groups", "of"),
    ("_upload_execution_fk", "executions", "upload_execution_id"),
];
/// No dump has their table. They are numbered in this order, from 1 on.
const ROLES: [&str; 6] = ["sys_admin", "manager", "user", "operations", "viewer", "default"];
/// Columns that hold a pickle, or from some version on JSON.
const STRUCTURED: &str = "blueprint_labels capabilities default_inputs error_causes excluded_wheels execution_arguments external_source external_target \
    groups inputs labels operations outputs parameters plan plugins plugins_to_install policy_triggers policy_types properties relationships \
    resource_tags rule runtime_properties scaling_groups schema supported_platform supported_py_versions system_properties \
    target_deployment_func type_hierarchy wheels workflows";
/// What a row has of the row that it belongs to, unless it says so itself.
const INHERITED: [&str; 3] = ["tenant_name", "created_by", "deployment_id"];

type Row = Map<String, Value>;

/// Of the rows that others refer to: their names and their own references, by table and number.
#[derive(Default)]
struct Names(HashMap<(&'static str, String), Row>);

pub(super) fn read(dump: &Path, sink: Sink<'_>) -> Result<(), SnapshotError> {
    let mut names = Names::default();
    for (number, role) in (1..).zip(ROLES) {
        names.0.insert(
            ("roles", format!("{number}")),
            Row::from_iter([("name".into(), role.into())]),
        );
    }
    rows(dump, |table, mut row| {
        if let Some((_, table, _)) = LINKS.iter().find(|link| link.1 == table) {
            row.retain(|column, _| {
                [
                    "id",
                    "name",
                    "username",
                    "_storage_id",
                    "_tenant_id",
                    "_creator_id",
                    "_deployment_fk",
                    "_blueprint_fk",
                ]
                .contains(&column.as_str())
            });
            names
                .0
                .insert((table, first(&row, &["_storage_id", "id"]).to_owned()), row);
        }
        Ok(())
    })?;
    if names.0.keys().all(|(table, _)| *table == "roles") {
        return Err(damaged(DUMP, "it has no rows"));
    }
    rows(dump, |table, mut row| {
        if !LEFT_OUT.contains(&table) {
            decode(table, &mut row).map_err(|why| damaged(format!("{table}, {}", first(&row, &["id"])), why))?;
            names.resolve(table, &mut row, 0);
            row.entry("tenant_name").or_insert_with(|| "default_tenant".into());
        }
        sink(if table == "groups" { "user_groups" } else { table }, row.into())
    })
}

fn first<'r>(row: &'r Row, columns: &[&str]) -> &'r str {
    columns
        .iter()
        .find_map(|column| row.get(*column)?.as_str())
        .unwrap_or_default()
}

impl Names {
    fn resolve(&self, table: &str, row: &mut Row, depth: u8) {
        for (place, target, field) in LINKS {
            let (_, column) = place
                .split_once('.')
                .filter(|(only, _)| *only == table)
                .unwrap_or(("", place));
            let Some(mut other) = row
                .get(column)
                .and_then(|number| self.0.get(&(target, number.as_str()?.to_owned())))
                .cloned()
            else {
                continue;
            };
            row.insert(field.into(), first(&other, &["username", "name", "id"]).into());
            // From an event to its blueprint's tenant at most.
            if depth < 3 {
                self.resolve(target, &mut other, depth + 1);
            }
            for (field, value) in other
                .into_iter()
                .filter(|(field, _)| INHERITED.contains(&field.as_str()))
            {
                row.entry(field).or_insert(value);
            }
        }
    }
}

fn decode(table: &str, row: &mut Row) -> Result<(), String> {
    for column in STRUCTURED
        .split(' ')
        .chain(table.ends_with("filters").then_some("value"))
    {
        // 7.0 has the pickles of earlier versions beside its JSON.
        let former = row.swap_remove(&format!("{column}_p"));
        let Some(Value::String(text)) = row.swap_remove(column).or(former) else {
            continue;
        };
        let value = match text.strip_prefix("\\x") {
            Some(digits) => hex::decode(digits)
                .map_err(|why| why.to_string())
                .and_then(|bytes| pickle::read(&bytes)),
            None => serde_json::from_str(&text).map_err(|why| why.to_string()),
        };
        row.insert(column.into(), value.map_err(|why| format!("{column}: {why}"))?);
    }
    Ok(())
}

/// Each row with its table, as texts; what is null is absent.
fn rows(dump: &Path, mut take: impl FnMut(&str, Row) -> Result<(), SnapshotError>) -> Result<(), SnapshotError> {
    let mut block: Option<(String, Vec<String>)> = None;
    for (number, line) in
        (1_u64..).zip(BufReader::new(std::fs::File::open(dump).map_err(SnapshotError::system("read", dump))?).lines())
    {
        let here = |why: &dyn std::fmt::Display| damaged(format!("{DUMP}, line {number}"), why);
        let line = line.map_err(|why| here(&why))?;
        match &block {
            Some(_) if line == "\\." => block = None,
            Some((_, columns)) if line.split('\t').count() != columns.len() => {
                return Err(here(&format!("{} columns are expected", columns.len())));
            }
            Some((table, columns)) => {
                let given = columns.iter().zip(line.split('\t')).filter(|(_, text)| *text != "\\N");
                take(
                    table,
                    given
                        .map(|(column, text)| (column.clone(), unescaped(text).into()))
                        .collect(),
                )?;
            }
            None => {
                let line = line.replace('"', "");
                let head = line
                    .strip_prefix("COPY ")
                    .and_then(|rest| rest.strip_suffix(") FROM stdin;")?.split_once(" ("));
                block = head.map(|(table, columns)| {
                    (
                        table.trim_start_matches("public.").to_owned(),
                        columns.split(", ").map(str::to_owned).collect(),
                    )
                });
            }
        }
    }
    block.map_or(Ok(()), |(table, _)| {
        Err(damaged(DUMP, format!("it ends in the middle of the rows of {table}")))
    })
}

fn unescaped(text: &str) -> String {
    let mut letters = text.chars();
    let next = || match letters.next()? {
        '\\' => letters
            .next()
            .map(|letter| "btnvfr".find(letter).map_or(letter, |at| char::from(8 + at as u8))),
        letter => Some(letter),
    };
    std::iter::from_fn(next).collect()
}
