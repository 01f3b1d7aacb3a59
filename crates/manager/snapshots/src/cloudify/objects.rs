//! Reads the snapshot format of Cloudify 7.x, which consists of numbered files of API responses. A later object
//! replaces an earlier one with the same ID.

use std::path::Path;

use serde_json::Value;

use super::{DUMP_FILE, Sink, damaged, file_name, read_json, sorted_entries};
use crate::SnapshotError;

pub(super) fn read(unpacked: &Path, sink: Sink<'_>) -> Result<(), SnapshotError> {
    let management = unpacked.join("mgmt");
    if !sorted_entries(&management)?.iter().any(|file| file.is_file()) {
        return Err(damaged(
            "its database",
            format!("there is neither {DUMP_FILE} nor a file in mgmt"),
        ));
    }
    for dir in [management]
        .into_iter()
        .chain(sorted_entries(&unpacked.join("tenants"))?)
    {
        for file in sorted_entries(&dir)?
            .iter()
            .filter(|file| file_name(file).ends_with(".json"))
        {
            let batch = read_json(file)?;
            let (Some(kind), Some(items)) = (
                batch["type"].as_str(),
                batch["items"]
                    .as_array()
                    .filter(|items| items.iter().all(Value::is_object)),
            ) else {
                return Err(damaged(file_name(file), "a type and its items are expected"));
            };
            for mut object in items.iter().cloned() {
                object["tenant_name"] = object["tenant_name"].as_str().unwrap_or(file_name(&dir)).into();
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
