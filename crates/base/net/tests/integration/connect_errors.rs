//! Callers retry a server that is unreachable, but not one whose certificate they reject.

use std::net::SocketAddr;
use std::time::Duration;

use axum::Router;
use conclave_net::{CertificateAuthority, HttpsClient, NetError, ServerTls, serve};
use conclave_runtime::Tasks;
use http_body_util::Full;
use tokio::net::TcpSocket;

async fn get(address: SocketAddr, trusted: &CertificateAuthority) -> Result<(), NetError> {
    let client = HttpsClient::for_external_pem(Some(trusted.certificate_pem().as_bytes()), false).unwrap();
    let request = http::Request::get(format!("https://{address}/"));
    let request = request.body(Full::default()).unwrap();
    client.send_streaming(request, Duration::from_secs(20)).await.map(drop)
}

#[tokio::test]
#[expect(clippy::disallowed_methods, reason = "the test plays a plain client or server")]
async fn an_untrusted_certificate_differs_from_an_unreachable_server() {
    let authority = CertificateAuthority::create("c1").unwrap();
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.local_addr().unwrap();
    let error = get(address, &authority).await.unwrap_err();
    assert!(matches!(error, NetError::Connect { .. }), "{error:?}");

    let tasks = Tasks::new("test");
    let identity = crate::handshake::identity(&authority, "c1", 1);
    let tls = ServerTls::for_users(&identity).unwrap();
    serve(&tasks, "server", socket.listen(16).unwrap(), tls, Router::new());
    get(address, &authority).await.unwrap();

    let other_authority = CertificateAuthority::create("c2").unwrap();
    let error = get(address, &other_authority).await.unwrap_err();
    assert!(matches!(error, NetError::UntrustedServer { .. }), "{error:?}");
}
