//! Test setup: a manager data directory like that of a real machine, and a directory that scripts and tests share.

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use conclave_net::{CaBundle, CertificateAuthority};
use conclave_operations::{
    ExecutionEnvironmentOptions, HiddenDirectory, Limits, SandboxOptions, Sandboxes, TenantAccounts,
};
use conclave_runtime::account::Account;
use tempfile::TempDir;

/// Returns a throwaway CA. These tests never call a manager.
pub fn authorities() -> CaBundle {
    CaBundle::new(CertificateAuthority::create("test").unwrap().certificate_pem()).unwrap()
}

fn is_root() -> bool {
    nix::unistd::Uid::effective().is_root()
}

pub fn create_test_root() -> TempDir {
    // The sandbox cannot hide a directory that has a world-writable parent.
    let root = if is_root() {
        tempfile::tempdir_in("/var/cache")
    } else {
        tempfile::tempdir()
    };
    let root = root.unwrap();
    std::fs::create_dir(data(root.path())).unwrap();
    std::fs::create_dir(shared(root.path())).unwrap();
    // Scripts run under another account when the tests run as root.
    for (dir, mode) in [(root.path(), 0o755), (&shared(root.path()), 0o777)] {
        std::fs::set_permissions(dir, Permissions::from_mode(mode)).unwrap();
    }
    root
}

/// Returns the manager's data directory.
pub fn data(root: &Path) -> PathBuf {
    root.join("data")
}

pub fn shared(root: &Path) -> PathBuf {
    root.join("shared")
}

/// Returns the working directory of a deployment.
pub fn home(root: &Path, deployment: &str) -> PathBuf {
    let all = data(root).join("work/deployments/default_tenant");
    all.join(deployment)
}

pub const LIMITS: Limits = Limits {
    process_memory: 4 << 30,
    processes: 4096,
    memory: None,
    cpus: None,
    disk: None,
};

pub fn execution_environment_options(
    root: &Path,
    configure: impl FnOnce(&mut SandboxOptions),
) -> ExecutionEnvironmentOptions {
    let account = Account::for_children_or_create("conclave-operations").unwrap();
    let mut sandboxes = SandboxOptions {
        launcher: env!("CARGO_BIN_EXE_ctx").into(),
        accounts: Arc::new(TenantAccounts::separate(account, BTreeMap::new())),
        hidden_dir: Some(HiddenDirectory {
            path: data(root),
            readable: vec![data(root).join("python")],
        }),
        limits: Some(LIMITS),
        fixed_paths: None,
        temporary_dirs: None,
    };
    configure(&mut sandboxes);
    ExecutionEnvironmentOptions {
        work_dir: data(root).join("work"),
        program: env!("CARGO_BIN_EXE_ctx").into(),
        sandboxes: Arc::new(Sandboxes::detect(sandboxes)),
        environment: BTreeMap::new(),
        is_in_use: false,
    }
}

pub fn kill(pid: &str) {
    let pid = nix::unistd::Pid::from_raw(pid.parse().unwrap());
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL).unwrap();
}

/// Returns whether the process is running. A zombie is not.
pub fn is_alive(pid: &str) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(')')
        .is_some_and(|(_, rest)| !rest.trim_start().starts_with('Z'))
}

pub fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_default().trim().to_owned()
}
