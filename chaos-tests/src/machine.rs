//! A host for agents: a network, processes, `/etc` and `/home` of its own, and an `sshd`.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use conclave_runtime::process::{Process, Signal, find};

use crate::hosts::{Hosts, address};
use crate::wait_for;

/// It has the accounts `root` and `deploy`. Both take the key of [`Self::key`]; `deploy` takes [`Self::PASSWORD`] too. A file `user-data` that
/// appears in its folder is run once, as root.
pub struct Machine {
    /// Where it is reached, which is also the name of its folder.
    pub address: String,
    folder: PathBuf,
    namespace: PathBuf,
    child: Option<Child>,
}

impl Machine {
    /// That of `deploy`.
    pub const PASSWORD: &str = "open sesame";

    /// The private key for the machines in a folder, RSA as clouds hand them out.
    ///
    /// # Panics
    /// Without `ssh-keygen`.
    #[must_use]
    pub fn key(pool: &Path) -> String {
        let file = pool.join("key");
        if !file.exists() {
            std::fs::create_dir_all(pool).expect("a folder for machines");
            let made = Command::new("ssh-keygen")
                .args(["-q", "-t", "rsa", "-b", "2048", "-m", "PEM", "-N", "", "-f"])
                .arg(&file)
                .status();
            assert!(made.expect("ssh-keygen is installed").success());
        }
        std::fs::read_to_string(file).expect("the key is there")
    }

    /// Makes one on a network of `hosts`, and boots it.
    ///
    /// # Panics
    /// When it does not come up.
    pub async fn new(hosts: &Hosts, number: u8, pool: &Path) -> Self {
        let _made = Self::key(pool);
        let address = address(number).to_string();
        let folder = pool.join(&address);
        std::fs::create_dir(&folder).expect("the machine's folder");
        std::fs::set_permissions(&folder, std::fs::Permissions::from_mode(0o777)).expect("operations write into it");
        let mut machine = Self {
            address,
            folder,
            namespace: hosts.namespace(number),
            child: None,
        };
        machine.boot().await;
        machine
    }

    /// Switches it on.
    ///
    /// # Panics
    /// When it does not come up.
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
            .current_dir(&self.folder)
            .env_clear()
            .env("PATH", PATH)
            .stdin(Stdio::null());
        self.child = Some(command.spawn().expect("util-linux is installed"));
        let listens = || async { tokio::net::TcpStream::connect((self.address.as_str(), 22)).await.ok() };
        wait_for("the machine's sshd", Duration::from_secs(60), listens).await;
    }

    fn first_process(&self) -> Option<Process> {
        let parent = i32::try_from(self.child.as_ref()?.id()).ok();
        find(|process| process.parent() == parent).pop()
    }

    /// Pulls its plug: all its processes end, its files stay.
    pub fn kill(&mut self) {
        self.first_process()
            .iter()
            .for_each(|first| first.signal(Signal::SIGKILL));
        if let Some(Err(error)) = self.child.take().map(|mut child| child.wait()) {
            eprintln!("machine {} did not end: {error}", self.address);
        }
    }

    /// What a script writes that is run there as root.
    ///
    /// # Panics
    /// When it fails.
    pub fn run(&self, script: &str) -> String {
        let first = self.first_process().expect("the machine runs").pid.to_string();
        let mut command = Command::new("nsenter");
        command
            .args(["--target", &first, "--net", "--pid", "--mount", "sh", "-ec", script])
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
        if std::thread::panicking() && self.first_process().is_some() {
            eprintln!(
                "--- {}\n{}",
                self.address,
                self.run("tail -n 15 /home/*/*/agent.log 2>&1 | tail -n 60")
            );
        }
        self.kill();
    }
}
