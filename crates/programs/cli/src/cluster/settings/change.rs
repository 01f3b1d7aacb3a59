//! Validates and commits one change of the cluster settings.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use conclave_backup::BackupTarget;
use conclave_cluster_state::backup::KnownTarget;
use conclave_cluster_state::settings::{BACKUP_TARGET, CONFIGURATION, NODE_RETENTION};
use conclave_cluster_state::{ClusterState, Rejection};
use conclave_config::{ConfigFile, Key, NodeConfig};
use conclave_consensus::{AdminClient, ConsensusError, cluster_incarnation};
use conclave_net::{ClusterKey, PublicCertificate};
use conclave_postgres::parameters::Parameters;
use conclave_runtime::clock;
use conclave_settings::{ClusterSettings, HIDDEN, is_long_term_retention, node_retention, shortened_retention};
use conclave_types::{Feature, TargetRole};
use serde_json::{Value, json};

use super::{cluster_key, postgres, rollout};
use crate::cluster::stranded_agents::AgentArgs;
use crate::cluster::{NodeArgs, identity, lockout, virtual_ip};
use crate::state_copy::fetch_state;
use conclave_settings::sources::read_source;

/// The smallest configuration file with which a node can join.
const NEW_NODE: &str = "node: {name: new, address: 127.0.0.1}\ndata_dir: /var/lib/conclave";

#[derive(clap::Args)]
pub(crate) struct ChangeArgs {
    #[command(flatten)]
    pub(crate) node: NodeArgs,
    /// Validate and print the changes, without making them.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Confirm a change with which the cluster keeps less history or fewer backups.
    #[arg(long)]
    pub(crate) accept_data_loss: bool,
    #[command(flatten)]
    agents: AgentArgs,
}

/// What a change may do to the backup target that the cluster already uses.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum TargetCheck {
    Unchanged,
    NewTarget(TargetRole),
    NewPassphrase,
}

/// The result of storing a change.
#[derive(Clone, Copy)]
pub(crate) struct Committed {
    pub(crate) revision: u64,
    /// This is `false` if a concurrent command has stored the same values first.
    pub(crate) is_changed: bool,
}

impl Committed {
    fn unchanged(revision: u64) -> Self {
        Self {
            revision,
            is_changed: false,
        }
    }
}

/// The settings that a command has read, and its edits of them.
pub(crate) struct Change<'a> {
    pub(crate) settings: ClusterSettings,
    pub(crate) file: ConfigFile,
    /// This node's effective configuration before the change.
    pub(crate) config: NodeConfig,
    pub(crate) target_check: TargetCheck,
    agents: AgentArgs,
    /// The PostgreSQL parameters that change. `None` resets one.
    parameters: BTreeMap<String, Option<String>>,
    before: ClusterSettings,
    state: ClusterState,
    cluster_key: ClusterKey,
    admin: AdminClient,
    node: &'a NodeArgs,
}

impl<'a> Change<'a> {
    pub(crate) async fn begin(node: &'a NodeArgs) -> Result<Self> {
        let (config, admin) = node.connect()?;
        let cluster_key = identity(&config)?.cluster_key;
        let fetched = fetch_state(node).await;
        let state = fetched.context("failed to read the cluster settings; this needs a running node with a quorum")?;
        let before = ClusterSettings::read(&state, &cluster_key)?;
        Ok(Self {
            settings: before.clone(),
            file: ConfigFile::read(node.config_file())?,
            config,
            target_check: TargetCheck::Unchanged,
            agents: AgentArgs::default(),
            parameters: BTreeMap::new(),
            before,
            state,
            cluster_key,
            admin,
            node,
        })
    }

    /// Sets a key, and reads the files that its value names. The placeholder of an export keeps the stored value.
    pub(crate) fn set(&mut self, name: &str, value: Value) -> Result<()> {
        let key = cluster_key(name)?;
        if value == HIDDEN {
            let is_stored = self.settings.values.contains_key(name);
            ensure!(
                is_stored,
                "{name}: the cluster has no value to keep; replace {HIDDEN} with the value"
            );
            return Ok(());
        }
        if let Some((min, max)) = key.scope.range {
            let range = f64::from(min)..=f64::from(max);
            let is_in_range = value.as_f64().is_none_or(|number| range.contains(&number));
            ensure!(is_in_range, "{name}: must be from {min} to {max}");
        }
        self.settings.set(name, value, &read_source)
    }

    /// Makes the validation name the agents that the change cuts off, instead of refusing it.
    pub(crate) fn allow_stranded_agents(&mut self) {
        self.agents.strand_agents = true;
    }

    /// Removes a key, or all keys of a section.
    pub(crate) fn unset(&mut self, name: &str) -> Result<()> {
        if !Key::within(name).any(|key| key.scope.is_cluster) {
            cluster_key(name)?;
        }
        for key in Key::within(name) {
            self.settings.values.remove(&key.name);
        }
        Ok(())
    }

    pub(super) fn stored_parameters(&self) -> BTreeMap<String, String> {
        Parameters::from_state(&self.state).0
    }

    pub(super) fn set_parameter(&mut self, name: &str, value: Option<&str>) -> Result<()> {
        postgres::validate(&self.config, name, value)?;
        if self.stored_parameters().get(name).map(String::as_str) == value {
            self.parameters.remove(name);
        } else {
            self.parameters.insert(name.to_owned(), value.map(str::to_owned));
        }
        Ok(())
    }

    pub(crate) fn describe(&self) -> Vec<String> {
        let mut changes = self.settings.describe_changes(&self.before);
        changes.extend(self.parameters.iter().map(|(name, value)| match value {
            Some(value) => format!("set {name} to {value}"),
            None => format!("unset {name}"),
        }));
        changes
    }

    fn changes_any(&self, is_selected: impl Fn(&str) -> bool) -> bool {
        self.settings
            .changed_keys(&self.before)
            .iter()
            .any(|key| is_selected(key))
    }

    /// Checks that this node and a new node could start with the settings.
    pub(crate) async fn validate(&self, accepts_data_loss: bool) -> Result<()> {
        if self.settings.values == self.before.values {
            return Ok(());
        }
        let temporary = tempfile::tempdir_in(&self.config.data_dir).context("create a directory in data_dir")?;
        let dir = temporary.path().join("files");
        self.settings.write_files(&dir)?;
        let checked = self.validate_with_files(&dir).await;
        // The temporary directory means nothing to the operator.
        let prefix = format!("{}/", dir.display());
        checked.map_err(|error| anyhow::Error::msg(format!("{error:#}").replace(&prefix, "")))?;
        if accepts_data_loss {
            Ok(())
        } else {
            self.check_retention()
        }
    }

    async fn validate_with_files(&self, dir: &Path) -> Result<()> {
        let values = &self.settings.values;
        let combine = |file: &ConfigFile| {
            let config = file.combine(values, dir).map_err(anyhow::Error::msg)?;
            conclave_node::check_files(&config).map(|()| config)
        };
        let after = combine(&self.file)?;
        let new_node = combine(&ConfigFile::parse(NEW_NODE, Path::new("node.yaml"))?);
        let new_node = new_node.context("a node that joins later could not start; set all keys that it needs")?;
        ensure!(
            after.backup.is_some() || !self.changes_any(|key| key.starts_with("backup.") && values.contains_key(key)),
            "backup.target: is required for the other backup settings; run `conclave backup configure`"
        );
        self.check_backup_keys(&after)?;
        if let Some(tls) = new_node.tls.filter(|_| self.changes_any(|key| key.starts_with("tls."))) {
            let validity = PublicCertificate::load(&tls.certificate_file, &tls.key_file)?.validity();
            ensure!(
                (validity.from..validity.until).contains(&clock::now()),
                "tls.certificate_file: the certificate is only valid from {} until {}",
                validity.from,
                validity.until
            );
        }
        virtual_ip::check_change(&self.config, &after, &self.state)?;
        // The checks below must connect as the nodes will.
        conclave_net::set_insecure_hosts(&after.insecure_hosts);
        if self.changes_any(|key| key == "insecure_hosts") {
            conclave_node::check_database_tls(&after).await?;
        }
        for role in TargetRole::ALL {
            if self.changes_any(|key| role.has_access_key(key) || key == "backup.passphrase_file") {
                self.check_target(&after, role).await?;
            }
        }
        if self.changes_any(|key| key.starts_with("tls.") || key == "virtual_ip.name") {
            lockout::check_certificate_name(&after)?;
        }
        lockout::check_settings(&self.config, &after, &self.state, &self.agents).await
    }

    fn check_backup_keys(&self, after: &NodeConfig) -> Result<()> {
        let is_set = |key: &str| self.settings.values.contains_key(key);
        let sets_second = self.changes_any(|key| TargetRole::Second.has_access_key(key) && is_set(key));
        ensure!(
            !sets_second || after.backup_target(TargetRole::Second).is_some(),
            "backup.second.target: is required for the other keys; run `conclave backup configure --second`"
        );
        let sets_long_term = self.changes_any(|key| is_long_term_retention(key) && is_set(key));
        ensure!(
            !(sets_second || sets_long_term) || self.state.supports(Feature::ExtendedBackups),
            "a second target and long-term backups need a finalized upgrade, because the previous version would \
             abandon or delete them: see `conclave status`"
        );
        Ok(())
    }

    async fn check_target(&self, after: &NodeConfig, role: TargetRole) -> Result<()> {
        let Some(section) = &after.backup_target(role) else {
            return Ok(());
        };
        let key = role.section();
        let directory = Path::new(&section.target);
        let is_missing_directory = directory.is_absolute() && !directory.exists();
        let parent = directory.parent().unwrap_or(directory);
        ensure!(
            !is_missing_directory || parent.is_dir(),
            "{key}.target: {} is not a directory: mount or create it on all nodes",
            parent.display()
        );
        let target = BackupTarget::new(section)?;
        let is_replaced = self.target_check == TargetCheck::NewTarget(role);
        match (
            self.state.known_target(role)?.filter(|_| !is_replaced),
            self.target_check,
        ) {
            (None, _) => self.check_new_target(&target, role).await?,
            (Some(known), TargetCheck::NewPassphrase) => {
                target.check_new_passphrase(&known).await?;
                self.check_owner(&known, role).await?;
            }
            (Some(known), _) => {
                target.open_known(&known, &self.cluster_key).await.context(
                    "these settings do not open the cluster's backups. For a deliberate change, run \
                     `conclave backup configure` with --change-target or --change-passphrase",
                )?;
            }
        }
        if is_missing_directory {
            // The primary's node creates the directory, and checks its features then.
            return Ok(());
        }
        let missing_features = target.missing_features().await?;
        if let Some(missing) = missing_features.iter().find(|missing| missing.is_required) {
            bail!("{key}.target: {missing}");
        }
        Ok(())
    }

    /// Fails if the primary's node would refuse the target.
    async fn check_new_target(&self, target: &BackupTarget, role: TargetRole) -> Result<()> {
        target.check_not_in_use(&self.state, role).await?;
        if let Some(system_id) = self.state.archive_id(self.config.external_database.is_some()) {
            let owner = cluster_incarnation(&self.state);
            target.check_not_shared(&system_id, &owner).await?;
        }
        Ok(target.check_encryption().await?)
    }

    /// Fails if another cluster owns the backups, because only the owner can change their passphrase.
    async fn check_owner(&self, known: &KnownTarget, role: TargetRole) -> Result<()> {
        let system_id = self.state.archive_id(self.config.external_database.is_some());
        let Some((section, system_id)) = self.config.backup_target(role).zip(system_id) else {
            return Ok(());
        };
        match BackupTarget::new(&section)?.open_known(known, &self.cluster_key).await {
            Ok(repository) => Ok(repository
                .check_owner(&system_id, &cluster_incarnation(&self.state))
                .await?),
            Err(error) if self.state.is_copy() => Err(error.into()),
            // The command also replaces a passphrase that is lost.
            Err(_) => Ok(()),
        }
    }

    fn check_retention(&self) -> Result<()> {
        let mut nodes = vec![node_retention(&self.file)];
        for id in self.state.nodes().keys() {
            nodes.extend(self.state.setting(&NODE_RETENTION.of(id))?);
        }
        let mut keys = shortened_retention(&nodes, &self.before.values, &self.settings.values);
        let has_target = self.settings.values.contains_key("backup.target") || self.file.config().backup.is_some();
        if !has_target || self.state.setting(&BACKUP_TARGET)?.is_none() {
            keys.retain(|key| !key.starts_with("backup."));
        }
        ensure!(
            keys.is_empty(),
            "{}: the cluster would delete data that it keeps now ({}). To confirm, add --accept-data-loss",
            Vec::from_iter(keys).join(", "),
            self.describe().join(", ")
        );
        Ok(())
    }

    /// Stores a validated change, unless another command has changed the settings meanwhile.
    pub(crate) async fn commit(&self) -> Result<Committed> {
        let mut committed = self.commit_keys().await?;
        for (name, value) in &self.parameters {
            committed.is_changed |= postgres::store(self.node, &self.state, name, value.as_deref()).await?;
        }
        Ok(committed)
    }

    async fn commit_keys(&self) -> Result<Committed> {
        if self.settings.values == self.before.values {
            return Ok(Committed::unchanged(self.before.revision));
        }
        let actor = format!("{} on {}", crate::audit::calling_account(), self.config.node.name);
        let stored = self.settings.seal(&self.before, &actor)?;
        match self
            .admin
            .propose(CONFIGURATION.put_if_unchanged(&self.state, &stored))
            .await
        {
            Ok(_) => Ok(Committed {
                revision: stored.revision,
                is_changed: true,
            }),
            // Automation may run the same command on all nodes concurrently.
            Err(ConsensusError::Rejected(Rejection::SettingChanged(_))) => {
                let latest = ClusterSettings::read(&fetch_state(self.node).await?, &self.cluster_key)?;
                ensure!(
                    latest.values == self.settings.values,
                    "another command changed the settings at the same time, so this one changed nothing; repeat it"
                );
                Ok(Committed::unchanged(latest.revision))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Waits for the running nodes, and returns notes for the operator.
    pub(crate) async fn wait(&self, revision: u64) -> Result<Vec<String>> {
        let applied = rollout::wait(&self.config, revision).await;
        let mut notes = applied.context("the settings are stored, but not all nodes have confirmed them")?;
        if self.changes_any(|key| self.file.overrides(key)) {
            notes.push("this node ignores the keys in its `local_overrides`".into());
        }
        if !self.parameters.is_empty() {
            notes.push("`conclave cluster settings list` shows whether PostgreSQL needs a restart".into());
        }
        let has_passphrase = |settings: &ClusterSettings| settings.values.contains_key("backup.passphrase_file");
        let is_passphrase_removed = has_passphrase(&self.before) && !has_passphrase(&self.settings);
        let after = self.node.load()?;
        let has_stopped =
            |role: &TargetRole| self.config.backup_target(*role).is_some() && after.backup_target(*role).is_none();
        if let Some(role) = TargetRole::ALL.into_iter().find(has_stopped) {
            let command = role.pick("conclave backup disable", "conclave backup disable --second");
            let backups = role.pick("backups", "backups to the second target");
            notes.push(format!(
                "{backups} have stopped; run `{command}` to release the retained WAL"
            ));
        }
        if is_passphrase_removed {
            notes.push("the cluster no longer has the passphrase; its backups open only with your copy of it".into());
        }
        Ok(notes)
    }

    /// Validates and commits the change, waits for the nodes, and prints the result.
    pub(crate) async fn finish(mut self, args: &ChangeArgs) -> Result<()> {
        self.agents.strand_agents = args.agents.strand_agents || args.dry_run;
        self.validate(args.accept_data_loss || args.dry_run).await?;
        let mut committed = Committed::unchanged(self.before.revision);
        let mut notes = Vec::new();
        if args.dry_run {
            notes.extend(self.check_retention().err().map(|error| error.to_string()));
            notes.push("this was a dry run, so nothing was changed".to_owned());
        } else {
            committed = self.commit().await?;
            notes = self.wait(committed.revision).await?;
        }
        let Committed { revision, is_changed } = committed;
        let mut changes = Vec::new();
        if is_changed || args.dry_run {
            changes = self.describe();
        }
        let value = json!({"changed": is_changed, "changes": changes, "revision": revision, "notes": notes});
        let mut lines = changes;
        if lines.is_empty() {
            lines.push("the cluster already has these settings".into());
        }
        lines.extend(notes.iter().map(|note| format!("! {note}")));
        args.node.print_result(&value, &lines.join("\n"));
        Ok(())
    }
}
