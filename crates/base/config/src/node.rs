//! The types of the configuration file.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::PathBuf;

use crate::{DrillsSection, Host, StatusApiSection};
use serde::{Deserialize, Serialize};

/// The configuration of one node. The doc comments of the fields below are the text of docs/reference/configuration.md.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NodeConfig {
    /// The node's identity.
    pub node: NodeSection,
    /// Absolute path of the node's data directory. The PostgreSQL and RabbitMQ accounts must be able to enter it,
    /// so it cannot be below `/root`.
    pub data_dir: PathBuf,
    /// Keys or sections for which this node ignores the
    /// [cluster settings](../operations/maintenance.md#cluster-settings), such as `[tls, backup.s3]`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub local_overrides: Vec<String>,
    /// Listening ports.
    #[serde(default)]
    pub ports: Ports,
    /// The address that the cluster keeps on a ready node.
    #[serde(default)]
    pub virtual_ip: crate::VirtualIpSection,
    /// Your own certificate for the REST API, the console and the status API. Without it, they use a certificate from
    /// the cluster's CA.
    #[serde(default)]
    pub tls: Option<TlsSection>,
    /// Operating system accounts for child processes.
    #[serde(default)]
    pub accounts: Accounts,
    /// Raft timing. `lan`: heartbeat 75 ms, election timeout 150–300 ms. `cautious`: 100 ms and 300–600 ms, for
    /// busy machines and slow disks.
    #[serde(default)]
    pub election: Election,
    /// Multiplies every timeout that detects failures, from 1 to 20. Raise it on all nodes for a slow or lossy
    /// network; failovers then take longer.
    #[serde(default = "default_timeout_scale")]
    pub timeout_scale: u32,
    /// The status API on port 8500.
    #[serde(default)]
    pub status_api: StatusApiSection,
    /// Scheduled drills.
    #[serde(default)]
    pub drills: DrillsSection,
    /// The database proxy.
    #[serde(default)]
    pub database: DatabaseSection,
    /// The Consul-compatible API.
    #[serde(default)]
    pub consul: ConsulSection,
    /// Workflow execution.
    #[serde(default)]
    pub workflows: Workflows,
    /// The environment of operations.
    #[serde(default)]
    pub operations: Operations,
    /// Agent installation.
    #[serde(default)]
    pub agents: AgentsSection,
    /// Settings for test clusters.
    #[serde(default)]
    pub testing: Testing,
    /// Uploads by URL.
    #[serde(default)]
    pub uploads: Uploads,
    /// Retention periods.
    #[serde(default)]
    pub retention: Retention,
    /// `any-node`: every node that can serve responds to `GET /status` with 200. `active-only`: all nodes but the
    /// leader respond with 400, as load balancers for Cloudify 4.x expect.
    #[serde(default)]
    pub status_contract: StatusContract,
    /// Addresses of load balancers whose `X-Forwarded-For` header is trusted. Failed logins are counted per client
    /// address.
    #[serde(default)]
    pub trusted_proxies: Vec<IpAddr>,
    /// Names and IP addresses of the hosts that may receive credentials
    /// [without verified TLS](../security/connections.md). Loopback needs no entry.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub insecure_hosts: Vec<String>,
    /// The memory for the bodies, responses and evaluations of all requests, in MB. One user can use half of it. The
    /// default is a quarter of the machine's memory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_memory: Option<u64>,
    /// Directories of PostgreSQL's programs, separated by `:`. By default they are found where Debian, Red Hat and
    /// SUSE install them. A node runs the version that wrote its data, and creates new data with the last one
    /// listed.
    #[serde(default)]
    pub postgres_bin_dir: Option<PathBuf>,
    /// An external PostgreSQL. Without it, each node runs its own.
    #[serde(default)]
    pub external_database: Option<ExternalDatabaseSection>,
    /// The backup target. Without it, WAL is not archived.
    #[serde(default)]
    pub backup: Option<crate::BackupSection>,
    /// RabbitMQ's directory, which contains `plugins`. By default it is found where packages install it: the
    /// version that wrote the data, or else the newest. An `erlang` directory next to it replaces the system's
    /// Erlang.
    #[serde(default)]
    pub rabbitmq_dir: Option<PathBuf>,
    /// Log filter, such as `info,conclave_postgres=debug`. `CONCLAVE_LOG` overrides it.
    #[serde(default = "default_log")]
    pub log: String,
    /// The format of log lines: `text`, or `json` for one object per line.
    #[serde(default)]
    pub log_format: LogFormat,
}

/// The keys of the ports without which a node still runs.
pub const OPTIONAL_PORTS: [&str; 4] = [
    "ports.redirect",
    "ports.broker_management",
    "ports.metrics",
    "ports.logs_probe",
];

impl NodeConfig {
    /// Returns the newest cluster version that this node supports.
    pub fn max_cluster_version(&self) -> u32 {
        conclave_types::CLUSTER_VERSION + u32::from(self.testing.successor.is_some())
    }

    /// Returns every TCP address that the node listens on, with its configuration key.
    pub fn listeners(&self) -> Vec<(&'static str, SocketAddr)> {
        let ports = &self.ports;
        let public = self.listen_address();
        let loopback = self.loopback();
        let all = [
            ("ports.rest", public, Some(ports.rest)),
            ("ports.redirect", public, ports.redirect),
            ("ports.internal", public, Some(ports.internal)),
            ("ports.broker", public, Some(ports.broker)),
            ("ports.broker_distribution", loopback, Some(ports.broker_distribution)),
            ("ports.broker_management", loopback, ports.broker_management),
            ("ports.database_proxy", self.proxy_address(), Some(ports.database_proxy)),
            ("ports.database", public, Some(ports.database)),
            ("ports.peer", public, Some(ports.peer)),
            ("ports.gossip", public, Some(ports.gossip)),
            ("ports.status", public, Some(ports.status)),
            ("ports.files", public, Some(ports.files)),
            ("ports.metrics", loopback, Some(ports.metrics)),
            ("ports.logs_probe", loopback, Some(ports.logs_probe)),
        ];
        all.into_iter()
            .filter_map(|(key, ip, port)| Some((key, SocketAddr::new(ip, port?))))
            .collect()
    }

    /// Returns the address that the node's public and cluster ports are bound to. A name is not resolved for this,
    /// because many machines resolve their own name to a loopback address.
    pub fn listen_address(&self) -> IpAddr {
        let all_addresses = || match UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)) {
            Ok(_) => Ipv6Addr::UNSPECIFIED.into(),
            Err(_) => Ipv4Addr::UNSPECIFIED.into(),
        };
        self.node
            .listen
            .or(self.node.address.ip())
            .unwrap_or_else(all_addresses)
    }

    /// Returns the address for local-only listeners. Nodes that share a machine each have their own loopback
    /// address.
    pub fn loopback(&self) -> IpAddr {
        let own = self.node.listen.or(self.node.address.ip());
        own.filter(|own| own.is_ipv4() && own.is_loopback())
            .unwrap_or(Ipv4Addr::LOCALHOST.into())
    }

    /// Returns the address of the database proxy.
    pub fn proxy_address(&self) -> IpAddr {
        self.database.proxy_address.unwrap_or_else(|| self.loopback())
    }
}

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum LogFormat {
    #[default]
    Text,
    Json,
}

/// The node's identity.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NodeSection {
    /// The node's name, which must be unique in the cluster: letters, digits and dashes.
    pub name: String,
    /// The IPv4 address, IPv6 address or DNS name at which nodes, agents and this node itself reach it.
    #[cfg_attr(test, schemars(with = "String"))]
    pub address: Host,
    /// The IP address to listen on, such as a private address behind NAT, or `"::"` for all. The default is `address`,
    /// or all addresses if that is a name.
    #[serde(default)]
    pub listen: Option<IpAddr>,
}

/// The operator's certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct TlsSection {
    /// Absolute path of the certificate (PEM), followed by those of its CAs. Changes take effect within seconds.
    pub certificate_file: PathBuf,
    /// Absolute path of its private key (PEM, without a passphrase).
    pub key_file: PathBuf,
}

/// Listening ports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct Ports {
    /// REST API and web console (HTTPS).
    pub rest: u16,
    /// Redirects HTTP to HTTPS. `null` turns it off. The node also starts if this port is not available.
    pub redirect: Option<u16>,
    /// REST API for agents, and the file server (HTTPS).
    pub internal: u16,
    /// RabbitMQ (AMQP over TLS only).
    pub broker: u16,
    /// Erlang distribution for this node's RabbitMQ (loopback only). Brokers never connect to each other.
    pub broker_distribution: u16,
    /// RabbitMQ's management API (HTTPS, loopback only). `null` turns it off.
    pub broker_management: Option<u16>,
    /// Proxy to the current PostgreSQL primary (loopback only, unless `database.proxy_address` is set).
    pub database_proxy: u16,
    /// Relay to this node's PostgreSQL, for replication and for other nodes' proxies (mutual TLS).
    pub database: u16,
    /// Raft and other gRPC between nodes (mutual TLS).
    pub peer: u16,
    /// Failure detection (encrypted UDP, and TCP with mutual TLS).
    pub gossip: u16,
    /// Status API, Consul API and Prometheus metrics (HTTPS).
    pub status: u16,
    /// File replication and `conclave files` (mutual TLS).
    pub files: u16,
    /// InfluxQL queries (loopback only, without TLS).
    pub metrics: u16,
    /// Accepts connections while the log pipeline works, and reads nothing (loopback only).
    pub logs_probe: u16,
}

impl Default for Ports {
    fn default() -> Self {
        Self {
            rest: 443,
            redirect: Some(80),
            internal: 53333,
            broker: 5671,
            broker_distribution: 25672,
            broker_management: Some(15671),
            database_proxy: 5432,
            database: 15432,
            peer: 8300,
            gossip: 8301,
            status: 8500,
            files: 22000,
            metrics: 8086,
            logs_probe: 9999,
        }
    }
}

/// Operating system accounts for child processes. They are used when the manager runs as root.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct Accounts {
    /// The account that runs PostgreSQL when the manager runs as root.
    pub postgres: String,
    /// The account that runs RabbitMQ when the manager runs as root.
    pub rabbitmq: String,
    /// The account that runs InfluxDB when the manager runs as root.
    pub influxdb: String,
    /// The account that runs the operations of `default_tenant` when the manager runs as root. The default account is
    /// created if it is missing; any other must exist.
    pub operations: String,
    /// Existing accounts for other tenants, by tenant name. By default, the manager creates an account for each.
    /// Tenants that share an account are not isolated from each other.
    pub tenants: BTreeMap<String, String>,
}

impl Default for Accounts {
    fn default() -> Self {
        Self {
            postgres: "postgres".into(),
            rabbitmq: "rabbitmq".into(),
            influxdb: "influxdb".into(),
            operations: "conclave-operations".into(),
            tenants: BTreeMap::new(),
        }
    }
}

fn default_timeout_scale() -> u32 {
    1
}

/// Raft's timers, as profiles whose values were measured together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Election {
    /// Heartbeat 75 ms, election 150–300 ms.
    #[default]
    Lan,
    /// Heartbeat 100 ms, election 300–600 ms: for busy machines and slow disks.
    Cautious,
}

/// The database proxy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct DatabaseSection {
    /// Seconds that a new database connection waits for a primary during a failover. A node without quorum rejects
    /// connections immediately.
    pub client_wait: u64,
    /// An address on which other machines can reach the database proxy. They must use TLS and a user from `conclave
    /// database login create`.
    pub proxy_address: Option<IpAddr>,
    /// Keeps the primary and the Raft leadership away from this node, for example at a remote site. The node takes
    /// either role only while no other node safely can.
    pub never_primary: bool,
    /// Seconds between two verifications of the checksums of all pages in this node's copy of the database. With 0,
    /// only the pages that PostgreSQL reads are verified.
    pub verify_interval: u64,
    /// Creates the database of a new cluster with WAL segments of 16 MiB instead of 1 MiB. Bulk writes are then faster,
    /// and failovers are slower. Only the first start of the first node uses this key.
    pub large_wal_segments: bool,
}

impl Default for DatabaseSection {
    fn default() -> Self {
        Self {
            client_wait: 15,
            proxy_address: None,
            never_primary: false,
            verify_interval: 86_400,
            large_wal_segments: false,
        }
    }
}

impl DatabaseSection {
    /// Returns how long a new connection waits for a primary.
    pub fn client_wait(&self) -> std::time::Duration {
        std::time::Duration::from_secs(self.client_wait)
    }
}

/// The Consul-compatible API on the status port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct ConsulSection {
    /// Minimum TTL of a Consul session, in seconds.
    pub session_ttl_min: u64,
}

impl Default for ConsulSection {
    fn default() -> Self {
        Self { session_ttl_min: 10 }
    }
}

impl ConsulSection {
    /// Returns the minimum TTL of a session.
    pub fn session_ttl_min(&self) -> std::time::Duration {
        std::time::Duration::from_secs(self.session_ttl_min)
    }
}

/// An external PostgreSQL. It must be configured identically on all nodes before the cluster is created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ExternalDatabaseSection {
    /// Host name or address of an external PostgreSQL, version 14 or newer. It must always lead to the primary.
    pub host: String,
    /// Port of the external PostgreSQL.
    #[serde(default = "default_postgres_port")]
    pub port: u16,
    /// The manager's database role, which must own the database.
    pub user: String,
    /// Absolute path of a file with that role's password, which is read for each new connection. Only the manager
    /// should be able to read it.
    pub password_file: PathBuf,
    /// Name of the database.
    pub name: String,
    /// CA certificates (PEM) for verifying the server, whose certificate must include `host`. By default, the
    /// system's CAs are used, but loopback and `insecure_hosts` are reached without TLS.
    #[serde(default)]
    pub ca_file: Option<PathBuf>,
    /// The name in the server's certificate, if that is not `host`. Cloud SQL uses `PROJECT:INSTANCE`.
    #[serde(default)]
    pub certificate_name: Option<String>,
}

fn default_postgres_port() -> u16 {
    5432
}

/// Workflow execution.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct Workflows {
    /// How many times a failed operation is retried; -1 means no limit.
    pub task_retries: i64,
    /// Seconds between retries.
    pub task_retry_interval: f64,
    /// How many times a node instance's failed installation or removal is retried as a whole; -1 means no limit.
    pub subgraph_retries: i64,
    /// Maximum number of central operations that run concurrently on this node. Each tenant may run a quarter of this
    /// number even if other tenants hold all slots.
    pub concurrent_operations: usize,
    /// Distributes an execution's central operations over all managers. The operations of one node instance stay on
    /// one manager.
    pub spread_operations: bool,
    /// Absolute path of a file with event hooks, in the format of Cloudify's `hooks.conf`. Changes take effect at once.
    pub hooks_file: Option<PathBuf>,
    /// Seconds without an event or a log line after which the status reports an execution as stuck; 0 disables this.
    pub stuck_after: u64,
}

impl Default for Workflows {
    fn default() -> Self {
        Self {
            task_retries: 60,
            task_retry_interval: 15.0,
            subgraph_retries: 0,
            concurrent_operations: 16,
            spread_operations: false,
            hooks_file: None,
            stuck_after: 3600,
        }
    }
}

/// The environment of operations.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct Operations {
    /// Absolute path of a Python interpreter that has `cloudify-common`, for Python scripts and for plugins that do
    /// not include it. By default, the manager creates such an environment with pip.
    pub python: Option<PathBuf>,
    /// Absolute paths of Python interpreters for plugins. They take precedence over those on `PATH`.
    pub interpreters: Vec<PathBuf>,
    /// Environment variables for all operations, such as proxies, endpoints and `REQUESTS_CA_BUNDLE`.
    pub environment: BTreeMap<String, String>,
    /// Runs operations in a sandbox that hides other accounts' processes and `data_dir`, except for their own
    /// deployment's directory. Set it to `false` for Python code that needs `sudo`.
    pub separate: bool,
    /// Memory limit for each process of an operation, in MB.
    pub process_memory: u64,
    /// Limit on the processes and threads of each tenant. It applies when the manager runs as root.
    pub processes: u64,
    /// Limit on the memory of all processes of a tenant, in MB. The default is half of the machine's memory.
    pub tenant_memory: Option<u64>,
    /// Limit on the processors that a tenant uses. By default, busy tenants get equal shares without a limit.
    pub tenant_cpus: Option<u32>,
    /// Limit on the size of a tenant's directories on this node, in MB. The default is half of the file system.
    pub tenant_disk: Option<u64>,
    /// Limit on the log lines that this node stores for a tenant, in MB per hour. Further lines are dropped.
    pub tenant_log: u64,
    /// Limit on the total size of the files in a deployment's working directory, in MB. Its resource directory has the
    /// same limit.
    pub workdir_size: u64,
    /// Limit on the number of files, links and subdirectories in each of these two directories.
    pub workdir_files: usize,
    /// Disk space for this node's copies of deployments' directories, in MB. The least recently used copies are deleted
    /// beyond it, and restored when an operation needs them.
    pub workdir_cache: u64,
}

impl Default for Operations {
    fn default() -> Self {
        Self {
            python: None,
            interpreters: Vec::new(),
            environment: BTreeMap::new(),
            separate: true,
            process_memory: 4096,
            processes: 4096,
            tenant_memory: None,
            tenant_cpus: None,
            tenant_disk: None,
            tenant_log: 1024,
            workdir_size: 5120,
            workdir_files: 1_000_000,
            workdir_cache: 10_240,
        }
    }
}

/// Agent installation.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct AgentsSection {
    /// Requires blueprints to specify each host's SSH key. Otherwise the first key that a host presents is trusted,
    /// and no other after it.
    pub require_host_keys: bool,
    /// This node's IP address or DNS name in each [network](../applications/agents.md#agent-networks) of agents,
    /// such as `{external: 203.0.113.1}`.
    #[cfg_attr(test, schemars(with = "BTreeMap<String, String>"))]
    pub networks: BTreeMap<String, Host>,
    /// Further IP addresses on which `ports.internal` and `ports.broker` listen, or `["::"]` for all. Those in
    /// `networks` that the machine has are included automatically.
    pub listen: Vec<IpAddr>,
}

/// Settings for test clusters. They are not meant for production.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct Testing {
    /// For test clusters only. Starts neither RabbitMQ nor InfluxDB, so agents, metrics and policies do not work.
    pub database_only: bool,
    /// For test clusters only. Makes the node act as the next release. No real
    /// release can start a cluster that has finalized this upgrade.
    pub successor: Option<TestSuccessor>,
}

/// The migrations of an imaginary next release.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct TestSuccessor {
    /// SQL that runs when the first such node starts.
    pub migration: String,
    /// SQL that runs when the upgrade is finalized.
    pub final_migration: String,
}

/// Uploads by URL.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct Uploads {
    /// Loopback, node or link-local addresses that uploads by URL may download from. The egress filter blocks these
    /// by default.
    pub allowed_addresses: Vec<IpAddr>,
    /// Passes names that a node cannot resolve to the HTTP proxy. The egress filter cannot check them, so the proxy
    /// must block the nodes' and link-local addresses.
    pub trust_proxy: bool,
    /// The megabytes of blueprints and plugins that each tenant may store. By default, there is no limit.
    pub tenant_quota: Option<u64>,
    /// URL of a plugin catalog. A plugin that a blueprint imports and the tenant lacks is uploaded from there.
    pub plugin_catalog: Option<conclave_types::SecretUrl>,
    /// Absolute path of CA certificates (PEM) that uploads and imports by URL, the plugin catalog and tenants' webhooks
    /// trust in addition to the system's.
    pub ca_file: Option<PathBuf>,
}

/// Retention periods.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct Retention {
    /// Days to keep metrics; 0 keeps them forever.
    pub metrics_days: u16,
    /// Days to keep logs and events after their execution ends; 0 keeps them forever.
    pub events_days: u16,
    /// Days to keep executions after they end, with their task graphs, logs, groups, updates and modifications; 0 keeps
    /// them forever. Those that health and resuming need are always kept.
    pub executions_days: u16,
    /// Days to keep the audit log, the list of failovers and expired tokens; 0 keeps them forever.
    pub audit_days: u16,
    /// Days to keep log bundles and quarantined files; 0 keeps them forever.
    pub diagnostics_days: u16,
    /// The size in MB at which the manager rotates the logs of PostgreSQL and InfluxDB; 0 leaves that to logrotate.
    pub server_log_size: u16,
}

impl Default for Retention {
    fn default() -> Self {
        Self {
            metrics_days: 30,
            events_days: 0,
            executions_days: 0,
            audit_days: 0,
            diagnostics_days: 0,
            server_log_size: 0,
        }
    }
}

/// What `GET /status` answers on a node that does not lead (docs/reference/rest-api.md#status).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum StatusContract {
    /// 200 on every node that can serve.
    #[default]
    AnyNode,
    /// 400 on all but the leader, as load balancers of the 4.x managers expect.
    ActiveOnly,
}

fn default_log() -> String {
    "info".into()
}
