//! A dedicated PostgreSQL server for one test.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use conclave_runtime::account::Account;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::{Child, Command};

use crate::{SharedFixture, free_port, wait_until};

const DEFAULT_SEGMENT_MEBIBYTES: u64 = 16;

/// A running PostgreSQL server. Dropping this value stops it.
pub struct TestPostgres {
    /// The server's directory, which is deleted after the server has exited.
    dir: tempfile::TempDir,
    child: Child,
    /// The server's port on 127.0.0.1.
    pub port: u16,
}

impl TestPostgres {
    /// The superuser's name.
    pub const USER: &'static str = "conclave";
    /// The superuser's password.
    pub const PASSWORD: &'static str = "test";
    /// The default database, which always exists.
    pub const DATABASE: &'static str = "postgres";

    /// Initializes and starts a server, and waits until it accepts connections.
    ///
    /// # Panics
    /// If PostgreSQL is not installed or does not start.
    pub async fn start() -> Self {
        Self::with_segment_size(DEFAULT_SEGMENT_MEBIBYTES).await
    }

    /// Like [`Self::start`], with WAL segments of this size.
    ///
    /// # Panics
    /// If PostgreSQL is not installed or does not start.
    pub async fn with_segment_size(mebibytes: u64) -> Self {
        let dir = tempfile::Builder::new()
            .prefix("conclave-pg")
            .tempdir()
            .expect("failed to create a temporary directory");
        let permissions = std::fs::Permissions::from_mode(0o755);
        std::fs::set_permissions(dir.path(), permissions)
            .expect("failed to make the directory accessible to the server");
        let base = initialize(dir.path(), mebibytes).await;
        let port = free_port();
        let child = launch(&base, port);
        Self { dir, child, port }
    }

    /// Simulates a crash: stops the server immediately, which disconnects its clients.
    pub fn crash(&mut self) {
        let Some(pid) = self.child.id() else { return };
        // SIGQUIT requests an immediate shutdown. An error means that the server has already exited.
        let _already_exited = kill(Pid::from_raw(pid as i32), Signal::SIGQUIT);
        let stat = PathBuf::from(format!("/proc/{pid}/stat"));
        wait_until("the exit of postgres", || {
            std::fs::read_to_string(&stat).map_or(true, |text| text.contains(") Z "))
        });
    }

    /// Restarts the server with the same data and port, and waits until it accepts connections.
    ///
    /// # Panics
    /// If it does not start.
    pub fn restart(&mut self) {
        self.child = launch(&self.dir.path().join("pg"), self.port);
    }

    /// Returns the server's data directory.
    #[must_use]
    pub fn data_dir(&self) -> PathBuf {
        self.dir.path().join("pg/data")
    }

    /// Returns the directory of PostgreSQL's executables.
    ///
    /// # Panics
    /// If PostgreSQL is not installed.
    #[must_use]
    pub fn bin_dir() -> PathBuf {
        bin_dir()
    }

    /// Starts a server that outlives this test, and returns its port. The PID namespace of the test run stops it.
    pub async fn start_shared(fixture: &SharedFixture) -> u16 {
        let base = initialize(fixture.dir(), DEFAULT_SEGMENT_MEBIBYTES).await;
        let port = free_port();
        drop(launch(&base, port));
        port
    }
}

impl Drop for TestPostgres {
    fn drop(&mut self) {
        self.crash();
    }
}

/// Runs `initdb` in a subdirectory of `dir` and returns the server's base directory.
async fn initialize(dir: &Path, segment_mebibytes: u64) -> PathBuf {
    let account = Account::for_children("postgres").expect("failed to look up the postgres user");
    let base = dir.join("pg");
    let bin = bin_dir();
    std::fs::create_dir(&base).expect("failed to create the server's directory");
    account.chown(&base).expect("failed to change the directory's owner");
    let data = base.join("data");
    let password_file = base.join("password");
    std::fs::write(&password_file, TestPostgres::PASSWORD).expect("failed to write the password file");
    account
        .chown(&password_file)
        .expect("failed to change the password file's owner");
    let mut initdb = Command::new(bin.join("initdb"));
    initdb
        .arg("--pgdata")
        .arg(&data)
        .arg("--pwfile")
        .arg(&password_file)
        .arg(format!("--wal-segsize={segment_mebibytes}"))
        .args([
            "--username=conclave",
            "--auth=scram-sha-256",
            "--no-sync",
            "--data-checksums",
            "--encoding=UTF8",
            "--locale=C.UTF-8",
        ]);
    account.apply(&mut initdb);
    let status = initdb
        .current_dir(&base)
        .stdout(Stdio::null())
        .status()
        .await
        .expect("failed to run initdb");
    assert!(status.success(), "initdb failed: {status}");
    base
}

/// Starts the server in `base` and waits until it accepts connections.
fn launch(base: &Path, port: u16) -> Child {
    let account = Account::for_children("postgres").expect("failed to look up the postgres user");
    let data = base.join("data");
    let mut server = Command::new(bin_dir().join("postgres"));
    server.arg("-D").arg(&data).args([
        "-c",
        "listen_addresses=127.0.0.1",
        "-c",
        "fsync=off",
        "-c",
        "max_connections=400",
    ]);
    server.args([
        "-c",
        &format!("port={port}"),
        "-c",
        &format!("unix_socket_directories={}", base.display()),
    ]);
    account.apply(&mut server);
    let child = server
        .current_dir(base)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .stdin(Stdio::null())
        .spawn()
        .expect("failed to start postgres");
    let status = data.join("postmaster.pid");
    let pid = child.id().unwrap_or_default().to_string();
    wait_until("postgres", || {
        let text = std::fs::read_to_string(&status).unwrap_or_default();
        text.lines().next() == Some(&pid) && text.contains("ready")
    });
    child
}

fn bin_dir() -> PathBuf {
    let root = Path::new("/usr/lib/postgresql");
    let versions = std::fs::read_dir(root).expect("PostgreSQL is installed (package postgresql)");
    let newest = versions
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok())
        .max();
    root.join(newest.expect("no PostgreSQL version is installed").to_string())
        .join("bin")
}
