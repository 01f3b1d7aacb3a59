//! The ground that the tests' operations run on: a manager's folder, as on a real machine, and one that scripts and tests share.

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use conclave_net::{Authorities, CertificateAuthority};
use conclave_operations::{ClosedFolder, Limits, WorkplaceOptions};
use conclave_runtime::account::Account;
use tempfile::TempDir;

/// Of no manager: nobody asks one here.
pub fn authorities() -> Authorities {
    Authorities::new(CertificateAuthority::create("test").unwrap().certificate_pem()).unwrap()
}

pub fn is_root() -> bool {
    nix::unistd::Uid::effective().is_root()
}

pub fn ground() -> TempDir {
    // What lies where everybody may write can't be closed to anybody.
    let ground = if is_root() {
        tempfile::tempdir_in("/var/cache")
    } else {
        tempfile::tempdir()
    };
    let ground = ground.unwrap();
    std::fs::create_dir(data(ground.path())).unwrap();
    std::fs::create_dir(shared(ground.path())).unwrap();
    // Scripts run under another account when the tests run as root.
    for (folder, mode) in [(ground.path(), 0o755), (&shared(ground.path()), 0o777)] {
        std::fs::set_permissions(folder, Permissions::from_mode(mode)).unwrap();
    }
    ground
}

/// The manager's folder.
pub fn data(ground: &Path) -> PathBuf {
    ground.join("data")
}

pub fn shared(ground: &Path) -> PathBuf {
    ground.join("shared")
}

/// Where the operations of a deployment run.
pub fn home(ground: &Path, deployment: &str) -> PathBuf {
    let all = data(ground).join("work/deployments/default_tenant");
    all.join(deployment)
}

pub fn workplace(ground: &Path) -> WorkplaceOptions {
    WorkplaceOptions {
        work_dir: data(ground).join("work"),
        program: env!("CARGO_BIN_EXE_ctx").into(),
        account: Account::for_children_or_new("conclave-operations").unwrap(),
        environment: BTreeMap::new(),
        closed: Some(ClosedFolder {
            path: data(ground),
            readable: vec![data(ground).join("python")],
        }),
        limits: Limits {
            memory: 4 << 30,
            processes: 4096,
        },
        fixed_paths: false,
    }
}

pub fn kill(pid: &str) {
    let pid = nix::unistd::Pid::from_raw(pid.parse().unwrap());
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL).unwrap();
}

pub async fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = tokio::time::Instant::now() + Duration::from_secs(30);
    while !condition() {
        assert!(tokio::time::Instant::now() < deadline, "{what} did not happen");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Whether the process lives. A zombie does not.
pub fn lives(pid: &str) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(')')
        .is_some_and(|(_, rest)| !rest.trim_start().starts_with('Z'))
}

pub fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_default().trim().to_owned()
}
