//! A database with the manager's schema for each test, cloned from a template.

use std::time::Duration;

use conclave_runtime::Tasks;
use conclave_store::{Store, StoreOptions};
use conclave_testkit::{SharedFixture, TestPostgres};
use tokio::sync::watch;
use tokio_postgres::Client;
use uuid::Uuid;

const TEMPLATE: &str = "conclave_template";

/// An empty, migrated database that only this test uses.
///
/// All tests of a run share one server if the run has a [`SharedFixture`] directory. Otherwise the test starts its own.
pub struct TestDatabase {
    /// The server's port on 127.0.0.1.
    pub port: u16,
    pub name: String,
    _own_server: Option<TestPostgres>,
}

impl TestDatabase {
    /// Clones the template database.
    ///
    /// # Panics
    /// When PostgreSQL does not start or a migration fails.
    pub async fn create() -> Self {
        let (port, own_server) = match SharedFixture::lock("postgres").await {
            Some(fixture) => (shared_server(&fixture).await, None),
            None => {
                let server = TestPostgres::start().await;
                create_template(server.port).await;
                (server.port, Some(server))
            }
        };
        let name = format!("test_{}", Uuid::new_v4().simple());
        execute(port, &format!("CREATE DATABASE {name} TEMPLATE {TEMPLATE}")).await;
        Self {
            port,
            name,
            _own_server: own_server,
        }
    }

    /// Returns the options with which a manager connects to this database.
    #[must_use]
    pub fn store_options(&self) -> StoreOptions {
        store_options(self.port, &self.name)
    }

    /// Returns the connection string for a direct connection as the superuser.
    #[must_use]
    pub fn connection_string(&self) -> String {
        connection_string(self.port, &self.name)
    }

    /// Opens a direct connection as the superuser.
    ///
    /// # Panics
    /// When the server does not accept the connection.
    pub async fn connect(&self) -> Client {
        connect(self.port, &self.name).await
    }

    /// Opens the store and creates the administrator, whose password hash is the string `hash`.
    ///
    /// # Panics
    /// When the administrator cannot be created.
    pub async fn store(&self) -> Store {
        let store = Store::open(&self.store_options()).expect("failed to open the store");
        let created = store.admin_bootstrap("hash").await;
        created.expect("failed to create the administrator");
        store
    }
}

/// Returns the port of the shared server, and starts the server if no test has yet.
async fn shared_server(fixture: &SharedFixture) -> u16 {
    if let Some(port) = fixture.description() {
        return port.parse().expect("the shared server's port is invalid");
    }
    let port = TestPostgres::start_shared(fixture).await;
    create_template(port).await;
    fixture.publish(&port.to_string());
    port
}

async fn create_template(port: u16) {
    execute(port, &format!("CREATE DATABASE {TEMPLATE}")).await;
    let store = Store::open(&store_options(port, TEMPLATE)).expect("failed to open the store");
    store.migrate().await.expect("failed to migrate the template database");
    // PostgreSQL does not clone a database that has sessions.
    let disconnect = format!("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{TEMPLATE}'");
    execute(port, &disconnect).await;
}

async fn connect(port: u16, database: &str) -> Client {
    let address = connection_string(port, database);
    let connected = tokio_postgres::connect(&address, tokio_postgres::NoTls).await;
    let (client, connection) = connected.expect("failed to connect to the test server");
    let tasks = Tasks::new("test database");
    tasks.spawn("connection", connection);
    client
}

async fn execute(port: u16, statement: &str) {
    let client = connect(port, TestPostgres::DATABASE).await;
    let executed = client.batch_execute(statement).await;
    executed.unwrap_or_else(|error| panic!("{statement}: {error:?}"));
}

fn connection_string(port: u16, database: &str) -> String {
    let user = TestPostgres::USER;
    let password = TestPostgres::PASSWORD;
    format!("host=127.0.0.1 port={port} user={user} password={password} dbname={database}")
}

fn store_options(port: u16, database: &str) -> StoreOptions {
    StoreOptions {
        host: "127.0.0.1".into(),
        port,
        user: TestPostgres::USER.into(),
        password: TestPostgres::PASSWORD.into(),
        database: database.into(),
        connections: 8,
        timeout: Duration::from_secs(10),
        pause: watch::channel(false).1,
    }
}
