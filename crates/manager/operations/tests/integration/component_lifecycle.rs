//! The property test of the components' state machine, which is written in Python.

#[test]
fn a_component_reaches_its_goal_and_removes_nothing_else() {
    let setting = |name: &str, default: &str| std::env::var(name).unwrap_or_else(|_| default.to_owned());
    let output = std::process::Command::new("python3")
        .args(["-B", "tests/integration/component_lifecycle.py"])
        .arg("src/python/cloudify_types/_lifecycle.py")
        .args([setting("PROPTEST_CASES", "2000"), setting("PROPTEST_RNG_SEED", "1")])
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
