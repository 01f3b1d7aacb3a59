//! Resources other than blueprints and deployments, tested on one cluster with the unmodified clients of Cloudify
//! 7.0.5.

mod groups_and_admin;
mod labels_and_filters;
mod ldap;
mod secrets;

use conclave_chaos_tests::{Cfy, TestCluster};

#[tokio::test(flavor = "multi_thread")]
async fn resources_are_the_same_on_every_node() {
    let test = TestCluster::in_process(3).await;
    let users = [1, 2, 3].map(|node| Cfy::admin(&test, &format!("user{node}"), node));
    labels_and_filters::check(&test, &users);
    groups_and_admin::check(&test, &users);
    secrets::check(&test, &users).await;
    ldap::check(&test, &users).await;
}
