//! One tenant's code is isolated from other tenants and from the manager.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use conclave_chaos_tests::{Scripted, TestCluster, call, install, upload, wait_for};
use conclave_localcluster::RestClient;
use conclave_testkit::{Capability, require};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(120);
const WITH_PLUGIN: &str = "
tosca_definitions_version: cloudify_dsl_1_5
imports: [cloudify/types/types.yaml]
plugins:
  own: {executor: central_deployment_agent, source: own}
node_templates:
  node:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: own.tasks.run, max_retries: 0}
";
/// A build backend that needs no downloads. `BUILD` is replaced by the code to run during the build.
const BACKEND: &str = "
import os, sys, zipfile
def build_wheel(directory, *_, **__):
    BUILD
    with zipfile.ZipFile(directory + '/own-1-py3-none-any.whl', 'w') as wheel:
        wheel.write('tasks.py')
        wheel.writestr('own-1.dist-info/METADATA', 'Metadata-Version: 2.1\\nName: own\\nVersion: 1\\n')
        wheel.writestr('own-1.dist-info/WHEEL', 'Wheel-Version: 1.0\\nRoot-Is-Purelib: true\\nTag: py3-none-any\\n')
        wheel.writestr('own-1.dist-info/RECORD', '')
    return 'own-1-py3-none-any.whl'
";
const PROJECT: &str = "[build-system]\nrequires = []\nbuild-backend = 'backend'\nbackend-path = ['.']\n";

async fn create_tenant(test: &TestCluster, name: &str) -> RestClient {
    call(
        &test.client(1),
        "POST",
        &format!("/api/v3.1/tenants/{name}"),
        Value::Null,
    )
    .await
    .unwrap();
    test.client(1).in_tenant(name)
}

/// Installs a deployment whose plugin runs one line of Python while it is built, and `module` when it is imported.
async fn install_plugin(client: &RestClient, id: &str, build: &str, module: &str) -> conclave_chaos_tests::ScriptRun {
    let files = BTreeMap::from([
        ("blueprint.yaml", WITH_PLUGIN.to_owned()),
        ("plugins/own/pyproject.toml", PROJECT.to_owned()),
        ("plugins/own/backend.py", BACKEND.replace("BUILD", build)),
        ("plugins/own/tasks.py", module.to_owned()),
    ]);
    upload(client, id, &files).await.unwrap();
    Scripted::finish(client, &install(client, id, id).await.unwrap()).await
}

fn entries_below(directory: &Path) -> Vec<PathBuf> {
    let below = |entry: std::fs::DirEntry| match entry.file_type() {
        Ok(kind) if kind.is_dir() => [vec![entry.path()], entries_below(&entry.path())].concat(),
        Ok(kind) if kind.is_file() => vec![entry.path()],
        _ => Vec::new(),
    };
    directory
        .read_dir()
        .into_iter()
        .flatten()
        .flatten()
        .flat_map(below)
        .collect()
}

/// Only the accounts separate the tenants here: there is no Landlock, and all processes are visible.
#[tokio::test(flavor = "multi_thread")]
async fn accounts_alone_keep_tenants_apart() {
    if !require(Capability::Root) {
        return;
    }
    let config = json!({"operations": {"separate": false}});
    let test = TestCluster::in_process_with(1, config.as_object().unwrap().clone()).await;
    let red = create_tenant(&test, "red").await;
    let blue = create_tenant(&test, "blue").await;
    let data_dir = test.cluster.layout().node(1).data_dir();

    let plugin = install_plugin(&blue, "private", "pass", "def run(**_): pass").await;
    assert!(plugin.succeeded, "{}", plugin.log);
    let victim = Scripted::create(&blue, "victim").await;
    victim
        .run(
            &blue,
            "echo intact > state; chmod 777 . state; sleep 600 > /dev/null 2>&1 & echo $! > pid",
        )
        .await;
    let home = data_dir.join("operations/deployments/blue/victim");
    let pid = std::fs::read_to_string(home.join("pid")).unwrap().trim().to_owned();
    let state = home.join("state");
    let protected = test.dir().join("protected");
    std::fs::write(&protected, "intact\n").unwrap();

    // Everything that exists so far belongs to the manager or to the other tenant.
    let public = [
        "python",
        "operations/commands",
        "format",
        "members.json",
        "identity/ca.pem",
        "identity/node.json",
    ]
    .map(|name| data_dir.join(name));
    let mut entries = entries_below(&data_dir);
    entries.retain(|path| !public.iter().any(|public| path.starts_with(public)));
    let list = test.dir().join("entries");
    std::fs::write(
        &list,
        entries
            .iter()
            .map(|path| format!("{}\n", path.display()))
            .collect::<String>(),
    )
    .unwrap();
    let attacker = Scripted::create(&red, "attacker").await;
    let script = format!(
        r#"while read -r path; do
            if [ -w "$path" ] || [ -f "$path" -a -r "$path" ]; then echo "reachable: $path"; found=1; fi
        done < {list}
        [ -z "${{found-}}" ]
        refused() {{ if "$@"; then echo "allowed: $*"; exit 1; fi; }}
        refused chmod 0 "$(dirname "$(dirname "$0")")"
        refused kill -0 {pid}
        refused cat /proc/{pid}/environ
        refused ctx upload-deployment-file endless /dev/zero
        ctx upload-deployment-file environment /proc/self/environ
        [ -z "$(ctx get-resource environment | tr '\0' '\n' | grep -v '^\(PWD\|OLDPWD\|SHLVL\|_\)=')" ]
        ln -s {state} services.log
        (while [ -e "$0" ]; do sleep 0.1; done; sleep 1; echo appended; touch written) &"#,
        list = list.display(),
        state = state.display(),
    );
    attacker.run(&red, &script).await;
    attacker.run(&red, "until [ -e written ]; do sleep 0.1; done").await;

    // The build plants links where the manager writes next.
    let build = format!(
        "assert os.popen('whoami').read().startswith('conclave-red-'); \
         os.symlink({protected:?}, os.environ['HOME'].replace('/work/', '/made/')[:-4] + 'plugin.id'); \
         assert not os.access(os.environ['HOME'] + '/..', os.W_OK)"
    );
    let module = "import os\ndef run(**_): assert os.popen('whoami').read().startswith('conclave-red-')";
    let planted = install_plugin(&red, "planted", &build, module).await;
    assert!(planted.succeeded, "{}", planted.log);

    for file in [&state, &protected] {
        assert_eq!(std::fs::read_to_string(file).unwrap(), "intact\n");
    }
    victim.run(&blue, "kill $(cat pid)").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_cannot_take_all_slots_or_fill_the_log() {
    let config = json!({"operations": {"tenant_log": 1}, "workflows": {"concurrent_operations": 2}});
    let test = TestCluster::in_process_with(1, config.as_object().unwrap().clone()).await;
    let red = create_tenant(&test, "red").await;
    let blue = create_tenant(&test, "blue").await;
    let operations = test.cluster.layout().node(1).data_dir().join("operations");
    let mut sleepers = Vec::new();
    let go = test.dir().join("go");
    for name in ["one", "two"] {
        let script = format!(
            "touch started; until [ -e {} ]; do sleep 0.1; done; seq 20000",
            go.display()
        );
        sleepers.push(Scripted::create(&red, name).await.start(&red, &script).await);
        let started = operations.join(format!("deployments/red/{name}/started"));
        wait_for("a sleeping script", TIMEOUT, || async {
            started.exists().then_some(())
        })
        .await;
    }
    let other = Scripted::create(&blue, "other").await;
    let status = test.client(1).get_status("/v1/cluster/status").await.unwrap();
    let missing = &status["nodes"][0]["report"]["parts"]["executor"]["details"]["missing_protections"];
    assert!(
        missing["files"].is_string(),
        "a data directory below /tmp cannot be hidden: {missing}"
    );
    if missing.get("processes").is_none() {
        other
            .run(
                &blue,
                "[ -z \"$(grep -las 'deployments/re[d]\\|sleep.0[.]1' /proc/[0-9]*/cmdline)\" ]; [ ! -e /proc/1 ]",
            )
            .await;
    }

    std::fs::write(&go, "").unwrap();
    for execution in &sleepers {
        assert!(Scripted::finish(&red, execution).await.succeeded);
    }
    let logs = call(
        &red,
        "GET",
        "/api/v3.1/events?type=cloudify_log&_size=10000",
        Value::Null,
    )
    .await
    .unwrap();
    assert!(
        logs["metadata"]["pagination"]["total"].as_u64() < Some(6000),
        "{}",
        logs["metadata"]
    );
    assert!(
        logs.to_string()
            .contains("tenant red has logged more than 1 MB in an hour")
    );
    assert!(
        other
            .run(&blue, "echo still logged")
            .await
            .log
            .contains("<out> still logged")
    );
}
