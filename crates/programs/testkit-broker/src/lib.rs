//! A dedicated RabbitMQ server for one test, supervised in the same way as a manager's broker.

use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use conclave_messaging::{Broker, BrokerAddress, BrokerCredentials, BrokerOptions, BrokerState};
use conclave_net::{
    CaBundle, CertificateAuthority, ClusterKey, Credentials, MemberKeys, NodeIdentity, new_key_and_request,
};
use conclave_runtime::Tasks;
use conclave_testkit::free_port;
use futures::FutureExt;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

const TIMEOUT: Duration = Duration::from_secs(60);
/// The supervisor replaces damaged files after two failed starts, each of which can stall for minutes.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(600);
const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

/// A broker on free ports of 127.0.0.1, with its files in a temporary directory. [`TestBroker::stop`] shuts it down. If
/// the test panics first, dropping this value kills it.
pub struct TestBroker {
    dir: tempfile::TempDir,
    options: BrokerOptions,
    broker: Broker,
    tasks: Tasks,
}

impl TestBroker {
    /// Starts a broker and waits until it accepts messages.
    ///
    /// # Panics
    /// If RabbitMQ is not installed or does not start.
    pub async fn start() -> Self {
        conclave_net::install_crypto_provider();
        let dir = tempfile::Builder::new()
            .prefix("conclave-mq")
            .tempdir()
            .expect("failed to create a temporary directory");
        let permissions = std::fs::Permissions::from_mode(0o755);
        std::fs::set_permissions(dir.path(), permissions)
            .expect("failed to make the directory accessible to the server");
        let options = BrokerOptions {
            data_dir: dir.path().to_owned(),
            rabbitmq_dir: None,
            account: "rabbitmq".into(),
            identity: create_identity("node1"),
            host: ADDRESS.to_string(),
            addresses: vec![ADDRESS],
            management: None,
            port: free_port(),
            distribution: (ADDRESS, free_port()).into(),
            record_reset: |_, _| Ok(()),
            start_after: None,
        };
        let tasks = Tasks::new("test broker");
        let broker = Broker::start(options.clone(), &tasks);
        let started = Self {
            dir,
            options,
            broker,
            tasks,
        };
        started.wait_running().await;
        started
    }

    /// Waits until the broker accepts messages.
    ///
    /// # Panics
    /// If that takes more than a minute.
    pub async fn wait_running(&self) {
        let mut status = self.broker.status();
        let running = status.wait_for(|status| status.state == BrokerState::Running && status.pid.is_some());
        let outcome = tokio::time::timeout(TIMEOUT, running)
            .await
            .map(|result| result.is_ok());
        assert_eq!(
            outcome.ok(),
            Some(true),
            "the broker is not running; its status is {:?}",
            *self.broker.status().borrow()
        );
    }

    /// Returns the broker's supervisor.
    pub fn broker(&self) -> &Broker {
        &self.broker
    }

    /// Returns the options with which the broker was started.
    pub fn options(&self) -> &BrokerOptions {
        &self.options
    }

    /// Returns the broker's address.
    pub fn address(&self) -> BrokerAddress {
        self.broker.address().clone()
    }

    /// Returns the credentials with which managers log in.
    pub fn access(&self) -> BrokerCredentials {
        BrokerCredentials::for_managers(&self.options.identity)
    }

    /// Returns the server's PID.
    ///
    /// # Panics
    /// If the server is not running.
    pub fn pid(&self) -> i32 {
        self.broker.status().borrow().pid.expect("the broker is not running")
    }

    /// Simulates a crash by killing the server, and waits until the restarted server accepts messages.
    ///
    /// # Panics
    /// If it is not restarted within a minute.
    pub async fn crash(&self) {
        let pid = self.pid();
        kill(Pid::from_raw(pid), Signal::SIGKILL).expect("failed to kill the broker");
        let mut status = self.broker.status();
        let replaced = status.wait_for(|status| status.pid.is_some_and(|other| other != pid));
        let outcome = tokio::time::timeout(TIMEOUT, replaced)
            .await
            .map(|result| result.is_ok());
        assert_eq!(outcome.ok(), Some(true), "the broker was not restarted");
        self.wait_running().await;
    }

    /// Simulates a power cut that damages files, and waits until a new server accepts messages.
    ///
    /// # Panics
    /// If that takes more than ten minutes.
    pub async fn crash_with_damage(&self, damage: impl FnOnce(&Path)) {
        let pid = self.pid();
        kill(Pid::from_raw(pid), Signal::SIGSTOP).expect("failed to suspend the broker");
        damage(self.dir());
        kill(Pid::from_raw(pid), Signal::SIGKILL).expect("failed to kill the broker");
        let mut status = self.broker.status();
        let is_replaced = |other: i32| other != pid;
        let running = status.wait_for(|now| now.state == BrokerState::Running && now.pid.is_some_and(is_replaced));
        let has_returned = tokio::time::timeout(REPAIR_TIMEOUT, running).await.is_ok();
        assert!(has_returned, "{:?}", *self.broker.status().borrow());
    }

    /// Starts a second supervisor for the server, like a manager that restarts after being killed. The old supervisor
    /// is not shut down, just as it would not be after a kill.
    pub fn start_new_supervisor(&self, tasks: &Tasks) -> Broker {
        Broker::start(self.options.clone(), tasks)
    }

    /// Calls an Erlang function in the server, given as `module function [arguments]`.
    ///
    /// # Panics
    /// If the call fails.
    pub fn call_erlang(&self, function: &str) {
        let cookie = std::fs::read_to_string(self.dir().join("rabbitmq/.erlang.cookie"))
            .expect("failed to read the broker's Erlang cookie");
        let mut command = std::process::Command::new("/usr/lib/erlang/bin/erl_call");
        command.args([
            "-address",
            &self.options.distribution.to_string(),
            "-c",
            &cookie,
            "-a",
            function,
        ]);
        let called = command.output().expect("erl_call is installed");
        assert!(called.status.success(), "{called:?}");
    }

    /// Waits until the supervisor reports the cause of a problem, or no longer reports one if `present` is `false`.
    /// Returns the cause.
    ///
    /// # Panics
    /// If that takes more than a minute.
    pub async fn wait_for_cause(&self, present: bool) -> Option<String> {
        let mut status = self.broker.status();
        let result = tokio::time::timeout(TIMEOUT, status.wait_for(|status| status.cause.is_some() == present)).await;
        result
            .expect("timed out waiting for the cause to change")
            .expect("the supervisor has stopped")
            .cause
            .clone()
    }

    /// Returns the broker's directory.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Stops the broker gracefully, as a manager does when it shuts down.
    pub async fn stop(self) {
        self.tasks.stop(TIMEOUT).await;
    }
}

impl Drop for TestBroker {
    fn drop(&mut self) {
        // The shutdown signal keeps the supervisor from restarting the killed server. There is no need to wait for the
        // tasks.
        let _not_awaited = self.tasks.stop(Duration::ZERO).now_or_never();
        if let Some(pid) = self.broker.status().borrow().pid {
            // After a graceful stop, the server has already exited. Otherwise it is safe to kill, because its data is
            // temporary.
            let _already_exited = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }
}

/// Creates a node identity in a new single-node cluster.
fn create_identity(name: &str) -> NodeIdentity {
    let cluster = "test-cluster";
    let authority = CertificateAuthority::create(cluster).expect("failed to create the CA");
    let (key_pem, request) = new_key_and_request(name).expect("failed to generate a key");
    let certificate_pem = authority
        .sign(&request, cluster, 1, name, &ADDRESS.to_string())
        .expect("failed to sign the certificate");
    let ca_certificate_pem = authority.certificate_pem().to_owned();
    let cluster_key = ClusterKey::generate().expect("failed to generate the cluster key");
    let credentials =
        Credentials::new(certificate_pem, key_pem, &ca_certificate_pem).expect("the credentials are invalid");
    NodeIdentity {
        cluster_id: cluster.into(),
        node_id: 1,
        name: name.into(),
        member_keys: MemberKeys::first(&credentials, &ca_certificate_pem, &cluster_key)
            .expect("failed to create the member keys"),
        credentials,
        ca_bundle: CaBundle::new(&ca_certificate_pem).expect("the CA certificate is invalid"),
        generation: 0,
        cluster_key,
        addresses: conclave_net::AddressBook::default(),
    }
}
