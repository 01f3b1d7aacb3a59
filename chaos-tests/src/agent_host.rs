//! A simulated host for agents, with its own network and PID namespaces, `/etc`, `/home` and `sshd`.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use conclave_runtime::process::{Process, Signal, find};

use crate::hosts::{Hosts, address};
use crate::wait_for;

/// A simulated host with the users `root` and `deploy`. Both accept the SSH key from [`Self::key`], and `deploy` also
/// accepts [`Self::PASSWORD`]. If a file named `user-data` appears in the host's directory, it is run once as root.
pub struct Machine {
    /// The host's IP address, which is also the name of its directory.
    pub address: String,
    dir: PathBuf,
    namespace: PathBuf,
    child: Option<Child>,
}

impl Machine {
    /// The password of the user `deploy`.
    pub const PASSWORD: &str = "open sesame";

    /// Returns the private SSH key for the machines in `pool`, and generates it if necessary. It is an RSA key, like
    /// those that cloud providers issue.
    ///
    /// # Panics
    /// If `ssh-keygen` is not installed.
    #[must_use]
    pub fn key(pool: &Path) -> String {
        let file = pool.join("key");
        if !file.exists() {
            std::fs::create_dir_all(pool).expect("failed to create the directory for machines");
            let status = Command::new("ssh-keygen")
                .args(["-q", "-t", "rsa", "-b", "2048", "-m", "PEM", "-N", "", "-f"])
                .arg(&file)
                .status();
            assert!(status.expect("ssh-keygen is installed").success());
        }
        std::fs::read_to_string(file).expect("failed to read the SSH key")
    }

    /// Creates a machine in one of the network namespaces of `hosts`, and boots it.
    ///
    /// # Panics
    /// If its `sshd` does not start.
    pub async fn new(hosts: &Hosts, number: u8, pool: &Path) -> Self {
        let _key = Self::key(pool);
        let address = address(number).to_string();
        let dir = pool.join(&address);
        std::fs::create_dir(&dir).expect("failed to create the machine's directory");
        std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o777))
            .expect("failed to make the directory writable for operations");
        let mut machine = Self {
            address,
            dir,
            namespace: hosts.namespace(number),
            child: None,
        };
        machine.boot().await;
        machine
    }

    /// Boots the machine.
    ///
    /// # Panics
    /// If its `sshd` does not start.
    pub async fn boot(&mut self) {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", self.namespace.display()));
        command.args([
            "unshare",
            "--pid",
            "--mount-proc",
            "--kill-child",
            "sh",
            "-ec",
            include_str!("machine.sh"),
            Self::PASSWORD,
        ]);
        command
            .current_dir(&self.dir)
            .env_clear()
            .env("PATH", PATH)
            .stdin(Stdio::null());
        self.child = Some(command.spawn().expect("util-linux is installed"));
        let listens = || async { tokio::net::TcpStream::connect((self.address.as_str(), 22)).await.ok() };
        wait_for("the machine's sshd", Duration::from_secs(60), listens).await;
    }

    fn init_process(&self) -> Option<Process> {
        let parent = i32::try_from(self.child.as_ref()?.id()).ok();
        find(|process| process.parent() == parent).pop()
    }

    /// Simulates a power failure: kills all processes of the machine and keeps its files.
    pub fn kill(&mut self) {
        self.init_process().iter().for_each(|init| init.signal(Signal::SIGKILL));
        if let Some(Err(error)) = self.child.take().map(|mut child| child.wait()) {
            eprintln!("failed to wait for machine {} to exit: {error}", self.address);
        }
    }

    /// Runs a shell script on the machine as root, and returns its standard output.
    ///
    /// # Panics
    /// If the script fails.
    pub fn run(&self, script: &str) -> String {
        let init = self.init_process().expect("the machine is not running").pid.to_string();
        let mut command = Command::new("nsenter");
        command
            .args(["--target", &init, "--net", "--pid", "--mount", "sh", "-ec", script])
            .env_clear()
            .env("PATH", PATH);
        let output = command.output().expect("util-linux is installed");
        let text = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        assert!(
            output.status.success(),
            "on {}: {script}\n{text}\n{}",
            self.address,
            String::from_utf8_lossy(&output.stderr)
        );
        text
    }
}

const PATH: &str = "/usr/sbin:/usr/bin:/sbin:/bin";

impl Drop for Machine {
    fn drop(&mut self) {
        if std::thread::panicking() && self.init_process().is_some() {
            eprintln!(
                "--- {}\n{}",
                self.address,
                self.run("tail -n 15 /home/*/*/agent.log 2>&1 | tail -n 60")
            );
        }
        self.kill();
    }
}
