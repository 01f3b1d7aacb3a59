//! What users keep in a manager besides blueprints and deployments, through the unmodified clients of Cloudify 7.0.5, on one
//! cluster.

mod finding;
mod gardens;
mod ldap;
mod secrets;

use conclave_chaos_tests::{Cfy, TestCluster};

#[tokio::test(flavor = "multi_thread")]
async fn resources_are_the_same_on_every_node() {
    let test = TestCluster::in_process(3).await;
    let users = [1, 2, 3].map(|node| Cfy::admin(&test, &format!("user{node}"), node));
    finding::check(&test, &users);
    gardens::check(&test, &users);
    secrets::check(&test, &users).await;
    ldap::check(&test, &users).await;
}
