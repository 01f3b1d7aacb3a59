//! Settings that hardened machines have. `chaos-tests/systems` tests whole systems.

use std::process::Command;

use conclave_chaos_tests::{Scripted, TestCluster, program};
use conclave_testkit::{Capability, require};
use nix::sys::stat::{Mode, umask};

use super::upgrades::start;

#[tokio::test(flavor = "multi_thread")]
async fn operations_run_under_a_strict_umask_and_the_doctor_reports_noexec() {
    let test = TestCluster::minimal(1).await;
    test.stop(1).await;
    let previous = umask(Mode::from_bits_truncate(0o077));
    start(&test, 1).await;
    umask(previous);
    let client = test.client(1);
    let deployment = Scripted::create(&client, "app").await;
    deployment.run(&client, "[ $(umask) = 0022 ]").await;
    deployment
        .run(&client, "from cloudify import ctx\nctx.logger.info('ran')")
        .await;

    if !require(Capability::Namespaces) {
        return;
    }
    let node = test.cluster.layout().node(1);
    let script = r#"mount --bind "$1" "$1"; mount -o remount,bind,noexec "$1"; exec "$0" doctor --config "$2""#;
    let mut doctor = Command::new("unshare");
    doctor.args(["--mount", "sh", "-ec", script]);
    doctor.args([program(), node.data_dir(), node.config_file()]);
    let output = doctor.output().unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(!output.status.success() && report.contains("noexec"), "{report}");
}
