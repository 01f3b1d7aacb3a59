//! Runs the checks of `api::runtime_properties` on an agent.

use serde_json::json;

use super::{Testbed, with_testbed};
use crate::api::runtime_properties::{
    PIECES_AT_THE_LIMIT, Placement, check_concurrent_changes, check_large_properties,
};

fn on_agent(testbed: &Testbed) -> Placement {
    let address = testbed.machines.keys().next().unwrap();
    let agent = json!({"install_method": "remote", "user": "root", "key": {"get_secret": "key"}});
    Placement {
        executor: "host_agent",
        host: json!({"type": "cloudify.nodes.Compute", "properties": {"ip": address, "agent_config": agent}}),
    }
}

#[test]
#[ignore = "extended suite `full`; `api::runtime_properties` covers the same logic on a manager"]
fn concurrent_changes_on_an_agent_are_all_kept() {
    with_testbed(1, 1, async |testbed| {
        check_concurrent_changes(&testbed.test.api(1), &on_agent(testbed)).await;
    });
}

#[test]
#[ignore = "extended suite `full`; it stores 127 MiB in each of six instances"]
fn runtime_properties_on_an_agent_can_reach_their_limit() {
    with_testbed(1, 1, async |testbed| {
        check_large_properties(&testbed.test.api(1), &on_agent(testbed), PIECES_AT_THE_LIMIT).await;
    });
}
