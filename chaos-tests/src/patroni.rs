//! Three PostgreSQL servers managed by unmodified Patroni.
//!
//! In tests, Patroni uses the cluster's Consul API as its distributed configuration store (DCS). Each instance connects
//! to the node with the same number, as it would on a host that runs both. Benchmarks use other kinds of DCS.

use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, Instant};

use conclave_localcluster::{Process, Signal, find_port_holder};
use conclave_runtime::account::Account;
use serde_json::{Value, json};
use tokio::process::Command;

use crate::{TestCluster, python_program};

/// Number of Patroni instances.
pub const INSTANCES: u8 = 3;
/// Patroni's name for the PostgreSQL cluster.
pub const SCOPE: &str = "chaos";
const PORT: u16 = 5432;
const REST_PORT: u16 = 8008;
/// Timeout for one statement. When it expires, the connection is closed.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(5);
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Patroni's leader TTL. A failover takes at most this long plus a few iterations of Patroni's loop. The session TTL is
/// half of it.
pub const TTL_SECONDS: u64 = 20;

/// Address of the first instance, well away from the addresses that tests and developers use for Conclave clusters.
const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 54, 1);

/// Locations and settings of the Patroni instances.
pub struct PatroniSetup {
    /// Parent of the instances' directories.
    pub dir: PathBuf,
    /// The `patroni` executable.
    pub program: PathBuf,
    /// Address of the first instance. The others use the following addresses.
    pub first_address: Ipv4Addr,
    /// The instances' network namespace files. If empty, they run in the current namespace.
    pub namespaces: Vec<PathBuf>,
    /// The CIDR range from which clients may connect without a password.
    pub trusted: &'static str,
    /// Patroni's dynamic configuration.
    pub dynamic: Value,
    /// Each instance's DCS configuration, such as `{"consul": {...}}`.
    pub stores: [Value; INSTANCES as usize],
}

/// The Patroni instances. Dropping this value kills them and their PostgreSQL servers by PID.
pub struct PatroniCluster {
    setup: PatroniSetup,
    postgres_bin_dir: PathBuf,
    account: Account,
    processes: [Option<std::process::Child>; INSTANCES as usize],
}

impl PatroniCluster {
    /// Configures instances that use the cluster's Consul API, but does not start them.
    ///
    /// # Panics
    /// If PostgreSQL or Patroni is not installed.
    #[must_use]
    pub fn new(test: &TestCluster) -> Self {
        let create = format!("consul app-token create patroni --key-prefix service/{SCOPE}/ --service {SCOPE}");
        let created = test.conclave(1, &Vec::from_iter(create.split(' ')));
        let token = &created.unwrap_or_else(|error| test.fail(&error))["token"];
        let store = |number: u8| {
            json!({"consul": {
                "url": test.cluster.node(number).status, "cacert": test.cluster.ca_file(), "token": token,
                "register_service": true, "service_check_interval": "1s",
            }})
        };
        Self::from_setup(PatroniSetup {
            dir: test.dir().to_owned(),
            program: python_program("consul-clients", "patroni"),
            first_address: FIRST_ADDRESS,
            namespaces: Vec::new(),
            trusted: "127.0.0.0/8",
            dynamic: json!({
                "ttl": TTL_SECONDS, "loop_wait": 2, "retry_timeout": 5,
                // The next leader then has every acknowledged write, so a lost row indicates a bug.
                "synchronous_mode": true,
                "postgresql": {"use_pg_rewind": true},
            }),
            stores: [store(1), store(2), store(3)],
        })
    }

    /// Configures instances from the given setup.
    ///
    /// # Panics
    /// If PostgreSQL is not installed.
    #[must_use]
    pub fn from_setup(setup: PatroniSetup) -> Self {
        let cluster = Self {
            setup,
            postgres_bin_dir: postgres_bin_dir(),
            account: Account::for_children("postgres").expect("failed to look up the postgres user"),
            processes: [const { None }; INSTANCES as usize],
        };
        for number in 1..=INSTANCES {
            let dir = cluster.dir(number);
            std::fs::create_dir(&dir).expect("failed to create the instance's directory");
            std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o700))
                .expect("failed to set the directory's permissions");
            std::fs::write(cluster.config_file(number), cluster.config(number).to_string())
                .expect("failed to write the instance's configuration");
            for path in [dir, cluster.config_file(number)] {
                cluster.account.chown(&path).expect("failed to change the file's owner");
            }
        }
        cluster
    }

    fn dir(&self, number: u8) -> PathBuf {
        self.setup.dir.join(name(number))
    }

    /// Returns the path of an instance's configuration file, for use with Patroni's other tools.
    #[must_use]
    pub fn config_file(&self, number: u8) -> PathBuf {
        self.dir(number).join("patroni.json")
    }

    fn data_dir(&self, number: u8) -> PathBuf {
        self.dir(number).join("data")
    }

    /// Returns the address on which an instance's PostgreSQL listens.
    #[must_use]
    pub fn address(&self, number: u8) -> Ipv4Addr {
        Ipv4Addr::from_bits(self.setup.first_address.to_bits() + u32::from(number) - 1)
    }

    /// Builds an instance's configuration. Patroni expects YAML, of which JSON is a subset.
    fn config(&self, number: u8) -> Value {
        let address = self.address(number);
        let dir = self.dir(number);
        let trusted = self.setup.trusted;
        let listen = |port: u16| format!("{address}:{port}");
        let user = |name: &str| json!({"username": name, "password": name});
        let mut config = json!({
            "scope": SCOPE,
            "name": name(number),
            "restapi": {"listen": listen(REST_PORT), "connect_address": listen(REST_PORT)},
            "bootstrap": {
                "dcs": self.setup.dynamic,
                "initdb": [{"encoding": "UTF8"}, "data-checksums"],
            },
            "postgresql": {
                "listen": listen(PORT), "connect_address": listen(PORT),
                "data_dir": self.data_dir(number), "bin_dir": self.postgres_bin_dir, "pgpass": dir.join("pgpass"),
                "authentication": {
                    "superuser": user("postgres"), "replication": user("replicator"), "rewind": user("rewinder"),
                },
                "parameters": {"unix_socket_directories": dir},
                "pg_hba": [format!("host all all {trusted} trust"), format!("host replication all {trusted} trust")],
            },
        });
        let store = self.setup.stores[usize::from(number) - 1].as_object();
        for (key, value) in store.into_iter().flatten() {
            config[key] = value.clone();
        }
        config
    }

    /// Starts an instance.
    ///
    /// # Panics
    /// If Patroni cannot be started, or another process is using its ports. Patroni would mistake an unrelated
    /// PostgreSQL server for its own.
    pub fn start(&mut self, number: u8) {
        if self.setup.namespaces.is_empty() {
            for port in [PORT, REST_PORT] {
                let address = SocketAddr::new(self.address(number).into(), port);
                if let Some(holder) = find_port_holder(address) {
                    panic!("{address} is in use by {holder}");
                }
            }
        }
        let log = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.log_file(number));
        let log = log.expect("failed to open the instance's log");
        let child = self
            .command(number)
            .arg(self.config_file(number))
            .current_dir(self.dir(number))
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("failed to open the instance's log"))
            .stderr(log)
            .spawn()
            .expect("failed to start Patroni");
        self.processes[usize::from(number) - 1] = Some(child);
    }

    /// Builds the command that runs Patroni in the instance's namespace. The wrapper commands use `exec`, so the PID
    /// stays the same.
    fn command(&self, number: u8) -> std::process::Command {
        let mut argv: Vec<String> = Vec::new();
        if let Some(namespace) = self.setup.namespaces.get(usize::from(number) - 1) {
            argv.extend(["nsenter".into(), format!("--net={}", namespace.display())]);
        }
        // PostgreSQL does not run as root, and its user needs a capability to read a virtualenv in root's home
        // directory.
        if nix::unistd::geteuid().is_root() {
            argv.extend([
                "setpriv".into(),
                format!("--reuid={}", self.account.name()),
                format!("--regid={}", self.account.name()),
                "--clear-groups".into(),
                "--inh-caps=+dac_read_search".into(),
                "--ambient-caps=+dac_read_search".into(),
            ]);
        }
        argv.push(self.setup.program.to_string_lossy().into_owned());
        let mut command = std::process::Command::new(&argv[0]);
        command.args(&argv[1..]);
        command
    }

    /// Returns the path of an instance's Patroni log.
    #[must_use]
    pub fn log_file(&self, number: u8) -> PathBuf {
        self.dir(number).join("patroni.log")
    }

    /// Returns an instance's postmaster, if it is running.
    #[must_use]
    pub fn postmaster(&self, number: u8) -> Option<Process> {
        let data_dir = self.data_dir(number);
        let file = std::fs::read_to_string(data_dir.join("postmaster.pid")).ok()?;
        let pid: i32 = file.lines().next()?.trim().parse().ok()?;
        let process = Process::running(pid)?;
        // The PID file may be stale, and the PID may have been reused.
        let dir = std::fs::read_link(format!("/proc/{pid}/cwd")).ok()?;
        (dir == data_dir).then_some(process)
    }

    /// Kills an instance's Patroni and PostgreSQL immediately.
    pub fn kill(&mut self, number: u8) {
        let postmaster = self.postmaster(number);
        if let Some(mut patroni) = self.processes[usize::from(number) - 1].take()
            && let Err(error) = patroni.kill().and_then(|()| patroni.wait().map(drop))
        {
            eprintln!("failed to kill {}: {error}", name(number));
        }
        // Patroni may have started a new postmaster in the meantime.
        let found = [postmaster, self.postmaster(number)];
        for postmaster in found.into_iter().flatten() {
            postmaster.signal(Signal::SIGKILL);
        }
        let deadline = Instant::now() + EXIT_TIMEOUT;
        while found.into_iter().flatten().any(|postmaster| postmaster.is_running()) && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Returns a client for one instance.
    #[must_use]
    pub fn client(&self, number: u8) -> PsqlClient {
        self.sql(format!("postgresql://postgres@{}/postgres", self.address(number)))
    }

    /// Returns a client for whichever instance accepts writes. A successful write is committed on that instance and on
    /// a standby.
    #[must_use]
    pub fn leader_client(&self) -> PsqlClient {
        let hosts: Vec<String> = (1..=INSTANCES).map(|number| self.address(number).to_string()).collect();
        let hosts = hosts.join(",");
        self.sql(format!(
            "postgresql://postgres@{hosts}/postgres?target_session_attrs=read-write"
        ))
    }

    fn sql(&self, target: String) -> PsqlClient {
        PsqlClient {
            psql: self.postgres_bin_dir.join("psql"),
            target,
        }
    }

    /// Returns the end of each instance's log, for the output of a failed test.
    #[must_use]
    pub fn log_tails(&self) -> String {
        const TAIL_LINES: usize = 200;
        let logs = (1..=INSTANCES).map(|number| {
            let text = std::fs::read_to_string(self.log_file(number)).unwrap_or_default();
            let lines: Vec<&str> = text.lines().collect();
            let last = &lines[lines.len().saturating_sub(TAIL_LINES)..];
            format!("--- {}\n{}\n", name(number), last.join("\n"))
        });
        logs.collect()
    }
}

impl Drop for PatroniCluster {
    fn drop(&mut self) {
        (1..=INSTANCES).for_each(|number| self.kill(number));
    }
}

/// A `psql` client that opens a new connection for each statement.
#[derive(Clone)]
pub struct PsqlClient {
    psql: PathBuf,
    target: String,
}

impl PsqlClient {
    /// Runs a statement and returns its output. Returns `None` if the statement was rejected or its outcome is unknown.
    pub async fn run(&self, statement: &str) -> Option<String> {
        let running = Command::new(&self.psql)
            .args(["-X", "-q", "-A", "-t", "-v", "ON_ERROR_STOP=1"])
            .args(["-d", &self.target, "-c", statement])
            .env("PGCONNECT_TIMEOUT", "2")
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .output();
        let output = tokio::time::timeout(STATEMENT_TIMEOUT, running).await.ok()?.ok()?;
        // A warning can mean that the commit did not wait for a standby.
        let succeeded = output.status.success() && output.stderr.is_empty();
        succeeded.then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }
}

/// Returns the name of an instance.
#[must_use]
pub fn name(number: u8) -> String {
    format!("pg{number}")
}

/// Returns the directory of PostgreSQL's executables in Debian's layout.
fn postgres_bin_dir() -> PathBuf {
    let versions = std::fs::read_dir("/usr/lib/postgresql").expect("PostgreSQL is installed");
    let dirs = versions.flatten().map(|version| version.path().join("bin"));
    let mut found: Vec<PathBuf> = dirs.filter(|dir| dir.join("initdb").exists()).collect();
    found.sort();
    found.pop().expect("PostgreSQL is installed")
}
