//! Tests that run plugin workflows through Cloudify's library.

use std::sync::Arc;
use std::time::Duration;

use conclave_operations::{ErrorKind, OperationCall, OperationContext, Outcome, PluginSpec, Subject, WorkflowChannels};
use conclave_runtime::Shutdown;
use serde_json::{Map, json};
use tokio::sync::mpsc;

use super::{Fixture, NoopServices};
use crate::support::{home, read};

/// Workflows that record each of their runs. The module replaces the library's REST calls, because there is no manager.
const WORKFLOWS: &str = r"
from unittest import mock
from cloudify import dispatch
from cloudify.decorators import workflow
from cloudify.workflows.workflow_context import RemoteCloudifyWorkflowContextHandler as Handler

dispatch.get_rest_client = mock.Mock()
dispatch.update_execution_status = mock.Mock()
Handler.bootstrap_context = {}
Handler.get_nodes = mock.Mock(return_value=[])
Handler.get_node_instances = mock.Mock(return_value=[])
Handler.send_workflow_event = mock.Mock()

def record_run(name):
    with open('runs', 'a') as file:
        print(name, file=file)

@workflow
def ordinary(ctx, **_):
    record_run('ordinary')
    return ctx.resume

@workflow(resumable=True)
def resumable(ctx, **_):
    record_run('resumable')
    return ctx.resume
";

async fn run_workflow(fixture: &Fixture, function: &str, is_resumed: bool) -> Outcome {
    let context = json!({
        "task_name": format!("custom_workflows.{function}"),
        "task_id": "e1",
        "execution_id": "e1",
        "workflow_id": function,
        "deployment_id": "d1",
        "blueprint_id": "b1",
        "tenant": {"name": "default_tenant"},
        "resume": is_resumed,
    });
    let call = OperationCall {
        context: OperationContext::parse(&context).unwrap(),
        inputs: Map::new(),
        subject: Subject::Deployment,
        plugin: PluginSpec {
            name: "mine".into(),
            ..PluginSpec::default()
        },
        token: "token".into(),
    };
    let (operations, _submitted_operations) = mpsc::channel(1);
    let (_message_sender, messages) = mpsc::channel(1);
    let channels = WorkflowChannels { operations, messages };
    let dispatcher = &fixture.dispatcher;
    let run = dispatcher.run_workflow(call, Arc::new(NoopServices), channels, Shutdown::never());
    tokio::time::timeout(Duration::from_secs(120), run).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn resumed_workflow_fails_without_running_unless_it_is_resumable() {
    let fixture = Fixture::new();
    std::fs::write(fixture.root.path().join("modules/custom_workflows.py"), WORKFLOWS).unwrap();
    let runs = home(fixture.root.path(), "d1").join("runs");

    let first_run = run_workflow(&fixture, "ordinary", false).await;
    assert_eq!(first_run, Outcome::Succeeded(json!(false)));

    let second_run = run_workflow(&fixture, "ordinary", true).await;
    let Outcome::Failed(error) = second_run else {
        panic!("the resumed workflow must fail: {second_run:?}")
    };
    assert_eq!(error.kind, ErrorKind::NonRecoverable);
    assert!(error.message.contains("workflow not resumable"), "{error:?}");
    assert_eq!(read(&runs), "ordinary");

    let resumed = run_workflow(&fixture, "resumable", true).await;
    assert_eq!(resumed, Outcome::Succeeded(json!(true)));
    assert_eq!(read(&runs), "ordinary\nresumable");
}
