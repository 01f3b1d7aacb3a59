//! Tests of secret encryption and key rotation against a real PostgreSQL.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::settings::SECRETS_ROTATION;
use conclave_net::ClusterKey;
use conclave_secrets::{SecretError, Secrets, SettingsStore};
use conclave_store::{EncryptedValueKind, EncryptedValueLocation, NewSecret, Store};
use conclave_testkit_store::TestDatabase;
use conclave_testkit_store::proofs;
use imbl::OrdMap;
use parking_lot::Mutex;
use serde_json::Value;
use uuid::Uuid;

const TENANT: &str = "default_tenant";

/// The committed cluster settings. A node's local copy may be stale.
#[derive(Default)]
struct Cluster(Mutex<OrdMap<String, Value>>);

struct Node {
    cluster: Arc<Cluster>,
    local: Mutex<OrdMap<String, Value>>,
    /// Number of writes that may still succeed.
    remaining_puts: Mutex<usize>,
}

#[async_trait::async_trait]
impl SettingsStore for Node {
    fn local(&self) -> OrdMap<String, Value> {
        self.local.lock().clone()
    }

    async fn latest(&self) -> Result<OrdMap<String, Value>, SecretError> {
        let latest = self.cluster.0.lock().clone();
        *self.local.lock() = latest.clone();
        Ok(latest)
    }

    async fn put(&self, name: String, value: Value) -> Result<(), SecretError> {
        let mut remaining_puts = self.remaining_puts.lock();
        *remaining_puts = remaining_puts
            .checked_sub(1)
            .ok_or_else(|| SecretError::Unavailable("cut off".into()))?;
        self.cluster.0.lock().insert(name, value);
        Ok(())
    }
}

struct Fixture {
    server: TestDatabase,
    store: Store,
    cluster: Arc<Cluster>,
    key: ClusterKey,
}

impl Fixture {
    async fn new() -> Self {
        let server = TestDatabase::create().await;
        let fixture = Self {
            store: open_store(&server),
            server,
            cluster: Arc::default(),
            key: ClusterKey::generate().unwrap(),
        };
        fixture.store.migrate().await.unwrap();
        fixture.store.admin_bootstrap("hash").await.unwrap();
        fixture
    }

    fn node(&self, remaining_puts: usize) -> Secrets {
        let node = Node {
            cluster: Arc::clone(&self.cluster),
            local: Mutex::default(),
            remaining_puts: Mutex::new(remaining_puts),
        };
        Secrets::new(open_store(&self.server), Arc::new(node), self.key.clone())
    }

    fn request_rotation(&self) {
        let request_id = Value::String(Uuid::new_v4().to_string());
        self.cluster.0.lock().insert(SECRETS_ROTATION.key().into(), request_id);
    }

    fn keys(&self) -> usize {
        let settings = self.cluster.0.lock();
        settings.keys().filter(|name| name.starts_with("secrets.key.")).count()
    }
}

fn open_store(server: &TestDatabase) -> Store {
    Store::open(&server.store_options()).unwrap()
}

fn location(key: &str) -> EncryptedValueLocation {
    EncryptedValueLocation {
        kind: EncryptedValueKind::Value,
        tenant: TENANT.into(),
        name: key.into(),
    }
}

async fn create(secrets: &Secrets, store: &Store, key: &str, value: &str) {
    let ciphertext = secrets.encrypt(&location(key), value).await.unwrap();
    assert!(!String::from_utf8_lossy(&ciphertext).contains(value));
    let new = NewSecret {
        key: key.into(),
        source: conclave_store::SecretSource::value(ciphertext),
        ..NewSecret::default()
    };
    store.secret_create(&proofs::tenant(TENANT), &new).await.unwrap();
}

async fn stored(store: &Store, key: &str) -> Option<conclave_store::SecretRow> {
    store
        .secret_get(proofs::tenant(TENANT).reader(), &key.into())
        .await
        .unwrap()
}

async fn read(secrets: &Secrets, store: &Store, key: &str) -> Option<String> {
    secrets.value(&stored(store, key).await?).await.unwrap()
}

/// Runs a rotation until it is about to replace the secret `key`, and then stops it as a crash would. Returns the
/// number of secrets that it has not replaced.
async fn interrupt_rotation_at(fixture: &Fixture, key: &str) -> u64 {
    let client = fixture.server.connect().await;
    client.batch_execute("BEGIN").await.unwrap();
    let lock = "SELECT FROM secrets WHERE key = $1 FOR UPDATE";
    assert_eq!(client.execute(lock, &[&key]).await.unwrap(), 1);
    let blocked_session = async {
        let blocked = "SELECT pid FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid))";
        loop {
            if let Some(row) = client.query_opt(blocked, &[]).await.unwrap() {
                return row.get::<_, i32>(0);
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let leader = fixture.node(1);
    let pid = tokio::select! {
        result = leader.run_key_rotation() => panic!("the rotation did not wait for the locked secret: {result:?}"),
        pid = blocked_session => pid,
    };
    // The waiting statement would otherwise commit when the lock is released.
    let terminate = "SELECT pg_terminate_backend($1, 60000)";
    client.execute(terminate, &[&pid]).await.unwrap();
    client.batch_execute("ROLLBACK").await.unwrap();
    let remaining = "SELECT FROM secrets WHERE key >= $1";
    client.execute(remaining, &[&key]).await.unwrap()
}

#[tokio::test]
async fn interrupted_key_rotation_resumes_without_data_loss() {
    let fixture = Fixture::new().await;
    let one = fixture.node(1);
    let other = fixture.node(1);
    // Both nodes create a first key without seeing the other's.
    tokio::join!(
        create(&one, &fixture.store, "a", "value-1"),
        create(&other, &fixture.store, "b", "value-2")
    );
    for secrets in [&one, &other] {
        assert_eq!(read(secrets, &fixture.store, "a").await.as_deref(), Some("value-1"));
        assert_eq!(read(secrets, &fixture.store, "b").await.as_deref(), Some("value-2"));
        assert_eq!(read(secrets, &fixture.store, "c").await, None);
    }
    for number in 0..450 {
        create(
            &one,
            &fixture.store,
            &format!("many-{number}"),
            &format!("of many {number}"),
        )
        .await;
    }

    // A rotation is requested, and is interrupted both before and after the new key is committed.
    let before = fixture.keys();
    fixture.request_rotation();
    assert!(fixture.node(0).run_key_rotation().await.is_err());
    assert_eq!(fixture.keys(), before);
    let remaining = interrupt_rotation_at(&fixture, "many-3").await;
    assert!((1..450).contains(&remaining), "{remaining}");
    assert_eq!(fixture.keys(), before + 1);
    assert_eq!(read(&one, &fixture.store, "a").await.as_deref(), Some("value-1"));
    assert_eq!(
        read(&one, &fixture.store, "many-449").await.as_deref(),
        Some("of many 449")
    );
    // The next leader resumes with the same key, and a third leader has nothing left to do.
    let next = fixture.node(0);
    next.run_key_rotation().await.unwrap();
    assert_eq!(fixture.keys(), before + 1);
    assert_eq!(next.rotation().reencrypted, remaining);
    let last = fixture.node(0);
    last.run_key_rotation().await.unwrap();
    assert_eq!((last.rotation().reencrypted, last.rotation().generation), (0, 2));
    for (key, value) in [
        ("a", "value-1"),
        ("b", "value-2"),
        ("many-0", "of many 0"),
        ("many-449", "of many 449"),
    ] {
        assert_eq!(read(&one, &fixture.store, key).await.as_deref(), Some(value));
    }
}

#[tokio::test]
async fn ciphertext_decrypts_only_in_its_own_row() {
    let fixture = Fixture::new().await;
    let secrets = fixture.node(1);
    create(&secrets, &fixture.store, "mine", "value-1").await;
    create(&secrets, &fixture.store, "theirs", "value-2").await;
    let rows = [(TENANT.into(), "mine".into()), (TENANT.into(), "theirs".into())];
    let rows = fixture.store.secrets_get(&rows).await.unwrap();
    let [mine, theirs] = rows.as_slice() else {
        panic!("{rows:?}")
    };
    let mine = mine.value.clone().unwrap();
    let theirs = theirs.value.clone().unwrap();
    assert!(
        fixture
            .store
            .encrypted_value_replace(&location("mine"), &mine, &theirs)
            .await
            .unwrap()
    );
    let mine = stored(&fixture.store, "mine").await.unwrap();
    let error = secrets.value(&mine).await.unwrap_err().to_string();
    assert!(error.contains("`mine`") && !error.contains("value-"), "{error}");
    // A value that cannot be decrypted does not prevent the others from being re-encrypted.
    fixture.request_rotation();
    let leader = fixture.node(1);
    leader.run_key_rotation().await.unwrap();
    assert_eq!((leader.rotation().reencrypted, leader.rotation().unreadable), (1, 1));
    assert_eq!(
        read(&secrets, &fixture.store, "theirs").await.as_deref(),
        Some("value-2")
    );
}
