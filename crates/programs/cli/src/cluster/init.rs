//! Creates a cluster, for `conclave cluster init` and `conclave setup`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use conclave_auth::{PASSWORD_LENGTHS, hash_password, new_secret};
use conclave_cluster_state::settings::{ADMIN_PASSWORD_HASH, CLUSTER_VERSION, REUSABLE_TOKEN};
use conclave_config::NodeConfig;
use conclave_consensus::{
    BootstrapOptions, BootstrappedCluster, FIRST_NODE_ID, bootstrap_cluster_with_key, seal_reusable_token,
};
use conclave_net::ReusableToken;
use conclave_node::ExternalConnection;
use conclave_restore::stopped_node::prepare_data_dir;
use conclave_store::DatabaseIdentity;
use conclave_types::Credential;
use serde_json::json;

use super::NodeArgs;

/// The directories below `data_dir` that hold the Raft state, the database and the contents of the files.
const REPLICATED_DIRECTORIES: [&str; 3] = ["raft", "postgres/data", "files"];

#[derive(clap::Args)]
pub(crate) struct AdminPasswordArgs {
    /// A file with the first password of the user `admin`, if this command creates the cluster [default: a random one].
    #[arg(long, value_name = "FILE")]
    admin_password_file: Option<PathBuf>,
}

impl AdminPasswordArgs {
    pub(super) fn read(&self) -> Result<Option<Credential>> {
        let Some(file) = &self.admin_password_file else {
            return Ok(None);
        };
        let password = crate::secret_file::read(file).context("--admin-password-file")?;
        ensure!(
            PASSWORD_LENGTHS.contains(&password.expose().chars().count()),
            "--admin-password-file {}: a password must have {} to {} characters",
            file.display(),
            PASSWORD_LENGTHS.start(),
            PASSWORD_LENGTHS.end()
        );
        Ok(Some(password))
    }
}

/// Fails if a directory without an identity has a node's data, because a new member would overwrite that data.
pub(super) fn ensure_no_orphaned_data(data_dir: &Path) -> Result<()> {
    for name in REPLICATED_DIRECTORIES {
        let path = data_dir.join(name);
        let mut entries = match path.read_dir() {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            entries => entries.with_context(|| format!("list {}", path.display()))?,
        };
        // An empty mount point is not data.
        if entries.any(|entry| !entry.is_ok_and(|entry| entry.file_name() == "lost+found")) {
            bail!(
                "{} contains the data of an earlier node, which may be its only copy: move it away, or wipe {} first",
                path.display(),
                data_dir.display()
            );
        }
    }
    Ok(())
}

/// Creates the first node's identity. Also returns the administrator's password, unless the operator has chosen it.
pub(super) async fn create_cluster(
    config: &NodeConfig,
    chosen_password: Option<Credential>,
    token: Option<&ReusableToken>,
) -> Result<(BootstrappedCluster, Option<Credential>)> {
    ensure_no_orphaned_data(&config.data_dir)?;
    if let Some(section) = &config.external_database
        && ExternalConnection::open(section).await?.identity != DatabaseIdentity::Empty
    {
        eprintln!(
            "warning: the external database has the data of a cluster, so a new cluster will refuse it. Use an empty \
             database, join that cluster, or restore it with `conclave backup restore`"
        );
    }
    prepare_data_dir(config)?;
    if token.is_none() {
        super::join::record_token(config, None)?;
    }
    let is_generated = chosen_password.is_none();
    let password = chosen_password.unwrap_or_else(|| new_secret(crate::admin::PASSWORD_LENGTH).into());
    let cluster_key = conclave_net::ClusterKey::generate()?;
    // The key exists from the start, so that the earliest state backup can decrypt later secrets.
    let mut settings = BTreeMap::from([
        ADMIN_PASSWORD_HASH.entry(&hash_password(password.expose())),
        CLUSTER_VERSION.entry(&config.max_cluster_version()),
        conclave_secrets::first_key(&cluster_key)?,
    ]);
    if let Some(token) = token {
        let stored = seal_reusable_token(token, &cluster_key)?;
        settings.extend([REUSABLE_TOKEN.of(token.id()).entry(&stored)]);
    }
    let options = BootstrapOptions {
        data_dir: config.data_dir.clone(),
        node_name: config.node.name.clone(),
        address: config.node.address.to_string(),
        ports: conclave_node::advertised_ports(config),
        settings,
    };
    let created = bootstrap_cluster_with_key(&options, cluster_key)?;
    Ok((created, is_generated.then_some(password)))
}

pub(super) async fn create_and_print(
    node: &NodeArgs,
    config: &NodeConfig,
    chosen_password: Option<Credential>,
    token: Option<&ReusableToken>,
) -> Result<()> {
    let (created, password) = create_cluster(config, chosen_password, token).await?;
    let value = json!({
        "cluster_id": created.cluster_id, "node_id": FIRST_NODE_ID, "ca_certificate": created.ca_certificate,
        "admin": {"username": "admin", "password": password},
    });
    let mut text = format!(
        "created cluster {}; start its first node with `conclave manager --config {}`",
        created.cluster_id,
        node.config.display()
    );
    if let Some(password) = password {
        text += &format!("\nuser admin, password {} (shown only once)", password.expose());
    }
    node.print_change(true, value, &text);
    Ok(())
}

pub(super) async fn run(node: &NodeArgs, password: &AdminPasswordArgs) -> Result<()> {
    let config = node.load()?;
    let password = password.read()?;
    let Some(identity) = super::existing_identity(&config)? else {
        return create_and_print(node, &config, password, None).await;
    };
    super::join::check_not_removed(&config, &identity, &[]).await?;
    ensure!(
        identity.node_id == FIRST_NODE_ID,
        "{} already belongs to node {} of cluster {}, which it has not created; wipe the directory first to reuse it",
        config.data_dir.display(),
        identity.node_id,
        identity.cluster_id
    );
    let value = json!({
        "cluster_id": identity.cluster_id, "node_id": identity.node_id, "ca_certificate": identity.ca_bundle.pem(),
        "admin": null,
    });
    let text = format!("this node has already created cluster {}", identity.cluster_id);
    node.print_change(false, value, &text);
    Ok(())
}
