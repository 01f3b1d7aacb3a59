//! Completes the package's configuration file. A file that already names an address is never changed.

use std::io::ErrorKind;
use std::net::{IpAddr, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use conclave_config::NodeConfig;
use serde_json::json;

use super::SetupCommand;

const PACKAGED_FILE: &str = include_str!("../../../../../../deploy/distribution/node.yaml");
const NAME_PLACEHOLDER: &str = "\n  name: node1\n";
const ADDRESS_PLACEHOLDER: &str = "\n  address: SET-THIS\n";

/// The configuration with which the node will run.
pub(super) struct PlannedConfig {
    pub(super) config: NodeConfig,
    new_text: Option<String>,
}

impl PlannedConfig {
    /// Writes the file if it must change, and returns whether it did.
    pub(super) fn write(&self, path: &Path) -> Result<bool> {
        let Some(text) = &self.new_text else {
            return Ok(false);
        };
        let mode = path
            .metadata()
            .map_or(0o644, |metadata| metadata.permissions().mode() & 0o777);
        let context = || format!("failed to write {}", path.display());
        if let Some(directory) = path.parent() {
            std::fs::create_dir_all(directory).with_context(context)?;
        }
        conclave_runtime::durable::write(path, text.as_bytes(), mode).with_context(context)?;
        Ok(true)
    }
}

pub(super) fn plan(command: &SetupCommand) -> Result<PlannedConfig> {
    let path = command.node.config_file();
    let text = match std::fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => PACKAGED_FILE.to_owned(),
        text => text.with_context(|| format!("failed to read {}", path.display()))?,
    };
    let is_incomplete = text.contains(ADDRESS_PLACEHOLDER);
    let new_text = is_incomplete.then(|| complete(&text, command)).transpose()?;
    let config = match &new_text {
        Some(text) => conclave_config::from_text(text, path).context("check --name and --address")?,
        None => command.node.load()?,
    };
    let options = [
        ("name", command.name.as_deref(), config.node.name.as_str()),
        ("address", command.address.as_deref(), &*config.node.address),
    ];
    for (key, requested, configured) in options {
        ensure!(
            requested.is_none_or(|requested| requested == configured),
            "--{key}: {} already sets node.{key} to {configured}: omit the option, or correct the file",
            path.display()
        );
    }
    Ok(PlannedConfig { config, new_text })
}

fn complete(text: &str, command: &SetupCommand) -> Result<String> {
    let name = match &command.name {
        Some(name) => name.clone(),
        None => short_host_name()?,
    };
    let address = match &command.address {
        Some(address) => address.to_string(),
        None => default_address(command)?.to_string(),
    };
    // The quotes keep a name such as `007` from becoming a number.
    let text = text.replacen(NAME_PLACEHOLDER, &format!("\n  name: {}\n", json!(name)), 1);
    Ok(text.replacen(ADDRESS_PLACEHOLDER, &format!("\n  address: {}\n", json!(address)), 1))
}

fn short_host_name() -> Result<String> {
    let name = nix::unistd::gethostname().context("failed to read the host name: add --name")?;
    let name = name.to_string_lossy();
    Ok(name.split('.').next().unwrap_or_default().to_owned())
}

/// Returns this machine's address on the route to a member or to the virtual IP. This sends no packet there.
fn default_address(command: &SetupCommand) -> Result<IpAddr> {
    let mut targets = Vec::new();
    let mut failure = None;
    for member in &command.join {
        match conclave_net::resolve_uncached(&member.host) {
            Ok(addresses) => targets.extend(addresses),
            Err(error) => failure = Some(format!("--join: failed to resolve {}: {error}", member.host)),
        }
    }
    targets.extend(command.virtual_ip);
    // The list may contain this machine's host name, which Debian resolves to a loopback address.
    let has_remote_target = failure.is_some() || targets.iter().any(|target| !target.is_loopback());
    targets.retain(|target| !has_remote_target || !target.is_loopback());
    if targets.is_empty() {
        let advice = "add --address with the address at which the other machines reach this one";
        bail!(failure.map_or(advice.to_owned(), |failure| format!(
            "{failure}; correct it, or {advice}"
        )));
    }
    let source = targets.iter().find_map(|target| source_address(*target).ok());
    source.with_context(|| format!("this machine has no route to {targets:?}: check that address, or add --address"))
}

fn source_address(target: IpAddr) -> std::io::Result<IpAddr> {
    let socket = UdpSocket::bind(if target.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
    socket.connect((target, 9))?;
    Ok(socket.local_addr()?.ip())
}

#[cfg(test)]
mod tests {
    use clap::{Args, FromArgMatches};

    use super::*;

    fn plan_with(path: &Path, options: &str) -> Result<PlannedConfig> {
        let parser = SetupCommand::augment_args(clap::Command::new("setup"));
        let arguments = ["setup", "--config", path.to_str().unwrap()];
        let matches = parser.try_get_matches_from(arguments.into_iter().chain(options.split_whitespace()))?;
        plan(&SetupCommand::from_arg_matches(&matches)?)
    }

    #[test]
    fn setup_completes_the_packaged_file_once() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("node.yaml");
        let data_dir = directory.path().join("data");
        let packaged = PACKAGED_FILE.replace("/var/lib/conclave", data_dir.to_str().unwrap());
        std::fs::write(&path, packaged).unwrap();
        let error = |options| format!("{:#}", plan_with(&path, options).err().unwrap());
        assert!(error("").contains("add --address"));
        assert!(error("--name a:b --address ::1").contains("node.name"));

        let options = "--name 007 --join 127.0.0.1:9300 --token unused";
        for expects_change in [true, false] {
            let planned = plan_with(&path, options).unwrap();
            assert_eq!(planned.write(&path).unwrap(), expects_change);
            assert_eq!(planned.config.node.name, "007");
            assert_eq!(&*planned.config.node.address, "127.0.0.1");
            assert_eq!(planned.config.data_dir, data_dir);
        }
        assert!(error("--name other").contains("already sets node.name to 007"));
        assert!(error("--address ::1").contains("already sets node.address"));
    }
}
