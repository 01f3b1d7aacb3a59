//! Tests whether scripts can gain privileges through programs such as `sudo`.

use std::process::Command;

use conclave_operations::Outcome;
use conclave_testkit::{Capability, require};
use serde_json::Value;

use super::{Fixture, Recorder};

/// The bit of `CAP_SYS_ADMIN` in a capability set.
const CAP_SYS_ADMIN: u64 = 1 << 21;

/// Returns a field of this process's status.
fn process_status(field: &str) -> String {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let value = status.lines().find_map(|line| line.strip_prefix(field));
    value.unwrap().trim().to_owned()
}

#[tokio::test]
async fn no_new_privs_of_scripts_depends_on_cap_sys_admin() {
    if !require(Capability::Root) {
        return;
    }
    let capabilities = u64::from_str_radix(&process_status("CapEff:"), 16).unwrap();
    let expected = if capabilities & CAP_SYS_ADMIN == 0 {
        "1".to_owned()
    } else {
        // The script inherits the flag, which a container may have set for this process.
        process_status("NoNewPrivs:")
    };
    let fixture = Fixture::new(Recorder::default());
    let outcome = fixture.run("grep NoNewPrivs /proc/self/status | cut -f 2").await;
    assert_eq!(outcome, Outcome::Succeeded(Value::Null));
    let has_expected_flag = fixture.recorder.has_line(&format!("info <out> {expected}"));
    assert!(has_expected_flag, "{:?}", fixture.recorder.lines.lock());
}

/// Runs the previous test in a process that lacks the capability.
#[test]
fn scripts_cannot_gain_privileges_if_the_manager_lacks_cap_sys_admin() {
    if !require(Capability::Root) {
        return;
    }
    let test = "scripts::privileges::no_new_privs_of_scripts_depends_on_cap_sys_admin";
    let output = Command::new("setpriv")
        .args(["--bounding-set=-sys_admin", "--inh-caps=-sys_admin"])
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", test])
        .output()
        .unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stdout.contains("test result: ok. 1 passed"), "{stdout}{stderr}");
}
