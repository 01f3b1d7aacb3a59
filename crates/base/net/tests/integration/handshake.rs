//! Tests of TLS authentication between nodes and users, with real connections on ephemeral ports.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use conclave_net::{
    CaBundle, CertificateAuthority, ClusterKey, Credentials, Generation, Generations, HttpsClient, MemberKeys,
    NodeIdentity, PeerConnector, PeerIdentity, ServerTls, accept_peers, bind, new_key_and_request, serve,
};
use conclave_runtime::Tasks;
use http_body_util::Full;
use jiff::SignedDuration;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

pub fn identity(authority: &CertificateAuthority, cluster_id: &str, node_id: u64) -> NodeIdentity {
    identity_with_lifetime(authority, cluster_id, node_id, SignedDuration::from_hours(24))
}

fn identity_with_lifetime(
    authority: &CertificateAuthority,
    cluster_id: &str,
    node_id: u64,
    lifetime: SignedDuration,
) -> NodeIdentity {
    let name = format!("node{node_id}");
    let (key_pem, request) = new_key_and_request(&name).unwrap();
    let certificate_pem = authority
        .sign_with_lifetime(&request, cluster_id, node_id, &name, "127.0.0.1", lifetime)
        .unwrap();
    let cluster_key = ClusterKey::from_bytes(&[1; 32]).unwrap();
    let credentials = Credentials::new(certificate_pem, key_pem, authority.certificate_pem()).unwrap();
    NodeIdentity {
        cluster_id: cluster_id.into(),
        node_id,
        name,
        ca_bundle: CaBundle::new(authority.certificate_pem()).unwrap(),
        member_keys: MemberKeys::first(&credentials, authority.certificate_pem(), &cluster_key).unwrap(),
        credentials,
        generation: 0,
        cluster_key,
        addresses: conclave_net::AddressBook::default(),
    }
}

/// Listens as a node and responds to each peer with that peer's node ID.
async fn listen(tasks: &Tasks, identity: &NodeIdentity) -> SocketAddr {
    let listener = bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
    let address = listener.local_addr().unwrap();
    let tls = ServerTls::for_peers(identity).unwrap();
    accept_peers(
        tasks,
        "test",
        listener,
        tls,
        |mut stream, peer: PeerIdentity| async move {
            stream.write_all(&[peer.node_id as u8]).await.unwrap();
            stream.shutdown().await.unwrap();
        },
    );
    address
}

async fn greet(client: &NodeIdentity, server_id: u64, address: SocketAddr) -> Result<u8, String> {
    let connector = PeerConnector::new(client).unwrap();
    let mut stream = connector
        .connect(server_id, "127.0.0.1", address.port())
        .await
        .map_err(|error| error.to_string())?;
    // In TLS 1.3, the client only sees the server's rejection on its first read.
    stream.read_u8().await.map_err(|error| error.to_string())
}

#[tokio::test]
async fn nodes_of_one_cluster_authenticate_each_other() {
    let authority = CertificateAuthority::create("c1").unwrap();
    let one = identity(&authority, "c1", 1);
    let two = identity(&authority, "c1", 2);
    let tasks = Tasks::new("test");
    let address = listen(&tasks, &one).await;
    assert_eq!(greet(&two, 1, address).await, Ok(2));
    let error = greet(&two, 3, address).await.unwrap_err();
    assert!(
        error.contains("node-3.c1"),
        "the client must detect that it reached the wrong node: {error}"
    );
    tasks.stop(Duration::from_secs(5)).await;
}

#[tokio::test]
async fn certificates_from_another_ca_are_rejected() {
    let ours = CertificateAuthority::create("c1").unwrap();
    let theirs = CertificateAuthority::create("c1").unwrap();
    let server = identity(&ours, "c1", 1);
    let mut foreign_node = identity(&theirs, "c1", 2);
    // The foreign node trusts this cluster's CA, so the rejection must come from the server.
    foreign_node.member_keys = MemberKeys::first(
        &foreign_node.credentials,
        &server.ca_bundle.pem(),
        &foreign_node.cluster_key,
    )
    .unwrap();
    let tasks = Tasks::new("test");
    let address = listen(&tasks, &server).await;
    assert!(greet(&foreign_node, 1, address).await.is_err());
    tasks.stop(Duration::from_secs(5)).await;
}

/// A buffer that captures log output.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl Log {
    fn text(&self) -> String {
        String::from_utf8_lossy(&self.0.lock()).into_owned()
    }
}

impl std::io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

// The runtime has one thread, so that the listener's log lines reach this test's subscriber.
#[tokio::test(flavor = "current_thread")]
async fn expired_certificate_is_rejected_and_reason_is_logged() {
    let log = Log::default();
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt().with_writer(move || writer.clone()).finish();
    let _logging = tracing::subscriber::set_default(subscriber);
    let authority = CertificateAuthority::create("c1").unwrap();
    let server = identity(&authority, "c1", 1);
    let expired = identity_with_lifetime(&authority, "c1", 2, SignedDuration::from_secs(-60));
    let tasks = Tasks::new("test");
    let address = listen(&tasks, &server).await;
    let error = greet(&expired, 1, address).await.unwrap_err();
    assert!(error.to_lowercase().contains("expired"), "{error}");
    tasks.stop(Duration::from_secs(5)).await;
    let text = log.text();
    assert!(
        text.contains("TLS handshake failed") && text.contains("expired"),
        "{text}"
    );
}

#[tokio::test]
async fn identity_round_trips_through_disk() {
    let authority = CertificateAuthority::create("c1").unwrap();
    let original = identity(&authority, "c1", 7);
    let dir = tempfile::tempdir().unwrap();
    assert!(!NodeIdentity::exists(dir.path()));
    original.store(dir.path()).unwrap();
    let read = NodeIdentity::load(dir.path()).unwrap();
    let pems = |identity: &NodeIdentity| (identity.credentials.certificate_pem(), identity.credentials.key_pem());
    assert_eq!((read.node_id, pems(&read)), (7, pems(&original)));
    assert_eq!(read.cluster_key, original.cluster_key);
    let reloaded = CertificateAuthority::load(authority.certificate_pem(), &authority.key_pem()).unwrap();
    let new_node = identity(&reloaded, "c1", 8);
    let tasks = Tasks::new("test");
    let address = listen(&tasks, &read).await;
    assert_eq!(greet(&new_node, 7, address).await, Ok(8));
    tasks.stop(Duration::from_secs(5)).await;
}

#[tokio::test]
async fn renewed_credentials_are_used_from_the_next_handshake_on() {
    let authority = CertificateAuthority::create("c1").unwrap();
    let server = identity(&authority, "c1", 1);
    let client = identity_with_lifetime(&authority, "c1", 2, SignedDuration::from_secs(-60));
    let tasks = Tasks::new("test");
    let address = listen(&tasks, &server).await;
    let connector = PeerConnector::new(&client).unwrap();
    let greet = async || {
        let mut stream = connector.connect(1, "127.0.0.1", address.port()).await.ok()?;
        stream.read_u8().await.ok()
    };
    assert_eq!(greet().await, None, "an expired certificate is rejected");
    let (key_pem, request) = new_key_and_request("node2").unwrap();
    let renewed = authority.sign(&request, "c1", 2, "node2", "127.0.0.1").unwrap();
    let with = |key_pem| MemberKeys::new(client.member_keys.generations(), renewed.clone(), key_pem);
    let mismatched = with(server.credentials.key_pem());
    assert!(
        mismatched.is_err(),
        "a key that does not match the certificate is rejected"
    );
    client.member_keys.replace(&with(key_pem).unwrap());
    assert_eq!(
        greet().await,
        Some(2),
        "a connector created before the renewal uses the new certificate"
    );
    tasks.stop(Duration::from_secs(5)).await;
}

/// Returns the node's member keys in a new generation, signed by that generation's CA.
fn rotated_keys(identity: &NodeIdentity, authority: &CertificateAuthority, generations: &Generations) -> MemberKeys {
    let (key_pem, request) = new_key_and_request(&identity.name).unwrap();
    let id = identity.node_id;
    let name = &identity.name;
    let certificate = authority.sign(&request, &identity.cluster_id, id, name, "127.0.0.1");
    MemberKeys::new(generations.clone(), certificate.unwrap(), key_pem).unwrap()
}

#[tokio::test]
async fn previous_generation_is_trusted_until_rotation_completes() {
    let first = CertificateAuthority::create("c1").unwrap();
    let one = identity(&first, "c1", 1);
    let two = identity(&first, "c1", 2);
    let removed = identity(&first, "c1", 3);
    let (second, bridge) = first.create_successor("second").unwrap();
    let generations = Generations {
        current: Generation {
            id: "second".into(),
            authority: second.certificate_pem().into(),
            bridge,
            secret: vec![2; 32],
        },
        former: Some(two.member_keys.generations().current),
    };
    let tasks = Tasks::new("test");
    let address_one = listen(&tasks, &one).await;
    let address_two = listen(&tasks, &two).await;
    one.member_keys.replace(&rotated_keys(&one, &second, &generations));
    assert_eq!(
        greet(&two, 1, address_one).await,
        Ok(2),
        "a node without the new generation is still trusted"
    );
    assert_eq!(
        greet(&one, 2, address_two).await,
        Ok(1),
        "a node without the new generation trusts the new certificates"
    );
    two.member_keys.replace(&rotated_keys(&two, &second, &generations));
    let resuming_connector = PeerConnector::new(&removed).unwrap();
    let greet_resumed = async || {
        let mut stream = resuming_connector
            .connect(1, "127.0.0.1", address_one.port())
            .await
            .ok()?;
        stream.read_u8().await.ok()
    };
    assert_eq!(greet_resumed().await, Some(3));
    for member in [&one, &two] {
        member
            .member_keys
            .replace(&member.member_keys.without_previous().unwrap());
    }
    assert_eq!(greet(&two, 1, address_one).await, Ok(2));
    assert_eq!(
        greet_resumed().await,
        None,
        "cached TLS sessions expire with their generation"
    );
    let forged = identity(&first, "c1", 2);
    assert!(
        greet(&forged, 1, address_one).await.is_err(),
        "a certificate that the first CA issues for another node is rejected"
    );

    let dir = tempfile::tempdir().unwrap();
    one.store(dir.path()).unwrap();
    let read = NodeIdentity::load(dir.path()).unwrap();
    assert_eq!(greet(&read, 2, address_two).await, Ok(1));
    assert_eq!(read.member_keys.passwords("a"), one.member_keys.passwords("a"));
    assert_ne!(read.member_keys.passwords("a"), removed.member_keys.passwords("a"));
    let users = |identity: &NodeIdentity| identity.credentials.certificate_pem();
    assert_eq!(users(&read), users(&one), "the user-facing certificate is unchanged");
    tasks.stop(Duration::from_secs(5)).await;
}

#[tokio::test]
async fn users_verify_the_server_and_are_served() {
    let authority = CertificateAuthority::create("c1").unwrap();
    let server = identity(&authority, "c1", 1);
    let tasks = Tasks::new("test");
    let listener = bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
    let address = listener.local_addr().unwrap();
    let router = axum::Router::new().route("/hello", axum::routing::get(|| async { "hello" }));
    serve(&tasks, "test", listener, ServerTls::for_users(&server).unwrap(), router);
    let request = || {
        http::Request::get(format!("https://{address}/hello"))
            .body(Full::new(Bytes::new()))
            .unwrap()
    };
    let client = HttpsClient::trusting(&server.ca_bundle).unwrap();
    let response = client.send(request(), Duration::from_secs(5)).await.unwrap();
    assert_eq!((response.status, response.body.as_ref()), (200, b"hello".as_slice()));
    let other = CertificateAuthority::create("c1").unwrap();
    let untrusting_client = HttpsClient::trusting(&CaBundle::new(other.certificate_pem()).unwrap()).unwrap();
    let error = untrusting_client
        .send(request(), Duration::from_secs(5))
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("certificate"), "{error}");
    tasks.stop(Duration::from_secs(5)).await;
}

#[tokio::test]
async fn connection_limit_applies_per_address_and_exempts_peers() {
    let authority = CertificateAuthority::create("c1").unwrap();
    let server = identity(&authority, "c1", 1);
    let peer = identity(&authority, "c1", 2);
    let tasks = Tasks::new("test");
    let listener = bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
    let address = listener.local_addr().unwrap();
    let router = axum::Router::new().route("/", axum::routing::get(|| async {}));
    serve(
        &tasks,
        "test",
        listener,
        ServerTls::for_users_and_peers(&server).unwrap(),
        router,
    );
    // Each client keeps its connection open for the next request.
    let connect = async || {
        let client = HttpsClient::trusting(&server.ca_bundle).unwrap();
        let request = http::Request::get(format!("https://{address}/")).body(Full::new(Bytes::new()));
        let response = client.send(request.unwrap(), Duration::from_secs(5)).await;
        response.map(|_| client)
    };
    let mut clients = Vec::new();
    while let Ok(client) = connect().await {
        clients.push(client);
        assert!(clients.len() <= 2048, "one address exceeded its connection limit");
    }
    let connector = PeerConnector::new(&peer).unwrap();
    let mut stream = connector.connect(1, "127.0.0.1", address.port()).await.unwrap();
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await.unwrap();
    assert_eq!(stream.read_u8().await.unwrap(), b'H', "a peer is served");
    clients.pop().unwrap();
    // The server notices the closed connection shortly afterwards.
    while connect().await.is_err() {}
    tasks.stop(Duration::from_secs(5)).await;
}

#[tokio::test(start_paused = true)]
#[expect(clippy::disallowed_methods, reason = "the test plays a plain client or server")]
async fn handshake_times_out_after_30_seconds() {
    let tasks = Tasks::new("test");
    let authority = CertificateAuthority::create("c1").unwrap();
    let address = listen(&tasks, &identity(&authority, "c1", 1)).await;
    let started = tokio::time::Instant::now();
    let mut silent = tokio::net::TcpStream::connect(address).await.unwrap();
    silent.read_u8().await.unwrap_err();
    // The clock is simulated.
    assert_eq!(started.elapsed().as_secs(), 30);
    tasks.stop(Duration::from_secs(1)).await;
}

/// Returns a TLS record with a `ClientHello` that offers at most `version`. Rustls cannot offer versions below 1.2.
fn client_hello(version: [u8; 2]) -> Vec<u8> {
    let random = [7; 32];
    let no_session = [0];
    // The suites are ECDHE-ECDSA with AES-128-GCM, and with AES-128-CBC for the older versions.
    let cipher_suites = [0, 4, 0xc0, 0x2b, 0xc0, 0x09];
    let no_compression = [1, 0];
    let extensions = [
        0, 22, // The length of the extensions.
        0, 10, 0, 4, 0, 2, 0, 23, // supported_groups: secp256r1
        0, 11, 0, 2, 1, 0, // ec_point_formats: uncompressed
        0, 13, 0, 4, 0, 2, 4, 3, // signature_algorithms: ecdsa_secp256r1_sha256
    ];
    let fields: [&[u8]; 6] = [
        &version,
        &random,
        &no_session,
        &cipher_suites,
        &no_compression,
        &extensions,
    ];
    let body = fields.concat();
    let length = u8::try_from(body.len()).unwrap();
    let record_header = [22, 3, 1, 0, length + 4];
    let handshake_header = [1, 0, 0, length];
    [record_header.as_slice(), handshake_header.as_slice(), body.as_slice()].concat()
}

#[tokio::test]
#[expect(clippy::disallowed_methods, reason = "the test plays a plain client or server")]
async fn tls_versions_below_1_2_are_rejected() {
    const ALERT_RECORD: u8 = 21;
    const HANDSHAKE_RECORD: u8 = 22;
    let authority = CertificateAuthority::create("c1").unwrap();
    let server = identity(&authority, "c1", 1);
    let tasks = Tasks::new("test");
    let listener = bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
    let address = listener.local_addr().unwrap();
    let tls = ServerTls::for_users(&server).unwrap();
    serve(&tasks, "test", listener, tls, axum::Router::new());
    for (name, version, expected_record) in [
        ("SSL 3.0", [3, 0], ALERT_RECORD),
        ("TLS 1.0", [3, 1], ALERT_RECORD),
        ("TLS 1.1", [3, 2], ALERT_RECORD),
        ("TLS 1.2", [3, 3], HANDSHAKE_RECORD),
    ] {
        let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
        stream.write_all(&client_hello(version)).await.unwrap();
        assert_eq!(stream.read_u8().await.unwrap(), expected_record, "{name}");
    }
    tasks.stop(Duration::from_secs(5)).await;
}
