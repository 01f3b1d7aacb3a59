//! The proxy closes connections that were lost without a reset.

use std::time::Duration;

use conclave_runtime::Tasks;
use conclave_testkit::{TestPostgres, wait_until};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use super::{connect, identity, options, start_external, wait_for_status};

/// Forwards connections to a port. Whenever that port is set, the existing connections stay open but go silent.
#[expect(clippy::disallowed_methods, reason = "the test plays a plain client or server")]
async fn forward(listener: TcpListener, target: watch::Receiver<u16>, tasks: Tasks) {
    let shutdown = tasks.shutdown();
    while let Some(accepted) = shutdown.run_until(listener.accept()).await {
        let (mut client, _) = accepted.unwrap();
        let mut target = target.clone();
        let port = *target.borrow_and_update();
        let shutdown = shutdown.clone();
        tasks.spawn("forwarding", async move {
            let mut server = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
            tokio::select! {
                _ = tokio::io::copy_bidirectional(&mut client, &mut server) => {}
                _ = target.changed() => shutdown.requested().await,
            }
        });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_connections_are_closed_when_the_same_or_another_server_responds() {
    conclave_net::install_crypto_provider();
    let dir = tempfile::tempdir().unwrap();
    let first = TestPostgres::start().await;
    let second = TestPostgres::start().await;
    let tasks = Tasks::new("test");
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let options = options(dir.path(), listener.local_addr().unwrap().port(), None);
    let target = watch::Sender::new(first.port);
    tasks.spawn("endpoint", forward(listener, target.subscribe(), tasks.clone()));
    let (database, port) = start_external(options, &identity(dir.path()), &tasks).await;
    wait_for_status(&database, "the first check", |status| status.writable);

    let mut client = connect(port).await.unwrap();
    for server in [&first, &second] {
        client.batch_execute("LISTEN changes").await.unwrap();
        target.send_replace(server.port);
        wait_until("the end of the silent connection", || client.is_closed());
        client = connect(port).await.unwrap();
        let row = client.query_one("SELECT inet_server_port()", &[]).await.unwrap();
        assert_eq!(row.get::<_, i32>(0), i32::from(server.port));
    }
    tasks.stop(Duration::from_secs(5)).await;
}
