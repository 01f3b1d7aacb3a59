//! The options that `conclave setup --join` and `conclave cluster join` share.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use conclave_config::{Host, NodeConfig, Ports};
use conclave_consensus::{JoinAddresses, ReplacementPolicy};
use conclave_net::{JoinSecret, ReusableToken, host_port, resolve_uncached};
use conclave_types::Credential;

/// Most machines reboot within this time.
const DEFAULT_REPLACE_AFTER_SECONDS: u32 = 300;

#[derive(clap::Args)]
pub(crate) struct JoinArgs {
    /// The join token. Prefer the environment variable or --token-file, which other accounts cannot see.
    #[arg(long, env = "CONCLAVE_JOIN_TOKEN", hide_env_values = true)]
    token: Option<Credential>,
    /// A file with the join token: a one-time token, or a reusable one from `openssl rand -hex 32`.
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    token_file: Option<PathBuf>,
    /// Create the cluster if all listed machines run this command, and none of them has a cluster. This needs a
    /// reusable token.
    #[arg(long, conflicts_with = "replace")]
    pub(crate) bootstrap: bool,
    /// Stop trying after this many seconds [default: no limit with a reusable token, and 0 with a one-time token].
    #[arg(long, value_name = "SECONDS")]
    join_timeout: Option<u32>,
    /// Take the place of this node. One that is down is removed at once. A running one needs a one-time token, and is
    /// removed when this machine has copied the data.
    #[arg(long, value_name = "NODE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(crate) replace: Option<String>,
    /// With a reusable token, replace a node at another address when it has been down for this many seconds [default:
    /// 300].
    #[arg(long, value_name = "SECONDS")]
    replace_after: Option<u32>,
}

pub(crate) enum Token {
    OneTime(JoinSecret),
    Reusable(ReusableToken),
}

/// The address of a machine's peer port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PeerAddress {
    pub(crate) host: String,
    pub(crate) port: u16,
}

/// The validated options of a join.
pub(crate) struct JoinPlan {
    pub(crate) peers: Vec<PeerAddress>,
    pub(crate) token: Token,
    pub(crate) may_bootstrap: bool,
    pub(crate) timeout: Option<Duration>,
    pub(crate) replaces: Option<String>,
    pub(crate) policy: ReplacementPolicy,
}

impl Token {
    fn parse(text: &str) -> Result<Self> {
        if text.contains('.') {
            return Ok(Self::OneTime(JoinSecret::parse(text)?));
        }
        Ok(Self::Reusable(ReusableToken::parse(text)?))
    }
}

impl PeerAddress {
    /// Parses `HOST` or `HOST:PORT`.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let (host, port) = if text.contains(':') && text.parse::<IpAddr>().is_err() {
            conclave_net::split_host_port(text).ok_or("HOST or HOST:PORT is expected")?
        } else {
            (text, Ports::default().peer)
        };
        let host = Host::try_from(host.to_owned())?.to_string();
        Ok(Self { host, port })
    }

    fn is_own(&self, config: &NodeConfig) -> bool {
        if self.port != config.ports.peer {
            return false;
        }
        if self.host == *config.node.address {
            return true;
        }
        // A name that does not resolve yet is looked up again in the next round.
        let mut own = resolve_uncached(&config.node.address).unwrap_or_default();
        own.extend(config.node.listen);
        let resolved = resolve_uncached(&self.host).unwrap_or_default();
        // Debian resolves a machine's own host name to 127.0.1.1.
        let is_own_host_name = |address: &IpAddr| address.is_loopback() && !own.iter().any(IpAddr::is_loopback);
        let is_own = |address: &IpAddr| own.contains(address) || is_own_host_name(address);
        !resolved.is_empty() && resolved.iter().all(is_own)
    }
}

impl std::fmt::Display for PeerAddress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&host_port(&self.host, self.port))
    }
}

impl JoinArgs {
    /// Returns whether any of these options was given.
    pub(crate) fn is_given(&self) -> bool {
        let has_token = self.token.is_some() || self.token_file.is_some();
        let has_replacement = self.replace.is_some() || self.replace_after.is_some();
        has_token || has_replacement || self.bootstrap || self.join_timeout.is_some()
    }

    fn read_token(&self) -> Result<Token> {
        match (&self.token, &self.token_file) {
            (Some(token), _) => Token::parse(token.expose()),
            (None, Some(file)) => {
                let text = crate::secret_file::read(file).context("--token-file")?;
                Token::parse(text.expose()).with_context(|| format!("--token-file {}", file.display()))
            }
            (None, None) => bail!("a join needs a token: add --token-file, or set CONCLAVE_JOIN_TOKEN"),
        }
    }

    pub(crate) fn plan(&self, peers: &[PeerAddress], planned_nodes: Option<u8>) -> Result<JoinPlan> {
        let token = self.read_token()?;
        let mut timeout = self.join_timeout.map(|seconds| Duration::from_secs(seconds.into()));
        if let Token::OneTime(_) = token {
            ensure!(
                !self.bootstrap && self.replace_after.is_none() && planned_nodes.is_none(),
                "--bootstrap, --nodes and --replace-after need a reusable token, but this is a one-time token"
            );
            // Its cluster exists, so a failure is more likely a mistake than a machine that is still booting.
            timeout = timeout.or(Some(Duration::ZERO));
        }
        Ok(JoinPlan {
            peers: peers.to_vec(),
            token,
            may_bootstrap: self.bootstrap,
            timeout,
            replaces: self.replace.clone(),
            policy: ReplacementPolicy {
                planned_nodes,
                replace_after_seconds: self.replace_after.unwrap_or(DEFAULT_REPLACE_AFTER_SECONDS),
                responding: Vec::new(),
            },
        })
    }
}

impl JoinPlan {
    /// Separates this machine's own entry from the others.
    pub(super) fn addresses(&self, config: &NodeConfig) -> Result<JoinAddresses> {
        let (own, others): (Vec<_>, Vec<_>) = self.peers.iter().partition(|peer| peer.is_own(config));
        let others: BTreeSet<String> = others.into_iter().map(ToString::to_string).collect();
        ensure!(
            !others.is_empty(),
            "the list of addresses has only this machine: add the other nodes. A cluster of one node needs no join"
        );
        Ok(JoinAddresses {
            own: own.into_iter().map(ToString::to_string).min(),
            others,
            may_bootstrap: self.may_bootstrap,
        })
    }
}

pub(super) fn listen_address(config: &NodeConfig) -> SocketAddr {
    SocketAddr::new(config.listen_address(), config.ports.peer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_address_gets_the_default_port() {
        for (input, expected) in [
            ("10.0.0.1", "10.0.0.1:8300"),
            (" 10.0.0.1:9300", "10.0.0.1:9300"),
            ("node1.example", "node1.example:8300"),
            ("::1", "[::1]:8300"),
            ("[::1]:9300", "[::1]:9300"),
        ] {
            assert_eq!(PeerAddress::parse(input).unwrap().to_string(), expected);
        }
        for input in ["", "node1:port", "https://node1"] {
            assert!(PeerAddress::parse(input).is_err(), "{input}");
        }
    }

    #[test]
    fn own_peer_address_is_recognized_by_address_or_name() {
        for (node, entry, expected) in [
            ("address: 192.0.2.11", "192.0.2.11", true),
            ("address: 192.0.2.11", "192.0.2.11:9300", false),
            ("address: 192.0.2.11", "192.0.2.12", false),
            ("address: 192.0.2.11", "localhost", true),
            ("address: 203.0.113.11, listen: 192.0.2.11", "192.0.2.11", true),
            ("address: 127.0.0.11", "127.0.0.12", false),
        ] {
            let text = format!("node: {{name: a, {node}}}\ndata_dir: /nonexistent");
            let config = conclave_config::from_text(&text, "node.yaml".as_ref()).unwrap();
            let is_own = PeerAddress::parse(entry).unwrap().is_own(&config);
            assert_eq!(is_own, expected, "{entry} on {node}");
        }
    }
}
