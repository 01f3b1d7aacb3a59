//! Runs every command in the program's help as each system account on a node.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::process::Command;

use conclave_chaos_tests::{TestCluster, package_dir, program};
use conclave_testkit::{Capability, require};
use nix::unistd::User;

const ACCOUNTS: [&str; 4] = ["nobody", "conclave-operations", "postgres", "rabbitmq"];

/// Returns all leaf commands below the command path `words`, each with its help text.
fn list_commands(words: &str) -> Vec<(String, String)> {
    let help = Command::new(program())
        .args(words.split_whitespace())
        .arg("-h")
        .output();
    let help = String::from_utf8(help.unwrap().stdout).unwrap();
    let Some((_, listed)) = help.split_once("Commands:\n") else {
        return vec![(words.trim().to_owned(), help)];
    };
    let names = listed.lines().map_while(|line| line.split_whitespace().next());
    let names = names.filter(|name| *name != "help");
    names
        .flat_map(|name| list_commands(&format!("{words} {name}")))
        .collect()
}

/// Returns the arguments that a command requires, so that it passes argument parsing and accesses the node.
fn required_arguments(help: &str, file: &str, token: &str) -> Vec<String> {
    let usage = help.lines().find_map(|line| line.split_once("[OPTIONS]")).unwrap().1;
    let required = usage.split_whitespace().filter(|word| !word.starts_with('['));
    let value = |word| match word {
        "<FILE>" | "<CERTIFICATE>" | "<KEY>" | "<TARGET>" => file,
        "<PEER>" => "127.0.0.11:8300",
        "<PATH>" => "global-resources/note",
        "<NAME>" if help.contains("cluster settings") => "max_connections",
        "<NAME>" => "node1",
        "<MODE>" => "disabled",
        "<ID>" => "0123abcd",
        "<VALUE>" => "300",
        option => option,
    };
    let confirmation_flag = help.split_whitespace().find(|word| word.starts_with("--i-"));
    required
        .chain(confirmation_flag)
        .chain(
            usage
                .contains("<PEER>")
                .then_some(["--token", token])
                .into_iter()
                .flatten(),
        )
        .chain(usage.contains("[EXECUTIONS]").then_some("--all"))
        .chain(usage.contains("[VALUE]").then_some("300"))
        .chain(help.contains("--delete-all-backups").then_some("--keep=300"))
        .map(value)
        .map(str::to_owned)
        .collect()
}

/// Checks the commands against the table in docs/security/permissions.md. A command that reads a node's configuration
/// must fail for every account except the manager's.
pub async fn check_only_operators_can_run(test: &TestCluster) {
    if !require(Capability::Root) {
        return;
    }
    let page = std::fs::read_to_string(package_dir().join("../docs/security/permissions.md")).unwrap();
    let table = page.split_once("\n## Commands\n").unwrap().1;
    let conclave = test.dir().join("conclave");
    let config = test.dir().join("node.yaml");
    std::fs::copy(program(), &conclave).unwrap();
    // The configuration file is readable, so it is not what denies these accounts access.
    let text = std::fs::read_to_string(test.cluster.layout().node(1).config_file()).unwrap();
    let backups = test.cluster.node(1).data_dir.join("identity/backups");
    std::fs::write(&config, format!("{text}backup: {{target: {}}}\n", backups.display())).unwrap();
    let file = test.dir().join("state").display().to_string();
    test.conclave(1, &["cluster", "backup", &file]).unwrap();
    std::fs::set_permissions(&file, Permissions::from_mode(0o644)).unwrap();
    let token = test.conclave(1, &["cluster", "join-token", "create"]).unwrap();
    let mut invocations = Vec::new();
    for (words, help) in list_commands("") {
        let group = format!("`{}`", words.split(' ').next().unwrap());
        let row = table.lines().find(|row| row.starts_with('|') && row.contains(&group));
        let is_open = row
            .unwrap_or_else(|| panic!("docs/security/permissions.md has no row for {group}"))
            .ends_with("✓ | ✓ |");
        assert_eq!(is_open, !help.contains("CONCLAVE_CONFIG"), "{words}");
        for name in ACCOUNTS.iter().filter(|_| !is_open) {
            let account = User::from_name(name).unwrap().unwrap();
            let mut command = Command::new("/usr/bin/timeout");
            command.arg("10").arg(&conclave).args(words.split(' '));
            command.args(required_arguments(&help, &file, token["token"].as_str().unwrap()));
            command.env("CONCLAVE_CONFIG", &config).current_dir("/");
            command.uid(account.uid.as_raw()).gid(account.gid.as_raw());
            invocations.push((format!("{words} as {name}"), command));
        }
    }
    // Some commands require a stopped node, and report that before any permission error.
    invocations.retain_mut(|(description, command)| {
        assert_denied(description, command, &["already in use"]).contains("already in use")
    });
    test.stop(1).await;
    for (description, command) in &mut invocations {
        assert_denied(description, command, &["must be restored on a new node"]);
    }
}

/// Runs a command that must fail with a permission error or one of the `other` messages. Returns its stderr.
fn assert_denied(description: &str, command: &mut Command, other: &[&str]) -> String {
    let output = command.output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    let mut reasons = ["ermission denied", "not permitted"].iter().chain(other);
    assert!(
        !output.status.success() && reasons.any(|words| stderr.contains(words)),
        "{description}: {stderr}"
    );
    stderr
}
