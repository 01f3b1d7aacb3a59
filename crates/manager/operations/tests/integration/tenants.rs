//! Tests of tenant resource limits and of the ownership migration after an upgrade. `api::isolation` tests tenant
//! isolation.

use std::os::unix::fs::{MetadataExt, symlink};

use conclave_operations::{Limits, Outcome};
use conclave_runtime::Shutdown;
use conclave_runtime::account::Account;
use conclave_testkit::{Capability, require};
use serde_json::{Value, json};

use crate::scripts::{Fixture, Recorder, call, failure};
use crate::support::{LIMITS, data};

const SUCCEEDED: Outcome = Outcome::Succeeded(Value::Null);

async fn run(fixture: &Fixture, tenant: &str, script: &str) -> Outcome {
    let mut call = call(json!({"script_source": format!("#!/bin/bash -eu\n{script}")}));
    call.context.tenant = Some(tenant.to_owned());
    fixture.run_call(call, Shutdown::never()).await
}

fn limited(limits: Limits) -> Fixture {
    Fixture::with(Recorder::default(), |options| options.limits = Some(limits))
}

#[tokio::test]
async fn the_processes_of_a_tenant_share_its_memory_and_cpus() {
    if !require(Capability::Cgroups) {
        return;
    }
    let fixture = limited(Limits {
        memory: Some(200 << 20),
        cpus: Some(1),
        ..LIMITS
    });
    let is_confined = "grep -q conclave-tenants /proc/self/cgroup";
    assert_eq!(run(&fixture, "red", is_confined).await, SUCCEEDED);
    let allocate = |processes: u32| {
        format!(
            "python3 -c '
import os, sys
ready, done = os.pipe(), os.pipe()
for _ in range({processes}):
    if not os.fork():
        held = b\"x\" * (80 << 20)
        os.close(ready[1]); os.close(done[1]); os.read(done[0], 1); os._exit(0)
os.close(ready[1]); os.read(ready[0], 1); os.close(done[1])
sys.exit(any([os.wait()[1] for _ in range({processes})]))'"
        )
    };
    assert_eq!(run(&fixture, "red", &allocate(1)).await, SUCCEEDED);
    let killed = failure(run(&fixture, "red", &allocate(4)).await);
    let explanation = "ran out of memory on this node, and the kernel killed one of its processes. Its limit is 200 MB";
    assert!(killed.message.contains(explanation), "{}", killed.message);
    let unrelated = failure(run(&fixture, "red", "false").await);
    assert!(!unrelated.message.contains("memory"), "{}", unrelated.message);
    let quota = "group=$(grep -E '^[0-9]+:(cpu|cpu,cpuacct)?:.*conclave-tenants' /proc/self/cgroup | cut -d: -f3)
        grep -s '^100000' /sys/fs/cgroup$group/cpu.max || grep '^100000' /sys/fs/cgroup/cpu$group/cpu.cfs_quota_us";
    assert_eq!(run(&fixture, "blue", quota).await, SUCCEEDED);
}

#[tokio::test]
async fn disk_limit_stops_only_the_offending_tenant() {
    let fixture = limited(Limits {
        disk: Some(4 << 20),
        ..LIMITS
    });
    for script in ["mkdir .tmp; head -c 8M /dev/zero > .tmp/large; sleep 600", "true"] {
        let error = failure(run(&fixture, "red", script).await);
        assert!(
            error.message.contains("take 8 MB on this node, and the limit is 4 MB"),
            "{}",
            error.message
        );
    }
    assert_eq!(run(&fixture, "blue", "true").await, SUCCEEDED);
}

#[tokio::test]
async fn template_stack_overflow_fails_only_that_operation() {
    let nested = "{% set ns = namespace(list=[]) %}\
        {% for i in range(100000) %}{% set ns.list = [ns.list] %}{% endfor %}{{ ns.list }}";
    let files = [("nested", nested), ("plain", "{{ ctx.node.id }}")];
    let recorder = Recorder {
        files: files.map(|(name, text)| (name.to_owned(), text.to_owned())).into(),
        ..Recorder::default()
    };
    let fixture = Fixture::with(recorder, |_| {});
    let error = failure(run(&fixture, "red", "ctx get-resource-and-render nested").await);
    assert!(error.message.contains("may be nested too deeply"), "{}", error.message);
    assert_eq!(
        run(&fixture, "red", "[ $(ctx get-resource-and-render plain) = web ]").await,
        SUCCEEDED
    );
}

#[tokio::test]
async fn shared_account_files_are_migrated_to_tenant_account() {
    if !require(Capability::Root) {
        return;
    }
    let fixture = limited(LIMITS);
    let shared = Account::for_children("conclave-operations").unwrap();
    let home = data(fixture.root.path()).join("work/deployments/red/d1");
    let outside = fixture.path("outside");
    std::fs::create_dir_all(&home).unwrap();
    for file in [&outside, &home.join("state")] {
        std::fs::write(file, "old").unwrap();
        shared.chown(file).unwrap();
    }
    shared.chown(&home).unwrap();
    symlink(&outside, home.join("link")).unwrap();
    assert_eq!(
        run(&fixture, "red", "[ -O state ] && [ ! -O link ]; echo new >> state").await,
        SUCCEEDED
    );
    assert_eq!(outside.metadata().unwrap().uid(), shared.ids().unwrap().0);
}

#[test]
fn concurrent_operations_of_a_new_tenant_get_the_same_account() {
    if !require(Capability::Root) {
        return;
    }
    let suffix = conclave_runtime::clock::now().as_millisecond();
    let name = format!("conclave-test-{suffix}");
    let create = || Account::for_tenant(&name).unwrap();
    let accounts = std::thread::scope(|scope| {
        let threads = [(); 4].map(|()| scope.spawn(create));
        threads.map(|thread| thread.join().unwrap())
    });
    let stored = Account::for_children(&name).unwrap();
    let removed = std::process::Command::new("userdel").args(["--force", &name]).output();
    assert!(accounts.iter().all(|account| *account == stored), "{accounts:?}");
    assert!(removed.as_ref().unwrap().status.success(), "{removed:?}");
}
