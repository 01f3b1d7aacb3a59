//! The blueprint that the tutorial shows installs and produces the output that the tutorial shows.

use conclave_chaos_tests::{Cfy, TestCluster, package_dir};

#[tokio::test(flavor = "multi_thread")]
async fn the_example_installs_as_described() {
    let docs = package_dir().join("../docs");
    let read = |path: &str| std::fs::read_to_string(docs.join(path)).unwrap();
    let tutorial = read("tutorial.md");
    for file in ["examples/shop/blueprint.yaml", "examples/shop/start.sh"] {
        assert!(tutorial.contains(&read(file)), "the tutorial differs from {file}");
    }

    let test = TestCluster::shared().await;
    let cfy = Cfy::admin(&test, "reader", 1);
    let blueprint = docs.join("examples/shop/blueprint.yaml");
    let install = ["install", blueprint.to_str().unwrap(), "-b", "shop", "-d", "staging"];
    cfy.assert_output(
        &install,
        &[
            "listening on database.example:5432",
            "Finished executing workflow install",
        ],
    );
    cfy.assert_output(&["deployments", "outputs", "staging"], &["Value: web.example:8080"]);
}
