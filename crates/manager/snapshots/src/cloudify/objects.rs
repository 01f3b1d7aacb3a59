//! Reads the JSON format of Cloudify 7, which consists of files of API responses. Cloudify 7.0.0 has a directory for
//! each kind, and later versions number all files of a tenant.

use std::collections::{HashMap, HashSet};
use std::path::Path;

use serde::Deserialize;
use serde_json::Value;

use super::dump::DUMP_FILE;
use super::importer::Key;
use super::spool::Spool;
use super::{
    DEFAULT_TENANT, ImportReport, Object, Result, damaged, file_name, files, is_directory, mark_as_used,
    sorted_entries, take_json,
};

/// The kinds whose IDs are unique across tenants, and whose objects do not always have a visibility.
const KINDS_WITH_UUID: [&str; 3] = ["executions", "execution_groups", "inter_deployment_dependencies"];
const UNKNOWN_OWNER: &str =
    "The JSON format does not record which tenant owns a global resource, so the tenant named here gets it";

/// The contents of one file.
#[derive(Deserialize)]
struct ObjectBatch {
    #[serde(rename = "type")]
    kind: String,
    items: Vec<Object>,
    /// The kind of the object that the items belong to.
    source: Option<String>,
    /// The ID of that object.
    source_id: Option<String>,
}

struct Reader<'a> {
    unpacked: &'a Path,
    spool: &'a mut Spool,
    report: &'a mut ImportReport,
    /// The first tenant that has listed each global object. Cloudify lists such an object under every tenant.
    owners: HashMap<String, String>,
    /// The deployments and executions that another tenant has listed before.
    copies: HashSet<Key>,
}

pub(super) fn read(unpacked: &Path, spool: &mut Spool, report: &mut ImportReport) -> Result<()> {
    let mut reader = Reader {
        unpacked,
        spool,
        report,
        owners: HashMap::new(),
        copies: HashSet::new(),
    };
    reader.read_directory(&unpacked.join("mgmt"), DEFAULT_TENANT)?;
    if reader.spool.counts().next().is_none() {
        return Err(damaged(
            "its database",
            format!("there is neither {DUMP_FILE} nor a file in mgmt"),
        ));
    }
    let mut tenants = sorted_entries(&unpacked.join("tenants"))?;
    tenants.sort_by_key(|dir| file_name(dir) != DEFAULT_TENANT);
    for dir in tenants {
        reader.read_directory(&dir, file_name(&dir))?;
    }
    Ok(())
}

fn text<'o>(object: &'o Object, field: &str) -> &'o str {
    object.get(field).and_then(Value::as_str).unwrap_or_default()
}

fn name_of(object: &Object) -> &str {
    let mut fields = ["id", "key", "name", "username"].into_iter();
    fields.find_map(|field| object.get(field)?.as_str()).unwrap_or_default()
}

impl Reader<'_> {
    fn read_directory(&mut self, dir: &Path, tenant: &str) -> Result<()> {
        for entry in sorted_entries(dir)? {
            if is_directory(&entry) {
                for file in sorted_entries(&entry)? {
                    self.read_file(&file, tenant)?;
                }
            } else {
                self.read_file(&entry, tenant)?;
            }
        }
        Ok(())
    }

    fn read_file(&mut self, file: &Path, tenant: &str) -> Result<()> {
        let Some(stem) = file_name(file).strip_suffix(".json") else {
            return Ok(());
        };
        let location = file.strip_prefix(self.unpacked).unwrap_or(file);
        let decoded = ObjectBatch::deserialize(take_json(file)?);
        let batch = decoded.map_err(|reason| damaged(location.display(), reason))?;
        let kind = match batch.kind.as_str() {
            "plugins_update" => "plugins_updates",
            kind => kind,
        };
        // Cloudify 7.0.0 names the file and its directory after the object that the items belong to.
        let parent_id = batch.source_id.as_deref().unwrap_or(stem);
        let parent_kind = batch.source.as_deref().or(file.parent().map(file_name));
        let is_of_group = parent_kind.is_some_and(|kind| kind.starts_with("execution_groups"));
        let parent_field = match kind {
            "nodes" | "node_instances" => Some("deployment_id"),
            "events" if !is_of_group => Some("execution_id"),
            _ => None,
        };
        if parent_field.is_some() && self.copies.contains(&Key::new(tenant, parent_id)) {
            return Ok(());
        }
        for mut object in batch.items {
            if let Some(field) = parent_field {
                object.insert(field.into(), parent_id.into());
            } else if self.skip_copy(kind, &object, tenant)? {
                continue;
            }
            self.add(kind, object, tenant)?;
        }
        Ok(())
    }

    fn add(&mut self, kind: &str, mut object: Object, tenant: &str) -> Result<()> {
        if text(&object, "tenant_name").is_empty() {
            object.insert("tenant_name".into(), tenant.into());
        }
        if let Some(creator) = object.swap_remove("creator") {
            object.insert("created_by".into(), creator);
        }
        // An object that changed while the snapshot was created appears again.
        let name = name_of(&object);
        let parts = [text(&object, "tenant_name"), text(&object, "deployment_id"), name];
        let identity = (kind != "events" && !name.is_empty()).then(|| parts.join("\n"));
        self.spool.add(kind, object, identity)
    }

    /// Returns whether another tenant has listed the object before, and discards the copy's archive if so.
    fn skip_copy(&mut self, kind: &str, object: &Object, tenant: &str) -> Result<bool> {
        let name = name_of(object);
        let deployment = text(object, "deployment_id");
        let has_uuid = KINDS_WITH_UUID.contains(&kind);
        let is_schedule = kind == "execution_schedules";
        let may_be_global = has_uuid || is_schedule || text(object, "visibility") == "global";
        if !may_be_global || name.is_empty() || !text(object, "tenant_name").is_empty() {
            return Ok(false);
        }
        let identity = [kind, deployment, name, text(object, "created_at")].join("\n");
        let owner = self.owners.entry(identity).or_insert_with(|| tenant.to_owned());
        if owner.as_str() == tenant {
            return Ok(false);
        }
        if is_schedule {
            return Ok(self.copies.contains(&Key::new(tenant, deployment)));
        }
        let subject = Key::new(owner, name).describe(&kind.trim_end_matches('s').replace('_', " "));
        if kind == "deployments" {
            // The tenant decides which secrets and plugins the deployment uses.
            self.report.add_problem(UNKNOWN_OWNER, subject);
        } else if !has_uuid {
            self.report.add_note(UNKNOWN_OWNER, subject);
        }
        let copy = Key::new(tenant, name);
        if let Some(archive) = files::find_archive(self.unpacked, kind, &copy) {
            mark_as_used(&archive)?;
        }
        if matches!(kind, "deployments" | "executions") {
            self.copies.insert(copy);
        }
        Ok(true)
    }
}
