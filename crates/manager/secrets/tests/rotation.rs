//! Secrets in a real PostgreSQL, with keys that come and go.

#![allow(clippy::unwrap_used, reason = "a test fails where something is not as it should be")]

use std::sync::{Arc, Mutex};
use std::time::Duration;

use conclave_net::ClusterKey;
use conclave_secrets::{Agreement, ROTATION_SETTING, SecretError, Secrets};
use conclave_store::{NewSecret, SealedKind, SealedPlace, Store};
use conclave_testkit::TestDatabase;
use imbl::OrdMap;
use serde_json::Value;
use uuid::Uuid;

const TENANT: &str = "default_tenant";

/// What the cluster has agreed on; a node may know less of it.
#[derive(Default)]
struct Cluster(Mutex<OrdMap<String, Value>>);

struct Node {
    cluster: Arc<Cluster>,
    known: Mutex<OrdMap<String, Value>>,
    /// How many settings it may store yet.
    puts: Mutex<usize>,
}

#[async_trait::async_trait]
impl Agreement for Node {
    fn known(&self) -> OrdMap<String, Value> {
        self.known.lock().unwrap().clone()
    }

    async fn latest(&self) -> Result<OrdMap<String, Value>, SecretError> {
        let latest = self.cluster.0.lock().unwrap().clone();
        *self.known.lock().unwrap() = latest.clone();
        Ok(latest)
    }

    async fn put(&self, name: String, value: Value) -> Result<(), SecretError> {
        let mut puts = self.puts.lock().unwrap();
        *puts = puts
            .checked_sub(1)
            .ok_or_else(|| SecretError::Unavailable("cut off".into()))?;
        self.cluster.0.lock().unwrap().insert(name, value);
        Ok(())
    }
}

struct World {
    server: TestDatabase,
    store: Store,
    cluster: Arc<Cluster>,
    key: ClusterKey,
}

impl World {
    async fn new() -> Self {
        let server = TestDatabase::create().await;
        let world = Self {
            store: open(&server),
            server,
            cluster: Arc::default(),
            key: ClusterKey::generate().unwrap(),
        };
        world.store.migrate().await.unwrap();
        world.store.admin_bootstrap("hash").await.unwrap();
        world
    }

    fn node(&self, puts: usize) -> Secrets {
        let node = Node {
            cluster: Arc::clone(&self.cluster),
            known: Mutex::default(),
            puts: Mutex::new(puts),
        };
        Secrets::new(open(&self.server), Arc::new(node), self.key.clone())
    }

    fn order(&self) {
        let order = Value::String(Uuid::new_v4().to_string());
        self.cluster.0.lock().unwrap().insert(ROTATION_SETTING.into(), order);
    }

    fn keys(&self) -> usize {
        let settings = self.cluster.0.lock().unwrap();
        settings.keys().filter(|name| name.starts_with("secrets.key.")).count()
    }
}

fn open(server: &TestDatabase) -> Store {
    Store::open(&server.store_options()).unwrap()
}

fn place(key: &str) -> SealedPlace {
    SealedPlace {
        kind: SealedKind::Value,
        tenant: TENANT.into(),
        name: key.into(),
    }
}

async fn create(secrets: &Secrets, store: &Store, key: &str, value: &str) {
    let sealed = secrets.seal(&place(key), value).await.unwrap();
    assert!(!String::from_utf8_lossy(&sealed).contains(value));
    let new = NewSecret {
        tenant: TENANT.into(),
        key: key.into(),
        value: Some(sealed),
        ..NewSecret::default()
    };
    store.secret_create(&new).await.unwrap();
}

async fn read(secrets: &Secrets, key: &str) -> Option<String> {
    secrets.read(TENANT, "admin", key).await.unwrap()
}

#[tokio::test]
async fn the_key_is_replaced_and_nothing_is_lost() {
    let world = World::new().await;
    let (one, other) = (world.node(1), world.node(1));
    // Both make the first key, and neither knows of the other's.
    tokio::join!(
        create(&one, &world.store, "a", "value-1"),
        create(&other, &world.store, "b", "value-2")
    );
    for secrets in [&one, &other] {
        assert_eq!(read(secrets, "a").await.as_deref(), Some("value-1"));
        assert_eq!(read(secrets, "b").await.as_deref(), Some("value-2"));
        assert_eq!(read(secrets, "c").await, None);
    }
    for number in 0..450 {
        create(
            &one,
            &world.store,
            &format!("many-{number}"),
            &format!("of many {number}"),
        )
        .await;
    }

    // Ordered, and stopped before and after the new key was agreed on.
    let before = world.keys();
    world.order();
    assert!(world.node(0).settle().await.is_err());
    assert_eq!(world.keys(), before);
    let leader = world.node(1);
    let stopped = tokio::time::timeout(Duration::from_millis(60), leader.settle()).await;
    assert_eq!(read(&one, "many-449").await.as_deref(), Some("of many 449"));
    // The next leader goes on with the same key, and a third finds nothing to do.
    let next = world.node(usize::from(world.keys() == before));
    next.settle().await.unwrap();
    assert_eq!(world.keys(), before + 1);
    let sealed = next.rotation().sealed_anew;
    assert!(sealed <= 452 && (stopped.is_ok() || sealed > 0), "{sealed} {stopped:?}");
    let last = world.node(0);
    last.settle().await.unwrap();
    assert_eq!((last.rotation().sealed_anew, last.rotation().generation), (0, 2));
    for (key, value) in [
        ("a", "value-1"),
        ("b", "value-2"),
        ("many-0", "of many 0"),
        ("many-449", "of many 449"),
    ] {
        assert_eq!(read(&one, key).await.as_deref(), Some(value));
    }
}

#[tokio::test]
async fn a_text_opens_in_its_own_row_alone() {
    let world = World::new().await;
    let secrets = world.node(1);
    create(&secrets, &world.store, "mine", "value-1").await;
    create(&secrets, &world.store, "theirs", "value-2").await;
    let rows = [(TENANT.into(), "mine".into()), (TENANT.into(), "theirs".into())];
    let rows = world.store.secrets_get(&rows).await.unwrap();
    let [mine, theirs] = rows.as_slice() else {
        panic!("{rows:?}")
    };
    let (mine, theirs) = (mine.value.clone().unwrap(), theirs.value.clone().unwrap());
    assert!(
        world
            .store
            .sealed_replace(&place("mine"), &mine, &theirs)
            .await
            .unwrap()
    );
    let refused = secrets.read(TENANT, "admin", "mine").await.unwrap_err().to_string();
    assert!(refused.contains("`mine`") && !refused.contains("value-"), "{refused}");
    // What nobody can open does not keep the others from a new key.
    world.order();
    let leader = world.node(1);
    leader.settle().await.unwrap();
    assert_eq!((leader.rotation().sealed_anew, leader.rotation().unreadable), (1, 1));
    assert_eq!(read(&secrets, "theirs").await.as_deref(), Some("value-2"));
}
