//! A tenant has its own temporary directories, and leaves nothing to a later tenant with its name.

use std::path::PathBuf;
use std::time::Duration;

use conclave_chaos_tests::{Api, Scripted, TestCluster, wait_for};
use conclave_runtime::process::Process;
use conclave_testkit::{Capability, require};
use serde_json::{Value, json};

use super::atomic_requests::sql;

const TIMEOUT: Duration = Duration::from_secs(120);
/// Sets `places` to the world-writable directories that this machine has.
const PLACES: &str = "places=$(find /tmp/ /var/tmp/ /var/crash/ /dev/shm/ /dev/mqueue/ /run/lock/ /run/screen/ \
    -maxdepth 0 -perm -002 2> /dev/null || true); [ -n \"$places\" ]";

struct Tenant {
    name: &'static str,
    api: Api,
    deployment: Scripted,
}

impl Tenant {
    async fn create(test: &TestCluster, name: &'static str) -> Self {
        test.api(1).send(&format!("POST /tenants/{name}"), Value::Null).await;
        Self::deploy(test, name).await
    }

    async fn deploy(test: &TestCluster, name: &'static str) -> Self {
        let api = Api(test.client(1).in_tenant(name));
        let deployment = Scripted::create(&api.0, "app").await;
        Self { name, api, deployment }
    }

    async fn run(&self, script: &str) -> String {
        self.deployment.run(&self.api.0, script).await.log
    }

    /// Starts a service that leaves its session and ignores `SIGTERM`.
    async fn start_service(&self, test: &TestCluster) -> Process {
        let service = "setsid sh -c 'trap \"\" TERM; echo $$ > /tmp/pid; exec sleep 600' > /dev/null 2>&1 &";
        self.run(&format!("{service}\nuntil [ -s /tmp/pid ]; do sleep 0.1; done"))
            .await;
        let pid = std::fs::read_to_string(self.temporary_dir(test).join("tmp/pid")).unwrap();
        Process::running(pid.trim().parse().unwrap()).unwrap()
    }

    fn temporary_dir(&self, test: &TestCluster) -> PathBuf {
        operations_dir(test).join("temporary").join(self.name)
    }

    async fn delete_resources(&self) {
        for kind in ["deployments", "blueprints"] {
            for id in self.api.column(&format!("/{kind}"), "id").await {
                self.api
                    .send(&format!("DELETE /{kind}/{id}?force=true"), Value::Null)
                    .await;
            }
        }
    }
}

fn operations_dir(test: &TestCluster) -> PathBuf {
    test.cluster.layout().node(1).data_dir().join("operations")
}

async fn start(config: Value) -> Option<TestCluster> {
    if !require(Capability::Root) || !require(Capability::Namespaces) {
        return None;
    }
    Some(TestCluster::in_process_with(1, config.as_object().unwrap().clone()).await)
}

#[tokio::test(flavor = "multi_thread")]
async fn each_tenant_has_its_own_temporary_directories_under_its_disk_limit() {
    let Some(test) = start(json!({"operations": {"tenant_disk": 8}})).await else {
        return;
    };
    let first = Tenant::create(&test, "tmp-first").await;
    let second = Tenant::create(&test, "tmp-second").await;
    let file = format!("tenant-file-{}", std::process::id());
    let create = format!(
        "{PLACES}; for place in $places; do [ ! -e $place/{file} ]; touch $place/{file}; done
        [ -z \"$(ipcs -q | grep ^0x)\" ]; ipcmk -Q"
    );
    for (tenant, secret) in [(&first, "one"), (&second, "two")] {
        tenant.run(&format!("{create}; echo {secret} > /tmp/{file}")).await;
    }
    assert!(!PathBuf::from("/tmp").join(&file).exists());

    // Later operations of the tenant find its files, also in another deployment.
    let other = Scripted::create(&first.api.0, "other").await;
    other.run(&first.api.0, &format!("[ $(cat /tmp/{file}) = one ]")).await;
    first
        .run("python3 -c 'import multiprocessing; multiprocessing.Lock()'")
        .await;

    let fill = "head -c 20M /dev/zero > /var/tmp/large; sleep 600";
    let filling = first.deployment.start(&first.api.0, fill).await;
    let error = first.api.finish(&json!(filling)).await["error"].to_string();
    assert!(
        error.contains("the limit is 8 MB") && error.contains("temporary/tmp-first"),
        "{error}"
    );
    second.run(&format!("[ $(cat /tmp/{file}) = two ]")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_a_tenant_ends_its_processes_and_no_others() {
    let shared_account = conclave_config::Accounts::default().operations;
    let Some(test) = start(json!({"accounts": {"tenants": {"ends-shared": shared_account}}})).await else {
        return;
    };
    let survivor = Tenant::deploy(&test, "default_tenant").await.start_service(&test).await;
    for name in ["ends-own", "ends-shared"] {
        let tenant = Tenant::create(&test, name).await;
        let service = tenant.start_service(&test).await;
        tenant.delete_resources().await;
        assert!(service.is_running());

        test.api(1).send(&format!("DELETE /tenants/{name}"), Value::Null).await;
        let is_removed = || async { (!tenant.temporary_dir(&test).exists()).then_some(()) };
        wait_for("the removal of the temporary directories", TIMEOUT, is_removed).await;
        assert!(!service.is_running());
    }
    assert!(survivor.is_running());
    survivor.signal(nix::sys::signal::Signal::SIGKILL);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_tenant_inherits_nothing_on_a_node_that_missed_the_deletion() {
    let Some(test) = start(json!({})).await else { return };
    let old = Tenant::create(&test, "reused").await;
    let service = old.start_service(&test).await;
    old.run("echo old | tee /tmp/secret /var/tmp/secret /dev/shm/secret secret")
        .await;
    old.delete_resources().await;
    let operations = operations_dir(&test);
    let hook_dir = operations.join("deployments/reused/__system__");
    let blueprint_copy = operations.join("resources/blueprints/reused/scripted");
    let environments = operations.with_file_name("environments");
    let plugin_link = environments.join("source_plugins/reused/app/own/1");
    for dir in [&hook_dir, &blueprint_copy] {
        std::fs::create_dir_all(dir).unwrap();
        std::fs::write(dir.join("secret"), "old").unwrap();
    }
    std::fs::create_dir_all(plugin_link.parent().unwrap()).unwrap();
    std::os::unix::fs::symlink(environments.join("made/source_1_a"), &plugin_link).unwrap();

    // The node never sees the name without a tenant, as if it had been down.
    let replace = "DELETE FROM executions WHERE tenant_name = 'reused'; DELETE FROM tenants WHERE name = 'reused';
        INSERT INTO tenants (name) VALUES ('reused')";
    sql(&test, replace).await;
    let new = Tenant::deploy(&test, "reused").await;
    let find_nothing = "for dir in /tmp /var/tmp /dev/shm .; do [ ! -e $dir/secret ]; done; touch /tmp/new";
    new.run(find_nothing).await;
    assert!(!service.is_running());
    assert!(!hook_dir.exists() && !blueprint_copy.join("secret").exists() && !plugin_link.is_symlink());
    new.run("[ -e /tmp/new ]").await;
}
