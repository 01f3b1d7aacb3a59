//! The stand-in operations. Each is a short script that sends its call to a server in the test process, and exits with
//! the server's answer. The server holds calls, injects failures and writes the ledger.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

use conclave_runtime::clock;
use parking_lot::Mutex;

use crate::ledger::{Call, Injected, Ledger};
use crate::scenario::{Control, Operation, name_of};
use crate::violation::Violation;

const SCRIPT: &str = r#"#!/bin/bash -e
call="\"tenant\": \"@TENANT@\", \"execution\": \"$(ctx execution-id)\", \"deployment\": \"$deployment\""
call+=", \"node\": \"$node\", \"kind\": \"$kind\", \"instance\": \"$instance\""
call+=", \"operation\": \"$step\", \"value\": \"${value//\"/}\""
[ -z "$peer" ] || call+=", \"peer\": {\"instance\": \"$peer\", \"kind\": \"$peer_kind\"}"
exec 3<>/dev/tcp/127.0.0.1/@PORT@
echo "{$call}" >&3
read -r succeeds <&3
[ "$succeeds" = true ]
"#;

/// A call whose script waits for the answer.
struct WaitingCall {
    call: Call,
    connection: TcpStream,
}

impl WaitingCall {
    /// Returns false once the manager has stopped the script.
    fn is_alive(&self) -> bool {
        let peeked = self.connection.peek(&mut [0]);
        peeked.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    }
}

/// The operations of one run.
#[derive(Default)]
pub struct Operations {
    pub ledger: Ledger,
    /// The first violation that a call has caused.
    pub violation: Option<Violation>,
    /// Everything that has happened in the run, for the report of a failure.
    pub trace: Vec<String>,
    holds: Vec<(Operation, String)>,
    failures: Vec<(Operation, String, Injected)>,
    held: Vec<WaitingCall>,
}

impl Operations {
    pub fn control(&mut self, control: &Control) {
        match control.clone() {
            Control::Hold(operation, node) => self.holds.push((operation, node)),
            Control::Fail(operation, node) => self.failures.push((operation, node, Injected::Failure)),
            Control::FailAfterEffect(operation, node) => {
                self.failures.push((operation, node, Injected::FailureAfterEffect));
            }
            Control::Break(node) => self.ledger.break_resources(&node),
            Control::Release => {
                self.holds.clear();
                for waiting in std::mem::take(&mut self.held) {
                    self.answer(waiting);
                }
            }
            Control::AwaitSchedules => {}
        }
    }

    /// Lets all operations and status checks succeed from now on.
    pub fn end_faults(&mut self) {
        self.failures.clear();
        for resource in self.ledger.resources.values_mut() {
            resource.is_broken = false;
        }
        self.control(&Control::Release);
    }

    pub fn held_calls(&mut self) -> Vec<Call> {
        self.held.retain(WaitingCall::is_alive);
        self.held.iter().map(|waiting| waiting.call.clone()).collect()
    }

    fn receive(&mut self, waiting: WaitingCall) {
        if self
            .holds
            .contains(&(waiting.call.operation, waiting.call.node.clone()))
        {
            self.record(&waiting.call, "is held");
            self.held.push(waiting);
        } else {
            self.answer(waiting);
        }
    }

    fn answer(&mut self, mut waiting: WaitingCall) {
        if !waiting.is_alive() {
            return;
        }
        let injected = self.take_failure(&waiting.call);
        let applied = self.ledger.apply(&waiting.call, injected, clock::now());
        let outcome = match (&applied, injected) {
            (Err(_), _) => "violates an invariant",
            (Ok(true), _) => "succeeds",
            (Ok(false), Injected::FailureAfterEffect) => "fails after its effect",
            (Ok(false), _) => "fails",
        };
        self.record(&waiting.call, outcome);
        let succeeds = applied.unwrap_or_else(|violation| {
            self.violation.get_or_insert(violation);
            false
        });
        if writeln!(waiting.connection, "{succeeds}").is_err() {
            self.record(&waiting.call, "was stopped before it got the answer");
        }
    }

    fn take_failure(&mut self, call: &Call) -> Injected {
        let mut failures = self.failures.iter();
        match failures.position(|(operation, node, _)| *operation == call.operation && *node == call.node) {
            Some(position) => self.failures.remove(position).2,
            None => Injected::Nothing,
        }
    }

    fn record(&mut self, call: &Call, outcome: &str) {
        let mut subject = vec![name_of(call.operation), call.instance.clone()];
        subject.extend(call.peer.as_ref().map(|peer| format!("-> {}", peer.instance)));
        if !call.value.is_empty() {
            subject.push(format!("= {}", call.value));
        }
        let execution = short_id(&call.execution);
        let line = format!("    {execution} {}: {} {outcome}", call.deployment, subject.join(" "));
        self.trace.push(line);
    }
}

pub fn short_id(execution: &str) -> &str {
    &execution[execution.len().saturating_sub(4)..]
}

/// The server of all runs. Each run has its own tenant.
#[derive(Clone)]
pub struct Server {
    port: u16,
    tenants: Arc<Mutex<BTreeMap<String, Arc<Mutex<Operations>>>>>,
}

impl Server {
    pub fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = Self {
            port: listener.local_addr().unwrap().port(),
            tenants: Arc::default(),
        };
        let serving = server.clone();
        std::thread::spawn(move || {
            for connection in listener.incoming().flatten() {
                let serving = serving.clone();
                std::thread::spawn(move || serving.serve(connection));
            }
        });
        server
    }

    pub fn script(&self, tenant: &str) -> String {
        let script = SCRIPT.replace("@TENANT@", tenant);
        script.replace("@PORT@", &self.port.to_string())
    }

    /// Begins a run with an empty ledger.
    pub fn open(&self, tenant: &str) -> Arc<Mutex<Operations>> {
        let operations = Arc::default();
        self.tenants.lock().insert(tenant.to_owned(), Arc::clone(&operations));
        operations
    }

    /// Ends a run. Its remaining calls fail.
    pub fn close(&self, tenant: &str) {
        self.tenants.lock().remove(tenant);
    }

    fn serve(&self, connection: TcpStream) {
        let mut line = String::new();
        let read = BufReader::new(&connection).read_line(&mut line);
        let was_killed = read.is_err() || !line.ends_with('\n');
        if was_killed {
            return;
        }
        let call: Call = serde_json::from_str(&line).unwrap_or_else(|error| panic!("invalid call {line}: {error}"));
        connection.set_nonblocking(true).unwrap();
        let operations = self.tenants.lock().get(&call.tenant).cloned();
        if let Some(operations) = operations {
            operations.lock().receive(WaitingCall { call, connection });
        }
    }
}
