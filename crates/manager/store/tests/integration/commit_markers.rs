//! Tests the outcome of a request that loses its connection during the commit.

use std::time::Duration;

use conclave_runtime::Tasks;
use conclave_store::{MarkerExpiry, Store, StoreError, request_transaction};
use conclave_testkit_store::{TestDatabase, proofs};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// A commit that has left its client, and has not reached the server.
struct HeldCommit {
    message: Vec<u8>,
    server: TcpStream,
}

impl HeldCommit {
    /// Forwards a connection until its client sends a commit.
    async fn intercept(client: &mut TcpStream, port: u16) -> Self {
        let mut server = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        loop {
            let mut message = Vec::with_capacity(8192);
            let mut response = Vec::with_capacity(8192);
            tokio::select! {
                read = client.read_buf(&mut message) => assert!(read.unwrap() > 0),
                read = server.read_buf(&mut response) => assert!(read.unwrap() > 0),
            }
            if message.ends_with(b"COMMIT\0") {
                return Self { message, server };
            }
            server.write_all(&message).await.unwrap();
            client.write_all(&response).await.unwrap();
        }
    }

    /// Sends the commit, and waits until the server has ended the session.
    async fn deliver(mut self) {
        self.server.write_all(&self.message).await.unwrap();
        self.server.shutdown().await.unwrap();
        self.server.read_to_end(&mut Vec::new()).await.unwrap();
    }
}

async fn forward_next_connection(listener: &TcpListener, port: u16) {
    let (mut client, _) = listener.accept().await.unwrap();
    let mut server = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let forwarding = async move { tokio::io::copy_bidirectional(&mut client, &mut server).await };
    Tasks::new("test").spawn("proxy", forwarding);
}

async fn create_tenant(store: &Store, name: &str) -> Result<(), StoreError> {
    request_transaction::run(Box::pin(store.tenant_create(&proofs::cluster(), &name.into()))).await
}

#[tokio::test]
async fn the_reported_outcome_of_an_interrupted_commit_is_final() {
    let database = TestDatabase::create().await;
    let observer = database.store().await;
    for (name, arrives_in_time) in [("early", true), ("late", false)] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut options = database.store_options();
        options.port = listener.local_addr().unwrap().port();
        let store = Store::open(&options).unwrap();
        let proxy = async {
            let (mut client, _) = listener.accept().await.unwrap();
            let mut held = Some(HeldCommit::intercept(&mut client, database.port).await);
            if let Some(commit) = held.take_if(|_| arrives_in_time) {
                commit.deliver().await;
            }
            drop(client);
            forward_next_connection(&listener, database.port).await;
            held
        };
        let (result, held) = tokio::join!(create_tenant(&store, name), proxy);
        match held {
            None => result.unwrap(),
            Some(commit) => {
                assert!(matches!(result, Err(StoreError::Unavailable(_))), "{result:?}");
                commit.deliver().await;
            }
        }
        assert_eq!(observer.tenant_exists(&name.into()).await.unwrap(), arrives_in_time);
    }
}

#[tokio::test]
async fn a_marker_expires_ten_minutes_after_it_was_seen() {
    let database = TestDatabase::create().await;
    let store = database.store().await;
    let address = database.connection_string();
    let (client, connection) = tokio_postgres::connect(&address, tokio_postgres::NoTls).await.unwrap();
    Tasks::new("test").spawn("connection", connection);
    let mut expiry = MarkerExpiry::default();
    let steps = [
        ("a", 0, vec![1]),
        ("b", 5, vec![1, 2]),
        ("c", 5, vec![2, 3]),
        ("restored", 10, vec![1]),
    ];
    for (name, minutes_later, expected) in steps {
        if name == "restored" {
            let restore = "TRUNCATE requests.commit_markers RESTART IDENTITY";
            client.batch_execute(restore).await.unwrap();
        }
        create_tenant(&store, name).await.unwrap();
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(60 * minutes_later)).await;
        tokio::time::resume();
        store.commit_markers_expire(&mut expiry).await.unwrap();
        let sql = "SELECT array_agg(number ORDER BY number) FROM requests.commit_markers";
        let numbers: Vec<i64> = client.query_one(sql, &[]).await.unwrap().get(0);
        assert_eq!(numbers, expected);
    }
}
