//! The directories of a deployment, as its operations, the file server and snapshots see them.

use std::time::Duration;

use bytes::Bytes;
use conclave_chaos_tests::{Scripted, TestCluster, call, wait_for};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(120);
const DEPLOYMENT_PATH: &str = "/resources/deployments/default_tenant/stack";

const PLUGIN: &str = "
import os, pathlib
from cloudify import ctx

resources = pathlib.Path(os.environ['CFY_RESOURCES_ROOT'])
if os.environ['AGENT_WORK_DIR'].startswith('/opt'):
    assert str(resources) == '/opt/manager/resources'
    assert ctx.plugin.workdir.startswith('/opt/mgmtworker/work/deployments/default_tenant/stack/plugins/')
assert 'node_templates' in (resources / 'blueprints/default_tenant/scripted/blueprint.yaml').read_text()

directory = pathlib.Path(ctx.local_deployment_workdir())
assert directory == resources / 'deployments/default_tenant/stack'
with ctx.sync_deployment_workdir():
    assert (directory / 'uploaded/before').read_text() == 'uploaded'
    (directory / 'state').write_text('written')
assert ctx.get_resource('state') == b'written'
pathlib.Path('private').write_text('for operations only')
ctx.upload_deployment_file('during', 'private')
assert (directory / 'during').read_text() == 'for operations only'
ctx.delete_deployment_file('during')
assert not (directory / 'during').exists()
ctx.upload_deployment_workdir()
";

#[tokio::test(flavor = "multi_thread")]
async fn operations_and_the_file_server_share_the_resource_directory() {
    let test = TestCluster::standalone().await;
    let client = test.client(1);
    let stack = Scripted::create(&client, "stack").await;
    // An agent uploads its entire copy as an archive.
    let copy = tempfile::tempdir().unwrap();
    std::fs::write(copy.path().join("before"), "uploaded").unwrap();
    let archive = Bytes::from(conclave_archive::pack_tar_gz(copy.path(), "uploaded").unwrap());
    let root = format!("{DEPLOYMENT_PATH}/");
    for method in ["PUT", "DELETE"] {
        let rejected = client.call(method, &root, archive.clone(), TIMEOUT).await.unwrap();
        assert_eq!(rejected.status, 403, "{method}");
    }
    client
        .expect("PUT", &format!("{root}?extract=yes"), archive)
        .await
        .unwrap();

    stack.run(&client, PLUGIN).await;
    let served = call(&client, "GET", &root, Value::Null).await.unwrap();
    assert_eq!(
        Vec::from_iter(served.as_object().unwrap().keys()),
        ["state", "uploaded/before"]
    );
    let script = "[ \"$(cat \"$(ctx download-resource state)\")\" = written ]; [ -s private ]";
    stack.run(&client, script).await;
    let script = "[ \"$(cat \"$(ctx local_deployment_workdir)/state\")\" = written ]";
    stack.run(&client, script).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_working_directory_is_limited_restored_from_snapshots_and_deleted() {
    let config = json!({"operations": {"workdir_size": 1, "workdir_files": 10}});
    let test = TestCluster::standalone_with(config.as_object().unwrap().clone()).await;
    let client = test.client(1);
    let request = async |method: &str, path: &str, body: Value| {
        call(&client, method, &format!("/api/v3.1/{path}"), body).await.ok()
    };
    let stack = Scripted::create(&client, "stack").await;
    for (script, message) in [
        (
            "head -c 2M /dev/zero > large",
            "more than 1 MB: delete files, or raise `operations.workdir_size`",
        ),
        ("rm large; touch file{1..11}", "more than 10 files and directories"),
    ] {
        let run = Scripted::finish(&client, &stack.start(&client, script).await).await;
        assert!(!run.succeeded && run.log.contains(message), "{}", run.log);
    }
    let save = "rm file*; echo saved > state; chmod 600 state; ln -s /usr/bin/env link";
    stack.run(&client, save).await;

    let snapshot = request("PUT", "snapshots/saved", json!({})).await.unwrap();
    let execution = format!("executions/{}", snapshot["id"].as_str().unwrap());
    wait_for("the snapshot", TIMEOUT, || async {
        (request("GET", &execution, Value::Null).await?["status"] == "terminated").then_some(())
    })
    .await;
    stack.run(&client, "echo later > state; touch later; rm link").await;
    Scripted::create(&client, "later")
        .await
        .run(&client, "touch file")
        .await;
    request("POST", "snapshots/saved/restore", json!({"force": true}))
        .await
        .unwrap();
    wait_for("the restore", TIMEOUT, || async {
        let deployments = request("GET", "deployments", Value::Null).await?;
        let status = request("GET", "snapshot-status", Value::Null).await?;
        (deployments["items"].as_array()?.len() == 1 && status["status"] == "not-running").then_some(())
    })
    .await;
    let check =
        "[ \"$(echo *) $(cat state) $(stat -c %a state) $(readlink link)\" = 'link state saved 600 /usr/bin/env' ]";
    stack.run(&client, check).await;

    request("DELETE", "deployments/stack", Value::Null).await.unwrap();
    request("DELETE", "blueprints/scripted", Value::Null).await.unwrap();
    let data = test.cluster.layout().node(1).data_dir();
    for path in [
        "operations/deployments/default_tenant/stack",
        "operations/deployments/default_tenant/later",
        "operations/resources/blueprints/default_tenant/scripted",
    ] {
        wait_for(path, TIMEOUT, || async { (!data.join(path).exists()).then_some(()) }).await;
    }
    Scripted::create(&client, "stack")
        .await
        .run(&client, "[ -z \"$(ls)\" ]")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_execution_waits_until_a_cancelled_operation_has_saved_its_state() {
    let test = TestCluster::standalone().await;
    let client = test.client(1);
    let stack = Scripted::create(&client, "stack").await;
    for action in ["cancel", "force-cancel", "kill"] {
        let started = test.dir().join(action);
        let script = format!(
            "trap 'sleep 1; echo {action} > state; exit 1' TERM; touch {}; while :; do sleep 0.1 || true; done",
            started.display()
        );
        let execution = stack.start(&client, &script).await;
        wait_for("the script", TIMEOUT, || async { started.exists().then_some(()) }).await;
        test.api(1)
            .send(&format!("POST /executions/{execution}"), json!({"action": action}))
            .await;
        Scripted::finish(&client, &execution).await;
        stack.run(&client, &format!("[ $(cat state) = {action} ]")).await;
    }
}

/// Starts a script, and kills its execution once the script has created the file `STARTED`.
async fn start_and_kill(test: &TestCluster, deployment: &Scripted, script: &str) {
    let started = test.dir().join("started");
    let script = script.replace("STARTED", started.to_str().unwrap());
    let execution = deployment.start(&test.client(1), &script).await;
    wait_for("the script", TIMEOUT, || async { std::fs::remove_file(&started).ok() }).await;
    test.api(1)
        .send(&format!("POST /executions/{execution}"), json!({"action": "kill"}))
        .await;
    Scripted::finish(&test.client(1), &execution).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_children_of_a_cancelled_operation_save_their_state_and_end() {
    let test = TestCluster::standalone().await;
    let client = test.client(1);
    let stack = Scripted::create(&client, "stack").await;
    let tool = "trap 'sleep 0.5; echo saved > state; exit 1' TERM; touch STARTED; while :; do sleep 0.1; done";
    let python = format!(
        "import fcntl, signal, subprocess, sys\nfrom cloudify import ctx\n# HANDLER\n\
         lock = open('lock', 'w')\nfcntl.flock(lock, fcntl.LOCK_EX)\n\
         subprocess.Popen(['sleep', '600'], stdout=lock, start_new_session=True)\n\
         subprocess.Popen(['bash', '-c', {tool:?}]).wait()"
    );
    let with_handler = python.replace("# HANDLER", "signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))");
    for script in [format!("bash -c {tool:?}; true"), python, with_handler] {
        start_and_kill(&test, &stack, &script).await;
        stack
            .run(&client, "grep saved state; rm state; flock --wait 30 lock true")
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_operation_stores_its_runtime_properties_before_the_next_execution_begins() {
    let test = TestCluster::standalone().await;
    let api = test.api(1);
    let stack = Scripted::create(&test.client(1), "stack").await;
    let shell = "trap 'sleep 1; ctx instance runtime-properties shell saved; exit 1' TERM
        touch STARTED; while :; do sleep 0.1 || true; done";
    let python = "import pathlib, signal, sys, time\nfrom cloudify import ctx\n\
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))\n\
        try:\n    pathlib.Path('STARTED').touch()\n    time.sleep(600)\n\
        finally:\n    time.sleep(1)\n    ctx.instance.runtime_properties['python'] = 'saved'\n    \
        ctx.instance.update()";
    for (language, script) in [("shell", shell), ("python", python)] {
        start_and_kill(&test, &stack, script).await;
        api.run("stack", "uninstall", json!({})).await;
        let instance = api.list("/node-instances?deployment_id=stack").await.remove(0);
        assert_eq!(instance["runtime_properties"][language], "saved", "{instance}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_operation_stores_its_runtime_properties_before_its_execution_is_resumed() {
    let test = TestCluster::standalone().await;
    let api = test.api(1);
    let stack = Scripted::create(&test.client(1), "stack").await;
    let script = "import pathlib, signal, sys, time\nfrom cloudify import ctx\n\
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))\n\
        if 'machine' not in ctx.instance.runtime_properties:\n  \
        try:\n    pathlib.Path('STARTED').touch()\n    time.sleep(600)\n  \
        finally:\n    time.sleep(1)\n    ctx.instance.runtime_properties['machine'] = 'saved'\n    \
        ctx.instance.update()";
    start_and_kill(&test, &stack, script).await;
    let killed = api.list("/executions?status=cancelled").await.remove(0);
    let resume = format!("POST /executions/{}", killed["id"].as_str().unwrap());
    api.send(&resume, json!({"action": "force-resume"})).await;
    let instance = api.list("/node-instances?deployment_id=stack").await.remove(0);
    assert_eq!(instance["runtime_properties"]["machine"], "saved", "{instance}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_waits_until_a_killed_operation_has_ended() {
    let test = TestCluster::standalone().await;
    let stack = Scripted::create(&test.client(1), "stack").await;
    let script = "trap 'sleep 2; touch STARTED.end; exit 1' TERM; touch STARTED; while :; do sleep 0.1 || true; done";
    start_and_kill(&test, &stack, script).await;
    test.api(1).send("DELETE /deployments/stack", Value::Null).await;
    assert!(test.dir().join("started.end").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn no_quota_blocks_an_uninstall() {
    let config = json!({"operations": {"workdir_files": 10, "workdir_size": 1, "tenant_disk": 50}});
    let test = TestCluster::standalone_with(config.as_object().unwrap().clone()).await;
    let api = test.api(1);
    let blueprint = "
node_templates:
  node:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: create.sh, executor: central_deployment_agent}
        delete: {implementation: delete.sh, executor: central_deployment_agent, max_retries: 0}
";
    let scripts = [
        (
            "create.sh",
            "#!/bin/bash -e\nmkdir cache; touch cache/{1..20}; echo created > state",
        ),
        (
            "delete.sh",
            "#!/bin/bash -e\ncat state; touch more{1..20}; head -c 60M /dev/zero > large; sleep 3",
        ),
    ];
    api.deploy("full", blueprint, &scripts).await;
    api.run_failing("full", "install", json!({}), "operations.workdir_files")
        .await;
    // The uninstall has only the replicated files, as on another node.
    let data = test.cluster.layout().node(1).data_dir();
    std::fs::remove_dir_all(data.join("operations/deployments/default_tenant/full")).unwrap();
    let uninstall = api.run("full", "uninstall", json!({})).await;
    let log = api.log(&uninstall).await;
    assert!(
        log.contains("<out> created") && log.contains("were not replicated"),
        "{log}"
    );
}

/// The Ansible plugin keeps the path of its blueprint, and Ansible needs a temporary directory.
#[tokio::test(flavor = "multi_thread")]
async fn an_operation_can_read_an_earlier_blueprint_and_create_ansibles_directory() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let blueprint = r#"
node_templates:
  app:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        start:
          executor: central_deployment_agent
          max_retries: 0
          implementation: |
            #!/bin/sh -e
            [ -L first ] ||
              ln -s "$(dirname "$(ctx local_deployment_workdir)" | sed 's,/deployments/,/blueprints/,')/app" first
            cat first/blueprint.yaml > /dev/null
            eval "mkdir -p $ANSIBLE_REMOTE_TMP"
            test -d "$HOME/.ansible/tmp"
"#;
    api.deploy("app", blueprint, &[]).await;
    api.upload("second", blueprint, &[]).await;
    api.run("app", "install", json!({})).await;
    let body = json!({"blueprint_id": "second"});
    let update = api.send("POST /deployment-updates/app/update/initiate", body).await;
    api.succeed(&update["execution_id"]).await;
    api.run("app", "start", json!({})).await;
}
