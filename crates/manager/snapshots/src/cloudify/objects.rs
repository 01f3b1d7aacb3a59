//! The format of 7.x: numbered files of what its API has answered. A later object replaces an earlier one of its id.

use std::path::Path;

use serde_json::Value;

use super::{DUMP, Sink, damaged, entries, json, name};
use crate::SnapshotError;

pub(super) fn read(unpacked: &Path, sink: Sink<'_>) -> Result<(), SnapshotError> {
    let management = unpacked.join("mgmt");
    if !entries(&management)?.iter().any(|file| file.is_file()) {
        return Err(damaged(
            "its record",
            format!("there is neither {DUMP} nor a file in mgmt"),
        ));
    }
    for folder in [management].into_iter().chain(entries(&unpacked.join("tenants"))?) {
        for file in entries(&folder)?.iter().filter(|file| name(file).ends_with(".json")) {
            let batch = json(file)?;
            let (Some(kind), Some(items)) = (
                batch["type"].as_str(),
                batch["items"]
                    .as_array()
                    .filter(|items| items.iter().all(Value::is_object)),
            ) else {
                return Err(damaged(name(file), "a type and its items are expected"));
            };
            for mut object in items.iter().cloned() {
                object["tenant_name"] = object["tenant_name"].as_str().unwrap_or(name(&folder)).into();
                match kind {
                    "nodes" | "node_instances" => object["deployment_id"] = batch["source_id"].clone(),
                    "events" => object["execution_id"] = batch["source_id"].clone(),
                    "secrets" => object["created_by"] = object["creator"].take(),
                    _ => {}
                }
                sink(
                    if kind == "plugins_update" {
                        "plugins_updates"
                    } else {
                        kind
                    },
                    object,
                )?;
            }
        }
    }
    Ok(())
}
