//! The action of each administrative command, and the arguments that its audit entry shows.

use clap::ArgMatches;
use clap::parser::ValueSource;
use conclave_model::JsonObject;
use serde_json::Value;

const HIDDEN: &str = "(hidden)";

/// The command, the kind of its object, its action, and the arguments whose values are recorded. The values of other
/// arguments are hidden. `@` marks the argument that names the object. `--flag` after a command restricts the row to
/// the calls with that flag, and the first matching row applies.
#[rustfmt::skip]
const AUDITED: &[(&str, &str, &str, &str)] = &[
    ("admin broker-login", "cluster", "read broker password", ""),
    ("admin reset-password", "users", "reset password", "@user"),
    ("backup change-passphrase", "backups", "change backup passphrase", ""),
    ("backup change-target", "backups", "change backup target", ""),
    ("backup claim", "backups", "claim backup target", "database"),
    ("backup configure", "backups", "configure backups", "schedule verify_schedule keep"),
    ("backup create", "backups", "create backup", "keep"),
    ("backup disable", "backups", "disable backups", ""),
    ("backup hold cancel", "executions", "cancel held executions", "executions"),
    ("backup hold release", "executions", "release held executions", "executions"),
    ("backup prune", "backups", "prune backups", "keep database"),
    ("backup restore", "backups", "restore backup", "@backup to_time to_lsn timeline database"),
    ("backup verify", "backups", "verify backup", "@backup database"),
    ("cluster backup", "cluster", "back up cluster state", "file"),
    ("cluster certificates confirm-renewal", "cluster", "confirm CA renewal", ""),
    ("cluster certificates install", "cluster", "install certificate", ""),
    ("cluster certificates replace-authority", "cluster", "replace CA", ""),
    ("cluster certificates rotate", "cluster", "rotate certificates", ""),
    ("cluster certificates set-names", "cluster", "set certificate names", "names"),
    ("cluster drain", "cluster", "drain node", "@name timeout"),
    ("cluster failover pause", "cluster", "pause failover", ""),
    ("cluster failover resume", "cluster", "resume failover", ""),
    ("cluster init", "cluster", "start cluster", ""),
    ("cluster join", "cluster", "join cluster", "peer replace nodes"),
    ("cluster join-token create", "join_tokens", "create join token", ""),
    ("cluster join-token revoke", "join_tokens", "revoke join token", ""),
    ("cluster leave", "cluster", "leave cluster", ""),
    ("cluster recover", "cluster", "recover cluster", ""),
    ("cluster remove", "cluster", "remove node", "@name"),
    ("cluster restart --cancel", "cluster", "cancel rolling restart", ""),
    ("cluster restart", "cluster", "start rolling restart", "workflow_timeout"),
    ("cluster restore", "cluster", "restore cluster state", "file"),
    ("cluster set-active", "cluster", "make node active", "@name"),
    ("cluster set-addresses", "cluster", "change node addresses", "addresses"),
    ("cluster settings apply", "settings", "apply settings", "@file"),
    ("cluster settings import", "settings", "import settings", ""),
    ("cluster settings set", "settings", "change setting", ""),
    ("cluster settings unset", "settings", "unset setting", "@name"),
    ("cluster undrain", "cluster", "undrain node", "@name"),
    ("cluster upgrade finalize", "cluster", "finalize upgrade", ""),
    ("cluster upgrade hold", "cluster", "hold upgrade", ""),
    ("config reload", "cluster", "reload configuration", ""),
    ("consul acl", "consul", "set Consul ACL mode", "mode"),
    ("consul app-token create", "consul_tokens", "create application token", "@name"),
    ("consul app-token revoke", "consul_tokens", "revoke application token", "@name"),
    ("consul token", "consul_tokens", "read Consul token", ""),
    ("database accept --confirm", "database", "accept database", ""),
    ("database login create", "database_logins", "create database login", "@name connections"),
    ("database login remove", "database_logins", "remove database login", "@name"),
    ("database lost-writes dump", "database", "dump lost writes", "@name file"),
    ("database lost-writes extract", "database", "extract lost files", "@name deployment tenant destination"),
    ("database lost-writes release", "database", "release lost writes", "@name"),
    ("database rebuild --cancel", "database", "cancel database rebuild", "@name"),
    ("database rebuild", "database", "rebuild database", "@name"),
    ("database upgrade", "database", "upgrade PostgreSQL", ""),
    ("drill", "cluster", "run drill", "plan operator reason"),
    ("files put", "files", "write file", "@path"),
    ("files quarantine recover", "files", "recover quarantined files", "@entry directory"),
    ("files quarantine release", "files", "release quarantined files", "entries"),
    ("files restore", "files", "restore file", "@path version to_time"),
    ("files rm", "files", "delete file", "@path"),
    ("files scrub", "files", "scrub files", ""),
    ("files space --free", "files", "free disk space", ""),
    ("secrets rotate-key", "secrets", "rotate encryption key", ""),
    ("setup", "cluster", "set up node", "address name join replace nodes virtual_ip"),
];

/// One call of an administrative command.
#[derive(Debug)]
pub(super) struct Invocation {
    pub(super) name: String,
    pub(super) kind: &'static str,
    pub(super) action: &'static str,
    pub(super) subject: Option<String>,
    pub(super) arguments: JsonObject,
}

/// Returns the full name of the command that was called, and its arguments.
pub(super) fn subcommand(mut matches: &ArgMatches) -> (String, &ArgMatches) {
    let mut names = Vec::new();
    while let Some((name, arguments)) = matches.subcommand() {
        names.push(name);
        matches = arguments;
    }
    (names.join(" "), matches)
}

fn is_given(arguments: &ArgMatches, id: &str) -> bool {
    // An unknown ID would make `value_source` panic.
    arguments.try_contains_id(id).unwrap_or(false) && arguments.value_source(id) != Some(ValueSource::DefaultValue)
}

fn values(arguments: &ArgMatches, id: &str) -> Vec<String> {
    let raw = arguments.try_get_raw(id).ok().flatten().into_iter().flatten();
    raw.map(|value| value.to_string_lossy().into_owned()).collect()
}

fn split_flag(command: &str) -> (&str, Option<&str>) {
    command
        .split_once(" --")
        .map_or((command, None), |(name, flag)| (name, Some(flag)))
}

/// Returns the keys of `settings set KEY VALUE` or `settings set KEY=VALUE...`. A value can be a credential.
fn setting_keys(arguments: &ArgMatches) -> String {
    let mut words = values(arguments, "name");
    if words.iter().any(|word| word.contains('=')) {
        let further = values(arguments, "value").into_iter();
        words.extend(further.filter(|word| word.contains('=')));
    }
    let keys = words.iter().filter_map(|word| word.split('=').next());
    keys.collect::<Vec<_>>().join(",")
}

impl Invocation {
    /// Returns `None` for a call that is not recorded.
    pub(super) fn of(name: &str, arguments: &ArgMatches) -> Option<Self> {
        if is_given(arguments, "dry_run") {
            return None;
        }
        let &(_, kind, action, shown) = AUDITED.iter().find(|(command, ..)| {
            let (command, flag) = split_flag(command);
            command == name && flag.is_none_or(|flag| is_given(arguments, flag))
        })?;
        let subject = match shown.split(' ').find_map(|id| id.strip_prefix('@')) {
            Some(id) => values(arguments, id).pop(),
            None if name == "cluster settings set" => Some(setting_keys(arguments)),
            None => None,
        };
        Some(Self {
            name: name.to_owned(),
            kind,
            action,
            subject,
            arguments: recorded_arguments(arguments, shown),
        })
    }
}

fn recorded_arguments(arguments: &ArgMatches, shown: &str) -> JsonObject {
    let mut recorded = JsonObject::new();
    for id in arguments.ids().map(clap::Id::as_str) {
        // Clap also lists the group of each flattened struct, under the name of its type.
        let is_group = id.starts_with(char::is_uppercase);
        if is_group || ["config", "json"].contains(&id) || !is_given(arguments, id) {
            continue;
        }
        let is_shown = shown.split(' ').any(|shown| shown.trim_start_matches('@') == id);
        let value = match arguments.try_get_one::<bool>(id) {
            Ok(Some(flag)) => Value::from(*flag),
            _ if is_shown => values(arguments, id).join(" ").into(),
            _ => HIDDEN.into(),
        };
        recorded.insert(id.to_owned(), value);
    }
    recorded
}

#[cfg(test)]
mod tests {
    use clap::{Command, CommandFactory};
    use serde_json::json;

    use super::*;

    /// The other commands, after the reason why they have no entry.
    const NOT_AUDITED: [(&str, &str); 3] = [
        ("they are the node's own processes", "manager, worker, drill-fault"),
        (
            "they do not act on a cluster's node",
            "agent *, blueprint *, local *, plugin *, completion, version, snapshot check",
        ),
        (
            "they change nothing and show no credential",
            "status, doctor, support-bundle, config check, cluster nodes, cluster status, cluster watch, \
             cluster history, \
             cluster settings show, cluster settings list, cluster settings export, cluster join-token list, \
             backup list, backup check, backup hold list, files status, files ls, files cat, files versions, \
             files quarantine list, consul app-token list, database login list, database lost-writes list",
        ),
    ];

    fn leaf_commands(parent: &Command, prefix: &str) -> Vec<(String, Command)> {
        let mut found = Vec::new();
        for command in parent.get_subcommands() {
            let name = format!("{prefix}{}", command.get_name());
            match command.has_subcommands() {
                true => found.extend(leaf_commands(command, &format!("{name} "))),
                false => found.push((name, command.clone())),
            }
        }
        found
    }

    fn invoke(line: &str) -> Option<Invocation> {
        let words = std::iter::once("conclave").chain(line.split(' '));
        let matches = crate::Arguments::command().try_get_matches_from(words).unwrap();
        let (name, arguments) = subcommand(&matches);
        Invocation::of(&name, arguments)
    }

    #[test]
    fn every_command_names_its_audit_action_or_changes_nothing() {
        let commands = leaf_commands(&crate::Arguments::command(), "");
        let mut faults = Vec::new();
        for (name, _) in &commands {
            let mut exempt = NOT_AUDITED.iter().flat_map(|(_reason, names)| names.split(", "));
            let is_exempt = exempt.any(|entry| match entry.strip_suffix('*') {
                Some(group) => name.starts_with(group),
                None => name == entry,
            });
            if is_exempt == AUDITED.iter().any(|(command, ..)| split_flag(command).0 == name) {
                faults.push(format!("`{name}` needs either an action or an exemption"));
            }
        }
        for (command, _, _, shown) in AUDITED {
            let (name, flag) = split_flag(command);
            let (_, definition) = commands.iter().find(|(other, _)| other == name).expect(name);
            let shown = shown.split_whitespace().map(|id| id.trim_start_matches('@'));
            for id in shown.chain(flag).chain(["config"]) {
                if definition.get_arguments().all(|argument| argument.get_id() != id) {
                    faults.push(format!("`{name}` has no argument `{id}`"));
                }
            }
        }
        assert!(faults.is_empty(), "{faults:#?}");
    }

    #[test]
    fn audit_action_follows_the_flags_of_a_command() {
        for (line, action) in [
            ("cluster undrain node2", Some("undrain node")),
            ("cluster restart --rolling", Some("start rolling restart")),
            ("cluster restart --cancel", Some("cancel rolling restart")),
            ("files space --free", Some("free disk space")),
            ("files space", None),
            ("cluster settings set log debug --dry-run", None),
            ("cluster status", None),
        ] {
            assert_eq!(invoke(line).map(|invocation| invocation.action), action, "{line}");
        }
    }

    #[test]
    fn audit_entry_of_a_command_has_its_object_and_no_credential() {
        let removal = invoke("cluster remove node3 --accept-data-loss --json").unwrap();
        assert_eq!(removal.subject.as_deref(), Some("node3"));
        let expected = json!({"name": "node3", "accept_data_loss": true});
        assert_eq!(Value::from(removal.arguments), expected);
        for (line, subject) in [
            ("cluster join --peer a --token marker", None),
            ("cluster settings set proxy.url marker=marker", Some("proxy.url")),
            ("cluster settings set a=marker b=marker", Some("a,b")),
            ("backup configure s3://user:marker@bucket", None),
            ("admin reset-password", Some("admin")),
        ] {
            let invocation = invoke(line).unwrap();
            assert_eq!(invocation.subject.as_deref(), subject, "{line}");
            assert!(!format!("{invocation:?}").contains("marker"), "{invocation:?}");
        }
    }
}
