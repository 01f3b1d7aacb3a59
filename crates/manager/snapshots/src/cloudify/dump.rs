//! Reads the snapshot format of Cloudify 4.x to 7.0, which is `pg_dump` output. Only the rows are read; the SQL
//! statements are ignored.

use std::collections::HashMap;
use std::io::{BufRead, BufReader};
use std::path::Path;

use serde_json::{Map, Value};

use super::spool::{self, Spool};
use super::{DEFAULT_TENANT, damaged, mark_as_used, pickle};
use crate::SnapshotError;

pub(super) const DUMP_FILE: &str = "pg_data";
/// The foreign keys: the column that holds a row ID, the table that it refers to, and the field that receives the
/// referenced row's name.
const FOREIGN_KEYS: [(&str, &str, &str); 24] = [
    ("_tenant_id", "tenants", "tenant_name"),
    ("tenant_id", "tenants", "tenant_name"),
    ("_creator_id", "users", "created_by"),
    ("user_id", "users", "username"),
    ("group_id", "groups", "group"),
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
/// The fields that have another name in the model: the table, the name in the row, and the name in the model.
const RENAMED_FIELDS: [(&str, &str, &str); 9] = [
    ("users", "password", "password_hash"),
    ("users_roles", "username", "holder"),
    ("users_tenants", "username", "holder"),
    ("groups_roles", "group", "holder"),
    ("groups_tenants", "group", "holder"),
    ("permissions", "name", "permission"),
    ("secrets", "id", "key"),
    ("events", "node_id", "node_instance_id"),
    ("logs", "node_id", "node_instance_id"),
];
const BOOLEAN_COLUMNS: &str = "active allow_custom_parameters enabled is_dry_run is_hidden_value private_resource \
    runtime_only_evaluation show_getting_started stop_on_fail";
const NUMBER_COLUMNS: &str = "concurrency creation_counter deploy_number_of_instances failed_logins_counter \
    finished_operations index latitude longitude max_number_of_instances min_number_of_instances number_of_instances \
    planned_number_of_instances slip total_operations version";
/// The columns that hold a pickle or, in later versions, JSON.
const STRUCTURED_COLUMNS: &str = "blueprint_labels capabilities default_inputs error_causes excluded_wheels \
    execution_arguments external_source external_target groups inputs labels operations outputs parameters plan \
    plugins plugins_to_install policy_triggers policy_types properties relationships resource_tags rule \
    runtime_properties scaling_groups schema supported_platform supported_py_versions system_properties \
    target_deployment_func type_hierarchy wheels workflows";
/// The fields that a row inherits from the rows that it refers to, unless it has its own value.
const INHERITED_FIELDS: [&str; 4] = ["tenant_name", "created_by", "deployment_id", "deployment_tenant"];

type Row = Map<String, Value>;

/// The names and foreign keys of the rows that other rows refer to, by table and row ID.
#[derive(Default)]
struct ReferencedRows(HashMap<(&'static str, String), Row>);

pub(super) fn read(unpacked: &Path, spool: &mut Spool) -> Result<(), SnapshotError> {
    let dump = &unpacked.join(DUMP_FILE);
    let mut referenced = ReferencedRows::default();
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
    if referenced.0.is_empty() {
        return Err(damaged(DUMP_FILE, "it has no rows"));
    }
    for_each_row(dump, |table, mut row| {
        let kind = if table == "groups" { "user_groups" } else { table };
        if spool::is_read(kind) {
            let location = format!("{table}, {}", first_value(&row, &["id"]));
            decode(table, &mut row).map_err(|reason| damaged(&location, reason))?;
            referenced.resolve(table, &mut row, 0);
            let has_tenant_id = row.contains_key("_tenant_id") || row.contains_key("tenant_id");
            if has_tenant_id && !row.contains_key("tenant_name") {
                return Err(damaged(location, "its tenant is missing"));
            }
            convert_scalars(&mut row);
            convert_fields(table, &mut row);
        }
        spool.add(kind, row, None)
    })?;
    mark_as_used(dump)
}

/// Converts booleans and numbers. An invalid one stays a string, which the model rejects.
fn convert_scalars(row: &mut Row) {
    for column in BOOLEAN_COLUMNS.split(' ') {
        let value = match first_value(row, &[column]).to_ascii_lowercase().as_str() {
            "t" | "true" => true,
            "f" | "false" => false,
            _ => continue,
        };
        row.insert(column.into(), value.into());
    }
    for column in NUMBER_COLUMNS.split(' ') {
        if let Some(Ok(number)) = row.get(column).and_then(Value::as_str).map(str::parse) {
            row.insert(column.into(), Value::Number(number));
        }
    }
}

/// Gives a row the fields that the model expects.
fn convert_fields(table: &str, row: &mut Row) {
    let mut renames = vec![("role_id", "role"), ("resource_availability", "visibility")];
    for (renamed_table, column, field) in RENAMED_FIELDS {
        if renamed_table == table {
            renames.push((column, field));
        }
    }
    for (column, field) in renames {
        if let Some(value) = row.swap_remove(column) {
            row.entry(field).or_insert(value);
        }
    }
    if row.get("private_resource") == Some(&Value::Bool(true)) {
        row.entry("visibility").or_insert_with(|| "private".into());
    }
    row.entry("tenant_name").or_insert_with(|| DEFAULT_TENANT.into());
    let (field, value) = match table {
        "events" => ("type", Value::from("cloudify_event")),
        "logs" => ("type", Value::from("cloudify_log")),
        "users" => ("is_first_admin", Value::from(first_value(row, &["id"]) == "0")),
        _ => return,
    };
    row.insert(field.into(), value);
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
            if let Some(tenant) = other.get("tenant_name") {
                let reference = field.trim_end_matches("_id").trim_end_matches("_name");
                row.insert(format!("{reference}_tenant"), tenant.clone());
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
