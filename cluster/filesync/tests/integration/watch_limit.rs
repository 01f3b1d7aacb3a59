//! Tests the behaviour at the inotify watch limit. The test lowers the limit in a private user namespace.

use std::fs;
use std::process::Command;

use conclave_testkit::{Capability, require};

use crate::support::{Cluster, wait};

const LIMIT: &str = "/proc/sys/user/max_inotify_watches";
const IN_NAMESPACE_VAR: &str = "CONCLAVE_TEST_INSIDE";
const DIRS: usize = 20;

#[test]
fn at_the_limit_of_watches_scans_find_what_changes_until_it_is_raised() {
    if std::env::var_os(IN_NAMESPACE_VAR).is_some() {
        return run_in_namespace();
    }
    if !require(Capability::UserNamespaces) {
        return;
    }
    let output = Command::new("unshare")
        .args(["--user", "--map-root-user", "--"])
        .arg(std::env::current_exe().unwrap())
        .args([
            "--exact",
            "watch_limit::at_the_limit_of_watches_scans_find_what_changes_until_it_is_raised",
        ])
        .arg("--nocapture")
        .env(IN_NAMESPACE_VAR, "1")
        .output()
        .unwrap();
    assert!(
        String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"),
        "{output:?}"
    );
}

fn run_in_namespace() {
    let cluster = Cluster::with_nodes(3);
    cluster.wait_until_converged();
    let [one, two, three] = [0, 1, 2].map(|number| &cluster.nodes[number]);
    assert_eq!(one.status().watching, "events");
    // Each of the three nodes watches the root and two editable directories. The limit allows watches for only some of
    // the new directories.
    fs::write(LIMIT, (3 * 3 + 10).to_string()).unwrap();
    let dir = |number: usize| format!("tenant-resources/folder{number}");
    for number in 0..DIRS {
        fs::create_dir(one.at(dir(number))).unwrap();
    }
    wait("the report of the watch limit", || {
        cluster.nodes.iter().all(|node| {
            let status = node.status();
            let mentions_setting = |reason: String| reason.contains("fs.inotify.max_user_watches");
            status.watching == "scan" && status.watch_failure.is_some_and(mentions_setting)
        })
    });
    // Scans find the changes in unwatched directories.
    for number in 0..DIRS {
        fs::write(one.at(dir(number)).join("file"), "new").unwrap();
        fs::create_dir(one.at(dir(number)).join("below")).unwrap();
        fs::write(one.at(dir(number)).join("below/file"), "new").unwrap();
    }
    let everywhere = |path: &str, content: &str| {
        (0..DIRS).all(|number| {
            let file = three.at(dir(number)).join(path);
            fs::read(file).is_ok_and(|found| found == content.as_bytes())
        })
    };
    wait("new files", || {
        everywhere("file", "new") && everywhere("below/file", "new")
    });
    cluster.wait_until_converged();
    for number in 0..DIRS {
        fs::write(two.at(dir(number)).join("below/file"), "changed").unwrap();
        fs::remove_file(two.at(dir(number)).join("file")).unwrap();
    }
    wait("changes", || {
        let gone = (0..DIRS).all(|number| !three.at(dir(number)).join("file").exists());
        gone && everywhere("below/file", "changed")
    });
    cluster.wait_until_converged();
    assert_eq!(
        two.status().watching,
        "scan",
        "the node still reports that it relies on scans"
    );

    fs::write(LIMIT, "10000").unwrap();
    wait("everything to be watched again", || {
        cluster.nodes.iter().all(|node| {
            let status = node.status();
            status.watching == "events" && status.watch_failure.is_none()
        })
    });
    // The next scan is minutes away, so only inotify can detect these changes.
    for number in 0..DIRS {
        fs::write(two.at(dir(number)).join("below/file"), "seen").unwrap();
    }
    wait("replication of the watched changes", || {
        everywhere("below/file", "seen")
    });
    cluster.wait_until_converged();
}
