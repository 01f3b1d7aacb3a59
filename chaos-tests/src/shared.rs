//! One manager that is shared by all tests that stay within a tenant and inject no faults.

use std::net::Ipv4Addr;

use conclave_localcluster::{ClusterSpec, LocalCluster};
use conclave_testkit::SharedFixture;
use serde_json::{Map, Value, json};

use crate::cluster::{Nodes, accessible_tempdir_in};
use crate::{Quiet, TestCluster, database_only, program};

/// Differs from the default address, which tests with their own cluster use.
const ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 99, 11);
/// This many tenants use the default system account. Any further tenant makes the manager create an account.
const CONFIGURED_TENANTS: u32 = 200;

impl TestCluster {
    /// Returns the shared manager, with a new tenant as the test's default. The manager has no RabbitMQ and InfluxDB.
    /// If the test run has no shared fixtures, this starts a manager for the test.
    ///
    /// The test must not stop the manager or change anything outside its tenant.
    ///
    /// # Panics
    /// When the manager does not start.
    pub async fn shared() -> Self {
        let Some(fixture) = SharedFixture::lock("manager").await else {
            return Self::in_process(1).await;
        };
        // Of the machine's `/tmp`, operations see only the entry that contains their manager's data directory.
        let dir = accessible_tempdir_in(fixture.dir());
        let mut test = Self::new(start_once(&fixture).await, Nodes::Shared, dir);
        let used = fixture.description().unwrap_or_else(|| "0".into());
        let number = used.parse::<u32>().expect("the number of tenants is invalid") + 1;
        fixture.publish(&number.to_string());
        let tenant = tenant_name(number);
        test.api(1).send(&format!("POST /tenants/{tenant}"), Value::Null).await;
        test.tenant = tenant;
        test
    }
}

fn tenant_name(number: u32) -> String {
    format!("test{number}")
}

async fn start_once(fixture: &SharedFixture) -> LocalCluster {
    conclave_net::install_crypto_provider();
    let dir = fixture.dir().join("cluster");
    if fixture.description().is_some() {
        return LocalCluster::load(&dir).expect("failed to find the shared manager");
    }
    let default_account = conclave_config::Accounts::default().operations;
    let tenants = (1..=CONFIGURED_TENANTS).map(tenant_name);
    let accounts: Map<String, Value> = tenants.map(|tenant| (tenant, json!(default_account))).collect();
    let mut config = database_only();
    config.insert("accounts".into(), json!({"tenants": accounts}));
    let spec = ClusterSpec {
        nodes: 1,
        dir,
        program: program(),
        config,
    };
    let cluster = LocalCluster::up_at(&spec, ADDRESS, &Quiet).await;
    let cluster = cluster.expect("failed to start the shared manager");
    let ready = cluster.wait_ready(&Quiet).await;
    ready.expect("the shared manager is not healthy");
    cluster
}
