//! Fuzzes a manager with schemathesis, which generates requests from the manager's OpenAPI description.

use std::process::Command;

use conclave_chaos_tests::{TestCluster, python_program};

/// Routes that would make the manager reject all other requests, never finish responding, or contact other machines.
const EXCLUDED: &str = "/maintenance/activate|/snapshots/.*/restore|/cluster.*|/managers/.*|.*/stream|/ldap|/oidc";
const CHECKS: &str = "not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: deploy/test --extended"]
async fn generated_requests_get_responses_that_match_openapi() {
    let test = TestCluster::one().await;
    let node = test.cluster.node(1);
    let output = Command::new(python_program("schemathesis-4", "schemathesis"))
        .arg("run")
        .arg(format!("https://{}/api/openapi.json", node.address))
        .args(["--auth", &format!("admin:{}", test.cluster.admin().password.expose())])
        .args(["--header", "Tenant:default_tenant", "--tls-verify"])
        .arg(test.cluster.ca_file())
        .args(["--exclude-path-regex", EXCLUDED, "--checks", CHECKS])
        .args(["--phases", "coverage,fuzzing", "--max-examples", "20", "--seed", "1"])
        .current_dir(test.dir())
        .output()
        .unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{stdout}");
}
