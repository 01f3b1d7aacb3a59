//! The compiler makes each write name its authority. These tests read the sources for what it cannot check.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use conclave_store::{InstancePatch, StoreError};
use conclave_testkit_store::{TestDatabase, proofs};

/// The crates that serve users' requests.
const REQUEST_CRATES: [&str; 4] = ["console", "fileserver", "rest", "services"];
/// The writes that a request causes without a proof. None of them changes an object that a user owns.
const WRITES_WITHOUT_PROOF: [&str; 15] = [
    // An agent or a worker reports about itself and its own tasks, after it has authenticated.
    "agent_update",
    "leases_renew",
    "remote_task_take",
    // The manager keeps records about requests.
    "audit_add",
    "commit_markers_expire",
    "file_cleanup_make_due",
    "file_cleanups_create",
    "file_cleanups_delete",
    "idempotency_key_claim",
    "idempotency_key_complete",
    "idempotency_keys_expire",
    "identity_renew",
    // The assessment of health stores only what it derives from other rows.
    "execution_results_merge",
    "health_store",
    // Reading the mode completes an activation that an administrator has requested.
    "maintenance",
];

/// Returns the sources of a crate of the manager, without their tests.
fn sources(name: &str) -> Vec<String> {
    let package = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").unwrap());
    let mut pending = vec![package.join(Path::new("..").join(name).join("src"))];
    let mut texts = Vec::new();
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            pending.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        } else if path.extension().is_some_and(|extension| extension == "rs") && !path.ends_with("tests.rs") {
            let text = std::fs::read_to_string(&path).unwrap();
            texts.push(text.split("\nmod tests {").next().unwrap().to_owned());
        }
    }
    texts
}

/// Returns the name and the text of each method of the store.
fn methods() -> Vec<(String, String)> {
    let mut found = Vec::new();
    for source in sources("store") {
        for rest in source.split("async fn ").skip(1) {
            let name = rest.split(['(', '<']).next().unwrap();
            let text = rest.split("\n    }\n").next().unwrap();
            found.push((name.to_owned(), text.to_owned()));
        }
    }
    assert!(found.len() > 200);
    found
}

#[test]
fn requests_make_no_write_without_a_proof() {
    let methods = methods();
    let calls = |text: &str, name: &str| text.contains(&format!(".{name}("));
    let direct = methods.iter().filter(|(_, text)| text.contains("&Bookkeeping"));
    let mut unproven: Vec<&str> = direct.map(|(name, _)| name.as_str()).collect();
    let indirect = methods
        .iter()
        .filter(|(_, text)| unproven.iter().any(|name| calls(text, name)));
    unproven.extend(indirect.map(|(name, _)| name.as_str()).collect::<Vec<_>>());

    let mut requests = REQUEST_CRATES.into_iter().flat_map(sources).collect::<String>();
    requests.retain(|c| !c.is_whitespace());
    unproven.retain(|name| requests.contains(&format!("store.{name}(")));
    assert_eq!(BTreeSet::from_iter(unproven), BTreeSet::from(WRITES_WITHOUT_PROOF));
}

#[test]
fn no_statement_writes_through_a_connection_for_reading() {
    for (name, text) in methods() {
        let writes = ["INSERT INTO", "DELETE FROM", "\"UPDATE ", "(UPDATE "]
            .iter()
            .any(|sql| text.contains(sql));
        assert!(
            !(writes && text.contains(".client()")),
            "{name} must use `Store::writer`"
        );
    }
}

#[tokio::test]
async fn a_proof_covers_only_its_own_object() {
    let server = TestDatabase::create().await;
    let store = server.store().await;
    let proof = proofs::object("default_tenant", "mine");
    let written = store
        .node_instance_update(&proof, &"theirs".into(), &InstancePatch::default())
        .await;
    assert!(
        matches!(&written, Err(StoreError::Internal(text)) if text.contains("does not cover")),
        "{written:?}"
    );
}
