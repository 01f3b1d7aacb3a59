//! Generates the shell scripts that install and control agents on hosts.

use conclave_agent_protocol::{AgentSettings, shell_quote};

use crate::AgentManager;
use crate::registration::setup_token;

fn shell_variables(pairs: &[(&str, &str)]) -> String {
    pairs
        .iter()
        .map(|(name, value)| format!("{name}={}\n", shell_quote(value)))
        .collect()
}

/// Returns the start of a script, which locates the agent's directory. The account name has been validated, so `eval`
/// is safe.
fn preamble(settings: &AgentSettings) -> String {
    let assignments = shell_variables(&[
        ("name", &settings.name),
        ("user", settings.user.as_deref().unwrap_or_default()),
        ("base", settings.basedir.as_deref().unwrap_or_default()),
    ]);
    format!(
        "#!/bin/sh\nset -eu\n{assignments}user=${{user:-$(id -un)}}\nid \"$user\" >/dev/null\n\
         folder=${{base:-$(eval echo \"~$user\")}}/$name\nagent=$folder/conclave-agent\n"
    )
}

/// Returns a script that runs one of the agent's `daemons` commands. `stop` and `delete` succeed if the agent is not
/// installed.
pub(crate) fn daemons_script(settings: &AgentSettings, command: &str) -> String {
    let skip_if_missing = if ["stop", "delete"].contains(&command) {
        "[ -x \"$agent\" ] || exit 0\n"
    } else {
        ""
    };
    format!(
        "{}{skip_if_missing}\"$agent\" daemons {command} --name \"$name\" --user \"$user\"\n",
        preamble(settings)
    )
}

fn base_url(host: &str, port: u16) -> String {
    format!("https://{}", conclave_net::host_port(host, port))
}

impl AgentManager {
    /// Returns the script that installs and starts an agent. It works in any POSIX shell, and as user data for
    /// `cloud-init`.
    pub fn install_script(&self, settings: &AgentSettings) -> String {
        self.script_with_token(settings, &setup_token(settings))
    }

    /// Returns a script that fails unless the host can download the agent. An installed agent keeps running.
    pub(crate) fn download_check_script(&self, settings: &AgentSettings) -> String {
        self.script_with_token(settings, "")
    }

    fn script_with_token(&self, settings: &AgentSettings, token: &str) -> String {
        let cluster = self.cluster(settings.network.as_deref());
        let managers: Vec<String> = cluster
            .rest_host
            .iter()
            .map(|host| base_url(host, cluster.rest_port))
            .collect();
        let assignments = shell_variables(&[
            ("managers", &managers.join(" ")),
            ("hosts", &cluster.rest_host.join(",")),
            ("port", &cluster.rest_port.to_string()),
            ("token", token),
            ("authorities", &cluster.authorities),
        ]);
        preamble(settings) + &assignments + include_str!("install.sh")
    }

    /// Returns the URL of the install script. It needs no login, and is valid until the agent is first seen.
    pub fn install_link(&self, settings: &AgentSettings) -> String {
        let own = &self.options.broker.address().host;
        let addresses = self.cluster(settings.network.as_deref()).rest_host;
        let other = addresses.first().filter(|_| !addresses.contains(own));
        let base = base_url(other.unwrap_or(own), self.options.rest_port);
        format!("{base}/agent/script?token={}", setup_token(settings))
    }
}
