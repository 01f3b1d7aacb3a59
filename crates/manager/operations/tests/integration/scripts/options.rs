//! Tests of the inputs that control how a script is downloaded and how its output is logged.

use std::time::Duration;

use axum::routing::get;
use conclave_net::{
    AddressBook, CaBundle, CertificateAuthority, ClusterKey, Credentials, MemberKeys, NodeIdentity, ServerTls,
    new_key_and_request,
};
use conclave_operations::Outcome;
use conclave_runtime::{Shutdown, Tasks};
use serde_json::{Value, json};

use super::{Fixture, Recorder, call, failure};

/// Starts an HTTPS server with a certificate from this CA, and returns the URL of its script.
async fn start_https_server(authority: &CertificateAuthority, tasks: &Tasks) -> String {
    let (key_pem, request) = new_key_and_request("node1").unwrap();
    let certificate_pem = authority.sign(&request, "c1", 1, "node1", "127.0.0.1").unwrap();
    let cluster_key = ClusterKey::from_bytes(&[1; 32]).unwrap();
    let credentials = Credentials::new(certificate_pem, key_pem, authority.certificate_pem()).unwrap();
    let identity = NodeIdentity {
        cluster_id: "c1".into(),
        node_id: 1,
        name: "node1".into(),
        ca_bundle: CaBundle::new(authority.certificate_pem()).unwrap(),
        member_keys: MemberKeys::first(&credentials, authority.certificate_pem(), &cluster_key).unwrap(),
        credentials,
        generation: 0,
        cluster_key,
        addresses: AddressBook::default(),
    };
    let tls = ServerTls::for_users(&identity).unwrap();
    let listener = conclave_net::bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
    let address = listener.local_addr().unwrap();
    let router = axum::Router::new().route("/x.sh", get(async || "#!/bin/sh\nctx returns downloaded"));
    conclave_net::serve(tasks, "scripts", listener, tls, router);
    format!("https://{address}/x.sh")
}

#[tokio::test(flavor = "multi_thread")]
async fn ssl_cert_content_verifies_the_server_of_a_script() {
    let fixture = Fixture::new(Recorder::default());
    let tasks = Tasks::new("server");
    let authority = CertificateAuthority::create("c1").unwrap();
    let url = start_https_server(&authority, &tasks).await;
    let run = async |certificates: Option<&str>| {
        let inputs = json!({"script_path": url, "ssl_cert_content": certificates});
        fixture.run_call(call(inputs), Shutdown::never()).await
    };

    let trusted = run(Some(authority.certificate_pem())).await;
    assert_eq!(trusted, Outcome::Succeeded("downloaded".into()));

    let other_authority = CertificateAuthority::create("c2").unwrap();
    for certificates in [None, Some(other_authority.certificate_pem())] {
        let error = failure(run(certificates).await);
        assert!(error.message.contains("invalid peer certificate"), "{}", error.message);
    }
    tasks.stop(Duration::from_secs(5)).await;
}

#[tokio::test]
async fn log_stdout_and_log_stderr_select_the_logged_streams() {
    for (process, logs_stdout, logs_stderr) in [
        (json!({}), true, true),
        (json!({"log_stdout": false}), false, true),
        (json!({"log_stderr": false}), true, false),
        (json!({"log_stdout": false, "log_stderr": false}), false, false),
    ] {
        let fixture = Fixture::new(Recorder::default());
        let inputs = json!({"script_source": "echo output; echo warning >&2", "process": process});
        let outcome = fixture.run_call(call(inputs), Shutdown::never()).await;
        assert_eq!(outcome, Outcome::Succeeded(Value::Null));
        assert_eq!(fixture.recorder.has_line("info <out> output"), logs_stdout, "{process}");
        assert_eq!(
            fixture.recorder.has_line("info <err> warning"),
            logs_stderr,
            "{process}"
        );
    }
}
