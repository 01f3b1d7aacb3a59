//! Lists the code that connects, accepts or resolves a name without the shared dialer, acceptor and name cache.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

const DIRECT_CALLS: &[&str] = &[
    "TcpStream::connect",
    "TcpSocket::",
    "HttpConnector::",
    "Endpoint::from_",
    "Channel::from_",
    "Connection::connect",
    ".accept()",
    ".incoming()",
    "poll_accept",
    "ListenerStream",
    "axum::serve",
    "lookup_host",
    "to_socket_addrs",
];

const REVIEWED_FILES: &[&str] = &[
    // These files are the shared implementation.
    "crates/base/net/src/acceptor.rs",
    "crates/base/net/src/client.rs",
    "crates/base/net/src/dialer.rs",
    "crates/base/net/src/name_cache.rs",
    // The AMQP library opens its own socket, which gets the name cache and the dialer's options.
    "crates/manager/messaging/src/connection.rs",
    // The probe connects as a user's client does.
    "cluster/virtual-ip/src/probe.rs",
    // These files connect to servers outside the cluster.
    "cluster/consul-api/src/prober/probe.rs",
    "cluster/postgres/src/external/connector.rs",
    "crates/base/net/src/egress_filter.rs",
    "crates/base/net/src/proxy.rs",
    // These connections stay on one machine, and each accept loop sleeps after an error.
    "crates/manager/operations/src/ctx_command.rs",
    "crates/manager/operations/src/proxy.rs",
    "crates/manager/operations/src/python/operation_link.rs",
    "crates/manager/operations/src/python/workflow_link.rs",
    "crates/manager/worker/src/process/server.rs",
    "crates/programs/localcluster/src/wait.rs",
    "crates/programs/node/src/loopback.rs",
    "crates/programs/testkit/src/process.rs",
];

fn find_direct_calls(path: &Path, found: &mut BTreeSet<PathBuf>) {
    if path.file_stem().is_some_and(|stem| stem == "tests") {
        return;
    }
    if path.is_dir() {
        for entry in path.read_dir().unwrap() {
            find_direct_calls(&entry.unwrap().path(), found);
        }
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        let text = std::fs::read_to_string(path).unwrap();
        let code = text.split("mod tests {").next().unwrap();
        if DIRECT_CALLS.iter().any(|call| code.contains(call)) {
            found.insert(path.to_owned());
        }
    }
}

#[test]
fn connections_between_nodes_use_the_shared_dialer_and_acceptor() {
    let package = PathBuf::from(std::env::var("CARGO_MANIFEST_DIR").unwrap());
    let root = package.ancestors().nth(3).unwrap();
    let mut found = BTreeSet::new();
    find_direct_calls(&root.join("cluster"), &mut found);
    find_direct_calls(&root.join("crates"), &mut found);
    let reviewed: BTreeSet<PathBuf> = REVIEWED_FILES.iter().map(|file| root.join(file)).collect();
    let differences: Vec<_> = found.symmetric_difference(&reviewed).collect();
    assert!(
        differences.is_empty(),
        "use PeerConnector, dial or Acceptor in these files, or update REVIEWED_FILES: {differences:?}"
    );
}
