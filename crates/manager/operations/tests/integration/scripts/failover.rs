//! A script's requests fail over between managers.

use axum::Router;
use conclave_net::{
    CaBundle, CertificateAuthority, ClusterKey, Credentials, MemberKeys, NodeIdentity, ServerTls, new_key_and_request,
};
use tokio::net::TcpListener;

use super::*;

const HUNG_HOST: &str = "127.0.0.2";
const HEALTHY_HOST: &str = "127.0.0.1";

fn identity() -> NodeIdentity {
    let authority = CertificateAuthority::create("c1").unwrap();
    let authority_pem = authority.certificate_pem();
    let (key, request) = new_key_and_request("node1").unwrap();
    let certificate = authority.sign(&request, "c1", 1, "node1", HEALTHY_HOST).unwrap();
    let cluster_key = ClusterKey::from_bytes(&[1; 32]).unwrap();
    let credentials = Credentials::new(certificate, key, authority_pem).unwrap();
    NodeIdentity {
        cluster_id: "c1".into(),
        node_id: 1,
        name: "node1".into(),
        ca_bundle: CaBundle::new(authority_pem).unwrap(),
        member_keys: MemberKeys::first(&credentials, authority_pem, &cluster_key).unwrap(),
        credentials,
        generation: 0,
        cluster_key,
        addresses: conclave_net::AddressBook::default(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn upload_deployment_file_succeeds_when_the_first_manager_hangs() {
    let healthy = TcpListener::bind((HEALTHY_HOST, 0)).await.unwrap();
    let port = healthy.local_addr().unwrap().port();
    // The kernel accepts connections that no process reads, as it does for a frozen manager.
    let _hung = TcpListener::bind((HUNG_HOST, port)).await.unwrap();
    let (sender, mut uploads) = tokio::sync::mpsc::unbounded_channel();
    let store = move |body: String| async move { sender.send(body).unwrap() };
    let path = "/resources/deployments/default_tenant/d1/state.txt";
    let router = Router::new().route(path, axum::routing::put(store));
    let identity = identity();
    let tasks = Tasks::new("test");
    conclave_net::serve(
        &tasks,
        "manager",
        healthy,
        ServerTls::for_users(&identity).unwrap(),
        router,
    );

    let root = create_test_root();
    let options = execution_environment_options(root.path(), |_| {});
    let mut python = python(root.path());
    python.api = ApiAccess::new(
        vec![HUNG_HOST.into(), HEALTHY_HOST.into()],
        port,
        identity.ca_bundle.clone(),
    );
    let fixture = Fixture {
        runner: Dispatcher::new(options, python).unwrap(),
        recorder: Arc::default(),
        root,
    };
    let script = "#!/bin/sh -e\necho my-state > state\nctx upload-deployment-file state.txt \"$PWD/state\"";
    let outcome = fixture.run(script).await;
    assert!(!matches!(outcome, Outcome::Failed(_)), "{outcome:?}");
    assert!(uploads.try_recv().unwrap().contains("my-state"));
}
