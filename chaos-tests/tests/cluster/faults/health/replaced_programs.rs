//! Package updates replace the files of all programs under a running node.

use std::fs::Permissions;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use conclave_chaos_tests::{Scripted, TestCluster, program};
use conclave_runtime::durable::{self, Durability};
use conclave_runtime::process::{self, Process};
use serde_json::{Map, Value, json};

use super::wait_for_healthy;

/// A private installation in which every program loads `library.so`.
struct Installation(tempfile::TempDir);

impl Installation {
    fn new() -> Self {
        let installation = Self(tempfile::tempdir().unwrap());
        std::fs::set_permissions(installation.0.path(), Permissions::from_mode(0o755)).unwrap();
        installation.install_library();
        installation.install_conclave();
        installation.wrap("bin/conclave", &installation.path("conclave"));
        installation.wrap("bin/influxd", Path::new("/usr/bin/influxd"));
        installation.install_erlang();
        let no_data = installation.path("no-data");
        let rabbitmq = conclave_messaging::installed_rabbitmq(&no_data, None).unwrap();
        symlink(rabbitmq, installation.path("rabbitmq")).unwrap();
        for entry in conclave_postgres::programs_dir(&no_data, None)
            .unwrap()
            .read_dir()
            .unwrap()
        {
            let entry = entry.unwrap();
            installation.wrap(&format!("postgres/{}", entry.file_name().display()), &entry.path());
        }
        installation
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn wrap(&self, name: &str, program: &Path) {
        let root = self.0.path().display();
        let program = program.display();
        let script = format!("#!/bin/sh\nPATH={root}/bin:$PATH LD_PRELOAD={root}/library.so exec {program} \"$@\"\n");
        let path = self.path(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        durable::write(&path, script.as_bytes(), 0o755).unwrap();
    }

    fn install_library(&self) {
        durable::write(&self.path("library.so"), &conclave_testkit::shared_library(), 0o755).unwrap();
    }

    fn install_conclave(&self) {
        let staged = self.path("conclave.dpkg-new");
        std::fs::copy(program(), &staged).unwrap();
        durable::publish(&staged, &self.path("conclave"), Durability::Unsynced).unwrap();
    }

    /// The server maps neither file, as it maps none of Erlang's modules.
    fn install_erlang(&self) {
        self.wrap("erlang/bin/erl", Path::new("/usr/lib/erlang/bin/erl"));
        self.wrap("erlang/bin/erl_call", Path::new("/usr/lib/erlang/bin/erl_call"));
    }

    fn config(&self) -> Map<String, Value> {
        let config = json!({"postgres_bin_dir": self.path("postgres"), "rabbitmq_dir": self.path("rabbitmq")});
        serde_json::from_value(config).unwrap()
    }

    fn worker(&self) -> Process {
        let mut command_line = self.path("conclave").into_os_string();
        command_line.push("\0worker");
        let workers = process::find(|process| process.command_line_contains(Path::new(&command_line)));
        assert_eq!(workers.len(), 1);
        workers[0]
    }
}

async fn wait_for_replaced(test: &TestCluster, programs: &[&str]) {
    let is_reported = |status: &Value| status["nodes"][0]["report"]["replaced_programs"] == json!(programs);
    let status = test
        .wait_for_status(1, &format!("a due restart of {programs:?}"), is_reported)
        .await;
    assert_eq!(status["nodes"][0]["report"]["ready"], true);
    let cause = test.wait_for_cause(1, "restart_due").await;
    assert_eq!(cause["severity"], "warning");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_keeps_working_after_updates_and_a_rolling_restart_ends_the_warning() {
    let installation = Installation::new();
    let test = TestCluster::one_with_program(&installation.path("bin/conclave"), installation.config()).await;
    wait_for_healthy(&test, 1).await;

    installation.install_conclave();
    installation.install_library();
    wait_for_replaced(&test, &["influxdb", "manager", "postgres", "rabbitmq", "worker"]).await;

    // These steps start the parser of blueprints, a launcher, a supervisor and `ctx`.
    let client = test.client(1);
    let deployment = Scripted::create(&client, "updated").await;
    let script = "ctx logger info 'still working'";
    assert!(deployment.run(&client, script).await.log.contains("still working"));
    installation.worker().kill().await.unwrap();
    assert!(deployment.run(&client, script).await.log.contains("still working"));
    wait_for_replaced(&test, &["influxdb", "manager", "postgres", "rabbitmq"]).await;

    let restarted = test.conclave(1, &["cluster", "restart", "--rolling"]);
    restarted.unwrap_or_else(|error| test.fail(&error));
    wait_for_healthy(&test, 1).await;

    // Only a program that still ran with the old library would be named here besides RabbitMQ.
    installation.install_erlang();
    wait_for_replaced(&test, &["rabbitmq"]).await;
}
