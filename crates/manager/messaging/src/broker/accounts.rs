//! The agents' accounts on this node's broker. They are copied from the database, so that agents keep working while a
//! manager or the database is unavailable.

use std::process::Stdio;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;

use super::installation::Installation;
use super::settings::password_hash;
use super::{Broker, BrokerOptions};
use crate::topology::{AGENT_PREFIX, MONITORING, REPLIES_QUEUE, reply_key};
use crate::{MANAGER_USER, MessagingError};

const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// An agent's broker account.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct AgentAccount {
    /// The name of the account and of its exchange. It starts with [`AGENT_PREFIX`].
    pub queue: String,
    /// See [`Self::hash`].
    pub password_hash: String,
    /// The deployment whose metrics the agent may publish.
    pub deployment: String,
}

impl AgentAccount {
    /// Returns the hash that is stored for a password. Agent passwords are random, so they can all use the same salt.
    #[must_use]
    pub fn hash(password: &str) -> String {
        password_hash(password, *b"host")
    }
}

impl Broker {
    /// Creates accounts for these agents. Each agent can access its own queues and publish the metrics of its
    /// deployment.
    ///
    /// # Errors
    /// Returns an error if the server does not respond or rejects the change.
    pub async fn add_accounts(&self, accounts: &[&AgentAccount]) -> Result<(), MessagingError> {
        self.options
            .evaluate(
                "rabbit_definitions:import_raw(Given).",
                &definitions(accounts).to_string(),
            )
            .await
    }

    /// Deletes all agent accounts except those in `queues`, and closes their connections. Their queues expire later.
    ///
    /// # Errors
    /// Returns an error if the server does not respond or rejects the change.
    pub async fn retain_accounts(&self, queues: &[&str]) -> Result<(), MessagingError> {
        let code = format!(
            "Kept = sets:from_list(binary:split(Given, <<\" \">>, [global])),
            [begin
                rabbit_exchange:delete(rabbit_misc:r(<<\"/\">>, exchange, Name), false, <<\"conclave\">>),
                rabbit_auth_backend_internal:delete_user(Name, <<\"conclave\">>)
            end || User <- rabbit_auth_backend_internal:list_users(), \
                {{user, <<\"{AGENT_PREFIX}\", _/binary>> = Name}} <- User,
                not sets:is_element(Name, Kept)], ok."
        );
        self.options.evaluate(&code, &queues.join(" ")).await
    }
}

impl BrokerOptions {
    /// Changes the managers' password on the running server, and disconnects every client that used the previous one.
    /// Agents have their own accounts and stay connected.
    pub(super) async fn change_password(&self, password: &str, salt: [u8; 4]) -> Result<(), MessagingError> {
        let code = format!(
            "ok = rabbit_definitions:import_raw(Given),
            rabbit_networking:close_all_user_connections(<<\"{MANAGER_USER}\">>, \"the password was rotated\"), ok."
        );
        let definitions = super::settings::definitions(MANAGER_USER, password, salt);
        self.evaluate(&code, &definitions.to_string()).await
    }

    /// Evaluates Erlang code on the server. The code must return `ok`. It receives `input` as the binary `Given`, which
    /// is never interpreted as code.
    async fn evaluate(&self, code: &str, input: &str) -> Result<(), MessagingError> {
        let layout = super::Layout::new(&self.data_dir);
        let program = Installation::find(self.rabbitmq_dir.as_deref(), &layout)?
            .erl
            .with_file_name("erl_call");
        let mut command = tokio::process::Command::new(&program);
        // `erl_call` reads the cookie from the home directory. On the command line, every account could read it.
        command.env_clear().env("HOME", &layout.base).kill_on_drop(true);
        command.args(["-address", &self.distribution.to_string(), "-R", "-e"]);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let text = format!("Given = base64:decode(\"{}\"),\n{code}\n", STANDARD.encode(input));
        let calling = async {
            let mut child = command.spawn()?;
            if let Some(mut stdin) = child.stdin.take() {
                stdin.write_all(text.as_bytes()).await?;
            }
            child.wait_with_output().await
        };
        let timeout_error = MessagingError::Timeout {
            action: "changing the broker's accounts",
            seconds: CALL_TIMEOUT.as_secs(),
        };
        let output = tokio::time::timeout(CALL_TIMEOUT, calling)
            .await
            .map_err(|_| timeout_error)?;
        let output = output.map_err(|source| MessagingError::Spawn { program, source })?;
        let printed = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
        match printed.trim() {
            "{ok, ok}" => Ok(()),
            other => Err(MessagingError::Accounts(other.chars().take(600).collect())),
        }
    }
}

/// Returns a regular expression that matches `text` literally.
fn escape_regex(text: &str) -> String {
    let escaped = |byte: u8| {
        if byte.is_ascii_alphanumeric() {
            char::from(byte).to_string()
        } else {
            format!("\\x{byte:02x}")
        }
    };
    text.bytes().map(escaped).collect()
}

fn definitions(accounts: &[&AgentAccount]) -> Value {
    let each =
        |build: &dyn Fn(&AgentAccount) -> Value| accounts.iter().map(|account| build(account)).collect::<Value>();
    let own_resources =
        |account: &AgentAccount| format!("^{}(_operation|_service|_response_.*)?$", escape_regex(&account.queue));
    json!({
        "users": each(&|account| json!({
            "name": account.queue, "password_hash": account.password_hash, "tags": "",
            "hashing_algorithm": "rabbit_password_hashing_sha256",
        })),
        "permissions": each(&|account| json!({
            "user": account.queue, "vhost": "/", "configure": own_resources(account), "read": own_resources(account),
            "write": format!("{}|^{MONITORING}$", own_resources(account)),
        })),
        "topic_permissions": each(&|account| json!({
            "user": account.queue, "vhost": "/", "exchange": MONITORING, "read": "^$",
            "write": format!("^{}$", escape_regex(&account.deployment)),
        })),
        "exchanges": each(&|account| json!({
            "name": account.queue,
            "vhost": "/",
            "type": "direct",
            "durable": true,
            "auto_delete": false,
            "internal": false,
            "arguments": {},
        })),
        "bindings": each(&|account| json!({
            "source": account.queue, "vhost": "/", "destination": REPLIES_QUEUE, "destination_type": "queue",
            "routing_key": reply_key(&account.queue), "arguments": {},
        })),
    })
}
