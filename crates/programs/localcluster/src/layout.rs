//! The directory layout and node addresses of a local cluster.

use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};

/// The default address of the first node.
pub const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);

/// The paths and addresses of a local cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layout {
    dir: PathBuf,
    first_address: Ipv4Addr,
}

/// The paths and address of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeLayout {
    /// The node's name: `node1`, `node2`, …
    pub name: String,
    /// The node's loopback address. By default, `node1` has 127.0.0.11 and the others follow.
    pub address: IpAddr,
    pub dir: PathBuf,
}

impl Layout {
    /// Returns the layout of a cluster in `dir`, which does not have to exist.
    pub fn new(dir: &Path) -> Self {
        Self::at(dir, FIRST_ADDRESS)
    }

    /// Like [`Self::new`], with a custom address for the first node. The other nodes use the following addresses.
    pub fn at(dir: &Path, first_address: Ipv4Addr) -> Self {
        Self {
            dir: dir.to_owned(),
            first_address,
        }
    }

    /// Returns the cluster's root directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the address of the first node.
    pub fn first_address(&self) -> Ipv4Addr {
        self.first_address
    }

    /// Returns the path of the file with the cluster's creation settings. Only its owner can read it, because it
    /// includes the administrator's password.
    pub fn metadata_file(&self) -> PathBuf {
        self.dir.join("cluster.json")
    }

    /// Returns the path of the CA certificate with which clients verify the nodes.
    pub fn ca_file(&self) -> PathBuf {
        self.dir.join("ca.pem")
    }

    /// Returns the layout of a node. Nodes are numbered from 1.
    pub fn node(&self, number: u8) -> NodeLayout {
        let name = format!("node{number}");
        let dir = self.dir.join(&name);
        NodeLayout {
            name,
            address: IpAddr::V4(Ipv4Addr::from_bits(
                self.first_address.to_bits() + u32::from(number.saturating_sub(1)),
            )),
            dir,
        }
    }
}

impl NodeLayout {
    /// Returns the path of the node's configuration file.
    pub fn config_file(&self) -> PathBuf {
        self.dir.join("node.yaml")
    }

    /// Returns the manager's data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.dir.join("data")
    }

    /// Returns the path of the manager log.
    pub fn log_file(&self) -> PathBuf {
        self.dir.join("manager.log")
    }

    /// Returns the path of the file in which the manager records the broker's process.
    pub fn broker_process_file(&self) -> PathBuf {
        self.data_dir().join("rabbitmq.json")
    }

    /// Returns the path of the file that identifies the manager's process.
    pub fn process_file(&self) -> PathBuf {
        self.dir.join("manager.json")
    }
}

/// Returns the default cluster directory: `conclave/local` in the user's state directory. For root it is under
/// `/var/lib`, because PostgreSQL runs as another user, which cannot access root's home.
pub fn default_dir() -> PathBuf {
    if nix::unistd::Uid::effective().is_root() {
        return PathBuf::from("/var/lib/conclave/local");
    }
    let state = std::env::var_os("XDG_STATE_HOME")
        .map(PathBuf::from)
        .filter(|path| path.is_absolute());
    let home = || std::env::var_os("HOME").map_or_else(|| PathBuf::from("/root"), PathBuf::from);
    state
        .unwrap_or_else(|| home().join(".local/state"))
        .join("conclave/local")
}

/// Returns the Python interpreter with Cloudify's library, if `deploy/up` or `deploy/test` has created it. For root it
/// is outside the home directory, which the user that runs operations cannot access.
pub(crate) fn operations_python() -> Option<PathBuf> {
    let cache = if nix::unistd::Uid::effective().is_root() {
        PathBuf::from("/var/cache")
    } else {
        let home = || PathBuf::from(std::env::var_os("HOME").unwrap_or_default()).join(".cache");
        std::env::var_os("XDG_CACHE_HOME").map_or_else(home, PathBuf::from)
    };
    let dir = cache.join("conclave/operations-7.0.5");
    dir.join("complete").exists().then(|| dir.join("bin/python"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_node_has_a_distinct_name_address_and_directory() {
        let layout = Layout::new(Path::new("/x"));
        let node = layout.node(3);
        assert_eq!(
            (node.name.as_str(), node.address.to_string().as_str()),
            ("node3", "127.0.0.13")
        );
        assert_eq!(node.config_file(), Path::new("/x/node3/node.yaml"));
        let elsewhere = Layout::at(Path::new("/x"), Ipv4Addr::new(127, 0, 0, 21));
        assert_eq!(elsewhere.node(2).address.to_string(), "127.0.0.22");
    }
}
