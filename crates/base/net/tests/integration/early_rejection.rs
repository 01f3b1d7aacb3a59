//! Tests of requests that are rejected before their body is read. The client must receive the response and be able to
//! continue.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::StatusCode;
use axum::routing::post;
use conclave_net::{
    CaBundle, CertificateAuthority, ClusterKey, Credentials, MemberKeys, NodeIdentity, PeerConnector, PeerStream,
    ServerTls, bind, new_key_and_request, serve,
};
use conclave_runtime::Tasks;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const DEADLINE: Duration = Duration::from_secs(20);

fn identity() -> NodeIdentity {
    let authority = CertificateAuthority::create("c1").unwrap();
    let (key_pem, request) = new_key_and_request("node1").unwrap();
    let certificate_pem = authority.sign(&request, "c1", 1, "node1", "127.0.0.1").unwrap();
    let cluster_key = ClusterKey::from_bytes(&[1; 32]).unwrap();
    let credentials = Credentials::new(certificate_pem, key_pem, authority.certificate_pem()).unwrap();
    NodeIdentity {
        cluster_id: "c1".into(),
        node_id: 1,
        name: "node1".into(),
        ca_bundle: CaBundle::new(authority.certificate_pem()).unwrap(),
        member_keys: MemberKeys::first(&credentials, authority.certificate_pem(), &cluster_key).unwrap(),
        credentials,
        generation: 0,
        cluster_key,
        addresses: conclave_net::AddressBook::default(),
    }
}

async fn connect(tasks: &Tasks) -> PeerStream {
    let identity = identity();
    let listener = bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let router = Router::new().route("/", post(|| async { (StatusCode::FORBIDDEN, "no") }));
    serve(
        tasks,
        "test",
        listener,
        ServerTls::for_peers(&identity).unwrap(),
        router,
    );
    let connector = PeerConnector::new(&identity).unwrap();
    connector.connect(1, "127.0.0.1", port).await.unwrap()
}

/// Sends a request's headers and then its body, and returns the response in lowercase. The server may close the
/// connection while the body is being sent.
async fn request(stream: &mut PeerStream, body: usize) -> String {
    let head = format!("POST / HTTP/1.1\r\nhost: node1\r\ncontent-length: {body}\r\n\r\n");
    stream.write_all(head.as_bytes()).await.unwrap();
    stream.flush().await.unwrap();
    let half = vec![b'x'; body / 2];
    for _ in 0..2 {
        tokio::task::yield_now().await;
        if stream.write_all(&half).await.is_err() || stream.flush().await.is_err() {
            break;
        }
    }
    let mut response = Vec::new();
    while !response.ends_with(b"\r\n\r\nno") {
        let byte = tokio::time::timeout(DEADLINE, stream.read_u8()).await.unwrap();
        response.push(byte.expect("the response arrives before the connection closes"));
    }
    String::from_utf8(response).unwrap().to_lowercase()
}

#[tokio::test]
async fn rejected_body_is_drained_so_connection_can_be_reused() {
    let tasks = Tasks::new("test");
    let mut stream = connect(&tasks).await;
    for body in [100_000, 0, 2] {
        let response = request(&mut stream, body).await;
        assert!(response.starts_with("http/1.1 403"), "{response}");
        assert!(!response.contains("connection: close"), "{response}");
    }
    tasks.stop(Duration::from_secs(1)).await;
}

#[tokio::test]
async fn connection_close_is_announced_when_body_is_too_large_to_drain() {
    let tasks = Tasks::new("test");
    let mut stream = connect(&tasks).await;
    let head = "POST / HTTP/1.1\r\nhost: node1\r\nexpect: 100-continue\r\ncontent-length: 50000000\r\n\r\n";
    stream.write_all(head.as_bytes()).await.unwrap();
    stream.flush().await.unwrap();
    let mut response = Vec::new();
    let reading = stream.read_to_end(&mut response);
    // The connection may close without a TLS `close_notify`.
    let _ended = tokio::time::timeout(DEADLINE, reading).await.unwrap();
    let response = String::from_utf8(response).unwrap().to_lowercase();
    assert!(response.starts_with("http/1.1 403"), "{response}");
    assert!(response.contains("connection: close"), "{response}");
    tasks.stop(Duration::from_secs(1)).await;
}

#[tokio::test]
async fn rejected_http2_body_is_read_before_the_response() {
    // Together, the chunks exceed the flow control window and the client's buffer.
    const CHUNKS: usize = 32;
    const CHUNK_BYTES: usize = 64 << 10;
    let tasks = Tasks::new("test");
    let stream = TokioIo::new(connect(&tasks).await);
    let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), stream);
    let (mut sender, connection) = handshake.await.unwrap();
    let sent = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&sent);
    let chunks = (0..CHUNKS).map(move |_| {
        counter.fetch_add(1, Ordering::Relaxed);
        std::io::Result::Ok(vec![b'x'; CHUNK_BYTES])
    });
    let body = Body::from_stream(futures::stream::iter(chunks));
    let request = http::Request::post("https://node1/").header("content-length", CHUNKS * CHUNK_BYTES);
    let response = tokio::select! {
        response = sender.send_request(request.body(body).unwrap()) => response.unwrap(),
        result = connection => panic!("the connection ended: {result:?}"),
    };
    assert_eq!(response.status(), StatusCode::FORBIDDEN);
    assert_eq!(sent.load(Ordering::Relaxed), CHUNKS);
    tasks.stop(Duration::from_secs(1)).await;
}
