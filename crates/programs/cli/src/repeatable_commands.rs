//! Checks that docs/operations/automation.md#repeating-commands classifies every command that changes a cluster. The
//! cluster test `repeated_commands` runs each command that the page calls repeatable.

use std::path::PathBuf;

use clap::{Command, CommandFactory};

/// The commands that the page does not list, after the reason. `GROUP *` stands for all commands of a group.
const UNLISTED: [(&str, &str); 4] = [
    ("they are the node's own processes", "manager, worker, drill-fault"),
    (
        "they do not act on a cluster's node",
        "agent *, blueprint *, local *, plugin *, completion, version, snapshot check",
    ),
    (
        "they only read",
        "status, doctor, config check, admin broker-login, cluster nodes, cluster status, cluster watch, \
         cluster settings show, cluster settings list, cluster settings export, cluster join-token list, backup list, \
         backup check, backup hold list, files status, files ls, files cat, files versions, files quarantine list, \
         cluster history, consul token, consul app-token list, database login list, database lost-writes list",
    ),
    (
        "they only copy data to a path that the operator names",
        "support-bundle, files quarantine recover, database lost-writes dump, database lost-writes extract",
    ),
];

fn leaf_commands<'a>(parent: &'a Command, prefix: &str) -> Vec<(String, &'a Command)> {
    let mut found = Vec::new();
    for command in parent.get_subcommands() {
        let name = format!("{prefix}{}", command.get_name());
        if command.has_subcommands() {
            found.extend(leaf_commands(command, &format!("{name} ")));
        } else {
            found.push((name, command));
        }
    }
    found
}

/// Returns each command in the page's table, with the option to which the entry is restricted.
fn listed_commands(page: &str) -> Vec<(&str, Option<&str>)> {
    let (_, section) = page.split_once("\n## Repeating commands\n").unwrap();
    let rows = section.lines().filter(|line| line.starts_with('|'));
    let mut listed = Vec::new();
    for entry in rows.flat_map(|row| row.split('`').skip(1).step_by(2)) {
        listed.push(match entry.split_once(" --") {
            Some((name, option)) => (name, Some(option)),
            None => (entry, None),
        });
    }
    listed
}

fn is_unlisted(name: &str) -> bool {
    let mut entries = UNLISTED.iter().flat_map(|(_reason, names)| names.split(", "));
    entries.any(|entry| match entry.strip_suffix('*') {
        Some(group) => name.starts_with(group),
        None => name == entry,
    })
}

#[test]
fn every_command_only_reads_or_is_repeatable_or_acts_on_each_call() {
    let root = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").unwrap()).join("../../..");
    let page = std::fs::read_to_string(root.join("docs/operations/automation.md")).unwrap();
    let listed = listed_commands(&page);
    let program = crate::Arguments::command();
    let commands = leaf_commands(&program, "");
    let mut problems = Vec::new();
    for (name, _) in &commands {
        if is_unlisted(name) == listed.iter().any(|(entry, _)| entry == name) {
            problems.push(format!("`{name}` needs either an entry in the manual or an exemption"));
        }
    }
    for entry @ (name, option) in &listed {
        if listed.iter().filter(|other| *other == entry).count() > 1 {
            problems.push(format!("`{name}` is listed twice"));
        }
        let Some((_, command)) = commands.iter().find(|(other, _)| other == name) else {
            problems.push(format!("`{name}` is not a command"));
            continue;
        };
        for option in option.iter().chain(&["json"]) {
            if command
                .get_arguments()
                .all(|argument| argument.get_long() != Some(option))
            {
                problems.push(format!("`{name}` has no option --{option}"));
            }
        }
    }
    assert!(problems.is_empty(), "{problems:#?}");
}
