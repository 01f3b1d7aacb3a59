//! Tests of which directories a script can access.

use std::path::Path;

use conclave_operations::{Area, DirectoryName, Outcome};
use conclave_runtime::Shutdown;
use conclave_testkit::{Capability, require, wait_until_async};
use serde_json::{Value, json};

use super::{Fixture, Recorder, call, failure};
use crate::support::{data, home, is_alive, read};

#[tokio::test]
async fn deployments_are_isolated_from_each_other_and_the_manager() {
    if !require(Capability::Root) {
        return;
    }
    let fixture = Fixture::new(Recorder {
        files: [("a".into(), "changed".into())].into(),
        ..Recorder::default()
    });
    let run = async |deployment: &str, inputs: Value| {
        let mut call = call(inputs);
        call.context.deployment_id = Some(deployment.into());
        fixture.run_call(call, Shutdown::never()).await
    };
    let note = home(fixture.root.path(), "other").join("note");
    let record = data(fixture.root.path()).join("record");
    std::fs::write(&record, "secret").unwrap();
    let pid_file = fixture.path("pid");
    let start_service = format!("echo secret > note; sleep 300 & echo $! > {}", pid_file.display());
    let outcome = run("other", json!({"script_source": start_service})).await;
    assert_eq!(outcome, Outcome::Succeeded(Value::Null));
    let service = read(&pid_file);

    let script = format!(
        "exec 2>&1
        cat {note}; echo x > {note}; ctx download-resource a {note}; rm -f {note}
        cat {record}; cat /proc/{service}/environ; cat /proc/{service}/cwd/note
        echo own > mine; cat mine; mkdir -p a b; mv mine a; mv a/mine b
        file=$(mktemp) && echo and shared > $file && cat $file && rm $file
        ls / > /dev/null && ctx download-resource a here > /dev/null && cat here",
        note = note.display(),
        record = record.display(),
    );
    assert_eq!(
        run("d1", json!({"script_source": script})).await,
        Outcome::Succeeded(Value::Null)
    );
    let lines = fixture.recorder.lines.lock().join("\n");
    // The other deployment's process is hidden where the host allows that, and otherwise unreadable.
    let hidden = lines
        .lines()
        .filter(|line| line.contains("/proc/") && line.contains("No such file"));
    assert_eq!(lines.matches("ermission denied").count() + hidden.count(), 7, "{lines}");
    assert!(!lines.contains("secret"), "{lines}");
    for line in ["own", "and shared", "changed"] {
        assert!(
            fixture.recorder.has_line(&format!("info <out> {line}")),
            "{line}: {lines}"
        );
    }
    assert_eq!(read(&note), "secret");
    let error = failure(run("d1", json!({"script_path": format!("file://{}", note.display())})).await);
    assert!(error.message.contains("ermission denied"), "{}", error.message);

    // A deployment can kill a process that it started earlier.
    let stop_service = json!({"script_source": format!("cat note && kill {service}")});
    assert_eq!(run("other", stop_service).await, Outcome::Succeeded(Value::Null));
    wait_until_async("the service to exit", || !is_alive(&service)).await;
}

#[tokio::test]
async fn the_fixed_paths_show_only_the_operations_own_directories() {
    if !require(Capability::Namespaces) {
        return;
    }
    let fixture = Fixture::with(Recorder::default(), |options| {
        options.fixed_paths = options.hidden_dir.as_ref().map(|data| data.path.join("work"));
    });
    let directories = fixture.runner.directories();
    for blueprint in ["own", "other"] {
        let name = DirectoryName::new("default_tenant", blueprint);
        directories.create_blueprint(&name).unwrap();
        std::fs::write(directories.path(Area::Blueprints, &name).join("note"), blueprint).unwrap();
    }
    let run = async |name: &str, script: &str| {
        let mut call = call(json!({"script_source": format!("#!/bin/sh -ex\n{script}")}));
        (call.context.deployment_id, call.context.blueprint_id) = (Some(name.into()), Some(name.into()));
        assert_eq!(
            fixture.run_call(call, Shutdown::never()).await,
            Outcome::Succeeded(Value::Null)
        );
    };
    let write = "echo secret | tee note /opt/manager/resources/deployments/default_tenant/${PWD##*/}/note";
    run("other", write).await;
    run("own", write).await;
    let check = "[ $(pwd -P) = /opt/mgmtworker/work/deployments/default_tenant/own ]
        cd /opt/manager/resources
        [ $(cat blueprints/default_tenant/own/note) = own ]
        if touch blueprints/default_tenant/own/new; then false; fi
        for directory in blueprints deployments /opt/mgmtworker/work/deployments; do
            [ -e $directory/default_tenant/other/note ]
            if cat $directory/default_tenant/other/note; then false; fi
        done";
    run("own", check).await;
    assert_eq!(read(&home(fixture.root.path(), "own").join("note")), "secret");
    assert!(
        !Path::new("/opt/mgmtworker/work/deployments").exists(),
        "the mounts are private"
    );
}

#[tokio::test]
async fn recreated_deployment_gets_an_empty_directory() {
    let fixture = Fixture::new(Recorder::default());
    let run = async |number: i64, script: &str| {
        let mut call = call(json!({"script_source": script}));
        call.context.deployment_number = Some(number);
        fixture.run_call(call, Shutdown::never()).await
    };
    let done = Outcome::Succeeded(Value::Null);
    assert_eq!(run(7, "echo secret > note").await, done);
    assert_eq!(run(7, "cat note").await, done);
    assert_eq!(run(8, "test -z \"$(ls -A)\" && echo other > note").await, done);
    assert_eq!(run(8, "grep other note").await, done);
}
