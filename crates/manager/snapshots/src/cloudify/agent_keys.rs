//! Turns the SSH key files of agents into secrets, as Cloudify's own restore does.

use std::collections::HashMap;

use conclave_blueprint::update::key_secret_name;
use serde_json::{Value, json};

use super::importer::{Importer, Key};
use super::model::{ImportedNode, ImportedOwnership, ImportedSecret};
use super::{Object, Result, damaged, file_name, mark_as_used, sorted_entries};

/// The properties and inputs that configure an agent. The first one has priority.
pub(super) const AGENT_SECTIONS: [&str; 2] = ["agent_config", "cloudify_agent"];
pub(super) const MISSING_FILE: &str = "The snapshot lacks the SSH key file of a host, so `cfy agents install` fails: \
    add the file to the archive (docs/operations/migrating.md#ssh-keys)";
const CREDENTIALS_DIR: &str = "snapshot-credentials";
/// The first version of Cloudify that puts the tenant into the name of a key's directory.
const TENANT_PREFIX_VERSION: (u32, u32) = (4, 1);
const MAX_PATH_BYTES: usize = 900;

/// Returns the path that the setting `key` has, or `None` if it has the key itself or a function.
pub(super) fn as_path(key: &Value) -> Option<&str> {
    let text = key.as_str()?;
    let is_content = text.contains('\n') || text.contains("PRIVATE KEY") || text.len() > MAX_PATH_BYTES;
    (!text.is_empty() && !is_content).then_some(text)
}

/// The names of the secrets, by tenant and path.
#[derive(Default)]
pub(super) struct KeySecrets(HashMap<Key, String>);

impl KeySecrets {
    /// Returns the function call that replaces a path.
    pub(super) fn call_for(&self, tenant: &str, path: &Value) -> Option<Value> {
        let secret = self.0.get(&Key::new(tenant, path.as_str()?))?;
        Some(json!({"get_secret": secret}))
    }

    pub(super) fn replace_paths(&self, node: &mut ImportedNode) {
        self.replace_in(&node.tenant_name, &mut node.properties);
        for operation in node.operations.values_mut() {
            let inputs = operation.get_mut("inputs").and_then(Value::as_object_mut);
            if inputs.is_some_and(|inputs| self.replace_in(&node.tenant_name, inputs)) {
                operation["has_intrinsic_functions"] = true.into();
            }
        }
    }

    /// Returns whether any of the properties or inputs has changed.
    fn replace_in(&self, tenant: &str, values: &mut Object) -> bool {
        let mut has_changed = false;
        let agent_settings = AGENT_SECTIONS.map(|section| (section, "key"));
        for (section, setting) in agent_settings.into_iter().chain([("fabric_env", "key_filename")]) {
            let Some(Value::Object(settings)) = values.get_mut(section) else {
                continue;
            };
            if let Some(call) = settings.get(setting).and_then(|path| self.call_for(tenant, path)) {
                settings.shift_remove(setting);
                settings.insert("key".into(), call);
                has_changed = true;
            }
        }
        has_changed
    }
}

impl Importer {
    pub(super) fn import_agent_keys(&mut self) -> Result<KeySecrets> {
        let mut key_files = HashMap::new();
        for dir in sorted_entries(&self.files.unpacked.join(CREDENTIALS_DIR))? {
            key_files.insert(file_name(&dir).to_owned(), dir.join("agent_key"));
        }
        key_files.retain(|_, file| file.is_file());
        let mut secrets = KeySecrets::default();
        if key_files.is_empty() {
            return Ok(secrets);
        }
        for node in self.spool.read::<ImportedNode>("nodes")? {
            let node = node?;
            let Some(path) = node.agent_setting("key").and_then(as_path) else {
                continue;
            };
            let mut dir_name = format!("{}_{}", node.deployment_id, node.id);
            if self.source.version >= TENANT_PREFIX_VERSION {
                dir_name = format!("{}_{dir_name}", node.tenant_name);
            }
            let Some(file) = key_files.remove(&dir_name) else {
                continue;
            };
            let location = format!("{CREDENTIALS_DIR}/{dir_name}");
            let content = std::fs::read_to_string(&file).map_err(|reason| damaged(location, reason))?;
            mark_as_used(&file)?;
            let name = self.add_key_secret(&node.tenant_name, path, content.into())?;
            secrets.0.insert(Key::new(&node.tenant_name, path), name);
        }
        Ok(secrets)
    }

    /// Returns the name of the secret that has the key. It is created if no earlier host has the same key file.
    fn add_key_secret(&mut self, tenant: &str, path: &str, content: Value) -> Result<String> {
        let mut name = key_secret_name(path);
        let mut number = 0;
        while let Some(existing) = self.secrets.find(tenant, &name) {
            if existing.value.as_ref() == Some(&content) {
                return Ok(name);
            }
            number += 1;
            name = format!("{}_{number}", key_secret_name(path));
        }
        let secret = ImportedSecret {
            owner: ImportedOwnership {
                tenant_name: tenant.to_owned(),
                ..ImportedOwnership::default()
            },
            key: name.clone(),
            value: Some(content),
            is_hidden_value: true,
            ..ImportedSecret::default()
        };
        let key = self.key("secret", &secret.owner, &name)?;
        let reason = "SSH key files become secrets. Existing deployments use them; give them to new deployments in \
                      place of the paths";
        self.report
            .add_note(reason, format!("{} for {path}", key.describe("secret")));
        self.count("agent_keys");
        self.secrets.secrets.push(secret);
        Ok(name)
    }
}
