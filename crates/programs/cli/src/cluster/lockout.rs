//! The guard for the changes that take an address, a name or a certificate away from clients. Agents are known, so a
//! change that strands one is refused. Users are not, so a warning names what they would lose.

use anyhow::{Result, ensure};
use conclave_cluster_state::ClusterState;
use conclave_config::NodeConfig;
use conclave_net::PublicCertificate;

use super::stranded_agents::{self, AgentArgs};

/// Checks a change of the cluster settings, given this node's configuration before and after it.
pub(super) async fn check_settings(
    before: &NodeConfig,
    after: &NodeConfig,
    state: &ClusterState,
    options: &AgentArgs,
) -> Result<()> {
    stranded_agents::before_virtual_ip_change(before, after, state, options).await?;
    for warning in losses_of_users(before, after) {
        eprintln!("warning: {warning}");
    }
    Ok(())
}

fn losses_of_users(before: &NodeConfig, after: &NodeConfig) -> Vec<String> {
    let mut losses = Vec::new();
    let old = &before.virtual_ip;
    let new = &after.virtual_ip;
    if let Some(address) = old.address.filter(|_| old.address != new.address) {
        losses.push(format!(
            "no node will serve {address}: change the DNS records and the `cfy` profiles that use it"
        ));
    }
    if let Some(name) = old
        .name
        .as_ref()
        .filter(|_| old.name != new.name && after.tls.is_none())
    {
        losses.push(describe_lost_name(name));
    }
    match (&before.tls, &after.tls) {
        (Some(_), None) => losses.push("users must trust the cluster's ca.pem in place of your CA".to_owned()),
        (None, Some(_)) => losses.push("users must trust your CA in place of the cluster's ca.pem".to_owned()),
        _ => {}
    }
    losses
}

/// Fails if the operator's certificate lacks the name by which users reach the virtual IP.
pub(super) fn check_certificate_name(config: &NodeConfig) -> Result<()> {
    let Some((tls, name)) = config.tls.as_ref().zip(config.virtual_ip.name.as_ref()) else {
        return Ok(());
    };
    let certificate = PublicCertificate::load(&tls.certificate_file, &tls.key_file)?;
    ensure!(
        certificate.is_valid_for(name),
        "tls.certificate_file: the certificate is not valid for {name}, which is virtual_ip.name, so users would be \
         locked out. Change both keys in one `conclave cluster settings set`"
    );
    Ok(())
}

/// Names the additional certificate names that `names` no longer contains.
pub(super) fn warn_about_removed_names(old_names: &[String], names: &[String]) {
    for name in old_names.iter().filter(|name| !names.contains(name)) {
        eprintln!("warning: {}", describe_lost_name(name));
    }
}

fn describe_lost_name(name: &str) -> String {
    format!("clients that connect to {name} will reject the nodes' certificates")
}
