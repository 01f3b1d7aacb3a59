//! Routes for the agents on hosts.

use conclave_model::{Agent, AgentState};
use conclave_services::Session;

use crate::list::{Listed, Selection, list};
use crate::route_table::Route;

pub(super) fn routes() -> Vec<Route> {
    routes! {
        /// Lists agents.
        GET "/agents", AgentList => agents(selection: Raw);
        /// Sends new CA certificates to all agents. Only Python agents need this.
        PATCH "/agents", AgentReplaceCerts => Session::agent_certificates_replace(request: Body)
            .audited("replace agent certificates", "bundle manager_ca_cert:hidden broker_ca_cert:hidden");
        /// Returns an agent. Its credentials are included if the caller may create agents.
        GET "/agents/{name}", AgentGet => Session::agent_get(name: Path);
        /// Registers an agent for a host.
        PUT "/agents/{name}", AgentCreate => Session::agent_create(name: Path, request: SecretBody)
            .audited("create agent", "node_instance_id ip install_method state system version create_rabbitmq_user \
                rabbitmq_username rabbitmq_password:hidden rabbitmq_exchange");
        /// Stores the state of an agent.
        PATCH "/agents/{name}", AgentUpdate => Session::agent_update(name: Path, request: Body)
            .audited("update agent", "state system version");
        /// Returns a script that installs a new agent. The name is that of the host. Its current agent loses access.
        POST "/agents/{name}/install-script", AgentCreate =>
            Session::agent_install_script(host: Path, request: Body)
                .audited("generate install script", "agent_config:keys");
    }
}

async fn agents(session: &Session, mut selection: Selection<Agent>) -> Listed<Agent> {
    for (name, values) in &mut selection.query.equal {
        // `cfy agents list` asks only for this state, and would hide the agents that a restore has cut off.
        if name == "state" && values.iter().any(|state| state == AgentState::Started.as_str()) {
            values.push(AgentState::Restored.as_str().to_owned());
        }
        if ["node_ids", "node_instance_ids", "install_methods"].contains(&name.as_str()) {
            name.pop();
        }
    }
    list(session, selection).await
}
