//! Who an agent is, and how it proves that.

use conclave_agent_protocol::{Heartbeat, Pulse, SETUP_TOKEN, Settings, Setup};
use conclave_auth::{new_secret, secret_hash};
use conclave_messaging::{AgentAccount, topology};
use conclave_store::{AgentChange, AgentRow, SealedKind, SealedPlace, patiently};
use uuid::Uuid;

use crate::{AgentConfig, Fleet, FleetError};

fn place(tenant: &str, name: &str) -> SealedPlace {
    SealedPlace {
        kind: SealedKind::AgentSettings,
        tenant: tenant.into(),
        name: name.into(),
    }
}

/// It is in user data, which all on the host can read: so it ends when the agent is first seen, and does not tell the password.
pub(crate) fn setup_token(settings: &Settings) -> String {
    format!(
        "{SETUP_TOKEN}{}.{}",
        settings.queue,
        secret_hash(&format!("{SETUP_TOKEN}{}", settings.broker_pass))
    )
}

impl Fleet {
    /// Expects an agent on a host. One that has been seen there is shut out; a script for one that has not stays valid.
    ///
    /// # Errors
    /// [`FleetError::Refused`] when the configuration cannot be honoured.
    pub async fn enrol(
        &self,
        tenant: &str,
        deployment: &str,
        config: &AgentConfig,
    ) -> Result<(AgentRow, Settings), FleetError> {
        let store = &self.options.store;
        let before = patiently(|| store.agent_get(tenant, &config.host))
            .await?
            .filter(|agent| agent.host == config.host);
        let (queue, password) = match before.as_ref().filter(|agent| agent.silence.is_none()) {
            Some(expected) => (expected.queue.clone(), self.setup(expected).await?.settings.broker_pass),
            None => (
                format!("{}{}", topology::AGENT_PREFIX, Uuid::new_v4().simple()),
                new_secret(32),
            ),
        };
        let settings = config.settings(deployment, queue, password)?;
        let sealed = self
            .options
            .secrets
            .seal(&place(tenant, &settings.name), &serde_json::json!(settings).to_string())
            .await?;
        let agent = AgentRow {
            tenant: tenant.to_owned(),
            name: settings.name.clone(),
            host: config.host.clone(),
            queue: settings.queue.clone(),
            password_hash: AgentAccount::hash(&settings.broker_pass),
            settings: sealed,
            state: "creating".into(),
            install_method: config.method()?.to_owned(),
            heartbeat: settings.heartbeat.into(),
            host_key: before.and_then(|agent| agent.host_key),
            ..AgentRow::default()
        };
        patiently(|| store.agent_put(&agent)).await?;
        Ok((agent, settings))
    }

    /// What an agent is told at its set-up, its password among that.
    ///
    /// # Errors
    /// When another cluster has sealed it.
    pub async fn setup(&self, agent: &AgentRow) -> Result<Setup, FleetError> {
        let text = self
            .options
            .secrets
            .open(&place(&agent.tenant, &agent.name), &agent.settings)
            .await?;
        let settings = serde_json::from_str(&text)
            .map_err(|_| FleetError::Refused(format!("the settings of agent {} are damaged", agent.name)))?;
        Ok(Setup {
            settings,
            cluster: self.cluster(),
        })
    }

    /// The same for who shows the token of an install script.
    ///
    /// # Errors
    /// [`FleetError::Unknown`].
    pub async fn setup_by_token(&self, token: &str) -> Result<Setup, FleetError> {
        let queue = token.split('.').nth(1).ok_or(FleetError::Unknown)?;
        let agent = self
            .options
            .store
            .agent_find(queue)
            .await?
            .filter(|agent| agent.silence.is_none());
        let setup = self.setup(&agent.ok_or(FleetError::Unknown)?).await?;
        // By their hashes: the time of a comparison tells nothing then.
        (secret_hash(&setup_token(&setup.settings)) == secret_hash(token))
            .then_some(setup)
            .ok_or(FleetError::Unknown)
    }

    /// Notes that an agent is there.
    ///
    /// # Errors
    /// [`FleetError::Unknown`].
    pub async fn heartbeat(&self, beat: &Heartbeat) -> Result<Pulse, FleetError> {
        let store = &self.options.store;
        self.authenticate(&beat.queue, &beat.password).await?;
        let seen = AgentChange {
            life: Some(&beat.life),
            version: Some(&beat.version),
            system: Some(&beat.system),
            is_seen: true,
            ..AgentChange::default()
        };
        store.agent_update(&beat.queue, seen).await?;
        let tasks = store.remote_tasks_open(&beat.queue).await?.into_iter();
        Ok(Pulse {
            cluster: self.cluster(),
            wanted: tasks
                .filter(|task| task.is_wanted)
                .map(|task| task.offer.id.0)
                .collect(),
        })
    }

    /// The agent that has this account.
    ///
    /// # Errors
    /// [`FleetError::Unknown`].
    pub async fn authenticate(&self, queue: &str, password: &str) -> Result<AgentRow, FleetError> {
        let agent = self.options.store.agent_find(queue).await?;
        agent
            .filter(|agent| agent.password_hash == AgentAccount::hash(password))
            .ok_or(FleetError::Unknown)
    }
}
