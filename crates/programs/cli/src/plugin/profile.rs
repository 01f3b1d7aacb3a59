//! Reads the managers' addresses and the user's credentials from the active profile of `cfy`.

use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use conclave_types::Credential;
use serde::Deserialize;
use serde_json::Value;

const NO_PROFILE: &str = "cfy has no active profile of a manager: create one with `cfy profiles use`";

/// The fields of a profile's `context.json`.
#[derive(Deserialize)]
struct ProfileFile {
    manager_ip: Option<String>,
    /// A number, or a string if the user has set it.
    rest_port: Value,
    rest_protocol: String,
    rest_certificate: Option<String>,
    manager_username: Option<String>,
    manager_password: Option<Credential>,
    manager_token: Option<Credential>,
    manager_tenant: Option<String>,
    #[serde(default)]
    cluster: ClusterNodes,
}

#[derive(Default, Deserialize)]
struct ClusterNodes {
    #[serde(default)]
    manager: Vec<ClusterNode>,
}

#[derive(Deserialize)]
struct ClusterNode {
    host_ip: String,
}

pub(super) struct Profile {
    /// The managers' URLs, in the order in which they are tried.
    pub(super) urls: Vec<String>,
    pub(super) ca_file: Option<PathBuf>,
    pub(super) tenant: String,
    /// The name and the value of the header that authenticates the user.
    pub(super) login: (&'static str, Credential),
}

/// Returns the directory of all profiles.
pub(super) fn cfy_dir() -> PathBuf {
    let work_dir = std::env::var_os("CFY_WORKDIR").map(PathBuf::from);
    work_dir
        .or_else(std::env::home_dir)
        .unwrap_or_default()
        .join(".cloudify")
}

/// Like `cfy`, this refuses a value that both the environment and the profile have.
fn setting(variable: &str, from_profile: Option<String>) -> Result<Option<String>> {
    let from_environment = std::env::var(variable).ok().filter(|value| !value.is_empty());
    match (from_environment, from_profile.filter(|value| !value.is_empty())) {
        (Some(_), Some(_)) => bail!("both {variable} and the profile of cfy have a value: unset one of them"),
        (from_environment, from_profile) => Ok(from_environment.or(from_profile)),
    }
}

impl Profile {
    /// Loads the active profile. `tenant` replaces its tenant.
    pub(super) fn load(tenant: Option<String>) -> Result<Self> {
        let name = std::fs::read_to_string(cfy_dir().join("active.profile")).context(NO_PROFILE)?;
        let dir = cfy_dir().join("profiles").join(name.trim());
        let path = dir.join("context.json");
        let content = std::fs::read(&path).context(NO_PROFILE)?;
        let file: ProfileFile =
            serde_json::from_slice(&content).with_context(|| format!("failed to read {}", path.display()))?;

        let port = file.rest_port.to_string().trim_matches('"').parse();
        let port = port.with_context(|| format!("{}: rest_port is not a port", path.display()))?;
        let mut hosts = vec![file.manager_ip.context(NO_PROFILE)?];
        for node in file.cluster.manager {
            if !hosts.contains(&node.host_ip) {
                hosts.push(node.host_ip);
            }
        }
        let url = |host: &String| format!("{}://{}", file.rest_protocol, conclave_net::host_port(host, port));

        let username = setting("CLOUDIFY_USERNAME", file.manager_username)?;
        let exposed = |credential: Option<Credential>| credential.map(|value| value.expose().to_owned());
        let password = setting("CLOUDIFY_PASSWORD", exposed(file.manager_password))?;
        let token = setting("CLOUDIFY_TOKEN", exposed(file.manager_token))?;
        let login = match (token, username.zip(password)) {
            (Some(token), _) => ("authentication-token", token),
            (None, Some((username, password))) => {
                let encoded = STANDARD.encode(format!("{username}:{password}"));
                ("authorization", format!("Basic {encoded}"))
            }
            (None, None) => bail!("the profile of cfy has no token and no password: add one with `cfy profiles set`"),
        };
        let tenant = match tenant {
            Some(tenant) => Some(tenant),
            None => setting("CLOUDIFY_TENANT", file.manager_tenant)?,
        };
        let default_ca_file = Some(dir.join("public_rest_cert.crt")).filter(|file| file.is_file());
        let ca_file = setting("LOCAL_REST_CERT_FILE", file.rest_certificate)?;
        Ok(Self {
            urls: hosts.iter().map(url).collect(),
            ca_file: ca_file.map(PathBuf::from).or(default_ca_file),
            tenant: tenant.unwrap_or_else(|| conclave_operations::DEFAULT_TENANT.to_owned()),
            login: (login.0, login.1.as_str().into()),
        })
    }
}
