//! The scripts that are run on hosts.

use conclave_agent_protocol::{Settings, quoted};

use crate::Fleet;
use crate::enrolment::setup_token;

fn variables(pairs: &[(&str, &str)]) -> String {
    pairs
        .iter()
        .map(|(name, value)| format!("{name}={}\n", quoted(value)))
        .collect()
}

/// Finds the agent's folder. The names of accounts have been checked.
fn head(settings: &Settings) -> String {
    let given = variables(&[
        ("name", &settings.name),
        ("user", settings.user.as_deref().unwrap_or_default()),
        ("base", settings.basedir.as_deref().unwrap_or_default()),
    ]);
    format!(
        "#!/bin/sh\nset -eu\n{given}user=${{user:-$(id -un)}}\nid \"$user\" >/dev/null\n\
         folder=${{base:-$(eval echo \"~$user\")}}/$name\nagent=$folder/conclave-agent\n"
    )
}

/// Runs one of the agent's `daemons` commands. What is not there needs no stop and no removal.
pub(crate) fn daemons(settings: &Settings, command: &str) -> String {
    let absent = if ["stop", "delete"].contains(&command) {
        "[ -x \"$agent\" ] || exit 0\n"
    } else {
        ""
    };
    format!(
        "{}{absent}\"$agent\" daemons {command} --name \"$name\" --user \"$user\"\n",
        head(settings)
    )
}

fn base_url(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("https://[{host}]:{port}")
    } else {
        format!("https://{host}:{port}")
    }
}

impl Fleet {
    /// What installs and starts an agent: for any POSIX shell, and as user data for `cloud-init`.
    pub fn install_script(&self, settings: &Settings) -> String {
        let cluster = self.cluster();
        let managers: Vec<String> = cluster
            .rest_host
            .iter()
            .map(|host| base_url(host, cluster.rest_port))
            .collect();
        let given = variables(&[
            ("managers", &managers.join(" ")),
            ("hosts", &cluster.rest_host.join(",")),
            ("port", &cluster.rest_port.to_string()),
            ("token", &setup_token(settings)),
            ("authorities", &cluster.authorities),
        ]);
        head(settings) + &given + include_str!("install.sh")
    }

    /// Where that script is to be had, without a login, until the agent is first seen.
    pub fn install_link(&self, settings: &Settings) -> String {
        let base = base_url(&self.options.broker.address().host, self.options.rest_port);
        format!("{base}/agent/script?token={}", setup_token(settings))
    }
}
