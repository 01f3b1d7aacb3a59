//! Opens and locks the data directory of a node whose manager is not running.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Context, Result, bail};
use conclave_config::NodeConfig;
use conclave_consensus::{StoppedNode, identity_dir};
use conclave_net::NodeIdentity;
use conclave_node::DataDirectoryLock;
use conclave_postgres::StoppedDatabase;
use conclave_runtime::account::Account;
use tokio::net::TcpListener;

/// Loads the identity of a node.
pub fn identity(config: &NodeConfig) -> Result<NodeIdentity> {
    let identity = NodeIdentity::load(&identity_dir(&config.data_dir)).with_context(|| {
        format!(
            "{} has no readable node identity: run `conclave cluster init` or `join` first, or run this command as \
             the manager's account",
            config.data_dir.display()
        )
    })?;
    conclave_node::check_name(config, &identity)?;
    Ok(identity)
}

/// Reads the state of this stopped node, without the damaged entries of its Raft log.
pub async fn salvage_state(config: &NodeConfig) -> Result<StoppedNode> {
    let ports = conclave_node::advertised_ports(config);
    Ok(StoppedNode::salvage(&config.data_dir, &config.node.address, ports).await?)
}

/// Prepares and locks the data directory of a node that has no cluster yet.
pub async fn lock_new_data_dir(config: &NodeConfig) -> Result<DataDirectoryLock> {
    ensure_not_running(config).await?;
    ensure_unused(&config.data_dir)?;
    prepare_data_dir(config)?;
    DataDirectoryLock::acquire(&config.data_dir)
}

/// Locks the data directory of a stopped node. The lock is held until the returned value is dropped.
pub async fn lock_stopped_data_dir(config: &NodeConfig) -> Result<DataDirectoryLock> {
    identity(config)?;
    ensure_not_running(config).await?;
    DataDirectoryLock::acquire(&config.data_dir)
}

/// Fails if the manager is running, because it would continue with its in-memory state.
pub async fn ensure_not_running(config: &NodeConfig) -> Result<()> {
    let address = std::net::SocketAddr::new(config.listen_address(), config.ports.peer);
    match TcpListener::bind(address).await {
        Err(error) if error.kind() == std::io::ErrorKind::AddrNotAvailable => conclave_node::check_settings(config)?,
        Err(error) => bail!("cannot listen on {address} ({error}): stop this node's manager first"),
        Ok(_) => {}
    }
    Ok(())
}

/// Fails if the data directory is in use, because the database or files of another incarnation would be mistaken for
/// those of the restored cluster. Leftovers of an interrupted restore are allowed. An existing identity is rejected
/// later, with a specific error.
pub fn ensure_unused(data_dir: &Path) -> Result<()> {
    let entries = match std::fs::read_dir(data_dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        entries => entries.with_context(|| format!("list {}", data_dir.display()))?,
    };
    for entry in entries {
        let name = entry
            .with_context(|| format!("list {}", data_dir.display()))?
            .file_name();
        let is_empty_database = name == "postgres" && !data_dir.join("postgres/data").exists();
        let is_allowed = ["audit", "raft", "identity", "manager.lock"]
            .iter()
            .any(|allowed| name == *allowed);
        if !is_empty_database && !is_allowed {
            bail!(
                "{} already contains {}: a cluster must be restored on a new node; wipe the directory first to \
                 reuse it",
                data_dir.display(),
                name.display()
            );
        }
    }
    Ok(())
}

/// Checks the configuration, and creates the data directory with mode 0755, because PostgreSQL's account must traverse
/// it to reach its own directory.
pub fn prepare_data_dir(config: &NodeConfig) -> Result<()> {
    conclave_node::check_settings(config)?;
    let path = &config.data_dir;
    std::fs::create_dir_all(path).with_context(|| format!("create {}", path.display()))?;
    let permissions = std::fs::Permissions::from_mode(0o755);
    std::fs::set_permissions(path, permissions).with_context(|| format!("open {}", path.display()))?;
    conclave_node::check_data_dir_access(config)
}

/// Locates the database of a stopped node.
pub fn open_database(config: &NodeConfig) -> Result<StoppedDatabase> {
    let account = Account::for_children(&config.accounts.postgres)?;
    Ok(StoppedDatabase::open(
        &config.data_dir,
        config.postgres_bin_dir.as_deref(),
        account,
    )?)
}
