//! Tests the proxy and status monitoring for an external PostgreSQL, which the test itself starts and manages.

mod connector;
mod failover;

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use conclave_cluster_state::NodePorts;
use conclave_consensus::{BootstrapOptions, bootstrap_cluster, identity_dir};
use conclave_net::{CertificateAuthority, NodeIdentity, bind, new_key_and_request};
use conclave_postgres::{ExternalDatabase, ExternalOptions};
use conclave_runtime::Tasks;
use conclave_runtime::account::Account;
use conclave_status::details::ExternalPostgres;
use conclave_testkit::{TestPostgres, wait_until};
use tokio_postgres::{Client, NoTls};

/// Enables TLS on the server with a certificate from a new CA. Returns the path of the CA certificate.
async fn enable_tls(postgres: &TestPostgres, dir: &Path) -> std::path::PathBuf {
    let ca = CertificateAuthority::create("elsewhere").unwrap();
    let (key, request) = new_key_and_request("db").unwrap();
    let certificate = ca.sign(&request, "elsewhere", 1, "db", "127.0.0.1").unwrap();
    let account = Account::for_children("postgres").unwrap();
    for (name, text) in [("server.crt", &certificate), ("server.key", &key)] {
        let path = postgres.data_dir().join(name);
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        account.chown(&path).unwrap();
    }
    let direct = connect(postgres.port).await.unwrap();
    direct.batch_execute("ALTER SYSTEM SET ssl = on").await.unwrap();
    // From now on the server rejects connections without TLS.
    let access = postgres.data_dir().join("pg_hba.conf");
    std::fs::write(&access, "hostssl all all 127.0.0.1/32 scram-sha-256\n").unwrap();
    direct.batch_execute("SELECT pg_reload_conf()").await.unwrap();
    let file = dir.join("ca.pem");
    std::fs::write(&file, ca.certificate_pem()).unwrap();
    file
}

async fn connect(port: u16) -> Result<Client, tokio_postgres::Error> {
    let mut config = tokio_postgres::Config::new();
    config
        .host("127.0.0.1")
        .port(port)
        .user(TestPostgres::USER)
        .password(TestPostgres::PASSWORD)
        .dbname(TestPostgres::DATABASE);
    let (client, connection) = config.connect(NoTls).await?;
    Tasks::new("test").spawn("connection", async move {
        let _ended = connection.await;
    });
    Ok(client)
}

fn identity(dir: &Path) -> NodeIdentity {
    let options = BootstrapOptions {
        data_dir: dir.to_owned(),
        node_name: "node1".into(),
        address: "127.0.0.1".into(),
        ports: NodePorts::default(),
        settings: BTreeMap::new(),
    };
    bootstrap_cluster(&options).unwrap();
    NodeIdentity::load(&identity_dir(dir)).unwrap()
}

fn options(dir: &Path, port: u16, ca_file: Option<&Path>) -> ExternalOptions {
    let password_file = dir.join("password");
    if !password_file.exists() {
        std::fs::write(&password_file, TestPostgres::PASSWORD).unwrap();
    }
    ExternalOptions {
        host: "127.0.0.1".into(),
        port,
        user: TestPostgres::USER.into(),
        password_file,
        database: TestPostgres::DATABASE.into(),
        ca_file: ca_file.map(Path::to_owned),
        certificate_name: None,
    }
}

async fn start_external(options: ExternalOptions, identity: &NodeIdentity, tasks: &Tasks) -> (ExternalDatabase, u16) {
    let proxy = bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
    let port = proxy.local_addr().unwrap().port();
    let database = ExternalDatabase::start(options, identity, proxy, Duration::from_secs(15), tasks).unwrap();
    (database, port)
}

fn wait_for_status(
    database: &ExternalDatabase,
    description: &str,
    condition: impl Fn(&ExternalPostgres) -> bool,
) -> ExternalPostgres {
    wait_until(description, || condition(&database.status()));
    database.status()
}

#[tokio::test(flavor = "multi_thread")]
async fn external_database_is_proxied_and_monitored() {
    conclave_net::install_crypto_provider();
    let dir = tempfile::tempdir().unwrap();
    let postgres = TestPostgres::start().await;
    let ca_file = enable_tls(&postgres, dir.path()).await;
    let tasks = Tasks::new("test");
    let identity = identity(dir.path());
    let (database, port) = start_external(options(dir.path(), postgres.port, Some(&ca_file)), &identity, &tasks).await;
    let status = wait_for_status(&database, "the first health check", |status| status.cause.is_none());
    assert!(
        status.writable && status.tls && status.latency_ms.is_some(),
        "{status:?}"
    );
    assert!(
        status
            .version
            .is_some_and(|version| version.starts_with(char::is_numeric))
    );

    let client = connect(port).await.unwrap();
    let sql = "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()";
    let row = client.query_one(sql, &[]).await.unwrap();
    assert!(
        row.get::<_, bool>(0),
        "the server connection uses TLS although the client does not"
    );
    // libpq requests TLS first, and would use channel binding for its login.
    let mut psql = tokio::process::Command::new("psql");
    psql.args([
        "-h",
        "127.0.0.1",
        "-p",
        &port.to_string(),
        "-Atc",
        sql,
        TestPostgres::DATABASE,
        TestPostgres::USER,
    ]);
    let output = psql.env("PGPASSWORD", TestPostgres::PASSWORD).output().await.unwrap();
    assert_eq!(output.stdout, b"t\n", "{output:?}");

    // A read-only database is unusable, and the watcher detects that.
    let set = "ALTER SYSTEM SET default_transaction_read_only = on";
    client.batch_execute(set).await.unwrap();
    client.batch_execute("SELECT pg_reload_conf()").await.unwrap();
    let status = wait_for_status(&database, "the read-only database", |status| !status.writable);
    assert!(
        status.cause.as_ref().unwrap().contains("does not accept writes"),
        "{status:?}"
    );

    wait_until("the proxy to leave the server", || client.is_closed());
    assert!(connect(port).await.is_err());

    // Connections fail with the wrong CA, and without TLS when the server requires it.
    let other = dir.path().join("other.pem");
    let ca = CertificateAuthority::create("another").unwrap();
    std::fs::write(&other, ca.certificate_pem()).unwrap();
    let (wrong_ca, _) = start_external(options(dir.path(), postgres.port, Some(&other)), &identity, &tasks).await;
    let (plain, _) = start_external(options(dir.path(), postgres.port, None), &identity, &tasks).await;
    let rejected = |status: &ExternalPostgres| {
        status
            .cause
            .as_ref()
            .is_some_and(|cause| !cause.contains("not been checked"))
    };
    for (database, expected) in [(wrong_ca, "invalid peer certificate"), (plain, "no pg_hba.conf entry")] {
        let status = wait_for_status(&database, expected, rejected);
        assert!(
            !status.writable && status.cause.as_ref().unwrap().contains(expected),
            "{status:?}"
        );
    }

    drop(postgres);
    let status = wait_for_status(&database, "the loss of the database", |status| {
        status.cause.as_ref().is_some_and(|cause| cause.contains("refused"))
    });
    assert!(!status.writable && status.cause.is_some(), "{status:?}");
    tasks.stop(Duration::from_secs(5)).await;
}
