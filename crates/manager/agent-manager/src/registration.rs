//! Agent registration, setup tokens and authentication.

use std::collections::BTreeMap;

use conclave_agent_protocol::{AgentSettings, RuntimeSettings, SETUP_TOKEN_PREFIX, SetupResponse};
use conclave_auth::{new_execution_token, secret_hash};
use conclave_messaging::{AgentAccount, topology};
use conclave_model::{DeploymentId, TenantName};
use conclave_secrets::{SecretError, Secrets};
use conclave_store::Store;
use conclave_store::{AgentRow, EncryptedValueKind, EncryptedValueLocation, ObjectAuthority, retry_on_unavailable};
use conclave_types::{InstallToken, execution_token};
use uuid::Uuid;

use crate::{AgentConfig, AgentManager, AgentManagerError};

/// The number of agents that are looked up for one text. The tokens of further agents get the placeholder.
const MAX_TOKEN_LOOKUPS: usize = 1000;

fn associated_data(tenant: &str, name: &str) -> EncryptedValueLocation {
    EncryptedValueLocation {
        kind: EncryptedValueKind::AgentSettings,
        tenant: tenant.into(),
        name: name.into(),
    }
}

/// Returns the token that authorizes an agent's setup. It appears in user data, which every account on the host can
/// read. It therefore does not reveal the password, and expires when the agent is first seen.
pub(crate) fn setup_token(settings: &AgentSettings) -> String {
    format!("{SETUP_TOKEN_PREFIX}{}.{}", settings.queue, setup_secret(settings))
}

fn setup_secret(settings: &AgentSettings) -> String {
    secret_hash(&format!("{SETUP_TOKEN_PREFIX}{}", settings.broker_pass.expose()))
}

pub(crate) async fn stored_settings(secrets: &Secrets, agent: &AgentRow) -> Result<AgentSettings, AgentManagerError> {
    let text = secrets
        .decrypt(&associated_data(&agent.tenant, &agent.name), &agent.settings)
        .await?;
    // The parser's message could quote the password.
    serde_json::from_str(&text).map_err(|error| {
        let column = error.column();
        AgentManagerError::NonRecoverable(format!(
            "the settings of agent {} are damaged at column {column}",
            agent.name
        ))
    })
}

/// Returns the passwords of a deployment's agents that no mask recognizes by their form, because version 0.5 or an
/// earlier one has created them.
///
/// # Errors
/// Fails if the database or the encryption keys are unavailable.
pub async fn unprefixed_passwords(
    store: &Store,
    secrets: &Secrets,
    tenant: &TenantName,
    deployment: &DeploymentId,
) -> Result<Vec<String>, AgentManagerError> {
    let mut passwords = Vec::new();
    for agent in store.agents_of_deployment(tenant, deployment).await? {
        let settings = match stored_settings(secrets, &agent).await {
            // A snapshot has brought the agent from a cluster with other keys, so only its host knows its password.
            Err(AgentManagerError::Secret(SecretError::Unreadable(_))) => continue,
            settings => settings?,
        };
        let password = settings.broker_pass.expose();
        if !password.starts_with(execution_token::PREFIX) {
            passwords.push(password.to_owned());
        }
    }
    Ok(passwords)
}

/// What a reader gets of the install tokens of one tenant's agents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenAccess {
    Secret,
    Placeholder,
    /// The token as it is in the text.
    Unchanged,
}

/// Rewrites the install tokens in a text, as `access` decides for each agent's tenant. The tokens of unknown agents,
/// such as those of another cluster, stay unchanged.
///
/// # Errors
/// Fails if the database or the key for secrets is unavailable.
pub async fn fill_install_tokens(
    store: &Store,
    secrets: &Secrets,
    text: &mut String,
    access: impl Fn(&TenantName) -> TokenAccess,
) -> Result<(), AgentManagerError> {
    let mut by_queue: BTreeMap<String, Vec<InstallToken>> = BTreeMap::new();
    for token in InstallToken::find_all(text) {
        by_queue.entry(token.queue.clone()).or_default().push(token);
    }
    for (lookups, (queue, tokens)) in by_queue.into_iter().enumerate() {
        let mut secret = None;
        if lookups < MAX_TOKEN_LOOKUPS {
            let Some(agent) = store.agent_find(&queue).await? else {
                continue;
            };
            match access(&agent.tenant) {
                TokenAccess::Secret => secret = readable_setup_secret(secrets, &agent).await?,
                TokenAccess::Placeholder => {}
                TokenAccess::Unchanged => continue,
            }
        }
        tokens.iter().for_each(|token| token.fill(text, secret.as_deref()));
    }
    Ok(())
}

/// Returns nothing for an agent that a snapshot has brought from a cluster with other keys.
async fn readable_setup_secret(secrets: &Secrets, agent: &AgentRow) -> Result<Option<String>, AgentManagerError> {
    match stored_settings(secrets, agent).await {
        Ok(settings) => Ok(Some(setup_secret(&settings))),
        Err(AgentManagerError::Secret(SecretError::Unreadable(_))) => Ok(None),
        Err(error) => Err(error),
    }
}

impl AgentManager {
    /// Registers an agent for a host. If the host's previous agent has been seen, its credentials are revoked.
    /// Otherwise they are reused, so that an existing install script stays valid.
    ///
    /// # Errors
    /// [`AgentManagerError::NonRecoverable`] if the configuration is invalid or unsupported.
    pub async fn register(
        &self,
        by: &dyn ObjectAuthority<DeploymentId>,
        deployment: &DeploymentId,
        config: &AgentConfig,
    ) -> Result<(AgentRow, AgentSettings), AgentManagerError> {
        let tenant = by.tenant_of(deployment)?;
        self.check_claimed()?;
        self.check_network(config)?;
        let store = &self.options.store;
        let previous = retry_on_unavailable(|| store.agent_get(tenant, &config.host))
            .await?
            .filter(|agent| agent.host == config.host);
        let (queue, password) = match previous.as_ref().filter(|agent| agent.since_last_seen.is_none()) {
            Some(expected) => (expected.queue.clone(), self.setup(expected).await?.settings.broker_pass),
            None => (
                format!("{}{}", topology::AGENT_PREFIX, Uuid::new_v4().simple()),
                // Every mask recognizes a password of this form.
                new_execution_token().into(),
            ),
        };
        let settings = config.settings(deployment, queue, password)?;
        let encrypted = self
            .options
            .secrets
            .encrypt(
                &associated_data(tenant, &settings.name),
                &serde_json::json!(settings).to_string(),
            )
            .await?;
        let agent = AgentRow {
            tenant: tenant.to_owned(),
            name: settings.name.clone(),
            host: config.host.clone(),
            queue: settings.queue.clone(),
            password_hash: AgentAccount::hash(settings.broker_pass.expose()),
            settings: encrypted,
            state: "creating".into(),
            install_method: config.install_method()?.to_owned(),
            heartbeat: settings.heartbeat.into(),
            host_key: previous.and_then(|agent| agent.host_key),
            ..AgentRow::default()
        };
        retry_on_unavailable(|| store.agent_put(by, deployment, &agent)).await?;
        Ok((agent, settings))
    }

    /// Returns the data that an agent receives during setup, including its password.
    ///
    /// # Errors
    /// Returns an error if the settings cannot be decrypted because another cluster encrypted them.
    pub async fn setup(&self, agent: &AgentRow) -> Result<SetupResponse, AgentManagerError> {
        let settings = stored_settings(&self.options.secrets, agent).await?;
        let cluster = self.cluster(settings.network.as_deref());
        Ok(SetupResponse { settings, cluster })
    }

    /// Like [`Self::setup`], for a caller that presents the token of an install script.
    ///
    /// # Errors
    /// [`AgentManagerError::InvalidCredentials`] if the token is invalid or has expired.
    pub async fn setup_by_token(&self, token: &str) -> Result<SetupResponse, AgentManagerError> {
        self.check_claimed()?;
        let queue = token.split('.').nth(1).ok_or(AgentManagerError::InvalidCredentials)?;
        let agent = self
            .options
            .store
            .agent_find(queue)
            .await?
            .filter(|agent| agent.since_last_seen.is_none());
        let setup = self.setup(&agent.ok_or(AgentManagerError::InvalidCredentials)?).await?;
        // Compare hashes, so that the timing of the comparison reveals nothing about the token.
        (secret_hash(&setup_token(&setup.settings)) == secret_hash(token))
            .then_some(setup)
            .ok_or(AgentManagerError::InvalidCredentials)
    }

    /// Puts the host's present configuration into the agent's document.
    pub(crate) async fn refresh_settings(
        &self,
        agent: &AgentRow,
        config: &AgentConfig,
    ) -> Result<(), AgentManagerError> {
        let secrets = &self.options.secrets;
        let mut settings = match stored_settings(secrets, agent).await {
            // A snapshot has brought the agent from a cluster with other keys, so its document has no settings.
            Err(AgentManagerError::Secret(SecretError::Unreadable(_))) => return Ok(()),
            settings => settings?,
        };
        let configured = config.settings(
            &settings.deployment_id,
            agent.queue.clone(),
            settings.broker_pass.clone(),
        )?;
        let mut changed = RuntimeSettings::of(&configured);
        // The environment may have been an input of the installation, which the host's properties do not record.
        if changed.extra_env.is_empty() {
            changed.extra_env = settings.extra_env.clone();
        }
        changed.apply_to(&mut settings);
        let text = serde_json::json!(settings).to_string();
        let encrypted = secrets
            .encrypt(&associated_data(&agent.tenant, &agent.name), &text)
            .await?;
        Ok(retry_on_unavailable(|| self.options.store.agent_settings_set(&agent.queue, &encrypted)).await?)
    }

    /// Returns the agent that has these credentials.
    ///
    /// # Errors
    /// [`AgentManagerError::InvalidCredentials`] if no agent has them.
    pub async fn authenticate(&self, queue: &str, password: &str) -> Result<AgentRow, AgentManagerError> {
        self.check_claimed()?;
        let agent = self.options.store.agent_find(queue).await?;
        agent
            .filter(|agent| agent.password_hash == AgentAccount::hash(password))
            .ok_or(AgentManagerError::InvalidCredentials)
    }
}
