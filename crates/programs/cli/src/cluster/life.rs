//! Founding, joining, leaving, removing.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use conclave_auth::{hash_password, new_secret};
use conclave_catalog::{Command, order_users_authority};
use conclave_config::{NodeConfig, Ports};
use conclave_consensus::{FoundOptions, JoinOptions, found, identity_dir, join};
use serde_json::{Value, json};

use super::Node;

const ADMIN_PASSWORD_LENGTH: usize = 20;
/// Every member looks within a second.
const REPLACE_LIMIT: Duration = Duration::from_secs(15);
const REPLACE_LOOK: Duration = Duration::from_millis(200);

/// PostgreSQL's account has to pass through to its own folder.
pub(super) fn open_data_dir(config: &NodeConfig) -> Result<()> {
    use std::os::unix::fs::PermissionsExt;
    let path = &config.data_dir;
    std::fs::create_dir_all(path).with_context(|| format!("create {}", path.display()))?;
    let open = std::fs::Permissions::from_mode(0o755);
    std::fs::set_permissions(path, open).with_context(|| format!("open {}", path.display()))?;
    conclave_node::check_way(config)
}

/// A member's address, with the port that members listen on unless another is given.
fn with_port(peer: &str) -> String {
    let port = Ports::default().peer;
    match peer.parse::<IpAddr>() {
        Ok(address) => SocketAddr::new(address, port).to_string(),
        Err(_) if peer.contains(':') => peer.to_owned(),
        Err(_) => format!("{peer}:{port}"),
    }
}

pub(super) fn init(node: &Node) -> Result<()> {
    let config = node.load()?;
    open_data_dir(&config)?;
    let password = new_secret(ADMIN_PASSWORD_LENGTH);
    let settings = BTreeMap::from([(
        "admin_password_hash".to_owned(),
        Value::String(hash_password(&password)),
    )]);
    let founded = found(&FoundOptions {
        data_dir: config.data_dir.clone(),
        node_name: config.node.name.clone(),
        address: config.node.address.to_string(),
        ports: conclave_node::told_ports(&config),
        settings,
    })?;
    let value = json!({
        "cluster_id": founded.cluster_id, "ca_certificate": founded.ca_certificate,
        "admin": {"username": "admin", "password": password},
    });
    let text = format!(
        "created cluster {}; start its first node with `conclave manager --config {}`\nuser admin, password \
         {password} (shown only once)",
        founded.cluster_id,
        node.config.display()
    );
    node.answer(&value, &text);
    Ok(())
}

pub(super) async fn join_cluster(node: &Node, token: String, peer: String) -> Result<()> {
    let config = node.load()?;
    open_data_dir(&config)?;
    let identity = join(&JoinOptions {
        data_dir: config.data_dir.clone(),
        node_name: config.node.name.clone(),
        address: config.node.address.to_string(),
        ports: conclave_node::told_ports(&config),
        token,
        peer: with_port(&peer),
    })
    .await?;
    let value = json!({"cluster_id": identity.cluster_id, "node_id": identity.node_id});
    let text = format!("joined cluster {} as node {}", identity.cluster_id, identity.node_id);
    node.answer(&value, &text);
    Ok(())
}

pub(super) async fn leave(node: &Node) -> Result<()> {
    let (config, admin) = node.connect()?;
    let seen = admin.inspect().await?;
    let own = seen.node(&config.node.name)?.clone();
    let leads = seen.leader == Some(own.id);
    if leads || seen.is_primary(own.id) {
        let Some(successor) = seen.successor(own.id) else {
            bail!(
                "{} is the active node and no other node can take over: a two-node cluster has only one voter. \
                 Join a third node first",
                own.name
            );
        };
        admin.make_active(&successor).await?;
    }
    admin.remove(&own).await?;
    let text = format!(
        "{} has left the cluster and is stopping; wipe {} before it joins a cluster again",
        own.name,
        config.data_dir.display()
    );
    node.answer(&json!({"left": own.name, "id": own.id}), &text);
    Ok(())
}

pub(super) async fn remove(node: &Node, name: &str) -> Result<()> {
    let (config, admin) = node.connect()?;
    if name == config.node.name {
        bail!("{name} is this node: use `conclave cluster leave`");
    }
    let seen = admin.inspect().await?;
    let other = seen.node(name)?;
    admin.remove(other).await?;
    node.answer(
        &json!({"removed": name, "id": other.id}),
        &format!("{name} has been removed from the cluster; its certificate is no longer accepted"),
    );
    Ok(())
}

pub(super) async fn rotate(node: &Node) -> Result<()> {
    let (config, admin) = node.connect()?;
    admin.propose(Command::RotateCertificates).await?;
    let seen = admin.inspect().await?;
    let text = format!(
        "every node is creating a new key and certificate; `conclave cluster status` shows their expiry dates.\n{} \
         will also contain the next CA. To switch to that CA, give the file to all clients and run `conclave \
         cluster certificates replace-authority`",
        authorities_file(&config.data_dir).display()
    );
    node.answer(&json!({"generation": seen.certificate_generation}), &text);
    Ok(())
}

fn authorities_file(data_dir: &Path) -> PathBuf {
    identity_dir(data_dir).join("ca.pem")
}

pub(super) async fn replace_authority(node: &Node) -> Result<()> {
    let (config, admin) = node.connect()?;
    let Some(next) = admin.inspect().await?.next_authority else {
        bail!(
            "there is no next CA yet: run `conclave cluster certificates rotate`, and give {} to clients once it \
             contains two certificates",
            authorities_file(&config.data_dir).display()
        );
    };
    admin.propose(order_users_authority(&next)).await?;
    let end = Instant::now() + REPLACE_LIMIT;
    while admin.inspect().await?.next_authority.as_ref() == Some(&next) {
        if Instant::now() > end {
            bail!(
                "the switch is pending until every node has the next CA: a node is down, or a key rotation is in \
                 progress"
            );
        }
        tokio::time::sleep(REPLACE_LOOK).await;
    }
    let text = "client-facing certificates are now signed by the new CA; the nodes stop trusting the previous CA in five \
         minutes";
    node.answer(&json!({"authority": next}), text);
    Ok(())
}

/// Gives all certificates for users further names.
pub(super) async fn set_names(node: &Node, names: &[String]) -> Result<()> {
    for name in names {
        name.parse::<conclave_net::HostName>()?;
    }
    let order = Command::PutSetting {
        key: conclave_consensus::FURTHER_NAMES_SETTING.into(),
        value: json!(names),
    };
    node.connect()?.1.propose(order).await?;
    let further = if names.is_empty() {
        "no additional names".to_owned()
    } else {
        names.join(", ")
    };
    let text = format!("each node is creating a certificate for its own names and {further}");
    node.answer(&json!({"names": names}), &text);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::with_port;

    #[test]
    fn a_member_is_found_without_its_port() {
        for (given, meant) in [
            ("10.0.0.1", "10.0.0.1:8300"),
            ("10.0.0.1:9300", "10.0.0.1:9300"),
            ("node1.example", "node1.example:8300"),
            ("::1", "[::1]:8300"),
        ] {
            assert_eq!(with_port(given), meant);
        }
    }
}
