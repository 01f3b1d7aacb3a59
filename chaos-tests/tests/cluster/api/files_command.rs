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

/// Returns a time after all earlier changes, and before all later ones.
async fn time_between_changes() -> String {
    let pause = || tokio::time::sleep(std::time::Duration::from_millis(2));
    pause().await;
    let time = conclave_runtime::clock::now().to_string();
    pause().await;
    time
}

#[tokio::test(flavor = "multi_thread")]
async fn a_whole_directory_is_restored_as_it_was_at_a_time() {
    let test = TestCluster::in_process(1).await;
    let client = test.client(1);
    Scripted::create(&client, "stack").await.run(&client, "touch a").await;
    for root in [
        "global-resources".to_owned(),
        test.working_directory(1, "stack").unwrap(),
    ] {
        let site = format!("{root}/site");
        let put = |source: &str, path: &str| files(&test, &["put", source, &format!("{root}/{path}")]).unwrap();
        let list = |path: &str| {
            let entries = files(&test, &["ls", &format!("{site}{path}")]).unwrap()["entries"].take();
            let describe = |entry: &serde_json::Value| format!("{} {}", entry["path"], entry["content"]);
            Vec::from_iter(entries.as_array().unwrap().iter().map(describe))
        };
        let restore =
            |time: &str, options: &[&str]| files(&test, &[&["restore", &site, "--to-time", time], options].concat());
        for path in [
            "site/edited",
            "site/kept",
            "site/deep/deleted",
            "site/becomes-directory",
        ] {
            put("/etc/passwd", path);
        }
        let first = [list(""), list("/deep")];
        let first_time = time_between_changes().await;
        for path in ["site/deep", "site/becomes-directory"] {
            files(&test, &["rm", &format!("{root}/{path}")]).unwrap();
        }
        for path in [
            "site/edited",
            "site/new/file",
            "site/becomes-directory/file",
            "site-2/outside",
        ] {
            put("/etc/group", path);
        }
        let second = list("");
        let second_time = time_between_changes().await;

        assert!(
            restore(&first_time, &["--dry-run"]).unwrap()["restored"]
                .to_string()
                .contains("deleted")
        );
        assert_eq!(list(""), second);
        restore(&first_time, &[]).unwrap();
        assert_eq!([list(""), list("/deep")], first);
        assert!(restore(&first_time, &[]).unwrap()["version"].is_null());
        files(&test, &["ls", &format!("{root}/site-2/outside")]).unwrap();

        files(&test, &["rm", &site]).unwrap();
        restore(&second_time, &[]).unwrap();
        assert_eq!(list(""), second);
        assert!(
            restore("2001-01-01T00:00:00Z", &[])
                .unwrap_err()
                .contains("history begins at")
        );
        assert!(
            restore("2999-01-01T00:00:00Z", &[])
                .unwrap_err()
                .contains("in the future")
        );
    }
    let rejected = files(
        &test,
        &["restore", "blueprints", "--to-time", &time_between_changes().await],
    );
    assert!(rejected.unwrap_err().contains("only tenant-resources"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_undoes_changes_on_disk_that_are_not_replicated() {
    let test = TestCluster::in_process(1).await;
    let site = test.cluster.node(1).data_dir.join("resources/global-resources/site");
    let paths = Vec::from_iter((0..30).map(|number| site.join(number.to_string())));
    std::fs::create_dir(&site).unwrap();
    paths.iter().for_each(|path| std::fs::write(path, "first").unwrap());
    let is_stored = || async {
        let listed = files(&test, &["ls", "global-resources/site"]).ok()?;
        (listed["entries"].as_array()?.len() == paths.len()).then_some(())
    };
    conclave_chaos_tests::wait_for("the files", std::time::Duration::from_secs(60), is_stored).await;
    let time = time_between_changes().await;
    let changes: [&dyn Fn(); 3] = [
        &|| std::fs::write(&paths[0], "second").unwrap(),
        &|| std::fs::remove_file(&paths[1]).unwrap(),
        &|| std::fs::remove_dir_all(&site).unwrap(),
    ];
    for change in changes {
        change();
        files(&test, &["restore", "global-resources/site", "--to-time", &time]).unwrap();
        let is_restored = |path| std::fs::read_to_string(path).is_ok_and(|text| text == "first");
        let are_restored = || async { paths.iter().all(is_restored).then_some(()) };
        conclave_chaos_tests::wait_for("the restored files", std::time::Duration::from_secs(60), are_restored).await;
    }
}
