//! Tests of the model, on small snapshots in both formats. `cloudify_snapshots.py` tests the restore itself.

use serde_json::{Value, json};
use tempfile::TempDir;

use super::{Findings, Import, Result, report_import};
use crate::archive::ArchiveWriter;

const THEN: &str = "2024-03-04 05:06:07.089";
const EXECUTION: &str = "76b28487-d55a-41ee-b494-bfb57d6093b3";

#[derive(Default, Clone)]
struct Snapshot {
    dump: String,
    files: Vec<(String, String)>,
}

impl Snapshot {
    fn dump() -> Self {
        let mut snapshot = Self::default();
        snapshot.row("tenants", json!({"id": 0, "name": "default_tenant"}));
        snapshot.row("tenants", json!({"id": 1, "name": "other"}));
        snapshot.row("users", json!({"id": 0, "username": "admin", "password": "hash"}));
        snapshot.row("users", json!({"id": 1, "username": "ada", "password": "hash"}));
        snapshot
    }

    /// Returns a dump with the global deployment `shop`, which has the node `n`.
    fn with_deployment(properties: Value) -> Self {
        let mut snapshot = Self::dump();
        snapshot.row("blueprints", json!({"_storage_id": 1, "id": "shop", "_tenant_id": 0}));
        let deployment = json!({"_storage_id": 1, "id": "shop", "_blueprint_fk": 1, "visibility": "global"});
        snapshot.row("deployments", deployment);
        snapshot.row("nodes", node(properties));
        let blueprint = "tosca_definitions_version: cloudify_dsl_1_3\nimports: [cloudify/types/types.yaml]\n\
                         node_templates: {n: {type: cloudify.nodes.Root}}";
        snapshot.file("blueprints/default_tenant/shop/blueprint.yaml", blueprint);
        snapshot
    }

    fn row(&mut self, table: &str, row: Value) {
        let row = row.as_object().unwrap();
        let columns: Vec<&str> = row.keys().map(String::as_str).collect();
        let cell = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let cells: Vec<String> = row.values().map(cell).collect();
        self.dump += &format!(
            "COPY {table} ({}) FROM stdin;\n{}\n\\.\n",
            columns.join(", "),
            cells.join("\t")
        );
    }

    fn file(&mut self, path: &str, content: impl ToString) {
        self.files.push((path.to_owned(), content.to_string()));
    }

    /// Adds an object in the layout of Cloudify 7.0.0.
    fn object(&mut self, path: &str, kind: &str, object: Value) {
        self.file(path, json!({"type": kind, "items": [object]}));
    }

    fn all_files(&self) -> Vec<(String, String)> {
        let mut complete = self.clone();
        complete.file("metadata.json", json!({"snapshot_version": "7.0.0"}));
        if !self.dump.is_empty() {
            complete.file("pg_data", &self.dump);
        }
        complete.files
    }

    fn resolve(&self) -> Result<(TempDir, Import)> {
        let dir = tempfile::tempdir().unwrap();
        let unpacked = dir.path().join("unpacked");
        for (name, content) in self.all_files() {
            let path = unpacked.join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, content).unwrap();
        }
        let import = Import::resolve(&unpacked, dir.path())?;
        Ok((dir, import))
    }

    #[track_caller]
    fn assert_rejected(&self, expected: &str) {
        let error = self.resolve().err().expect(expected).to_string();
        assert!(error.contains(expected), "{error}");
    }
}

fn node(properties: Value) -> Value {
    json!({
        "_storage_id": 1, "_deployment_fk": 1, "id": "n", "type": "cloudify.nodes.Root", "type_hierarchy": [],
        "properties": properties, "number_of_instances": 1, "planned_number_of_instances": 1,
        "deploy_number_of_instances": 1, "min_number_of_instances": 0, "max_number_of_instances": -1,
    })
}

/// Returns one field of all rows of a kind.
fn column(import: &Import, kind: &str, field: &str) -> Value {
    let text = std::fs::read_to_string(&import.rows.path).unwrap();
    let prefix = format!("{kind}\t");
    let rows = text.lines().filter_map(|line| line.strip_prefix(&prefix));
    rows.map(|row| serde_json::from_str::<Value>(row).unwrap()[field].take())
        .collect()
}

#[track_caller]
fn assert_reported(findings: &Findings, reason: &str, subject: &str) {
    let matching = findings.iter().filter(|(text, _)| text.contains(reason));
    let mut subjects = matching.flat_map(|(_, subjects)| subjects);
    assert!(subjects.any(|text| text.contains(subject)), "{findings:#?}");
}

#[test]
fn roles_need_evidence_or_a_mapping() {
    let mut snapshot = Snapshot::dump();
    snapshot.row("users_roles", json!({"user_id": 0, "role_id": 2}));
    snapshot.row("users_roles", json!({"user_id": 1, "role_id": 1}));
    snapshot.row("users_tenants", json!({"user_id": 1, "tenant_id": 1, "role_id": 4}));
    snapshot.assert_rejected("role 1 (user ada); role 4 (user ada in tenant other)");

    let names = "all_tenants administrators blueprint_upload execution_start blueprint_list";
    for (position, name) in names.split(' ').enumerate() {
        for role in 2..=2 + position {
            snapshot.row("permissions", json!({"role_id": role, "name": name}));
        }
    }
    let (_dir, import) = snapshot.resolve().unwrap();
    assert_eq!(column(&import, "users_roles", "holder"), json!(["admin"]));
    assert_eq!(column(&import, "users_tenants", "role"), json!(["user"]));
    assert_reported(&import.report.notes, "no permissions", "role 1 of user ada");

    snapshot.row("permissions", json!({"role_id": 1, "name": "all_tenants"}));
    snapshot.assert_rejected(r#"{"1": null}"#);
    snapshot.row("permissions", json!({"role_id": 4, "name": "administrators"}));
    snapshot.assert_rejected(r#"{"1": null, "4": null}"#);
    snapshot.file("migration.json", json!({"roles": {"1": "audit", "4": "sys_admin"}}));
    snapshot.assert_rejected(r#"{"1": null, "4": null}"#);
    snapshot.file("migration.json", json!({"roles": {"1": "sys_admin", "2": "manager"}}));
    snapshot.assert_rejected("the first administrator has the role 2");
    snapshot.file("migration.json", json!({"roles": {"1": null, "4": "viewer"}}));
    let (_dir, import) = snapshot.resolve().unwrap();
    assert_eq!(column(&import, "users_tenants", "role"), json!(["viewer"]));
}

#[test]
fn passwords_that_cloudify_ignores_beside_ldap_are_kept_only_on_request() {
    let logs_in_with_ldap = |snapshot: &Snapshot| {
        let (_dir, import) = snapshot.resolve().unwrap();
        let hashes = column(&import, "users", "password_hash");
        [hashes[0] == "ldap", hashes[1] == "ldap"]
    };
    let mut snapshot = Snapshot::dump();
    assert_eq!(logs_in_with_ldap(&snapshot), [false, false]);
    snapshot.file("migration.json", json!({"ldap_users": ["ada"]}));
    assert_eq!(logs_in_with_ldap(&snapshot), [false, true]);

    let mut snapshot = Snapshot::dump();
    snapshot.row("groups", json!({"id": 1, "name": "devs", "ldap_dn": "cn=devs"}));
    assert_eq!(logs_in_with_ldap(&snapshot), [false, true]);
    let (_dir, import) = snapshot.resolve().unwrap();
    assert_reported(&import.report.notes, "local_users", "user ada");
    snapshot.file("migration.json", json!({"local_users": ["eda"]}));
    snapshot.assert_rejected("no user \"eda\"");
    snapshot.file("migration.json", json!({"local_users": ["ada"], "ldap_users": ["ada"]}));
    snapshot.assert_rejected("in both");
    snapshot.file("migration.json", json!({"local_users": ["ada"]}));
    assert_eq!(logs_in_with_ldap(&snapshot), [false, false]);
}

#[test]
fn users_are_active_only_if_the_snapshot_or_the_operator_says_so() {
    // Null is the database's default, which is active.
    let active = |snapshot: &Snapshot| column(&snapshot.resolve().unwrap().1, "users", "active");
    let mut snapshot = Snapshot::default();
    let users = ["admin", "ada", "former"].map(|name| json!({"username": name, "password_hash": "hash"}));
    snapshot.file("mgmt/00000001.json", json!({"type": "users", "items": users}));
    assert_eq!(active(&snapshot), json!([null, false, false]));
    let (_dir, import) = snapshot.resolve().unwrap();
    assert_reported(&import.report.notes, "cfy users activate", "user ada");
    snapshot.file("migration.json", json!({"deactivated_users": ["former"]}));
    assert_eq!(active(&snapshot), json!([null, null, false]));
    snapshot.file("migration.json", json!({"deactivated_users": []}));
    assert_eq!(active(&snapshot), json!([null, null, null]));

    let mut dump = Snapshot::dump();
    assert_eq!(active(&dump), json!([null, null]));
    dump.file("migration.json", json!({"deactivated_users": ["ada"]}));
    assert_eq!(active(&dump), json!([null, false]));
}

#[test]
fn rows_that_the_database_would_reject_are_named() {
    for (table, row, expected) in [
        ("executions", json!({"id": "x", "workflow_id": "w"}), "execution x of"),
        ("sites", json!({"name": "x", "created_at": "soon"}), "not a valid time"),
        ("sites", json!({"name": "x", "latitude": 1}), "site x of"),
        ("sites", json!({"name": "x", "_tenant_id": 9}), "tenant is missing"),
        ("sites", json!({"name": "x".repeat(3000)}), "name is longer"),
        ("blueprints", json!({"id": "../x"}), "name of a directory"),
        (
            "deployments",
            json!({"id": "x", "blueprint_id": "y"}),
            "its blueprint y",
        ),
        ("nodes", node(json!({})), "used twice"),
    ] {
        let mut snapshot = Snapshot::with_deployment(json!({}));
        snapshot.row(table, row);
        snapshot.assert_rejected(expected);
    }
}

#[test]
fn every_row_and_file_is_imported_or_reported() {
    let mut snapshot = Snapshot::with_deployment(json!({}));
    snapshot.row("users", json!({"id": 2, "username": "Ada"}));
    snapshot.row("events", json!({"_execution_group_fk": 1, "timestamp": THEN}));
    snapshot.row("widgets", json!({"id": 1}));
    snapshot.row("deployments_filters", json!({"id": "csys-terraform-filter"}));
    snapshot.file("deployments/other/gone/state", "");
    snapshot.file("work/deployments/default_tenant/shop/state", "");
    snapshot.file("work/deployments/default_tenant/shop/.conclave-x", "");
    let (_dir, import) = snapshot.resolve().unwrap();
    let report = import.report;
    assert_eq!(
        json!(report.left_out),
        json!({"events": 1, "files": 1, "users": 1, "widgets": 1})
    );
    assert_eq!(report.imported["files"], 2);
    assert_reported(&report.problems, "only in case", "user Ada");
    assert_reported(&report.problems, "reserved", ".conclave-x");
    assert_reported(&report.notes, "no imported object", "other/gone");
}

#[test]
fn shared_plugin_files_reach_only_the_deployments_that_are_named() {
    let mut snapshot = Snapshot::with_deployment(json!({}));
    snapshot.row(
        "deployments",
        json!({"_storage_id": 2, "id": "lab", "_tenant_id": 1, "_blueprint_fk": 1}),
    );
    snapshot.file("work/plugins/script/shop/terraform.tfstate", "state");
    snapshot.file("work/plugins/script/tool", "program");
    let (_dir, import) = snapshot.resolve().unwrap();
    assert_reported(&import.report.problems, "plugin_files", "work/plugins/script/shop");

    for (assigned, expected) in [
        (json!({"shop": ["script"]}), "TENANT/DEPLOYMENT"),
        (json!({"other/shop": ["script"]}), "no deployment other/shop"),
        (json!({"other/lab": ["scripts"]}), "the archive has no"),
        (json!({"other/lab": ["../plugins"]}), "the archive has no"),
        (json!({"other/lab": ["script", "script/tool"]}), "already has"),
    ] {
        snapshot.file("migration.json", json!({"plugin_files": assigned}));
        snapshot.assert_rejected(expected);
    }

    let assigned = json!({"default_tenant/shop": ["script/"], "other/lab": ["script/tool"]});
    snapshot.file("migration.json", json!({"plugin_files": assigned}));
    let (_dir, import) = snapshot.resolve().unwrap();
    assert_eq!(import.report.problems, Findings::new());
    let work = import.files.root.join("work/deployments");
    let state = work.join("default_tenant/shop/plugins/script/shop/terraform.tfstate");
    assert_eq!(std::fs::read_to_string(state).unwrap(), "state");
    assert!(work.join("other/lab/plugins/script/tool").is_file());
    assert!(!work.join("other/lab/plugins/script/shop").exists());
}

#[test]
fn files_that_were_added_in_the_wrong_place_are_problems() {
    for path in ["root/migration.json", "opt/mgmtworker/work/state"] {
        let mut snapshot = Snapshot::dump();
        snapshot.file(path, "{}");
        let (_dir, import) = snapshot.resolve().unwrap();
        assert_reported(&import.report.problems, "wrong place", path);
    }
}

#[test]
fn ldap_accounts_whose_names_cannot_log_in_are_problems() {
    let mut snapshot = Snapshot::dump();
    snapshot.row("groups", json!({"id": 1, "name": "devs", "ldap_dn": "cn=devs"}));
    snapshot.row("users", json!({"id": 2, "username": "jo@example.org"}));
    let (_dir, import) = snapshot.resolve().unwrap();
    assert_reported(&import.report.problems, "cannot log in", "user jo@example.org");
}

#[test]
fn schedules_follow_foreign_keys_across_tenants_and_keep_their_state_in_the_report() {
    let mut snapshot = Snapshot::with_deployment(json!({}));
    snapshot.row(
        "deployments",
        json!({"_storage_id": 2, "id": "shop", "_tenant_id": 1, "_blueprint_fk": 1}),
    );
    for (id, enabled) in [("on", "t"), ("off", "f")] {
        let schedule = json!({
            "id": id, "_tenant_id": 1, "_deployment_fk": 1, "workflow_id": "w", "since": THEN, "rule": {},
            "enabled": enabled,
        });
        snapshot.row("execution_schedules", schedule);
    }
    let (_dir, import) = snapshot.resolve().unwrap();
    let expected = json!([{"tenant": "default_tenant", "deployment": "shop", "id": "on"}]);
    assert_eq!(json!(import.report.enabled_schedules), expected);
    assert_eq!(column(&import, "execution_schedules", "enabled"), json!([false, false]));
}

#[test]
fn agent_key_files_become_secrets_or_problems() {
    let mut snapshot = Snapshot::with_deployment(json!({"agent_config": {"key": "/k"}}));
    let runtime = json!({"cloudify_agent": {"key": "/k", "queue": "old"}});
    snapshot.row(
        "node_instances",
        json!({"id": "n_1", "_node_fk": 1, "runtime_properties": runtime}),
    );
    snapshot.row("secrets", json!({"id": "cfyagent_key___k", "value": "another key"}));
    let (_dir, import) = snapshot.resolve().unwrap();
    assert_reported(&import.report.problems, "SSH key", "/k for node n");

    snapshot.file("snapshot-credentials/default_tenant_shop_n/agent_key", "the key");
    let (_dir, import) = snapshot.resolve().unwrap();
    assert_eq!(import.report.problems, Findings::new());
    let properties = column(&import, "nodes", "properties");
    let name = properties[0]["agent_config"]["key"]["get_secret"].as_str().unwrap();
    let secret = import.secrets.find("default_tenant", name).unwrap();
    assert_eq!(secret.value, Some(json!("the key")));
    let runtime = column(&import, "node_instances", "runtime_properties");
    assert_eq!(runtime[0]["cloudify_agent"], json!({"is_imported": true}));
}

#[test]
fn json_format_imports_global_objects_once_and_reports_its_losses() {
    let mut snapshot = Snapshot::default();
    snapshot.object("mgmt/tenants/0.json", "tenants", json!({"name": "acme"}));
    let global = json!({"id": "shop", "blueprint_id": "shop", "visibility": "global"});
    let execution = json!({"id": EXECUTION, "workflow_id": "w", "deployment_id": "shop"});
    let event = json!({"type": "cloudify_log", "timestamp": THEN});
    let events_file = format!("executions_events/{EXECUTION}");
    let objects = [
        ("blueprints/0", "blueprints", global.clone()),
        ("deployments/0", "deployments", global),
        ("nodes/shop", "nodes", node(json!({}))),
        ("executions/0", "executions", execution),
        (events_file.as_str(), "events", event),
    ];
    for tenant in ["acme", "default_tenant"] {
        for (file, kind, object) in &objects {
            snapshot.object(&format!("tenants/{tenant}/{file}.json"), kind, object.clone());
        }
    }
    snapshot.object(
        "tenants/acme/secrets/0.json",
        "secrets",
        json!({"key": "typed", "value": "[1]"}),
    );
    let (_dir, import) = snapshot.resolve().unwrap();
    for (_, kind, _) in objects {
        assert_eq!(import.report.imported[kind], 1, "{kind}");
    }
    assert_reported(
        &import.report.problems,
        "which tenant",
        "deployment shop of tenant default_tenant",
    );
    assert_reported(&import.report.problems, "schema", "secret typed");
}

#[test]
fn check_reports_what_an_update_to_the_same_files_changes() {
    let check = |properties: Value| {
        let dir = tempfile::tempdir().unwrap();
        let mut writer = ArchiveWriter::new(dir.path()).unwrap();
        for (name, content) in Snapshot::with_deployment(properties).all_files() {
            writer.file(&name, 0o600, true).unwrap();
            writer.write(content.as_bytes()).unwrap();
        }
        let path = dir.path().join("snapshot.zip");
        std::io::copy(
            &mut writer.finish().unwrap(),
            &mut std::fs::File::create(&path).unwrap(),
        )
        .unwrap();
        report_import(&path, dir.path(), &|_| Ok(())).unwrap()
    };
    let unchanged = check(json!({}));
    assert_eq!(unchanged.problems, Findings::new());
    let mentions_consent = |note: &String| note.contains("labels add csys-allow-reinstall:all");
    assert!(unchanged.notes.keys().any(mentions_consent), "{unchanged:?}");
    assert_reported(
        &check(json!({"size": 1})).problems,
        "reinstall",
        "remove nodes:n:properties:size",
    );
}
