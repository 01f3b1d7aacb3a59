//! An execution leaves nothing behind that starts workflows as its user, except on the components that it declares.

use conclave_chaos_tests::TestCluster;
use serde_json::json;

use super::secret_masks::{BLUEPRINT, FILES, python};

pub(super) const NODE: &str = "
node_templates: {node: {type: cloudify.nodes.Root}}
groups:
  all:
    members: [node]
    policies:
      silent:
        type: cloudify.policies.types.host_failure
        properties: {service: [cpu]}
        triggers: {heal: {type: cloudify.policies.triggers.execute_workflow, parameters: {workflow: heal}}}
";
const SCHEDULE: &str =
    "deployment_settings: {default_schedules: {daily: {workflow: install, since: +1d, recurrence: 1d}}}";
const PARENT: &str = "
node_templates:
  part:
    type: cloudify.nodes.Component
    properties: {resource_config: {blueprint: {id: scheduled, external_resource: true}, deployment: {id: component}}}
";
const SCRIPT: &str = "
import os, requests
def send(method, path, body, status):
    response = requests.request(method, client._client.url + path, json=body,
        headers=client._client.headers, verify=os.environ['LOCAL_REST_CERT_FILE'])
    assert response.status_code // 100 == status // 100, (path, response.text)
    assert status < 400 or 'password or API token' in response.text, (path, response.text)
labels = [{'csys-obj-parent': 'app'}, {'csys-component-instance': ctx.instance.id}]
send('PUT', '/deployments/labelled', {'blueprint_id': 'scheduled', 'labels': labels}, 201)
send('PUT', '/deployment-groups/group', {'blueprint_id': 'scheduled', 'new_deployments': [{'id': 'member'}]}, 200)
send('PUT', '/deployments/updated', {'blueprint_id': 'plain'}, 201)
send('POST', '/deployment-updates/updated/update/initiate', {'blueprint_id': 'scheduled'}, 200)
later = {'deployment_id': 'member', 'workflow_id': 'install', 'scheduled_time': '209901010000+0000'}
send('POST', '/executions', later, 403)
send('POST', '/deployments/member/policies', {'action': 'resume'}, 403)
send('PATCH', '/execution-schedules/daily?deployment_id=member', {'enabled': True}, 403)
send('PUT', '/secrets-providers', {'name': 'own', 'type': 'local'}, 403)
send('DELETE', '/webhooks/chat', {}, 403)
send('DELETE', '/executions', {}, 403)
";

#[tokio::test(flavor = "multi_thread")]
async fn an_execution_arranges_later_workflows_only_for_its_components() {
    let test = TestCluster::standalone().await;
    let admin = test.api(1);
    admin.upload("plain", NODE, &[]).await;
    admin.upload("scheduled", &format!("{NODE}{SCHEDULE}"), &[]).await;
    admin.deploy("app", BLUEPRINT, FILES).await;
    admin.run("app", "execute_operation", python(SCRIPT)).await;
    admin
        .succeed(&admin.list("/deployment-updates").await[0]["execution_id"])
        .await;
    admin.deploy("parent", PARENT, &[]).await;
    admin.run("parent", "install", json!({})).await;
    for id in ["labelled", "member", "updated", "component"] {
        let is_active = id == "component";
        let schedules = admin.list(&format!("/execution-schedules?deployment_id={id}")).await;
        assert_eq!(schedules[0]["enabled"], is_active, "{id}");
        let policies = admin.list(&format!("/deployments/{id}/policies")).await;
        assert_eq!(policies[0]["state"] != "paused", is_active, "{id}");
    }
}
