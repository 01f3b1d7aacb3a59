//! A continuous write workload through the nodes' database proxies, and a checker for its consistency invariants.
//!
//! Each node has one client that inserts rows and one that transfers money between accounts. A statement without a
//! response has an unknown outcome: it may or may not have been committed. Clients reconnect after each failure and
//! never retry a statement.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::{Duration, Instant};

use conclave_localcluster::LocalCluster;
use conclave_net::{NodeIdentity, user_client};
use conclave_runtime::{TaskHandle, Tasks};
use parking_lot::Mutex;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, Config, NoTls};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::poll_until;

const ACCOUNTS: i64 = 10;
const START_BALANCE: i64 = 1000;
/// Pause between two statements of one client.
const STATEMENT_INTERVAL: Duration = Duration::from_millis(20);
/// Timeout for one statement. After a timeout, the statement's outcome is unknown.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout for connecting. It is longer than the proxy makes a client wait for a primary.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for the setup and the final checks, which run against a healthy cluster.
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);

/// Database role of the clients. The nodes run on other hosts, and the cluster's internal roles cannot log in remotely.
const USER: &str = "ledger";

/// Returns the settings of the cluster's own superuser, without a host.
pub(crate) fn superuser_login(identity: &NodeIdentity) -> Config {
    let mut config = Config::new();
    config
        .user(conclave_postgres::SUPERUSER)
        .password(conclave_postgres::superuser_password(identity))
        .dbname("postgres")
        .application_name("ledger")
        .port(5432);
    config
}

/// Connection settings for a cluster's database.
#[derive(Clone)]
pub struct DatabaseAccess {
    config: Config,
    tls: MakeRustlsConnect,
    nodes: BTreeMap<u8, (String, PathBuf)>,
}

impl DatabaseAccess {
    /// Creates the clients' role in the cluster, which must be healthy, and returns the connection settings.
    ///
    /// # Panics
    /// If the first node's identity cannot be read, or the role cannot be created on any node.
    pub async fn new(cluster: &LocalCluster) -> Self {
        let identity = conclave_consensus::identity_dir(&cluster.node(1).data_dir);
        let identity = NodeIdentity::load(&identity).expect("failed to load the identity of node1");
        let config = superuser_login(&identity);
        let nodes = (1..).zip(cluster.nodes());
        let nodes = nodes.map(|(number, node)| (number, (node.address, node.data_dir.join("postgres/run"))));
        let access = Self {
            config,
            tls: MakeRustlsConnect::new(user_client(&identity.ca_bundle).expect("TLS")),
            nodes: nodes.collect(),
        };
        let create_role = format!(
            "DO $$ BEGIN CREATE ROLE {USER} LOGIN SUPERUSER PASSWORD '{}';
                EXCEPTION WHEN duplicate_object THEN NULL; END $$",
            access.password()
        );
        let created = poll_until(CHECK_TIMEOUT, || async {
            for number in access.node_numbers() {
                let server = access.connect_directly(number).await.ok()?;
                // Standbys reject the statement.
                if server.batch_execute(&create_role).await.is_ok() {
                    return Some(());
                }
            }
            None
        });
        created.await.expect("failed to create the role on the primary");
        access
    }

    /// Returns the node numbers.
    #[must_use]
    pub fn node_numbers(&self) -> Vec<u8> {
        self.nodes.keys().copied().collect()
    }

    /// Connects through a node's proxy.
    ///
    /// # Errors
    /// The error from the proxy or the server.
    pub async fn connect_via_proxy(&self, number: u8) -> Result<Client, tokio_postgres::Error> {
        Ok(TrackedConnection::connect_via_proxy(self, number).await?.client)
    }

    /// Returns the settings for connecting through a node's proxy.
    #[must_use]
    pub fn proxy_config(&self, number: u8) -> Config {
        let mut config = self.config.clone();
        config.user(USER).host(&self.nodes[&number].0);
        config
    }

    /// Connects directly to a node's PostgreSQL server, whether it is the primary or a standby.
    ///
    /// # Errors
    /// The error from the server.
    pub async fn connect_directly(&self, number: u8) -> Result<Client, tokio_postgres::Error> {
        open(&self.direct_config(number)).await
    }

    /// Returns the settings for connecting directly to a node's PostgreSQL server.
    #[must_use]
    pub fn direct_config(&self, number: u8) -> Config {
        let mut config = self.config.clone();
        config.host_path(&self.nodes[&number].1);
        config
    }

    /// Returns the user name with which external programs can connect through a node's proxy.
    #[must_use]
    pub fn user(&self) -> &str {
        USER
    }

    /// Returns a node's address.
    #[must_use]
    pub fn address(&self, number: u8) -> &str {
        &self.nodes[&number].0
    }

    /// Returns the password of [`Self::user`].
    #[must_use]
    pub fn password(&self) -> String {
        String::from_utf8_lossy(self.config.get_password().unwrap_or_default()).into_owned()
    }
}

/// Opens a connection, which closes when the client is dropped.
///
/// # Errors
/// If the connection fails.
pub async fn open(config: &Config) -> Result<Client, tokio_postgres::Error> {
    Ok(TrackedConnection::open(config).await?.client)
}

/// A database connection that records the error with which it closed.
struct TrackedConnection {
    client: Client,
    /// The connection's task. It returns the SQLSTATE that the server sent when it closed the connection, if any.
    task: TaskHandle<Option<SqlState>>,
}

impl TrackedConnection {
    async fn open(config: &Config) -> Result<Self, tokio_postgres::Error> {
        let (client, connection) = config.connect(NoTls).await?;
        Ok(Self::spawn(client, connection))
    }

    /// Connects through a node's proxy.
    async fn connect_via_proxy(access: &DatabaseAccess, number: u8) -> Result<Self, tokio_postgres::Error> {
        let (client, connection) = access.proxy_config(number).connect(access.tls.clone()).await?;
        Ok(Self::spawn(client, connection))
    }

    fn spawn(
        client: Client,
        connection: impl Future<Output = Result<(), tokio_postgres::Error>> + Send + 'static,
    ) -> Self {
        let task = Tasks::new("ledger").spawn("connection", async move {
            let ended = connection.await;
            ended.err().and_then(|error| error.code().cloned())
        });
        Self { client, task }
    }

    /// Returns whether a statement that failed with `error` is known not to have been committed. A server that
    /// announces its shutdown has not committed any statement that was still awaiting a response. A server that just
    /// disconnects may have.
    async fn confirm_uncommitted(self, error: &tokio_postgres::Error) -> bool {
        if let Some(code) = error.code() {
            return *code == SqlState::ADMIN_SHUTDOWN;
        }
        drop(self.client);
        let close_code = tokio::time::timeout(STATEMENT_TIMEOUT, self.task.join()).await;
        matches!(close_code, Ok(Ok(Some(code))) if code == SqlState::ADMIN_SHUTDOWN)
    }
}

/// An acknowledged row.
#[derive(Debug, Clone)]
struct AcknowledgedRow {
    id: i64,
    via_node: u8,
    /// The epoch of the server's latest quorum probe commit.
    epoch: i64,
    /// The server's data directory, which identifies the server.
    server: String,
    sent_at: Instant,
    acknowledged_at: Instant,
}

#[derive(Default)]
struct History {
    attempted: BTreeSet<i64>,
    rows: Vec<AcknowledgedRow>,
    transfers: Vec<i64>,
    violations: Vec<String>,
    unknown: u64,
    last_unknown: String,
}

/// The running workload: two clients per node, and the history of their writes.
pub struct Ledger {
    access: DatabaseAccess,
    shared: Arc<WorkloadState>,
    clients: Vec<TaskHandle<()>>,
}

struct WorkloadState {
    access: DatabaseAccess,
    stop: AtomicBool,
    next_id: AtomicI64,
    history: Mutex<History>,
}

impl WorkloadState {
    fn history(&self) -> parking_lot::MutexGuard<'_, History> {
        self.history.lock()
    }

    fn next_id(&self) -> i64 {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        self.history().attempted.insert(id);
        id
    }
}

impl Ledger {
    /// Creates the tables and starts the clients.
    ///
    /// # Panics
    /// If connecting or creating the tables fails.
    pub async fn open(access: DatabaseAccess) -> Self {
        let client = access
            .connect_via_proxy(1)
            .await
            .expect("failed to connect to the database");
        let tables = format!(
            "CREATE SCHEMA ledger;
             CREATE TABLE ledger.rows (id bigint PRIMARY KEY);
             CREATE TABLE ledger.accounts (id bigint PRIMARY KEY, balance bigint NOT NULL);
             CREATE TABLE ledger.transfers (id bigint PRIMARY KEY, source bigint, target bigint, amount bigint);
             INSERT INTO ledger.accounts SELECT n, {START_BALANCE} FROM generate_series(1, {ACCOUNTS}) n"
        );
        client
            .batch_execute(&tables)
            .await
            .expect("failed to create the tables");
        let shared = Arc::new(WorkloadState {
            access: access.clone(),
            stop: AtomicBool::new(false),
            next_id: AtomicI64::new(1),
            history: Mutex::default(),
        });
        let tasks = Tasks::new("ledger");
        let clients = access.node_numbers().into_iter().flat_map(|number| {
            let rows = Arc::clone(&shared);
            let money = Arc::clone(&shared);
            [
                tasks.spawn("rows", async move { run_client(&rows, number, ClientKind::Rows).await }),
                tasks.spawn(
                    "money",
                    async move { run_client(&money, number, ClientKind::Money).await },
                ),
            ]
        });
        let clients = clients.collect();
        Self {
            access,
            shared,
            clients,
        }
    }

    /// Returns the database connection settings.
    #[must_use]
    pub fn access(&self) -> &DatabaseAccess {
        &self.access
    }

    /// Waits until a write that was sent after `since` has been acknowledged through each of the given nodes.
    ///
    /// # Errors
    /// If `timeout` expires first.
    pub async fn wait_for_writes(&self, nodes: &[u8], since: Instant, timeout: Duration) -> Result<(), String> {
        let seen = poll_until(timeout, || async {
            let history = self.shared.history();
            let late: BTreeSet<u8> = history
                .rows
                .iter()
                .rev()
                .take_while(|row| row.acknowledged_at >= since)
                .filter(|row| row.sent_at >= since)
                .map(|row| row.via_node)
                .collect();
            nodes.iter().all(|node| late.contains(node)).then_some(())
        });
        let late = || {
            format!(
                "no acknowledged write through each of {nodes:?} within {} s",
                timeout.as_secs()
            )
        };
        seen.await.ok_or_else(late)
    }

    /// Returns the longest interval after `since` in which no insert was acknowledged.
    #[must_use]
    pub fn longest_gap(&self, since: Instant) -> Duration {
        let history = self.shared.history();
        let mut times: Vec<Instant> = history
            .rows
            .iter()
            .map(|row| row.acknowledged_at)
            .filter(|at| *at > since)
            .collect();
        times.sort_unstable();
        times.insert(0, since);
        let gaps = times.windows(2).map(|pair| pair[1].duration_since(pair[0]));
        gaps.max().unwrap_or_default()
    }

    /// Returns the number of statements with an unknown outcome so far, and the client's error for the last of them.
    #[must_use]
    pub fn unknown(&self) -> (u64, String) {
        let history = self.shared.history();
        (history.unknown, history.last_unknown.clone())
    }

    /// Returns a summary of the acknowledged rows and transfers and the statements with an unknown outcome.
    #[must_use]
    pub fn summary(&self) -> String {
        let history = self.shared.history();
        format!(
            "{} rows and {} transfers acknowledged, {} without a response",
            history.rows.len(),
            history.transfers.len(),
            history.unknown
        )
    }

    /// Checks that every acknowledged write is stored, that every stored write was attempted, and that the balances
    /// match the transfers.
    ///
    /// # Errors
    /// A description of the first violation.
    pub async fn check(&self) -> Result<(), String> {
        let (rows, transfers) = {
            let history = self.shared.history();
            check_history(&history)?;
            let rows: Vec<i64> = history.rows.iter().map(|row| row.id).collect();
            (rows, history.transfers.clone())
        };
        let client = poll_until(CHECK_TIMEOUT, || async { self.access.connect_via_proxy(1).await.ok() })
            .await
            .ok_or("the checker failed to connect")?;
        let stored = query_ids(&client, "SELECT id FROM ledger.rows").await?;
        let stored_transfers = query_ids(&client, "SELECT id FROM ledger.transfers").await?;
        let attempted = self.shared.history().attempted.clone();
        for (table, acknowledged, stored) in [("rows", rows, &stored), ("transfers", transfers, &stored_transfers)] {
            let lost: Vec<i64> = acknowledged.into_iter().filter(|id| !stored.contains(id)).collect();
            if !lost.is_empty() {
                return Err(format!("{} {table} were acknowledged and lost: {lost:?}", lost.len()));
            }
            let phantom: Vec<&i64> = stored.difference(&attempted).collect();
            if !phantom.is_empty() {
                return Err(format!("{table} that no client wrote: {phantom:?}"));
            }
        }
        let sql = "SELECT count(*) FROM ledger.accounts a WHERE a.balance <> $1
            + coalesce((SELECT sum(amount)::bigint FROM ledger.transfers WHERE target = a.id), 0)
            - coalesce((SELECT sum(amount)::bigint FROM ledger.transfers WHERE source = a.id), 0)";
        let row = client
            .query_one(sql, &[&START_BALANCE])
            .await
            .map_err(|error| error.to_string())?;
        match row.get::<_, i64>(0) {
            0 => Ok(()),
            mismatches => Err(format!("{mismatches} balances do not match the transfers")),
        }
    }

    /// Stops the clients, runs [`Self::check`], and waits until all nodes' servers hold the same data.
    ///
    /// # Errors
    /// A description of the first violation.
    pub async fn close(&mut self) -> Result<(), String> {
        self.shared.stop.store(true, Ordering::Relaxed);
        for client in self.clients.drain(..) {
            client.join().await.map_err(|error| error.to_string())?;
        }
        self.check().await?;
        let access = &self.access;
        let equal = || async {
            let mut seen = BTreeSet::new();
            for number in access.node_numbers() {
                seen.insert(fingerprint(access, number).await.ok()?);
            }
            (seen.len() == 1).then_some(())
        };
        poll_until(CHECK_TIMEOUT, equal)
            .await
            .ok_or_else(|| "the nodes' databases did not converge".to_owned())
    }
}

/// Checks the history's invariants: no transfer saw inconsistent balances, only one server acknowledged writes in each
/// epoch, and no write was acknowledged in an older epoch than one that had been observed before the write was sent.
fn check_history(history: &History) -> Result<(), String> {
    if let Some(violation) = history.violations.first() {
        return Err(violation.clone());
    }
    let mut owners: BTreeMap<i64, &str> = BTreeMap::new();
    for row in &history.rows {
        let owner = owners.entry(row.epoch).or_insert(&row.server);
        if *owner != row.server {
            return Err(format!(
                "both {owner} and {} acknowledged in epoch {}",
                row.server, row.epoch
            ));
        }
    }
    let mut acknowledgements: Vec<(Instant, i64)> = history
        .rows
        .iter()
        .map(|row| (row.acknowledged_at, row.epoch))
        .collect();
    acknowledgements.sort_unstable();
    let mut highest = 0;
    for acknowledgement in &mut acknowledgements {
        highest = highest.max(acknowledgement.1);
        acknowledgement.1 = highest;
    }
    for row in &history.rows {
        let before = acknowledgements.partition_point(|(at, _)| *at < row.sent_at);
        let known = before.checked_sub(1).map_or(0, |last| acknowledgements[last].1);
        if row.epoch < known {
            return Err(format!(
                "row {} was sent after an acknowledgement in epoch {known}, and acknowledged in {} by {}",
                row.id, row.epoch, row.server
            ));
        }
    }
    Ok(())
}

async fn query_ids(client: &Client, sql: &str) -> Result<BTreeSet<i64>, String> {
    let rows = client.query(sql, &[]).await.map_err(|error| error.to_string())?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}

async fn fingerprint(access: &DatabaseAccess, number: u8) -> Result<String, tokio_postgres::Error> {
    let sql = "SELECT md5(concat(
        (SELECT string_agg(id::text, ',' ORDER BY id) FROM ledger.rows), '/',
        (SELECT string_agg(t::text, ',' ORDER BY id) FROM ledger.transfers t), '/',
        (SELECT string_agg(a::text, ',' ORDER BY id) FROM ledger.accounts a)))";
    let row = access.connect_directly(number).await?.query_one(sql, &[]).await?;
    Ok(row.get(0))
}

#[derive(Clone, Copy)]
enum ClientKind {
    Rows,
    Money,
}

async fn run_client(shared: &WorkloadState, number: u8, kind: ClientKind) {
    let mut link: Option<TrackedConnection> = None;
    while !shared.stop.load(Ordering::Relaxed) {
        tokio::time::sleep(STATEMENT_INTERVAL).await;
        // A connection that was closed while idle does not count as a failed statement.
        let Some(mut open) = link.take().filter(|link| !link.client.is_closed()) else {
            let connecting = tokio::time::timeout(
                CONNECT_TIMEOUT,
                TrackedConnection::connect_via_proxy(&shared.access, number),
            );
            link = connecting.await.ok().and_then(Result::ok);
            continue;
        };
        let result = match kind {
            ClientKind::Rows => tokio::time::timeout(STATEMENT_TIMEOUT, insert_row(shared, &open.client, number)).await,
            ClientKind::Money => tokio::time::timeout(STATEMENT_TIMEOUT, transfer(shared, &mut open.client)).await,
        };
        let reason = match result {
            Ok(Ok(())) => {
                link = Some(open);
                continue;
            }
            Ok(Err(error)) if open.confirm_uncommitted(&error).await => continue,
            Ok(Err(error)) => error.to_string(),
            Err(_) => "the statement timed out".to_owned(),
        };
        let mut history = shared.history();
        history.unknown += 1;
        history.last_unknown = reason;
    }
}

async fn insert_row(shared: &WorkloadState, client: &Client, via_node: u8) -> Result<(), tokio_postgres::Error> {
    let id = shared.next_id();
    let sent_at = Instant::now();
    let sql = "INSERT INTO ledger.rows VALUES ($1)
        RETURNING (SELECT epoch FROM conclave_ha.marker), current_setting('data_directory')";
    let row = client.query_one(sql, &[&id]).await?;
    let acknowledged = AcknowledgedRow {
        id,
        via_node,
        epoch: row.get(0),
        server: row.get(1),
        sent_at,
        acknowledged_at: Instant::now(),
    };
    shared.history().rows.push(acknowledged);
    Ok(())
}

async fn transfer(shared: &WorkloadState, client: &mut Client) -> Result<(), tokio_postgres::Error> {
    let id = shared.next_id();
    let source = id % ACCOUNTS + 1;
    let target = (id / 7) % ACCOUNTS + 1;
    let amount = id % 97 + 1;
    let transaction = client.transaction().await?;
    // Both accounts are locked in ID order to avoid deadlocks.
    let lock = "SELECT FROM ledger.accounts WHERE id IN ($1, $2) ORDER BY id FOR UPDATE";
    transaction.execute(lock, &[&source, &target]).await?;
    let sql = "UPDATE ledger.accounts SET balance = balance - $1 WHERE id = $2 AND balance >= $1";
    let paid = transaction.execute(sql, &[&amount, &source]).await?;
    if paid == 1 {
        let sql = "UPDATE ledger.accounts SET balance = balance + $1 WHERE id = $2";
        transaction.execute(sql, &[&amount, &target]).await?;
        let sql = "INSERT INTO ledger.transfers VALUES ($1, $2, $3, $4)";
        transaction.execute(sql, &[&id, &source, &target, &amount]).await?;
    }
    let sum = "SELECT sum(balance)::bigint, min(balance), count(*) FROM ledger.accounts";
    let row = transaction.query_one(sum, &[]).await?;
    let sum: i64 = row.get(0);
    let min_balance: i64 = row.get(1);
    let count: i64 = row.get(2);
    transaction.commit().await?;
    let mut history = shared.history();
    if paid == 1 {
        history.transfers.push(id);
    }
    if (sum, count) != (ACCOUNTS * START_BALANCE, ACCOUNTS) || min_balance < 0 {
        history.violations.push(format!(
            "transfer {id} saw {count} accounts with a total of {sum} and a minimum of {min_balance}"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(id: i64, epoch: i64, server: &str, sent_at: Instant, latency_ms: u64) -> AcknowledgedRow {
        AcknowledgedRow {
            id,
            via_node: 1,
            epoch,
            server: server.into(),
            sent_at,
            acknowledged_at: sent_at + Duration::from_millis(latency_ms),
        }
    }

    #[test]
    fn history_check_detects_split_brain_and_stale_epochs() {
        let zero = Instant::now();
        let later = zero + Duration::from_millis(100);
        let history = |rows: Vec<AcknowledgedRow>| History {
            rows,
            ..History::default()
        };
        assert!(check_history(&history(vec![row(1, 1, "a", zero, 5), row(2, 2, "b", later, 5)])).is_ok());
        let twice = check_history(&history(vec![row(1, 1, "a", zero, 5), row(2, 1, "b", later, 5)]));
        assert!(twice.unwrap_err().contains("in epoch 1"));
        let past = check_history(&history(vec![row(1, 2, "b", zero, 5), row(2, 1, "a", later, 5)]));
        assert!(past.unwrap_err().contains("sent after an acknowledgement in epoch 2"));
        let overlapping = history(vec![row(1, 2, "b", zero, 5), row(2, 1, "a", zero, 500)]);
        assert!(
            check_history(&overlapping).is_ok(),
            "a write that was already in flight may be acknowledged late"
        );
    }
}
