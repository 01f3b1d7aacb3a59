//! Runs a script on a host over SSH. Keys and passwords are never written to disk.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use russh::client::KeyboardInteractiveAuthResponse;
use russh::keys::{HashAlg, PrivateKeyWithHashAlg, PublicKey, PublicKeyOrCertificate, decode_secret_key};
use russh::{Channel, ChannelMsg, ChannelOpenFailure, client, kex};

use crate::AgentManagerError;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(600);
/// How many bytes are kept from the end of a script's output.
const MAX_OUTPUT_BYTES: usize = 2000;

/// The address and credentials for an SSH connection.
pub(crate) struct SshLogin<'a> {
    pub(crate) host: &'a str,
    pub(crate) port: u16,
    pub(crate) user: &'a str,
    pub(crate) key: Option<String>,
    pub(crate) password: Option<&'a str>,
    /// The expected host key, as a fingerprint or a public key. If absent, any key is accepted.
    pub(crate) host_key: Option<&'a str>,
    /// The place in the blueprint that has the credentials, for error messages.
    pub(crate) settings: &'static str,
    /// The place in the blueprint for the host key, for error messages.
    pub(crate) host_key_setting: &'static str,
}

/// An SSH client handler that records the host key's fingerprint. The caller verifies it before it sends any
/// credentials.
struct HostKeyRecorder(Arc<OnceLock<String>>);

fn fingerprint(key: &PublicKey) -> String {
    key.fingerprint(HashAlg::Sha256).to_string()
}

impl client::Handler for HostKeyRecorder {
    type Error = russh::Error;

    async fn check_server_key(&mut self, key: &PublicKeyOrCertificate) -> Result<bool, russh::Error> {
        let presented = fingerprint(&key.public_key());
        Ok(*self.0.get_or_init(|| presented.clone()) == presented)
    }
}

pub(crate) struct SshSession {
    handle: client::Handle<HostKeyRecorder>,
    target: String,
    /// The fingerprint of the host's key.
    pub(crate) host_key: String,
    /// The session that carries this one, and must stay open as long.
    _bastion: Option<Box<SshSession>>,
}

impl SshLogin<'_> {
    /// Connects and logs in. A bastion only forwards the encrypted connection, and runs no command.
    pub(crate) async fn connect(&self, bastion: Option<SshSession>) -> Result<SshSession, AgentManagerError> {
        let settings = self.settings;
        let mut target = format!("{}@{} port {}", self.user, self.host, self.port);
        if let Some(bastion) = &bastion {
            target = format!("{target} through the bastion {}", bastion.target);
        }
        let connection_error =
            |reason: &dyn std::fmt::Display| AgentManagerError::Unreachable(format!("SSH to {target}: {reason}"));
        let key = self
            .key
            .as_ref()
            .map(|text| decode_secret_key(text.trim(), None))
            .transpose();
        let key = key.map_err(|reason| {
            AgentManagerError::NonRecoverable(format!(
                "{settings}.key must be a private key without a passphrase: {reason}"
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
        // Hosts in FIPS mode offer no Curve25519.
        config.preferred.kex.to_mut().extend([
            kex::ECDH_SHA2_NISTP256,
            kex::ECDH_SHA2_NISTP384,
            kex::ECDH_SHA2_NISTP521,
        ]);
        if let Some(algorithm) = public.map(|key| key.algorithm()) {
            config
                .preferred
                .key
                .to_mut()
                .sort_by_key(|kind| !(*kind == algorithm || kind.clone().is_rsa() && algorithm.clone().is_rsa()));
        }
        let opening = async {
            let presented = Arc::new(OnceLock::new());
            let recorder = HostKeyRecorder(Arc::clone(&presented));
            let config = Arc::new(config);
            let connected = match &bastion {
                Some(bastion) => {
                    let channel = bastion.forward_to(self.host, self.port).await?;
                    client::connect_stream(config, channel.into_stream(), recorder).await
                }
                None => client::connect(config, (self.host, self.port), recorder).await,
            };
            let mut handle = connected.map_err(|reason| connection_error(&reason))?;
            let host_key = presented.get().cloned().unwrap_or_default();
            if let Some(expected) = expected.filter(|expected| *expected != host_key) {
                return Err(AgentManagerError::NonRecoverable(format!(
                    "SSH to {target}: the host key is {host_key}, but {expected} was expected. If the host was \
                     reinstalled, set its new key in {}",
                    self.host_key_setting
                )));
            }
            let mut is_authenticated = false;
            if let Some(key) = key {
                let hash = handle
                    .best_supported_rsa_hash()
                    .await
                    .map_err(|reason| connection_error(&reason))?
                    .flatten();
                let key = PrivateKeyWithHashAlg::new(Arc::new(key), hash.or(Some(HashAlg::Sha256)));
                is_authenticated = handle
                    .authenticate_publickey(self.user, key)
                    .await
                    .map_err(|reason| connection_error(&reason))?
                    .success();
            }
            if let Some(password) = self.password.filter(|_| !is_authenticated) {
                let logging_in = log_in_with_password(&mut handle, self.user, password);
                is_authenticated = logging_in.await.map_err(|reason| connection_error(&reason))?;
            }
            // This error is recoverable, because a booting host may start its SSH server before it creates its
            // accounts.
            let auth_error = || {
                AgentManagerError::Failed(format!(
                    "SSH to {target}: authentication failed; check user, key and password in {settings}"
                ))
            };
            is_authenticated
                .then(|| SshSession {
                    handle,
                    target: target.clone(),
                    host_key,
                    _bastion: bastion.map(Box::new),
                })
                .ok_or_else(auth_error)
        };
        tokio::time::timeout(CONNECT_TIMEOUT, opening)
            .await
            .map_err(|_| connection_error(&format!("timed out connecting after {CONNECT_TIMEOUT:?}")))?
    }
}

/// Sends the password with the `password` method, or as the answer to a keyboard-interactive prompt if the server
/// offers only that. It is sent once, so that a wrong password counts once towards the host's lockout.
async fn log_in_with_password(
    handle: &mut client::Handle<HostKeyRecorder>,
    user: &str,
    password: &str,
) -> Result<bool, russh::Error> {
    let client::AuthResult::Failure { remaining_methods, .. } = handle.authenticate_none(user).await? else {
        return Ok(true);
    };
    if !remaining_methods.contains(&russh::MethodKind::KeyboardInteractive)
        || remaining_methods.contains(&russh::MethodKind::Password)
    {
        return Ok(handle.authenticate_password(user, password).await?.success());
    }
    let mut password = Some(password);
    let mut response = handle.authenticate_keyboard_interactive_start(user, None).await?;
    while let KeyboardInteractiveAuthResponse::InfoRequest { prompts, .. } = &response {
        // PAM ends with a request that has no prompts. A second question, such as a one-time code, cannot be answered.
        let answers: Option<Vec<String>> = prompts.iter().map(|_| password.take().map(str::to_owned)).collect();
        let Some(answers) = answers else { return Ok(false) };
        response = handle.authenticate_keyboard_interactive_respond(answers).await?;
    }
    Ok(matches!(response, KeyboardInteractiveAuthResponse::Success))
}

impl SshSession {
    /// Makes this session's server open a TCP connection. The server resolves the name.
    async fn forward_to(&self, host: &str, port: u16) -> Result<Channel<client::Msg>, AgentManagerError> {
        let opened = self
            .handle
            .channel_open_direct_tcpip(host, port.into(), "127.0.0.1", 0)
            .await;
        opened.map_err(|error| {
            let failure = format!("the bastion {} failed to connect to {host} port {port}", self.target);
            match error {
                russh::Error::ChannelOpenFailure(ChannelOpenFailure::AdministrativelyProhibited) => {
                    AgentManagerError::NonRecoverable(format!(
                        "{failure}: it forbids that; check AllowTcpForwarding and PermitOpen in its sshd_config"
                    ))
                }
                other => AgentManagerError::Unreachable(format!("{failure}: {other}")),
            }
        })
    }

    /// Runs a script. It is sent on the shell's standard input, because every account on the host can read a command
    /// line.
    pub(crate) async fn run(&self, script: &str) -> Result<(), AgentManagerError> {
        let running = async {
            let mut channel = self.handle.channel_open_session().await?;
            channel.exec(true, "sh").await?;
            // The braces keep the shell from running a truncated script.
            channel
                .data(format!("{{\n{script}\n}} </dev/null\n").as_bytes())
                .await?;
            channel.eof().await?;
            let mut code = None;
            let mut output = Vec::new();
            while let Some(message) = channel.wait().await {
                match message {
                    ChannelMsg::Data { data } | ChannelMsg::ExtendedData { data, .. } => {
                        output.extend_from_slice(&data)
                    }
                    ChannelMsg::ExitStatus { exit_status } => code = Some(exit_status),
                    _ => {}
                }
                output.drain(..output.len().saturating_sub(MAX_OUTPUT_BYTES));
            }
            Ok::<_, russh::Error>((code, output))
        };
        let reason = match tokio::time::timeout(SCRIPT_TIMEOUT, running).await {
            Ok(Ok((Some(0), _))) => return Ok(()),
            Ok(Ok((Some(_), output))) => String::from_utf8_lossy(&output).trim().replace('\0', ""),
            Ok(Ok((None, _))) => "the connection was lost".to_owned(),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("the script timed out after {SCRIPT_TIMEOUT:?}"),
        };
        Err(AgentManagerError::Failed(format!("on {}: {reason}", self.target)))
    }
}
