//! No connection to another host exposes a credential, unless the operator names that host
//! (docs/security/connections.md). Each row of that page's first table has a step here.

use std::sync::Arc;
use std::time::Duration;

use conclave_chaos_tests::{Api, TestCluster, wait_for};
use conclave_runtime::Tasks;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

const TIMEOUT: Duration = Duration::from_secs(120);
/// Linux connects this address to the mock on loopback, but it is not a loopback address, so it is not exempt.
const HOST: &str = "0.0.0.0";
const ADVICE: &str = "add 0.0.0.0 to the setting insecure_hosts";
const POSTGRES_SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];
/// Each connection has its own credential, which begins with this text.
const MARKER: &str = "MARKER";

/// A server without TLS, which records the first message of each connection and rejects it.
struct PlainServer {
    port: u16,
    received: Arc<Mutex<String>>,
}

impl PlainServer {
    async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let received = Arc::<Mutex<String>>::default();
        let record = Arc::clone(&received);
        Tasks::new("test").spawn("mock", async move {
            while let Ok((stream, _)) = listener.accept().await {
                let served = Self::serve(stream, port, &record).await;
                println!("the mock has served a connection: {served:?}");
            }
        });
        Self { port, received }
    }

    async fn serve(mut stream: TcpStream, port: u16, record: &Mutex<String>) -> std::io::Result<()> {
        let mut buffer = vec![0; 64 << 10];
        let length = stream.read(&mut buffer).await?;
        let message = &buffer[..length];
        record.lock().push_str(&String::from_utf8_lossy(message));
        let response = if message == POSTGRES_SSL_REQUEST {
            "N".to_owned()
        } else if message.starts_with(b"GET /moved") {
            format!("HTTP/1.1 302 Found\r\nlocation: http://{HOST}:{port}/?token={MARKER}-redirect\r\n\r\n")
        } else {
            "HTTP/1.1 403 Forbidden\r\ncontent-length: 0\r\nconnection: close\r\n\r\n".to_owned()
        };
        stream.write_all(response.as_bytes()).await
    }

    fn url(&self, rest: &str) -> String {
        format!("http://{HOST}:{}{rest}", self.port)
    }

    fn url_with_token(&self, kind: &str) -> String {
        self.url(&format!("/file.yaml?token={MARKER}-{kind}"))
    }

    async fn wait_for(&self, text: &str) {
        let find = || async { self.received.lock().contains(text).then_some(()) };
        wait_for(text, TIMEOUT, find).await;
    }
}

/// The kind of each attempted connection, and the message with which it has failed.
type Outcomes = Vec<(&'static str, String)>;

fn set(test: &TestCluster, assignment: &str) {
    let result = test.conclave(1, &["cluster", "settings", "set", assignment]);
    result.unwrap_or_else(|error| test.fail(&error));
}

fn text_of(result: Result<Value, String>) -> String {
    result.map_or_else(|error| error, |value| value.to_string())
}

async fn try_downloads(api: &Api, server: &PlainServer) -> Outcomes {
    let mut outcomes = Vec::new();
    let blueprint = "PUT /blueprints/app?blueprint_archive_url";
    let plugin = "POST /plugins?plugin_archive_url";
    for (kind, request, url) in [
        ("blueprint", blueprint, server.url_with_token("blueprint")),
        ("plugin", plugin, server.url_with_token("plugin")),
        ("redirect", blueprint, server.url("/moved")),
    ] {
        let encoded = String::from_iter(url.bytes().map(|byte| format!("%{byte:02x}")));
        let result = api.try_send(&format!("{request}={encoded}"), Value::Null).await;
        outcomes.push((kind, text_of(result)));
    }
    for (kind, import) in [
        ("import", server.url_with_token("import")),
        ("catalog", "plugin:missing".to_owned()),
    ] {
        let result = api.try_upload("app", &format!("imports: ['{import}']"), &[]).await;
        outcomes.push((kind, text_of(result)));
    }
    outcomes
}

async fn try_services(api: &Api, server: &PlainServer) -> Outcomes {
    let mut outcomes = Vec::new();
    let vault = json!({"url": server.url(""), "token": format!("{MARKER}-vault"), "path": "apps"});
    let manager = json!({"host": HOST, "port": server.port, "protocol": "http", "token": format!("{MARKER}-cloudify")});
    for (kind, connection) in [("vault", vault), ("cloudify", manager)] {
        let provider = json!({"name": kind, "type": kind, "connection_parameters": connection, "test": true});
        outcomes.push((kind, text_of(api.try_send("PUT /secrets-providers", provider).await)));
    }
    let ldap = json!({
        "ldap_server": format!("ldap://{HOST}:{}", server.port), "ldap_domain": "example.org",
        "ldap_username": "search", "ldap_password": format!("{MARKER}-ldap"),
    });
    outcomes.push(("ldap", text_of(api.try_send("POST /ldap", ldap).await)));
    let webhook = json!({"url": server.url(&format!("/{MARKER}-webhook"))});
    let mut result = api.try_send("PUT /webhooks/chat", webhook).await;
    if result.is_ok() {
        result = api.try_send("POST /webhooks/chat/test", json!({})).await;
    }
    outcomes.push(("webhook", text_of(result)));
    outcomes
}

/// Returns a deployment's name and blueprint for each kind of operation that connects to the server.
fn operation_blueprints(server: &PlainServer) -> Vec<(&'static str, String)> {
    let with_create = |implementation: &str| {
        let create = json!({"implementation": implementation, "executor": "central_deployment_agent"});
        let interfaces = json!({"cloudify.interfaces.lifecycle": {"create": create}});
        let node = json!({"type": "cloudify.nodes.Root", "interfaces": interfaces});
        format!("node_templates: {}\n", json!({"app": node}))
    };
    let plugin = json!({"executor": "central_deployment_agent", "source": server.url_with_token("source")});
    let client = json!({"host": HOST, "port": server.port, "token": format!("{MARKER}-component")});
    let config = json!({"blueprint": {"id": "leaf", "external_resource": true}, "deployment": {"id": "child"}});
    let properties = json!({"client": client, "resource_config": config});
    let component = json!({"app": {"type": "cloudify.nodes.Component", "properties": properties}});
    let plugins = format!("plugins: {}\n", json!({"remote": plugin}));
    vec![
        ("script", with_create(&server.url_with_token("script"))),
        ("source", plugins + &with_create("remote.tasks.create")),
        ("component", format!("node_templates: {component}")),
    ]
}

async fn try_operations(api: &Api, server: &PlainServer, prefix: &str) -> Outcomes {
    let mut outcomes = Vec::new();
    for (kind, blueprint) in operation_blueprints(server) {
        let id = format!("{prefix}-{kind}");
        api.deploy(&id, &blueprint, &[]).await;
        let started = api.start(&id, "install", json!({})).await;
        outcomes.push((kind, api.finish(&started["id"]).await["error"].to_string()));
    }
    outcomes
}

fn try_backups(test: &TestCluster, server: &PlainServer) -> (&'static str, String) {
    let key_file = test.dir().join("s3-key");
    std::fs::write(&key_file, "a secret access key").unwrap();
    let endpoint = format!("backup.s3.endpoint={}", server.url(""));
    let id = format!("backup.s3.access_key_id={MARKER}-s3");
    let key = format!("backup.s3.secret_access_key_file={}", key_file.display());
    let target = "backup.target=s3://bucket";
    let result = test.conclave(1, &["cluster", "settings", "set", target, &endpoint, &id, &key]);
    ("s3", text_of(result))
}

async fn try_all(test: &TestCluster, server: &PlainServer, prefix: &str) -> Outcomes {
    let api = test.api(1);
    let mut outcomes = try_downloads(&api, server).await;
    outcomes.extend(try_services(&api, server).await);
    outcomes.extend(try_operations(&api, server, prefix).await);
    outcomes.push(try_backups(test, server));
    outcomes
}

/// Starts the connections that the node repeats by itself, and waits until it has refused each.
async fn start_background_connections(test: &TestCluster, server: &PlainServer) {
    let webhook = json!({"url": server.url(&format!("/{MARKER}-events")), "format": "slack"});
    set(test, &format!("status_api.webhooks={}", json!([webhook])));
    let consul = test.consul(1);
    let check = json!({
        "Name": "web", "HTTP": server.url("/"), "Interval": "1s",
        "Header": {"Authorization": [format!("{MARKER}-check")]},
    });
    let registered = consul.put_path("/v1/agent/check/register", check.to_string()).await;
    registered.unwrap();
    let is_refused = || async {
        let checks = consul.json("/v1/agent/checks").await?;
        checks["web"]["Output"].as_str()?.contains(ADVICE).then_some(())
    };
    wait_for("the refused check", TIMEOUT, is_refused).await;
    // This change is an event for the webhook.
    set(test, "workflows.task_retries=0");
    test.wait_for_cause(1, "webhook_failing").await;
    let is_logged = || async { test.log(1).contains(ADVICE).then_some(()) };
    wait_for("the refused webhook", TIMEOUT, is_logged).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_kind_of_connection_withholds_its_credential_until_the_operator_names_the_host() {
    let server = PlainServer::start().await;
    let test = TestCluster::minimal(1).await;
    set(&test, &format!("uploads.allowed_addresses={HOST}"));
    set(
        &test,
        &format!("uploads.plugin_catalog={}", server.url_with_token("catalog")),
    );
    start_background_connections(&test, &server).await;

    for (kind, message) in try_all(&test, &server, "refused").await {
        assert!(message.contains(ADVICE), "{kind}: {message}");
    }
    let received = server.received.lock().clone();
    assert!(!received.contains(MARKER), "{received}");
    assert!(
        received.contains("GET /moved"),
        "a download without credentials needs no TLS"
    );

    set(&test, &format!("insecure_hosts={HOST}"));
    for (kind, message) in try_all(&test, &server, "named").await {
        assert!(!message.contains(ADVICE), "{kind}: {message}");
        server.wait_for(&format!("{MARKER}-{kind}")).await;
    }
    for kind in ["check", "events"] {
        server.wait_for(&format!("{MARKER}-{kind}")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_restart_or_setting_cuts_the_nodes_off_from_a_database_without_tls() {
    let server = PlainServer::start().await;
    let test = TestCluster::minimal(1).await;
    // As before an upgrade, only the next manager would be affected by this server's lack of TLS.
    let password_file = test.dir().join("password");
    std::fs::write(&password_file, MARKER).unwrap();
    let database = json!({"host": HOST, "port": server.port, "user": "a", "name": "a", "password_file": password_file});
    test.configure(1, &format!("external_database: {database}\n"));

    let refusal = test.conclave(1, &["cluster", "restart", "--rolling"]).unwrap_err();
    assert!(
        refusal.contains("no node was restarted") && refusal.contains(ADVICE),
        "{refusal}"
    );
    set(&test, &format!("insecure_hosts={HOST}"));
    let replaced = test.conclave(1, &["cluster", "settings", "set", "insecure_hosts=other.test"]);
    let refusal = replaced.unwrap_err();
    assert!(refusal.contains(ADVICE), "{refusal}");
}
