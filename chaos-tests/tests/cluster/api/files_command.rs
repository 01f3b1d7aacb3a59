//! `conclave files` on the working directory of a deployment.

use conclave_chaos_tests::{Scripted, TestCluster};

use crate::faults::files::directories::files;

#[tokio::test(flavor = "multi_thread")]
async fn the_files_command_changes_and_restores_a_working_directory() {
    let test = TestCluster::in_process(1).await;
    let client = test.client(1);
    let stack = Scripted::create(&client, "stack").await;
    stack.run(&client, "echo first > state").await;
    let state = format!("{}/state", test.working_directory(1, "stack").unwrap());
    let version = || files(&test, &["ls", &state]).unwrap()["entries"][0]["version"].to_string();
    let first = version();
    stack.run(&client, "echo second > state").await;
    let second = version();
    stack.run(&client, "touch other").await;
    assert!(files(&test, &["ls"]).unwrap().to_string().contains("workdirs"));
    assert!(
        files(&test, &["versions", &state])
            .unwrap()
            .to_string()
            .contains(&first)
    );

    files(&test, &["rm", &state, "--expect", &first]).unwrap_err();
    files(&test, &["rm", &state, "--expect", &second]).unwrap();
    stack.run(&client, "[ ! -e state ]").await;
    files(&test, &["restore", &state]).unwrap();
    stack.run(&client, "grep second state").await;
    files(&test, &["restore", &state, "--version", &first]).unwrap();
    stack.run(&client, "grep first state").await;
    files(&test, &["put", "/etc/passwd", &state]).unwrap();
    stack.run(&client, "grep root state").await;
    files(&test, &["put", "/etc/passwd", "directory-packs/0-a"]).unwrap_err();
}
