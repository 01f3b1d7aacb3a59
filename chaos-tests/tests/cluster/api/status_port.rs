//! TLS on the port of the status API.

use std::process::Command;

use conclave_chaos_tests::TestCluster;

#[tokio::test(flavor = "multi_thread")]
async fn the_status_port_ignores_a_client_certificate_for_other_servers() {
    let test = TestCluster::in_process(1).await;
    let script = r#"
        openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=employee \
            -keyout key -out certificate
        for path in cluster/status kv/key; do
            curl --silent --noproxy '*' --cacert "$0" --cert certificate --key key --output response \
                --write-out '%{http_code} ' "$1/v1/$path"
        done"#;
    let mut client = Command::new("sh");
    client.current_dir(test.dir()).args(["-ec", script]);
    client.arg(test.cluster.ca_file()).arg(test.cluster.node(1).status);
    let output = client.output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), "200 403 ", "{output:?}");
}
