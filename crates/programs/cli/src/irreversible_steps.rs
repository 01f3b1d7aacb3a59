//! Checks that docs/reference/status-api.md#irreversible-steps covers every command and every kind of step. Clippy
//! finds the code that can change the members or delete a directory.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use clap::{Command, CommandFactory};
use conclave_consensus::StepKind::{self, *};

/// The commands that start an irreversible step.
const COMMANDS: &[(&str, StepKind)] = &[
    ("backup restore", BackupRestored),
    ("cluster join", NodeAdmitted),
    ("cluster leave", NodeRemoved),
    ("cluster recover", ClusterRecovered),
    ("cluster remove", NodeRemoved),
    ("cluster restore", ClusterRestored),
    ("cluster set-addresses", AddressChanged),
    ("database accept", DatabaseAccepted),
    ("database lost-writes release", LostWritesReleased),
    ("database rebuild", DatabaseReplaced),
    ("database upgrade", DatabaseUpgraded),
    ("setup", NodeAdmitted),
];

/// All other commands, after the reason for their exemption. `GROUP *` stands for all commands of a group.
const EXEMPT_COMMANDS: &[(&str, &str)] = &[
    ("they record their automatic steps", "manager, worker"),
    (
        "they only read kept data",
        "database lost-writes list, database lost-writes dump, database lost-writes extract",
    ),
    (
        "they do not act on a cluster's node",
        "agent *, blueprint *, plugin *, completion, version",
    ),
    ("they create and delete a whole trial cluster", "local up, local down"),
    (
        "it refuses a directory with data, and there is no cluster to ask",
        "cluster init",
    ),
    (
        "they only read the nodes' data",
        "status, doctor, support-bundle, config check, snapshot check, cluster nodes, cluster status, cluster watch, \
         cluster history, \
         cluster backup, backup list, backup verify, backup check, files status, files ls, files cat, files versions",
    ),
    (
        "they move roles or restart processes, and keep all members and data",
        "cluster set-active, cluster restart, cluster drain, cluster undrain, drill, drill-fault",
    ),
    (
        "they change settings or credentials",
        "cluster failover *, cluster upgrade *, cluster settings *, cluster join-token *, cluster certificates *, \
         config reload, admin reset-password, admin broker-login, consul token, consul acl, database login *, \
         consul app-token *, backup configure, secrets rotate-key",
    ),
    (
        "they act on the backup target or on held work",
        "backup create, backup prune, backup claim, backup change-target, backup change-passphrase, backup disable, \
         backup hold *",
    ),
    (
        "they are replicated writes that keep the previous version",
        "files put, files rm, files restore",
    ),
    (
        "they read the quarantine, or delete the unused entries that an operator names",
        "files quarantine *",
    ),
    (
        "it releases only caches, unused contents and the previous versions of intact files",
        "files space",
    ),
    (
        "it removes only chunks that fail their hash, and chunks and damaged packs that no current file uses",
        "files scrub",
    ),
];

fn command_names(parent: &Command) -> Vec<String> {
    let mut names = Vec::new();
    for command in parent.get_subcommands() {
        let name = command.get_name();
        if !command.has_subcommands() {
            names.push(name.to_owned());
        }
        names.extend(command_names(command).iter().map(|child| format!("{name} {child}")));
    }
    names
}

/// Returns the commands that do not have exactly one entry, and the entries that match no command.
fn mismatches(items: &[String]) -> Vec<String> {
    let exempt = EXEMPT_COMMANDS.iter().flat_map(|(_reason, names)| names.split(", "));
    let entries: Vec<&str> = COMMANDS.iter().map(|(name, _)| *name).chain(exempt).collect();
    let matches = |item: &str, entry: &str| match entry.strip_suffix('*') {
        Some(group) => item.starts_with(group),
        None => item == entry,
    };
    let mut problems = Vec::new();
    for item in items {
        if entries.iter().filter(|entry| matches(item, entry)).count() != 1 {
            problems.push(format!("`{item}` needs either a step or an exemption"));
        }
    }
    for entry in entries {
        if !items.iter().any(|item| matches(item, entry)) {
            problems.push(format!("the entry `{entry}` is obsolete"));
        }
    }
    problems
}

#[test]
fn every_command_is_classified_and_every_irreversible_step_is_documented() {
    let root = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").unwrap()).join("../../..");
    let commands = command_names(&crate::Arguments::command());
    let mut problems = mismatches(&commands);

    let manual = std::fs::read_to_string(root.join("docs/reference/status-api.md")).unwrap();
    let (_, rest) = manual.split_once("\n## Irreversible steps\n").unwrap();
    let (section, _) = rest.split_once("\n## ").unwrap();
    let rows = section
        .lines()
        .filter_map(|line| line.strip_prefix("| `")?.split_once('`'));
    let rows: BTreeMap<&str, &str> = rows.collect();
    let documented: BTreeSet<&str> = rows.keys().copied().collect();
    let defined: BTreeSet<&str> = StepKind::ALL.iter().map(|kind| kind.name()).collect();
    for name in documented.symmetric_difference(&defined) {
        problems.push(format!("`{name}` must be both a kind of step and a row in the manual"));
    }
    for (command, kind) in COMMANDS {
        if !rows.get(kind.name()).is_some_and(|row| row.contains(command)) {
            problems.push(format!("the manual does not name `{command}` beside `{}`", kind.name()));
        }
    }
    assert!(problems.is_empty(), "{problems:#?}");
}
