//! Runs a script on a host. Keys and passwords stay in memory.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use russh::keys::{HashAlg, PrivateKeyWithHashAlg, PublicKey, PublicKeyOrCertificate, decode_secret_key};
use russh::{ChannelMsg, client};

use crate::FleetError;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(600);
/// Of the end of what a script writes.
const OUTPUT_BYTES: usize = 2000;

/// Where to, and as whom.
pub(crate) struct Login<'a> {
    pub(crate) host: &'a str,
    pub(crate) port: u16,
    pub(crate) user: &'a str,
    pub(crate) key: Option<String>,
    pub(crate) password: Option<&'a str>,
    /// What the host has to show, as a fingerprint or a public key; any when absent.
    pub(crate) host_key: Option<&'a str>,
}

/// Notes the host's key. It is judged before anything is sent.
struct Shown(Arc<OnceLock<String>>);

fn fingerprint(key: &PublicKey) -> String {
    key.fingerprint(HashAlg::Sha256).to_string()
}

impl client::Handler for Shown {
    type Error = russh::Error;

    async fn check_server_key(&mut self, key: &PublicKeyOrCertificate) -> Result<bool, russh::Error> {
        let shown = fingerprint(&key.public_key());
        Ok(*self.0.get_or_init(|| shown.clone()) == shown)
    }
}

pub(crate) struct Session {
    handle: client::Handle<Shown>,
    place: String,
    /// The fingerprint of the host's key.
    pub(crate) host_key: String,
}

impl Login<'_> {
    pub(crate) async fn open(&self) -> Result<Session, FleetError> {
        let place = format!("{}@{} port {}", self.user, self.host, self.port);
        let lost = |why: &dyn std::fmt::Display| FleetError::Unreachable(format!("SSH to {place}: {why}"));
        let key = self
            .key
            .as_ref()
            .map(|text| decode_secret_key(text.trim(), None))
            .transpose();
        let key = key.map_err(|why| {
            FleetError::Refused(format!(
                "agent_config.key must be a private key without a passphrase: {why}"
            ))
        })?;
        let public = self.host_key.and_then(|text| PublicKey::from_openssh(text.trim()).ok());
        let expected = public
            .as_ref()
            .map(fingerprint)
            .or(self.host_key.map(|text| text.trim().to_owned()));
        let mut config = client::Config {
            keepalive_interval: Some(Duration::from_secs(5)),
            nodelay: true,
            ..client::Config::default()
        };
        if let Some(wanted) = public.map(|key| key.algorithm()) {
            config
                .preferred
                .key
                .to_mut()
                .sort_by_key(|kind| !(*kind == wanted || kind.clone().is_rsa() && wanted.clone().is_rsa()));
        }
        let opening = async {
            let shown = Arc::new(OnceLock::new());
            let connecting = client::connect(Arc::new(config), (self.host, self.port), Shown(Arc::clone(&shown)));
            let mut handle = connecting.await.map_err(|why| lost(&why))?;
            let host_key = shown.get().cloned().unwrap_or_default();
            if let Some(expected) = expected.filter(|expected| *expected != host_key) {
                return Err(FleetError::Refused(format!(
                    "SSH to {place}: the host key is {host_key}, but {expected} was expected. If the host was \
                     reinstalled, set its new key in agent_config.extra.host_key"
                )));
            }
            let mut is_in = false;
            if let Some(key) = key {
                let hash = handle
                    .best_supported_rsa_hash()
                    .await
                    .map_err(|why| lost(&why))?
                    .flatten();
                let key = PrivateKeyWithHashAlg::new(Arc::new(key), hash.or(Some(HashAlg::Sha256)));
                is_in = handle
                    .authenticate_publickey(self.user, key)
                    .await
                    .map_err(|why| lost(&why))?
                    .success();
            }
            if let Some(password) = self.password.filter(|_| !is_in) {
                is_in = handle
                    .authenticate_password(self.user, password)
                    .await
                    .map_err(|why| lost(&why))?
                    .success();
            }
            // A host that boots gets its accounts after its server.
            let refused = || {
                FleetError::Failed(format!(
                    "SSH to {place}: authentication failed; check user, key and password in agent_config"
                ))
            };
            is_in
                .then(|| Session {
                    handle,
                    place: place.clone(),
                    host_key,
                })
                .ok_or_else(refused)
        };
        tokio::time::timeout(CONNECT_TIMEOUT, opening)
            .await
            .map_err(|_| lost(&format!("timed out connecting after {CONNECT_TIMEOUT:?}")))?
    }
}

impl Session {
    /// The script goes to the shell's input: on a command line all on the host could read it.
    pub(crate) async fn run(&self, script: &str) -> Result<(), FleetError> {
        let running = async {
            let mut channel = self.handle.channel_open_session().await?;
            channel.exec(true, "sh").await?;
            // Half a script does nothing.
            channel
                .data(format!("{{\n{script}\n}} </dev/null\n").as_bytes())
                .await?;
            channel.eof().await?;
            let (mut code, mut output) = (None, Vec::new());
            while let Some(message) = channel.wait().await {
                match message {
                    ChannelMsg::Data { data } | ChannelMsg::ExtendedData { data, .. } => {
                        output.extend_from_slice(&data)
                    }
                    ChannelMsg::ExitStatus { exit_status } => code = Some(exit_status),
                    _ => {}
                }
                output.drain(..output.len().saturating_sub(OUTPUT_BYTES));
            }
            Ok::<_, russh::Error>((code, output))
        };
        let why = match tokio::time::timeout(SCRIPT_TIMEOUT, running).await {
            Ok(Ok((Some(0), _))) => return Ok(()),
            Ok(Ok((Some(_), output))) => String::from_utf8_lossy(&output).trim().replace('\0', ""),
            Ok(Ok((None, _))) => "the connection was lost".to_owned(),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("the script timed out after {SCRIPT_TIMEOUT:?}"),
        };
        Err(FleetError::Failed(format!("on {}: {why}", self.place)))
    }
}
