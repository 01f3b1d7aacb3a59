//! Reads the snapshot format of Cloudify 4.x to 7.0, which is `pg_dump` output. Only the rows are read; the SQL
//! statements are ignored.

use std::collections::HashMap;
use std::io::{BufRead, BufReader};
use std::path::Path;

use serde_json::{Map, Value};

use super::{DUMP_FILE, SKIPPED_KINDS, Sink, damaged, pickle};
use crate::SnapshotError;

/// The foreign keys: the column that holds a row ID, the table that it refers to, and the field that receives the
/// referenced row's name.
const FOREIGN_KEYS: [(&str, &str, &str); 25] = [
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
/// Cloudify's roles, whose table is not in any dump. They are numbered in this order, starting at 1.
const ROLES: [&str; 6] = ["sys_admin", "manager", "user", "operations", "viewer", "default"];
/// The columns that hold a pickle or, in later versions, JSON.
const STRUCTURED_COLUMNS: &str = "blueprint_labels capabilities default_inputs error_causes excluded_wheels \
    execution_arguments external_source external_target groups inputs labels operations outputs parameters plan \
    plugins plugins_to_install policy_triggers policy_types properties relationships resource_tags rule \
    runtime_properties scaling_groups schema supported_platform supported_py_versions system_properties \
    target_deployment_func type_hierarchy wheels workflows";
/// The fields that a row inherits from the rows that it refers to, unless it has its own value.
const INHERITED_FIELDS: [&str; 3] = ["tenant_name", "created_by", "deployment_id"];

type Row = Map<String, Value>;

/// The names and foreign keys of the rows that other rows refer to, by table and row ID.
#[derive(Default)]
struct ReferencedRows(HashMap<(&'static str, String), Row>);

pub(super) fn read(dump: &Path, sink: Sink<'_>) -> Result<(), SnapshotError> {
    let mut referenced = ReferencedRows::default();
    for (number, role) in (1..).zip(ROLES) {
        referenced.0.insert(
            ("roles", format!("{number}")),
            Row::from_iter([("name".into(), role.into())]),
        );
    }
    for_each_row(dump, |table, mut row| {
        if let Some((_, table, _)) = FOREIGN_KEYS.iter().find(|link| link.1 == table) {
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
            referenced
                .0
                .insert((table, first_value(&row, &["_storage_id", "id"]).to_owned()), row);
        }
        Ok(())
    })?;
    if referenced.0.keys().all(|(table, _)| *table == "roles") {
        return Err(damaged(DUMP_FILE, "it has no rows"));
    }
    for_each_row(dump, |table, mut row| {
        if !SKIPPED_KINDS.contains(&table) {
            decode(table, &mut row)
                .map_err(|reason| damaged(format!("{table}, {}", first_value(&row, &["id"])), reason))?;
            referenced.resolve(table, &mut row, 0);
            row.entry("tenant_name").or_insert_with(|| "default_tenant".into());
        }
        sink(if table == "groups" { "user_groups" } else { table }, row.into())
    })
}

fn first_value<'r>(row: &'r Row, columns: &[&str]) -> &'r str {
    columns
        .iter()
        .find_map(|column| row.get(*column)?.as_str())
        .unwrap_or_default()
}

impl ReferencedRows {
    fn resolve(&self, table: &str, row: &mut Row, depth: u8) {
        for (foreign_key, target, field) in FOREIGN_KEYS {
            let (_, column) = foreign_key
                .split_once('.')
                .filter(|(key_table, _)| *key_table == table)
                .unwrap_or(("", foreign_key));
            let Some(mut other) = row
                .get(column)
                .and_then(|number| self.0.get(&(target, number.as_str()?.to_owned())))
                .cloned()
            else {
                continue;
            };
            row.insert(field.into(), first_value(&other, &["username", "name", "id"]).into());
            // The longest chain leads from an event to the tenant of its blueprint.
            if depth < 3 {
                self.resolve(target, &mut other, depth + 1);
            }
            for (field, value) in other
                .into_iter()
                .filter(|(field, _)| INHERITED_FIELDS.contains(&field.as_str()))
            {
                row.entry(field).or_insert(value);
            }
        }
    }
}

fn decode(table: &str, row: &mut Row) -> Result<(), String> {
    for column in STRUCTURED_COLUMNS
        .split(' ')
        .chain(table.ends_with("filters").then_some("value"))
    {
        // Cloudify 7.0 keeps the pickle columns of earlier versions next to its JSON columns.
        let pickled = row.swap_remove(&format!("{column}_p"));
        let Some(Value::String(text)) = row.swap_remove(column).or(pickled) else {
            continue;
        };
        let value = match text.strip_prefix("\\x") {
            Some(digits) => hex::decode(digits)
                .map_err(|reason| reason.to_string())
                .and_then(|bytes| pickle::read(&bytes)),
            None => super::repair::parse_python_json(&text).map_err(|reason| reason.to_string()),
        };
        row.insert(column.into(), value.map_err(|reason| format!("{column}: {reason}"))?);
    }
    Ok(())
}

/// Calls `visit` with each row and its table name. Values are strings, and null columns are omitted.
fn for_each_row(
    dump: &Path,
    mut visit: impl FnMut(&str, Row) -> Result<(), SnapshotError>,
) -> Result<(), SnapshotError> {
    let mut block: Option<(String, Vec<String>)> = None;
    for (number, line) in
        (1_u64..).zip(BufReader::new(std::fs::File::open(dump).map_err(SnapshotError::system("read", dump))?).lines())
    {
        let line_error = |reason: &dyn std::fmt::Display| damaged(format!("{DUMP_FILE}, line {number}"), reason);
        let line = line.map_err(|reason| line_error(&reason))?;
        match &block {
            Some(_) if line == "\\." => block = None,
            Some((_, columns)) if line.split('\t').count() != columns.len() => {
                return Err(line_error(&format!("{} columns are expected", columns.len())));
            }
            Some((table, columns)) => {
                let non_null = columns.iter().zip(line.split('\t')).filter(|(_, text)| *text != "\\N");
                visit(
                    table,
                    non_null
                        .map(|(column, text)| (column.clone(), unescape(text).into()))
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
        Err(damaged(
            DUMP_FILE,
            format!("it ends in the middle of the rows of {table}"),
        ))
    })
}

fn unescape(text: &str) -> String {
    let mut characters = text.chars();
    let next = || match characters.next()? {
        '\\' => characters.next().map(|character| {
            "btnvfr"
                .find(character)
                .map_or(character, |at| char::from(8 + at as u8))
        }),
        character => Some(character),
    };
    std::iter::from_fn(next).collect()
}
