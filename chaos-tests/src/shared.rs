//! A three-node cluster that is shared by all tests that need real nodes but inject no faults.

use std::net::Ipv4Addr;

use conclave_localcluster::{ClusterSpec, LocalCluster};
use conclave_testkit::SharedFixture;
use serde_json::{Map, Value};

use crate::cluster::{Nodes, accessible_tempdir};
use crate::{Quiet, TestCluster, call, program};

/// Differs from the default address, which tests with their own cluster use.
const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 99, 11);

impl TestCluster {
    /// Returns the shared cluster, with a new tenant of this name as the test's default tenant. If the test run has no shared
    /// fixtures, this starts a cluster for the test.
    ///
    /// The test must not stop nodes or change cluster-wide settings, and it must tolerate other tenants and users.
    ///
    /// # Panics
    /// When the cluster does not start, or another test has used the tenant name.
    pub async fn shared(tenant: &str) -> Self {
        let mut test = match SharedFixture::lock("cluster").await {
            Some(fixture) => Self::new(start_once(&fixture).await, Nodes::Shared, accessible_tempdir()),
            None => Self::three().await,
        };
        let created = call(
            &test.client(1),
            "POST",
            &format!("/api/v3.1/tenants/{tenant}"),
            Value::Null,
        )
        .await;
        created.unwrap_or_else(|error| test.fail(&error));
        test.tenant = tenant.to_owned();
        test
    }
}

async fn start_once(fixture: &SharedFixture) -> LocalCluster {
    conclave_net::install_crypto_provider();
    let spec = ClusterSpec {
        nodes: 3,
        dir: fixture.dir().join("cluster"),
        program: program(),
        config: Map::new(),
    };
    // This leaves running nodes alone.
    let cluster = LocalCluster::up_at(&spec, FIRST_ADDRESS, &Quiet).await;
    let cluster = cluster.expect("failed to start the shared cluster");
    let ready = cluster.wait_ready(&Quiet).await;
    ready.expect("the shared cluster is not healthy");
    cluster
}
