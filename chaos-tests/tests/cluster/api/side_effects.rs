//! A request has the caller's rights also in what it changes indirectly, and shared resources stay with their owners.

use std::time::Duration;

use conclave_chaos_tests::{Api, TestCluster};
use conclave_store::{Resource, TenantScope};
use serde_json::{Map, Value, json};

use super::every_route::member;

const EMPTY: &str = "node_templates: {node: {type: cloudify.nodes.Root}}";
const UPPER: &str = "capabilities: {position: {value: {string_find: [{string_upper: {get_input: url}}, UE]}}}";
const TENANT: &str = "default_tenant";

pub(super) async fn file_status(api: &Api, method: &str, name: &str, bytes: usize) -> u16 {
    let path = format!("/resources/deployments/default_tenant/{name}");
    let body = vec![b'x'; bytes];
    let response = api.0.call(method, &path, body.into(), Duration::from_secs(60)).await;
    response.unwrap().status
}

#[tokio::test(flavor = "multi_thread")]
async fn no_request_changes_or_names_a_private_deployment_indirectly() {
    let test = TestCluster::standalone().await;
    let owner = member(&test, TENANT, "user").await;
    let operator = member(&test, TENANT, "operations").await;
    owner.deploy("parent", EMPTY, &[]).await;
    let labels = json!([{"csys-obj-parent": "parent"}]);
    let child = json!({"blueprint_id": "parent", "visibility": "private", "labels": labels});
    owner.send("PUT /deployments/unlisted", child).await;
    let start = json!({"deployment_ids": ["parent", "unlisted"], "workflow_id": "install", "concurrency": 0});
    let group = owner.send("POST /execution-groups", start).await;
    let group = format!("/execution-groups/{}", group["id"].as_str().unwrap());
    let recursive = json!({"recursive": true});
    let uninstall = json!({"deployment_id": "parent", "workflow_id": "uninstall", "parameters": recursive});
    let check = async |request: &str, body: Value, expected: &str| {
        let error = operator.try_send(request, body).await.unwrap_err();
        assert!(
            error.contains(expected) && !error.contains("unlisted"),
            "{request}: {error}"
        );
    };
    check(
        &format!("POST {group}"),
        json!({"action": "cancel"}),
        "private deployment",
    )
    .await;
    owner.send(&format!("POST {group}"), json!({"action": "cancel"})).await;
    check("POST /executions", uninstall, "private deployment").await;
    check(
        "DELETE /deployments/parent?recursive=true",
        Value::Null,
        "private deployment",
    )
    .await;
    check("DELETE /deployments/parent", Value::Null, "(hidden)").await;
    let dependency = json!({
        "dependency_creator": "sharedresource.node", "source_deployment": "parent", "target_deployment": "unlisted",
        "target_deployment_func": {"get_input": "target"},
    });
    operator
        .assert_rejected(
            "PUT /deployments/inter-deployment-dependencies",
            dependency,
            &["not found"],
        )
        .await;
    let consumers = json!({"deployment_id": "parent", "payload": {"ids": {"get_consumers": "ids"}}});
    for (api, ids) in [(&operator, json!([])), (&owner, json!(["unlisted"]))] {
        assert_eq!(
            api.send("POST /evaluate/functions", consumers.clone()).await["payload"]["ids"],
            ids
        );
    }

    owner.deploy("shared", EMPTY, &[]).await;
    let dependency = json!({
        "dependency_creator": "sharedresource.node", "source_deployment": "unlisted", "target_deployment": "shared",
    });
    owner
        .send("PUT /deployments/inter-deployment-dependencies", dependency)
        .await;
    assert_eq!(operator.get("/deployments/shared").await["labels"], json!([]));

    owner
        .send(
            "PUT /deployment-groups/all",
            json!({"deployment_ids": ["parent", "unlisted"]}),
        )
        .await;
    check(
        "PUT /deployment-groups/all",
        json!({"labels": [{"env": "x"}]}),
        "private deployment",
    )
    .await;
    let copy = json!({"deployments_from_group": "all", "labels": [{"env": "x"}]});
    operator.send("PUT /deployment-groups/copy", copy).await;
    assert!(
        !owner.get("/deployments/unlisted").await["labels"]
            .to_string()
            .contains("env")
    );

    // A group starts the uninstall without the check of a single request.
    let start = json!({"deployment_ids": ["parent"], "workflow_id": "uninstall", "default_parameters": recursive});
    let group = operator.send("POST /execution-groups", start).await;
    let execution = operator.finish(&group["execution_ids"][0]).await;
    assert!(
        execution["error"].to_string().contains("private deployment"),
        "{execution}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_component_passes_references_to_secrets_and_its_visibility_to_its_child() {
    let test = TestCluster::standalone().await;
    let owner = member(&test, TENANT, "user").await;
    owner
        .send("PUT /secrets/key", json!({"value": "a-value", "is_hidden_value": true}))
        .await;
    owner
        .upload(
            "child",
            &format!("inputs: {{url: {{constraints: [{{min_length: 9}}]}}, name: {{}}}}\n{UPPER}\n{EMPTY}"),
            &[],
        )
        .await;
    let url = json!({"concat": [{"get_input": "user"}, {"get_secret": "key"}]});
    let deployment = json!({"id": "child", "inputs": {"url": url, "name": {"get_sys": ["deployment", "id"]}}});
    let config = json!({"blueprint": {"id": "child", "external_resource": true}, "deployment": deployment});
    let secrets = json!({"copy": {"concat": ["the-", {"get_secret": "key"}]}, "plain": {"get_input": "user"}});
    let node =
        json!({"type": "cloudify.nodes.Component", "properties": {"resource_config": config, "secrets": secrets}});
    let parent = format!("inputs: {{user: {{default: ann}}}}\nnode_templates: {{part: {node}}}");
    owner.upload("parent", &parent, &[]).await;
    owner
        .send(
            "PUT /deployments/parent",
            json!({"blueprint_id": "parent", "visibility": "private"}),
        )
        .await;
    test.api(1).run("parent", "install", json!({})).await;
    let child = owner.get("/deployments/child").await;
    let url = json!({"concat": ["ann", {"get_secret": "key"}]});
    assert_eq!(child["inputs"], json!({"url": url, "name": "parent"}));
    assert_eq!(child["visibility"], "private");
    for (key, value, is_hidden) in [("copy", "the-a-value", true), ("plain", "ann", false)] {
        let secret = test.api(1).get(&format!("/secrets/{key}")).await;
        assert!(
            secret["value"] == value && secret["is_hidden_value"] == is_hidden,
            "{secret}"
        );
    }
    assert_eq!(
        owner.get("/deployments/child/capabilities").await["capabilities"]["position"],
        8
    );
    owner
        .send(
            "PATCH /deployments/parent/set-visibility",
            json!({"visibility": "tenant"}),
        )
        .await;
    assert_eq!(owner.get("/deployments/child").await["visibility"], "tenant");
    let request = json!({"blueprint_id": "parent", "inputs": {"user": "a"}});
    // The administrator has created the hidden copy, and another user's uninstall deletes it.
    owner.run("parent", "uninstall", json!({})).await;
    assert_eq!(owner.column("/secrets", "key").await, ["key"]);
    owner.send("PUT /deployments/short", request).await;
    owner
        .run_failing("short", "install", json!({}), "does not meet its constraints")
        .await;

    let named = "inputs: {name: {}}\ndeployment_settings: {display_name: {get_input: name}}";
    owner.upload("named", &format!("{named}\n{EMPTY}"), &[]).await;
    let request = json!({"blueprint_id": "named", "inputs": {"name": {"get_secret": "key"}}});
    owner
        .assert_rejected("PUT /deployments/named", request, &["cannot contain a secret"])
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn files_follow_the_rules_for_roles_names_and_quotas() {
    let config = Map::from_iter([
        ("operations".to_owned(), json!({"workdir_size": 1})),
        ("uploads".to_owned(), json!({"tenant_quota": 1})),
    ]);
    let test = TestCluster::standalone_with(config).await;
    let user = member(&test, TENANT, "user").await;
    user.deploy("app", EMPTY, &[]).await;
    for (name, bytes, status) in [
        ("app/state", 600_000, 200),
        ("app/more", 600_000, 400),
        ("app/caf%E9", 1, 400),
        ("future/state", 600_000, 200),
        ("future/state", 600_000, 200),
        ("another/state", 600_000, 400),
    ] {
        assert_eq!(file_status(&user, "PUT", name, bytes).await, status, "{name}");
    }
    assert_eq!(file_status(&user, "GET", "app/state", 0).await, 200);
    for role in ["viewer", "operations"] {
        let api = member(&test, TENANT, role).await;
        for method in ["GET", "PUT", "DELETE"] {
            assert_eq!(file_status(&api, method, "app/state", 0).await, 403, "{role} {method}");
        }
    }

    let large = "x".repeat(600_000);
    let files = [("large", large.as_str())];
    let uploads = ["first", "second", "third", "fourth"].map(|id| user.try_upload(id, EMPTY, &files));
    let rejected: Vec<_> = futures::future::join_all(uploads)
        .await
        .into_iter()
        .filter_map(Result::err)
        .collect();
    assert_eq!(
        rejected.len(),
        3,
        "only one of the concurrent uploads fits: {rejected:?}"
    );
    assert!(
        rejected.iter().all(|error| error.contains("uploads.tenant_quota")),
        "{rejected:?}"
    );
    let uploads = test.cluster.node(1).data_dir.join("uploads").metadata().unwrap();
    assert_eq!(std::os::unix::fs::MetadataExt::mode(&uploads) & 0o777, 0o700);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_proxy_agent_of_another_tenant_needs_the_rights_of_every_member() {
    let test = TestCluster::standalone().await;
    let admin = test.api(1);
    admin.send("POST /tenants/other", json!({})).await;
    let agent = json!({"install_method": "provided", "extra": {"proxy": {"node_instance": "vm_1", "tenant": "other"}}});
    let run = json!({"implementation": "run.sh", "executor": "host_agent", "max_retries": 0});
    let host = json!({
        "type": "cloudify.nodes.Compute", "properties": {"agent_config": agent}, "interfaces": {"test": {"run": run}},
    });
    admin
        .deploy(
            "app",
            &format!("node_templates: {{host: {host}}}"),
            &[("run.sh", "#!/bin/sh")],
        )
        .await;
    let operation = json!({"operation": "test.run"});
    admin
        .run_failing("app", "execute_operation", operation.clone(), "vm_1")
        .await;

    member(&test, TENANT, "user").await;
    let expected = "default_tenant-user can change this deployment, but is not permitted to run code in tenant other";
    admin.run_failing("app", "execute_operation", operation, expected).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_install_token_is_not_stored_in_runtime_properties() {
    let test = TestCluster::standalone().await;
    let admin = test.api(1);
    let inputs = json!({"LINK": {"get_attribute": ["SELF", "link"]}});
    let run = json!({"implementation": "run.sh", "executor": "central_deployment_agent", "inputs": inputs});
    let agent = json!({"install_method": "provided"});
    let host = json!({
        "type": "cloudify.nodes.Compute", "properties": {"agent_config": agent}, "interfaces": {"test": {"run": run}},
    });
    let script = "#!/bin/sh\nown=$(ctx instance runtime-properties link)\n\
                  ctx instance runtime-properties secrets \"${LINK##*.} ${own##*.}\"";
    admin
        .deploy(
            "app",
            &format!("node_templates: {{host: {host}}}"),
            &[("run.sh", script)],
        )
        .await;
    let host = admin.instances("app", "host").await.remove(0);
    let id = host["id"].as_str().unwrap();
    let link = admin
        .send(&format!("POST /agents/{id}/install-script"), json!({}))
        .await["link"]
        .take();
    let (_, secret) = link.as_str().unwrap().rsplit_once('.').unwrap();
    let path = format!("/node-instances/{id}");
    admin
        .send(
            &format!("PATCH {path}"),
            json!({"version": host["version"], "runtime_properties": {"link": link}}),
        )
        .await;

    let stored: Value = test
        .store()
        .resource_get(Resource::NODE_INSTANCES, &TenantScope::All, id)
        .await
        .unwrap();
    let for_viewer = member(&test, TENANT, "viewer").await.get(&path).await;
    for instance in [stored, for_viewer] {
        assert!(
            instance.to_string().contains("token=setup.") && !instance.to_string().contains(secret),
            "{instance}"
        );
    }
    let for_operator = member(&test, TENANT, "operations").await.get(&path).await;
    assert_eq!(for_operator["runtime_properties"]["link"], link);
    admin
        .run("app", "execute_operation", json!({"operation": "test.run"}))
        .await;
    assert_eq!(
        admin.get(&path).await["runtime_properties"]["secrets"],
        format!("{secret} {secret}")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upload_that_exceeds_its_limits_fails_outside_the_manager() {
    let test = TestCluster::shared().await;
    let aliases = ["*text"; 20].join(", ");
    let yaml = format!(
        "resource_tags: {{one: &text {}, many: [{aliases}]}}",
        "x".repeat(1 << 20)
    );
    let archive = super::parsers::checks::plugin_archive(super::parsers::checks::PACKAGE.as_bytes(), yaml.as_bytes());
    let api = test.api(1);
    let error = api
        .0
        .expect("POST", "/api/v3.1/plugins", archive.into())
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("its result is larger than 16 MiB"), "{error}");
    assert!(api.list("/plugins?package_name=tools").await.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn another_user_neither_adds_nor_removes_what_protects_a_private_deployment() {
    const DEPENDENCIES: &str = "/deployments/inter-deployment-dependencies";
    let test = TestCluster::standalone().await;
    let owner = member(&test, TENANT, "user").await;
    let operator = member(&test, TENANT, "operations").await;
    let capability = json!({"get_capability": ["unlisted", "address"]});
    owner
        .upload(
            "user",
            &format!("outputs: {{address: {{value: {capability}}}}}\n{EMPTY}"),
            &[],
        )
        .await;
    owner.upload("empty", EMPTY, &[]).await;
    owner
        .send(
            "PUT /deployments/unlisted",
            json!({"blueprint_id": "empty", "visibility": "private"}),
        )
        .await;
    operator
        .send("PUT /deployments/user", json!({"blueprint_id": "user"}))
        .await;
    let external = json!({
        "dependency_creator": "sharedresource.x", "external_source": {"deployment": "far"},
        "source_deployment": "far", "target_deployment": "unlisted",
    });
    owner.send(&format!("PUT {DEPENDENCIES}"), external.clone()).await;

    let delete = format!("DELETE {DEPENDENCIES}");
    operator
        .assert_rejected(&delete, external.clone(), &["not found"])
        .await;
    owner
        .assert_rejected("DELETE /deployments/unlisted", Value::Null, &["EXTERNAL"])
        .await;
    owner.send(&delete, external).await;
    owner.send("DELETE /deployments/unlisted", Value::Null).await;
}
