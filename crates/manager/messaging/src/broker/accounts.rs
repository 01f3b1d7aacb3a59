//! The agents' accounts on this node's broker. They are a copy of the record, so that agents work on while a manager or the database is away.

use std::process::Stdio;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;

use super::Broker;
use super::programs::Programs;
use super::settings::password_hash;
use crate::MessagingError;
use crate::topology::{AGENT_PREFIX, MONITORING, REPLIES_QUEUE, reply_key};

const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// What an agent logs in with.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct AgentAccount {
    /// Its name, and that of its exchange; it begins with [`AGENT_PREFIX`].
    pub queue: String,
    /// See [`Self::hash`].
    pub password_hash: String,
    /// Whose metrics it may publish.
    pub deployment: String,
}

impl AgentAccount {
    /// What is kept of a password. They are random, so one salt does for all.
    #[must_use]
    pub fn hash(password: &str) -> String {
        password_hash(password, *b"host")
    }
}

impl Broker {
    /// Lets these agents in. Each reaches its own queues, and publishes the metrics of its deployment.
    ///
    /// # Errors
    /// When the server does not answer, or refuses.
    pub async fn admit(&self, accounts: &[&AgentAccount]) -> Result<(), MessagingError> {
        self.evaluate(
            "rabbit_definitions:import_raw(Given).",
            &definitions(accounts).to_string(),
        )
        .await
    }

    /// Removes the accounts of all other agents, with their connections. Their queues expire.
    ///
    /// # Errors
    /// When the server does not answer, or refuses.
    pub async fn admit_only(&self, queues: &[&str]) -> Result<(), MessagingError> {
        let code = format!(
            "Kept = sets:from_list(binary:split(Given, <<\" \">>, [global])),
            [begin
                rabbit_exchange:delete(rabbit_misc:r(<<\"/\">>, exchange, Name), false, <<\"conclave\">>),
                rabbit_auth_backend_internal:delete_user(Name, <<\"conclave\">>)
            end || User <- rabbit_auth_backend_internal:list_users(), {{user, <<\"{AGENT_PREFIX}\", _/binary>> = Name}} <- User,
                not sets:is_element(Name, Kept)], ok."
        );
        self.evaluate(&code, &queues.join(" ")).await
    }

    /// Has the server run Erlang that answers `ok`. What is `Given` to it stays data.
    async fn evaluate(&self, code: &str, given: &str) -> Result<(), MessagingError> {
        let layout = super::Layout::new(&self.options.data_dir);
        let program = Programs::find(self.options.rabbitmq_dir.as_deref(), &layout)?
            .erl
            .with_file_name("erl_call");
        let mut command = tokio::process::Command::new(&program);
        // It finds the cookie at home; on its command line everybody would.
        command.env_clear().env("HOME", &layout.base).kill_on_drop(true);
        command.args(["-address", &self.options.distribution.to_string(), "-R", "-e"]);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let text = format!("Given = base64:decode(\"{}\"),\n{code}\n", STANDARD.encode(given));
        let calling = async {
            let mut child = command.spawn()?;
            if let Some(mut input) = child.stdin.take() {
                input.write_all(text.as_bytes()).await?;
            }
            child.wait_with_output().await
        };
        let late = MessagingError::Timeout {
            what: "changing the broker's accounts",
            seconds: CALL_TIMEOUT.as_secs(),
        };
        let output = tokio::time::timeout(CALL_TIMEOUT, calling).await.map_err(|_| late)?;
        let output = output.map_err(|source| MessagingError::Spawn { program, source })?;
        let said = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
        match said.trim() {
            "{ok, ok}" => Ok(()),
            other => Err(MessagingError::Accounts(other.chars().take(600).collect())),
        }
    }
}

/// A regular expression for this text alone.
fn literal(text: &str) -> String {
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
    let each = |make: &dyn Fn(&AgentAccount) -> Value| accounts.iter().map(|account| make(account)).collect::<Value>();
    let own = |account: &AgentAccount| format!("^{}(_operation|_service|_response_.*)?$", literal(&account.queue));
    json!({
        "users": each(&|account| json!({
            "name": account.queue, "password_hash": account.password_hash, "tags": [],
            "hashing_algorithm": "rabbit_password_hashing_sha256",
        })),
        "permissions": each(&|account| json!({
            "user": account.queue, "vhost": "/", "configure": own(account), "read": own(account),
            "write": format!("{}|^{MONITORING}$", own(account)),
        })),
        "topic_permissions": each(&|account| json!({
            "user": account.queue, "vhost": "/", "exchange": MONITORING, "read": "^$",
            "write": format!("^{}$", literal(&account.deployment)),
        })),
        "exchanges": each(&|account| json!({
            "name": account.queue, "vhost": "/", "type": "direct", "durable": true, "auto_delete": false, "internal": false,
            "arguments": {},
        })),
        "bindings": each(&|account| json!({
            "source": account.queue, "vhost": "/", "destination": REPLIES_QUEUE, "destination_type": "queue",
            "routing_key": reply_key(&account.queue), "arguments": {},
        })),
    })
}
