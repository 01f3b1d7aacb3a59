//! Generates the server's Erlang configuration, definitions, command line and environment. It does no I/O.
//!
//! The settings are passed directly to Erlang (`erl -config`) instead of through `rabbitmq.conf`, and the server is
//! started with `erl` instead of Debian's scripts. Both shorten every start: the server does not read the schemas of
//! sixty plugins or translate a configuration, and no shell reads the distribution's files.
//! `docs/development/decisions/0004-start-rabbitmq-directly-with-erl.md` has the measurements.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use base64::Engine;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::installation::Installation;
use super::layout::Layout;
use crate::topology::{AGENT_PREFIX, LOGS_EVENTS_QUEUE, METRICS_PREFIX};

/// The broker's Erlang node name. It is the same on every node, because brokers never communicate with each other, and
/// data stored under an address would be lost when the address changes.
const ERLANG_NODE_NAME: &str = "rabbit@localhost";
/// The server blocks publishers when it uses more memory than this. It uses 110 MB when idle.
const MAX_MEMORY_BYTES: u64 = 512 << 20;
/// The server blocks publishers when free disk space falls below this.
const MIN_FREE_DISK_BYTES: u64 = 200 << 20;
const MAX_LOG_BYTES: u64 = 10 << 20;
const LOG_FILES: u32 = 3;
/// The size limit of the queue of logs and events. During a long database outage, the oldest messages are dropped
/// first.
const MAX_QUEUE_BYTES: u64 = 512 << 20;

/// The addresses that the broker listens on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Endpoints<'a> {
    pub(crate) addresses: &'a [IpAddr],
    /// The port for AMQP over TLS.
    pub(crate) amqps: u16,
    /// The Erlang distribution address.
    pub(crate) distribution: SocketAddr,
    pub(crate) management: Option<SocketAddr>,
}

/// All settings that a server is started with. The server is restarted when any of them changes.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct LaunchSettings {
    pub(crate) arguments: Vec<String>,
    pub(crate) environment: Vec<(&'static str, String)>,
    pub(crate) config: String,
    pub(crate) definitions: String,
    /// The revision of the installed files, so that a package update also restarts the running server.
    pub(crate) revision: String,
}

impl LaunchSettings {
    pub(crate) fn new(
        layout: &Layout,
        installation: &Installation,
        endpoints: Endpoints<'_>,
        user: &str,
        password: &str,
        salt: [u8; 4],
    ) -> Self {
        Self {
            arguments: arguments(layout, endpoints),
            environment: environment(layout, installation),
            config: config(layout, endpoints),
            definitions: definitions(user, password, salt).to_string(),
            revision: installation.revision.clone(),
        }
    }

    /// Returns a hash of all settings.
    pub(crate) fn fingerprint(&self) -> String {
        let mut hash = Sha256::new();
        for (key, value) in &self.environment {
            hash.update(format!("{key}={value}\0"));
        }
        for part in self
            .arguments
            .iter()
            .chain([&self.config, &self.definitions, &self.revision])
        {
            hash.update(part);
            hash.update([0]);
        }
        hash.finalize().iter().map(|byte| format!("{byte:02x}")).collect()
    }
}

/// Loads all modules of the running applications. Erlang otherwise loads a module at its first call, when an update may
/// have removed the file, or replaced it with one that does not match the loaded modules.
const PRELOAD_MODULES: &str = "[code:ensure_loaded(Module) || {App, _, _} <- application:which_applications(infinity), \
    {ok, Modules} <- [application:get_key(App, modules)], Module <- Modules]";
/// Preloading takes about two seconds of CPU time, so it waits until the node is serving.
const PRELOAD_DELAY_MILLISECONDS: u32 = 60_000;

fn arguments(layout: &Layout, endpoints: Endpoints<'_>) -> Vec<String> {
    // The manager's settings must override those that prelaunch derives from the environment, which include a plaintext
    // listener on port 5672. The epmd monitor is removed, because it starts an Erlang VM every minute to keep an unused
    // epmd running. DNS is turned off, because the server looks up its host name for every connection, and clients time
    // out while a DNS server does not respond.
    const BOOT: &str = "ok = inet_db:set_lookup([file]), \
        {ok, _} = application:ensure_all_started(rabbitmq_prelaunch, transient), \
        ok = application:set_env(rabbit, tcp_listeners, [], [{persistent, true}]), \
        rabbit:boot(), \
        supervisor:terminate_child(rabbit_sup, rabbit_epmd_monitor_sup), \
        supervisor:delete_child(rabbit_sup, rabbit_epmd_monitor_sup)";
    // The plugin takes half as much CPU time to start as the broker, so it waits until the node is serving. The broker
    // survives its failure, for example if the port is in use.
    const MANAGEMENT: &str = ", timer:sleep(20000), \
        catch rabbit:start_apps([rabbitmq_web_dispatch, rabbitmq_management_agent, rabbitmq_management])";
    let management = endpoints.management.map_or("", |_| MANAGEMENT);
    let preload = format!("spawn(fun() -> timer:sleep({PRELOAD_DELAY_MILLISECONDS}), {PRELOAD_MODULES} end)");
    let boot = format!("{BOOT}{management}, {preload}.");
    let distribution = endpoints.distribution.port().to_string();
    let interface = erlang_address(endpoints.distribution.ip());
    let config = layout.config_stem().display().to_string();
    #[rustfmt::skip]
    let arguments = [
        "-noinput", "-boot", "start_sasl", "-config", &config,
        // Use few schedulers and let idle ones sleep, because a manager's broker has little traffic.
        "+W", "w", "+S", "2:2", "+SDio", "4", "+sbwt", "none", "+sbwtdcpu", "none", "+sbwtdio", "none",
        "+MBas", "ageffcbf", "+MHas", "ageffcbf", "+MBlmbcs", "512", "+MHlmbcs", "512", "+MMmcs", "30",
        "+B", "i",
        "-sname", ERLANG_NODE_NAME, "-start_epmd", "false", "-erl_epmd_port", &distribution,
        "-kernel", "inet_dist_use_interface", &interface,
        "-kernel", "prevent_overlapping_partitions", "false",
        "-syslog", "logger", "[]", "-syslog", "syslog_error_logger", "false",
        "-eval", &boot,
    ];
    arguments.into_iter().map(str::to_owned).collect()
}

fn environment(layout: &Layout, installation: &Installation) -> Vec<(&'static str, String)> {
    let text = |path: &Path| path.display().to_string();
    let missing_file = text(&layout.base.join("none"));
    vec![
        ("HOME", text(&layout.base)),
        ("LANG", "C.UTF-8".into()),
        ("PATH", "/usr/local/bin:/usr/bin:/bin".into()),
        ("ERL_LIBS", text(&installation.home.join("plugins"))),
        // Nothing listens on this port. Erlang does not need epmd when the distribution port is fixed.
        ("ERL_EPMD_PORT", "1".into()),
        ("ERL_CRASH_DUMP_SECONDS", "0".into()),
        ("SYS_PREFIX", String::new()),
        ("RABBITMQ_HOME", text(&installation.home)),
        ("RABBITMQ_NODENAME", ERLANG_NODE_NAME.into()),
        ("RABBITMQ_CONF_ENV_FILE", "/dev/null".into()),
        ("RABBITMQ_CONFIG_FILE", missing_file.clone()),
        ("RABBITMQ_CONFIG_FILES", missing_file.clone()),
        ("RABBITMQ_ADVANCED_CONFIG_FILE", missing_file),
        ("RABBITMQ_ENABLED_PLUGINS_FILE", text(&layout.enabled_plugins())),
        ("RABBITMQ_PLUGINS_DIR", text(&layout.plugins())),
        ("RABBITMQ_MNESIA_BASE", text(&layout.data_dir())),
        ("RABBITMQ_LOG_BASE", text(&layout.logs())),
    ]
}

fn config(layout: &Layout, endpoints: Endpoints<'_>) -> String {
    let file = |path: &Path| erlang_string(&path.display().to_string());
    let listener = |address: &IpAddr| format!("{{{}, {}}}", erlang_string(&address.to_string()), endpoints.amqps);
    let listeners: Vec<String> = endpoints.addresses.iter().map(listener).collect();
    format!(
        "%% Written by Conclave before each start; changes are lost.\n\
         [{{rabbit, [\n\
         {{tcp_listeners, []}},\n\
         {{ssl_listeners, [{listeners}]}},\n\
         {{ssl_options, [{{cacertfile, {ca}}}, {{certfile, {certificate}}}, {{keyfile, {certificate}}},\n\
         \x20 {{verify, verify_peer}}, {{fail_if_no_peer_cert, false}}, {{versions, ['tlsv1.3', 'tlsv1.2']}}]}},\n\
         {{load_definitions, {definitions}}},\n\
         {{consumer_timeout, undefined}},\n\
         {{vm_memory_high_watermark, {{absolute, {MAX_MEMORY_BYTES}}}}},\n\
         {{disk_free_limit, {MIN_FREE_DISK_BYTES}}},\n\
         {{log, [{{console, [{{enabled, false}}]}},\n\
         \x20 {{file, [{{file, \"rabbitmq.log\"}}, {{level, info}}, {{size, {MAX_LOG_BYTES}}}, \
         {{count, {LOG_FILES}}}]}}]}}\n\
         ]}}{management}].\n",
        management = endpoints
            .management
            .map(|address| management_config(layout, address))
            .unwrap_or_default(),
        listeners = listeners.join(", "),
        ca = file(&layout.ca()),
        certificate = file(&layout.certificate()),
        definitions = file(&layout.definitions()),
    )
}

/// Returns the settings of the management API. It collects no message rates, which would cost CPU time on an idle node.
fn management_config(layout: &Layout, address: SocketAddr) -> String {
    format!(
        ",\n{{rabbitmq_management, [{{disable_management_stats, true}}, {{enable_queue_totals, true}},\n\
         \x20 {{listener, [{{ssl, true}}, {{ip, {ip}}}, {{port, {port}}}, \
         {{ssl_opts, [{{certfile, {certificate}}}, {{keyfile, {certificate}}}]}}]}}]}},\n\
         {{rabbitmq_management_agent, [{{disable_metrics_collector, true}}]}}",
        ip = erlang_string(&address.ip().to_string()),
        port = address.port(),
        certificate = erlang_string(&layout.certificate().display().to_string()),
    )
}

/// Returns the definitions of users, the virtual host and policies. With definitions, the server does not create
/// `guest`. RabbitMQ 3.8 accepts tags only as a string.
pub(super) fn definitions(user: &str, password: &str, salt: [u8; 4]) -> Value {
    json!({
        "users": [{
            "name": user, "password_hash": password_hash(password, salt), "tags": "administrator",
            "hashing_algorithm": "rabbit_password_hashing_sha256",
        }],
        "vhosts": [{"name": "/"}],
        "permissions": [{"user": user, "vhost": "/", "configure": ".*", "write": ".*", "read": ".*"}],
        "policies": [{
            "vhost": "/", "name": "bounded logs and events", "pattern": format!("^{LOGS_EVENTS_QUEUE}$"),
            "apply-to": "queues", "priority": 0,
            "definition": {"max-length-bytes": MAX_QUEUE_BYTES, "overflow": "drop-head"},
        }, {
            "vhost": "/",
            "name": "bounded queues of agents and of metrics",
            "pattern": format!("^({AGENT_PREFIX}|{METRICS_PREFIX})"),
            "apply-to": "queues", "priority": 0,
            "definition": {"max-length-bytes": 64 << 20, "overflow": "drop-head", "expires": 3_600_000},
        }],
        "queues": [], "exchanges": [], "bindings": [], "parameters": [], "global_parameters": [],
    })
}

/// Hashes a password in RabbitMQ's format: Base64 of the salt followed by the hash of the salt and password.
pub(super) fn password_hash(password: &str, salt: [u8; 4]) -> String {
    let hash = Sha256::new().chain_update(salt).chain_update(password).finalize();
    base64::engine::general_purpose::STANDARD.encode([salt.as_slice(), hash.as_slice()].concat())
}

/// Formats an Erlang string literal.
fn erlang_string(text: &str) -> String {
    format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""))
}

/// Formats an IP address as an Erlang tuple.
fn erlang_address(address: IpAddr) -> String {
    let parts: Vec<String> = match address {
        IpAddr::V4(address) => address.octets().iter().map(ToString::to_string).collect(),
        IpAddr::V6(address) => address.segments().iter().map(ToString::to_string).collect(),
    };
    format!("{{{}}}", parts.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn launch(port: u16) -> LaunchSettings {
        launch_with_revision(port, "1 2")
    }

    fn launch_with_revision(port: u16, revision: &str) -> LaunchSettings {
        let layout = Layout::new(Path::new("/data"));
        let installation = Installation {
            home: "/usr/lib/rabbitmq/lib/rabbitmq_server-3.10.8".into(),
            erl: "/usr/lib/erlang/bin/erl".into(),
            revision: revision.into(),
            newer: None,
        };
        let endpoints = Endpoints {
            addresses: &[IpAddr::from([10, 0, 0, 21])],
            amqps: port,
            distribution: SocketAddr::from(([127, 0, 0, 1], 25672)),
            management: None,
        };
        LaunchSettings::new(&layout, &installation, endpoints, "cloudify", "secret", [1, 2, 3, 4])
    }

    #[test]
    fn amqp_listens_on_the_node_address_and_distribution_on_loopback() {
        let launch = launch(5671);
        assert!(launch.config.contains("{ssl_listeners, [{\"10.0.0.21\", 5671}]}"));
        assert!(launch.config.contains("{tcp_listeners, []}"));
        let index = launch
            .arguments
            .iter()
            .position(|argument| argument == "inet_dist_use_interface");
        assert_eq!(launch.arguments[index.unwrap() + 1], "{127,0,0,1}");
    }

    #[test]
    fn no_secret_is_on_the_command_line_or_in_the_environment() {
        let launch = launch(5671);
        let visible = format!("{:?} {:?}", launch.arguments, launch.environment);
        assert!(!visible.contains("secret") && !launch.definitions.contains("secret"));
        assert!(!visible.contains("cookie"));
    }

    #[test]
    fn preloading_loads_the_modules_that_nothing_has_called() {
        let installation = Installation::find(None, &Layout::new(Path::new("/data"))).unwrap();
        let script = format!(
            "{{ok, _}} = application:ensure_all_started(sasl), false = code:is_loaded(systools), {PRELOAD_MODULES}, \
             {{file, _}} = code:is_loaded(systools), halt()."
        );
        let mut erl = std::process::Command::new(installation.erl);
        erl.env("ERL_CRASH_DUMP_SECONDS", "0").env("HOME", "/");
        let output = erl.args(["-noinput", "-eval", &script]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    #[test]
    fn the_fingerprint_changes_with_the_settings_and_the_programs() {
        assert_eq!(launch(5671).fingerprint(), launch(5671).fingerprint());
        assert_ne!(launch(5671).fingerprint(), launch(5672).fingerprint());
        assert_ne!(
            launch(5671).fingerprint(),
            launch_with_revision(5671, "1 3").fingerprint()
        );
    }

    #[test]
    fn passwords_are_hashed_as_rabbitmq_documents() {
        // This is the example from RabbitMQ's documentation on credentials.
        let hash = password_hash("test12", [0x90, 0x8d, 0xc6, 0x0a]);
        assert_eq!(hash, "kI3GCqW5JLMJa4iX1lo7X4D6XbYqlLgxIs30+P6tENUV2POR");
    }

    #[test]
    fn strings_and_addresses_are_formatted_for_erlang() {
        assert_eq!(erlang_string("/a \"b\"\\c"), "\"/a \\\"b\\\"\\\\c\"");
        assert_eq!(erlang_address("::1".parse().unwrap()), "{0,0,0,0,0,0,0,1}");
    }
}
