//! An agent on a host with a locked-down SSH server, a dead proxy and no package index.

use serde_json::json;

use super::with_testbed;

/// The key exchange of FIPS mode, and passwords only through PAM's prompts.
const SSHD_CONFIG: &str = "KexAlgorithms ecdh-sha2-nistp256,ecdh-sha2-nistp384
Ciphers aes256-ctr
PasswordAuthentication no
KbdInteractiveAuthentication yes
UsePAM yes
";

const BLUEPRINT: &str = "inputs: {ip: {}}
node_templates:
  host:
    type: cloudify.nodes.Compute
    properties:
      ip: {get_input: ip}
      agent_config:
        install_method: remote
        user: deploy
        password: {get_secret: password}
        env: {HTTPS_PROXY: 'http://127.0.0.1:9', NO_PROXY: intranet.test}
  guest:
    type: cloudify.nodes.Root
    interfaces: {cloudify.interfaces.lifecycle: {start: {implementation: start.py, max_retries: 0}}}
    relationships: [{type: cloudify.relationships.contained_in, target: host}]
";

const SCRIPT: &str = "import os
from cloudify import ctx
ctx.instance.runtime_properties['no_proxy'] = os.environ['no_proxy']
ctx.instance.update()
";

#[test]
fn python_runs_on_a_restricted_host() {
    with_testbed(1, 1, async |testbed| {
        let machine = testbed.machines.values_mut().next().unwrap();
        let address = machine.address.clone();
        // The machine has no audit subsystem or login manager for PAM's other modules.
        machine.run("for kind in auth account session; do echo $kind required pam_unix.so; done > /etc/pam.d/sshd");
        machine.kill();
        std::fs::write(testbed.pool.join(&address).join("sshd_config"), SSHD_CONFIG).unwrap();
        machine.boot().await;
        testbed
            .test
            .api(1)
            .upload("python", BLUEPRINT, &[("start.py", SCRIPT)])
            .await;
        let install = testbed.install("python", "python", json!({"ip": address})).await;
        testbed.assert_ends_with(&install, "terminated").await;
        let guest = testbed.instance("python", "guest").await;
        assert_eq!(
            guest["runtime_properties"]["no_proxy"],
            "10.77.0.11,127.0.0.1,intranet.test,localhost"
        );
    });
}

#[test]
#[ignore = "extended suite `full`; the test above covers the copy of the manager's packages"]
fn packages_that_the_python_of_a_host_cannot_load_are_explained() {
    with_testbed(1, 1, async |testbed| {
        let machine = testbed.machines.values().next().unwrap();
        // An older Python fails in the same import. The machine has its own copy of `/etc`.
        machine.run(r#"echo "import sys; sys.modules['urllib3'] = None" | tee /etc/python3.*/sitecustomize.py"#);
        testbed
            .test
            .api(1)
            .upload("python", BLUEPRINT, &[("start.py", SCRIPT)])
            .await;
        let install = testbed
            .install("python", "python", json!({"ip": machine.address}))
            .await;
        let error = testbed.assert_ends_with(&install, "failed").await;
        for expected in ["this host's Python 3.", "extra.python", "urllib3"] {
            assert!(error.contains(expected), "{error}");
        }
    });
}
