//! The connector accepts the servers that a manager can use, and names the problem of every other.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use conclave_postgres::ExternalOptions;
use conclave_runtime::account::Account;
use conclave_testkit::{TestPostgres, wait_for_value};

use super::{connect, enable_tls, options};

const ACCEPTED: &str = "the server is usable";

/// Waits for an outcome, because the servers start and reload in the background.
async fn expect_outcome(options: &ExternalOptions, expected: &str) {
    let outcome = || async {
        match options.connect().await {
            Ok(session) => session.warning.unwrap_or_else(|| ACCEPTED.to_owned()),
            Err(error) => error.to_string(),
        }
    };
    wait_for_value(expected, outcome, |outcome: &String| outcome.contains(expected)).await;
}

#[tokio::test]
async fn connector_rereads_the_password_and_requires_utf8() {
    let dir = tempfile::tempdir().unwrap();
    let postgres = TestPostgres::start().await;
    let mut options = options(dir.path(), postgres.port, None);
    let admin = connect(postgres.port).await.unwrap();
    admin
        .batch_execute("ALTER ROLE conclave PASSWORD 'second'")
        .await
        .unwrap();
    expect_outcome(&options, "password authentication failed").await;
    std::fs::remove_file(&options.password_file).unwrap();
    expect_outcome(&options, "password_file").await;
    std::fs::write(&options.password_file, "second\n").unwrap();
    expect_outcome(&options, ACCEPTED).await;

    let create = "CREATE DATABASE latin ENCODING LATIN1 LOCALE 'C' TEMPLATE template0";
    admin.batch_execute(create).await.unwrap();
    options.database = "latin".into();
    expect_outcome(&options, "LATIN1, but UTF8 is required").await;
    assert!(options.connect().await.is_err());
}

#[tokio::test]
async fn a_server_on_another_host_needs_verified_tls_or_an_exception() {
    conclave_net::install_crypto_provider();
    let dir = tempfile::tempdir().unwrap();
    let postgres = TestPostgres::start().await;
    let mut options = options(dir.path(), postgres.port, None);
    // Linux connects this address to loopback, but it is not exempt from TLS.
    options.host = "0.0.0.0".into();
    expect_outcome(&options, "does not support TLS, so the password was not sent").await;
    conclave_net::set_insecure_hosts(&[options.host.clone()]);
    expect_outcome(&options, ACCEPTED).await;

    conclave_net::set_insecure_hosts(&[]);
    let ca_file = enable_tls(&postgres, dir.path()).await;
    expect_outcome(&options, "UnknownIssuer").await;
    assert!(options.check_tls().await.unwrap_err().is_insecure());
    options.ca_file = Some(ca_file);
    options.certificate_name = Some("127.0.0.1".into());
    expect_outcome(&options, ACCEPTED).await;
}

fn openssl(dir: &Path, arguments: &str) {
    let output = Command::new("openssl")
        .args(arguments.split_whitespace())
        .current_dir(dir)
        .output()
        .unwrap();
    assert!(output.status.success(), "{arguments}: {output:?}");
}

#[tokio::test]
async fn connector_verifies_common_names_like_libpq() {
    const NEW_KEY: &str = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";
    const PLAIN: &str = "basicConstraints=CA:FALSE";
    let postgres = TestPostgres::start().await;
    let admin = connect(postgres.port).await.unwrap();
    let dir = postgres.data_dir();
    let ca_file = enable_tls(&postgres, &dir).await;
    for name in ["ca", "other"] {
        openssl(
            &dir,
            &format!("req -x509 {NEW_KEY} -subj /CN=root -keyout {name}.key -out {name}.pem"),
        );
    }
    let mut options = options(&dir, postgres.port, Some(&ca_file));
    // Without extensions, OpenSSL 3.0 creates version 1. Each outcome differs from the previous one.
    let cases = [
        ("127.0.0.1", PLAIN, "ca", "1.3", ACCEPTED),
        ("127.0.0.1", PLAIN, "other", "1.3", "invalid peer certificate"),
        ("127.0.0.1", "", "ca", "1.3", ACCEPTED),
        ("127.0.0.1", "", "other", "1.3", "invalid peer certificate"),
        ("127.0.0.1", "", "ca", "1.2", ACCEPTED),
        ("another", "", "ca", "1.3", "is for \"another\""),
        (
            "127.0.0.1",
            "subjectAltName=IP:127.0.0.2",
            "ca",
            "1.3",
            "not valid for name",
        ),
        ("project:instance", PLAIN, "ca", "1.2", "is for \"project:instance\""),
    ];
    for (name, extension, issuer, version, expected) in cases {
        openssl(&dir, &format!("req -new -key server.key -subj /CN={name} -out request"));
        let mut sign = format!("x509 -req -in request -CA {issuer}.pem -CAkey {issuer}.key -out server.crt");
        if !extension.is_empty() {
            std::fs::write(dir.join("extension"), extension).unwrap();
            sign.push_str(" -extfile extension");
        }
        openssl(&dir, &sign);
        let set_version = format!("ALTER SYSTEM SET ssl_max_protocol_version = 'TLSv{version}'");
        admin.batch_execute(&set_version).await.unwrap();
        admin.batch_execute("SELECT pg_reload_conf()").await.unwrap();
        expect_outcome(&options, expected).await;
    }
    options.certificate_name = Some("project:instance".into());
    expect_outcome(&options, ACCEPTED).await;
    options.certificate_name = None;
    options.ca_file = Some(dir.join("server.crt"));
    expect_outcome(&options, ACCEPTED).await;
}

#[tokio::test]
async fn connector_names_transaction_pooling_and_accepts_session_pooling() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
    let postgres = TestPostgres::start().await;
    let port = std::net::TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap()
        .port();
    let mut config = format!(
        "[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\nauth_type = any\n[databases]\n"
    );
    let server = format!(
        "host=127.0.0.1 port={} dbname=postgres user=conclave password=test",
        postgres.port
    );
    let modes = [
        ("session", ACCEPTED),
        ("transaction", "transaction pooling"),
        ("statement", "statement pooling"),
    ];
    for (mode, _) in modes {
        config.push_str(&format!("{mode} = {server} pool_mode={mode}\n"));
    }
    let file = dir.path().join("pgbouncer.ini");
    std::fs::write(&file, config).unwrap();
    let mut command = tokio::process::Command::new("/usr/sbin/pgbouncer");
    Account::for_children("postgres").unwrap().apply(command.arg(file));
    let _pooler = command.kill_on_drop(true).spawn().unwrap();
    let mut options = options(dir.path(), port, None);
    for (mode, expected) in modes {
        options.database = mode.into();
        expect_outcome(&options, expected).await;
    }
}
