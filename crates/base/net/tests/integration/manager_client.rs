//! Failover between managers, with one server on each of several loopback addresses.

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::StatusCode;
use bytes::Bytes;
use conclave_net::{ApiAccess, CertificateAuthority, ManagerClient, ManagerError, ManagerRequest, ServerTls, serve};
use conclave_runtime::Tasks;
use futures::{StreamExt, stream};
use tokio::net::TcpSocket;
use tokio::sync::watch;

const HOSTS: [&str; 2] = ["127.0.0.1", "127.0.0.2"];
const STALL_TIMEOUT: Duration = Duration::from_secs(3);
/// A slow transfer has this many pauses, which together exceed the stall timeout.
const PAUSES: usize = 20;
const PAUSE: Duration = Duration::from_millis(200);
const MEGABYTE: usize = 1 << 20;

struct Managers {
    client: ManagerClient,
    _tasks: Tasks,
    _refusing: Vec<TcpSocket>,
}

impl Managers {
    /// Starts two managers. One without a router reserves its port and refuses connections.
    #[expect(clippy::disallowed_methods, reason = "the test plays a plain client or server")]
    fn start(routers: [Option<Router>; 2]) -> Self {
        let authority = CertificateAuthority::create("c1").unwrap();
        let authority = authority.with_extra_names([HOSTS[1].parse().unwrap()]);
        let identity = crate::handshake::identity(&authority, "c1", 1);
        let tasks = Tasks::new("test");
        let mut refusing = Vec::new();
        let mut port = 0;
        for (host, router) in HOSTS.into_iter().zip(routers) {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind(format!("{host}:{port}").parse().unwrap()).unwrap();
            port = socket.local_addr().unwrap().port();
            let tls = ServerTls::for_users(&identity).unwrap();
            match router {
                Some(router) => serve(&tasks, "manager", socket.listen(16).unwrap(), tls, router),
                None => refusing.push(socket),
            }
        }
        let access = ApiAccess::new(HOSTS.map(String::from).into(), port, identity.ca_bundle.clone());
        let mut client = ManagerClient::new(access).unwrap();
        client.options.stall_timeout = STALL_TIMEOUT;
        Self {
            client,
            _tasks: tasks,
            _refusing: refusing,
        }
    }

    async fn get(&self, retry_for: Duration) -> Result<Bytes, ManagerError> {
        self.client.send(&ManagerRequest::get("/".into()), retry_for).await
    }
}

fn manager<T: 'static>(handler: impl axum::handler::Handler<T, ()>) -> Option<Router> {
    Some(Router::new().fallback(handler))
}

async fn hang_in_body() -> Body {
    let beginning = stream::iter([Ok::<_, Infallible>("partial")]);
    Body::from_stream(beginning.chain(stream::pending()))
}

#[tokio::test]
async fn request_fails_over_from_a_manager_that_hangs_refuses_or_is_unavailable() {
    let faults = [
        ("hangs before the response", manager(pending::<()>)),
        ("hangs in the body", manager(hang_in_body)),
        ("refuses", None),
        ("responds with 503", manager(StatusCode::SERVICE_UNAVAILABLE)),
    ];
    for (fault, first) in faults {
        let managers = Managers::start([first, manager("second")]);
        assert_eq!(managers.get(Duration::ZERO).await.unwrap(), "second", "{fault}");
        assert_eq!(managers.client.access.hosts()[0], HOSTS[1], "{fault}");
    }
}

#[tokio::test]
async fn request_is_retried_until_a_manager_recovers() {
    let calls = watch::Sender::new(0);
    let recovering = move || async move {
        calls.send_modify(|count| *count += 1);
        if *calls.borrow() < 3 {
            Err(StatusCode::SERVICE_UNAVAILABLE)
        } else {
            Ok("recovered")
        }
    };
    let managers = Managers::start([None, manager(recovering)]);
    assert!(matches!(
        managers.get(Duration::ZERO).await,
        Err(ManagerError::Unreachable(_))
    ));
    assert_eq!(managers.get(Duration::MAX).await.unwrap(), "recovered");
}

#[tokio::test]
async fn full_disk_fails_over_and_has_its_own_error() {
    let body = r#"{"message": "any text", "is_out_of_space": true}"#;
    let full = || manager((StatusCode::SERVICE_UNAVAILABLE, body));
    let managers = Managers::start([full(), manager("second")]);
    assert_eq!(managers.get(Duration::ZERO).await.unwrap(), "second");
    let managers = Managers::start([full(), full()]);
    let response = managers.get(Duration::ZERO).await;
    assert!(matches!(response, Err(ManagerError::OutOfSpace(_))), "{response:?}");
}

#[tokio::test]
async fn rejection_and_oversized_response_are_not_retried() {
    let conflict = manager((StatusCode::CONFLICT, r#"{"message": "exists"}"#));
    let mut managers = Managers::start([conflict, manager("ok")]);
    let error = managers.get(Duration::MAX).await.unwrap_err();
    assert_eq!(error.to_string(), "the manager rejected the request (409): exists");
    managers.client.options.max_response_bytes = 5;
    assert!(matches!(
        managers.get(Duration::MAX).await,
        Err(ManagerError::TooLarge(5))
    ));
}

#[tokio::test]
async fn total_timeout_cancels_the_request() {
    let mut managers = Managers::start([manager(pending::<()>), None]);
    managers.client.options.stall_timeout = Duration::MAX;
    managers.client.options.total_timeout = PAUSE;
    let error = managers.get(Duration::MAX).await.unwrap_err();
    assert_eq!(error.to_string(), "no manager is responding: the request timed out");
}

#[tokio::test]
async fn only_the_first_attempt_has_the_short_timeout() {
    let slow = || async {
        tokio::time::sleep(2 * PAUSE).await;
        "slow"
    };
    let mut managers = Managers::start([manager(pending::<()>), manager(slow)]);
    managers.client.options.stall_timeout = Duration::MAX;
    managers.client.options.first_stall_timeout = PAUSE;
    assert_eq!(managers.get(Duration::ZERO).await.unwrap(), "slow");
}

#[tokio::test]
async fn slow_transfer_that_makes_progress_is_not_cut_off() {
    // The upload is much larger than the socket buffers.
    const UPLOAD_BYTES: usize = 64 * MEGABYTE;
    async fn transfer_slowly(body: Body) -> Body {
        let mut upload = body.into_data_stream();
        let mut received = 0;
        let mut pauses = 0;
        while let Some(data) = upload.next().await {
            received += data.unwrap().len();
            if pauses < PAUSES.min(received / MEGABYTE) {
                pauses += 1;
                tokio::time::sleep(PAUSE).await;
            }
        }
        assert_eq!(received, UPLOAD_BYTES);
        Body::from_stream(stream::iter(0..PAUSES).then(|_| async {
            tokio::time::sleep(PAUSE).await;
            Ok::<_, Infallible>(vec![0_u8; MEGABYTE])
        }))
    }
    let managers = Managers::start([manager(transfer_slowly), None]);
    let request = ManagerRequest::post_bytes("/", vec![0; UPLOAD_BYTES].into());
    let response = managers.client.send(&request, Duration::ZERO).await.unwrap();
    assert_eq!(response.len(), PAUSES * MEGABYTE);
}

#[tokio::test]
async fn non_idempotent_request_is_not_repeated() {
    let (counter, calls) = watch::channel(0);
    let hang_once = move || async move {
        counter.send_modify(|count| *count += 1);
        if *counter.borrow() == 1 {
            pending::<()>().await;
        }
    };
    let managers = Managers::start([manager(hang_once), manager("second")]);
    let request = ManagerRequest::post_bytes("/", "commit".into());
    let outcome = managers.client.send_once(&request).await;
    assert!(matches!(outcome, Err(ManagerError::Unreachable(_))));
    assert_eq!(*calls.borrow(), 1);
    assert_eq!(managers.client.send_once(&request).await.unwrap(), "second");
}

#[tokio::test]
async fn manager_that_does_not_confirm_the_secret_is_skipped() {
    let confirming = manager(([("secret", "1")], "second"));
    let mut managers = Managers::start([manager(StatusCode::UNAUTHORIZED), confirming]);
    managers.client.options.secret_header = Some(("secret", "value".to_owned().into()));
    assert_eq!(managers.get(Duration::ZERO).await.unwrap(), "second");
}
