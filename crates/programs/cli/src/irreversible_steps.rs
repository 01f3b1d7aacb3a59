//! Checks that docs/reference/status-api.md#irreversible-steps covers every command, every kind of step, and every
//! source file that can change the members or delete a directory.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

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
    ("their automatic steps are in `PLACES`", "manager, worker"),
    (
        "they only read kept data",
        "database lost-writes list, database lost-writes dump, database lost-writes extract",
    ),
    (
        "they do not act on a cluster's node",
        "agent *, blueprint *, completion, version",
    ),
    ("they create and delete a whole trial cluster", "local up, local down"),
    (
        "it refuses a directory with data, and there is no cluster to ask",
        "cluster init",
    ),
    (
        "they only read the nodes' data",
        "status, doctor, support-bundle, config check, snapshot check, cluster nodes, cluster status, cluster watch, \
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

/// The source text that changes the members or their addresses, or that replaces or deletes a directory.
const OPERATIONS: &[&str] = &[
    "Command::RegisterNode",
    "Command::RemoveNode",
    ".change_membership(",
    ".force_single_node(",
    ".restore_on_new_node(",
    ".recover_with_database(",
    ".move_node(",
    ".begin_replacing(",
    "remove_dir_all(",
];

/// The files in which such an operation is part of a step.
const PLACES: &[(&str, StepKind)] = &[
    ("cli/src/database/upgrade.rs", DatabaseUpgraded),
    ("consensus/src/addresses.rs", AddressChanged),
    ("consensus/src/admission.rs", NodeAdmitted),
    ("consensus/src/membership.rs", VotersChanged),
    ("consensus/src/recovery.rs", ClusterRecovered),
    ("consensus/src/removal.rs", NodeRemoved),
    ("consensus/src/repair.rs", RaftStateDiscarded),
    ("messaging/src/broker/layout.rs", BrokerReset),
    ("postgres/src/driver/programs.rs", DatabaseReplaced),
    ("postgres/src/driver/rewind.rs", DatabaseRewound),
    ("postgres/src/lost_writes.rs", LostWritesReleased),
    ("restore/src/managed.rs", BackupRestored),
];

/// All other files with such an operation, after the reason for their exemption.
const EXEMPT_PLACES: &[(&str, &str)] = &[
    (
        "they define and apply the commands",
        "cluster-state/src/proposal.rs, cluster-state/src/state.rs",
    ),
    (
        "it deletes a whole trial cluster on request",
        "localcluster/src/cluster.rs",
    ),
    ("it releases a reserve of empty files", "node/src/disk.rs"),
    (
        "they delete temporary directories",
        "archive/src/job.rs, backup/src/restore/mod.rs, backup/src/scratch.rs, cli/src/cluster/settings/postgres.rs, \
         filesync/src/tree/disk.rs, node/src/data_dir.rs, operations/src/scripts/supervisor.rs, plugins/src/upload.rs, \
         postgres/src/driver/start_check.rs",
    ),
    (
        "they delete working copies and the spools of workers, which are not a node's replica",
        "trees/src/working_copy/pull.rs, workdirs/src/state_dir.rs, worker/src/directory.rs, \
         worker/src/process/mod.rs, worker/src/process/spool.rs",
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

/// Reads the Rust files below a directory, without tests, simulations and comment lines.
fn read_sources(dir: &Path, sources: &mut BTreeMap<String, String>) {
    for entry in dir.read_dir().unwrap() {
        let path = entry.unwrap().path();
        let stem = path.file_stem().unwrap().to_string_lossy();
        if [
            "tests",
            "benches",
            "simulation",
            "corpus",
            "xtask",
            "irreversible_steps",
        ]
        .contains(&&*stem)
        {
            continue;
        }
        if path.is_dir() {
            read_sources(&path, sources);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = std::fs::read_to_string(&path).unwrap();
            let code = text.split("mod tests {").next().unwrap();
            let lines = code.split_inclusive('\n');
            let statements = lines.filter(|line| !line.trim_start().starts_with("//"));
            sources.insert(path.display().to_string(), statements.collect());
        }
    }
}

/// Returns the items that do not have exactly one entry, and the entries that match no item.
fn mismatches(items: &[String], steps: &[(&str, StepKind)], exemptions: &[(&str, &str)]) -> Vec<String> {
    let exempt = exemptions.iter().flat_map(|(_reason, names)| names.split(", "));
    let entries: Vec<&str> = steps.iter().map(|(name, _)| *name).chain(exempt).collect();
    let matches = |item: &str, entry: &str| match entry.strip_suffix('*') {
        Some(group) => item.starts_with(group),
        None => Path::new(item).ends_with(entry),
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
fn every_irreversible_step_is_listed_recorded_and_documented() {
    let root = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").unwrap()).join("../../..");
    let mut sources = BTreeMap::new();
    read_sources(&root.join("cluster"), &mut sources);
    read_sources(&root.join("crates"), &mut sources);
    let has_operation = |path: &&String| OPERATIONS.iter().any(|operation| sources[*path].contains(operation));
    let places: Vec<String> = sources.keys().filter(has_operation).cloned().collect();
    let commands = command_names(&crate::Arguments::command());
    let mut problems = mismatches(&commands, COMMANDS, EXEMPT_COMMANDS);
    problems.extend(mismatches(&places, PLACES, EXEMPT_PLACES));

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
    for kind in StepKind::ALL {
        let usage = format!("StepKind::{kind:?}");
        if !sources.values().any(|code| code.contains(&usage)) {
            problems.push(format!("no code records {usage}"));
        }
    }
    for (command, kind) in COMMANDS {
        if !rows.get(kind.name()).is_some_and(|row| row.contains(command)) {
            problems.push(format!("the manual does not name `{command}` beside `{}`", kind.name()));
        }
    }
    assert!(problems.is_empty(), "{problems:#?}");
}

/// Each step that relies on stored content, a file that may take it, and that file's use of the check for intact
/// copies (docs/operations/storage.md#checking-and-repairing).
const CHECKED_STEPS: &[(&str, &str, &str)] = &[
    (
        "StepKind::NodeRemoved",
        "consensus/src/removal.rs",
        "contact::check_files(",
    ),
    ("checkout.evict(", "workdirs/src/deployment.rs", ".is_stored_intact()"),
    (".objects_reserve(", "workdirs/src/storage/objects.rs", ".not_reusable("),
    ("self.write_all(&new", "filesync/src/store/mod.rs", ".not_reusable("),
    (
        "Response::new(MissingReply",
        "filesync/src/transfer/service.rs",
        ".not_reusable(",
    ),
    ("put_step(file_path, past", "filesync/src/handle.rs", ".make_intact("),
    ("report.healed =", "filesync/src/maintenance.rs", ".check_cluster()"),
    (
        ".restore_deployments(",
        "snapshots/src/restore.rs",
        "SnapshotTrees::open(",
    ),
    (".put_chunk(", "backup/src/state/writer.rs", "&NewFiles("),
    (".put_chunk(", "backup/src/state/repair.rs", "&read_back"),
    (".set_verified(", "backup/src/state/repair.rs", "&read_back"),
    (".set_verified(", "cli/src/backup/create.rs", ".lost_files()"),
    (".set_verified(", "node/src/backup/trial.rs", ".damaged_files()"),
    ("FileVerifier::default()", "backup/src/scheduler.rs", ".lost_files()"),
    ("FileVerifier::default()", "cli/src/backup/create.rs", ".lost_files()"),
];

#[test]
fn every_step_that_relies_on_stored_content_uses_the_check() {
    let root = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").unwrap()).join("../../..");
    let mut sources = BTreeMap::new();
    read_sources(&root.join("cluster"), &mut sources);
    read_sources(&root.join("crates"), &mut sources);
    for (step, file, check) in CHECKED_STEPS {
        let (_, code) = sources.iter().find(|(path, _)| path.ends_with(file)).expect(file);
        assert!(
            code.contains(step) && code.contains(check),
            "{file} must guard `{step}` with `{check}`"
        );
        for (path, _) in sources.iter().filter(|(_, code)| code.contains(step)) {
            let is_listed = CHECKED_STEPS
                .iter()
                .any(|(other, file, _)| other == step && path.ends_with(file));
            assert!(
                is_listed,
                "{path} has `{step}`: use the check, and add the file to the list"
            );
        }
    }
}
