//! Tests supervision, publishing and consuming against a real RabbitMQ.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use conclave_messaging::topology::LOGS;
use conclave_messaging::{
    BrokerAddress, BrokerCredentials, BrokerState, Consumer, ConsumerOptions, Delivery, Message, Publisher, Queue,
};
use conclave_net::MemberKeys;
use conclave_runtime::Tasks;
use conclave_testkit::{free_port, wait_until};
use conclave_testkit_broker::TestBroker;
use futures::StreamExt;
use tokio::sync::{mpsc, watch};

const TIMEOUT: Duration = Duration::from_secs(60);

fn message(number: usize) -> Message {
    Message {
        exchange: LOGS.into(),
        routing_key: "".into(),
        id: format!("id-{number}"),
        body: format!("{{\"number\": {number}}}").into_bytes(),
        ..Message::default()
    }
}

fn consume(broker: &TestBroker, tasks: &Tasks) -> mpsc::Receiver<Delivery> {
    let options = ConsumerOptions {
        broker: broker.address(),
        access: broker.access(),
        queue: Queue::LogsEvents,
        prefetch: 100,
    };
    Consumer::start(options, tasks).1
}

async fn publisher(brokers: Vec<BrokerAddress>, access: BrokerCredentials, tasks: &Tasks) -> Publisher {
    let publisher = Publisher::start(access, watch::channel(brokers).1, tasks);
    tokio::time::timeout(TIMEOUT, publisher.connected()).await.unwrap();
    publisher
}

async fn next(deliveries: &mut mpsc::Receiver<Delivery>) -> Delivery {
    tokio::time::timeout(TIMEOUT, deliveries.recv()).await.unwrap().unwrap()
}

/// Publishes messages until the broker has confirmed all of them. A confirmation can time out on a busy machine, so a
/// message may be delivered twice.
async fn publish_confirmed(sender: &Publisher, numbers: Range<usize>) {
    let batch = Vec::from_iter(numbers.map(message));
    publish_batch_confirmed(sender, &batch).await;
}

async fn publish_batch_confirmed(sender: &Publisher, batch: &[Message]) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let accepted_by = sender.publish(batch).await;
        if accepted_by.iter().all(|name| name.as_deref() == Some("node1")) {
            return;
        }
        assert!(Instant::now() < deadline, "the broker did not confirm: {accepted_by:?}");
        tokio::time::timeout(TIMEOUT, sender.connected()).await.unwrap();
    }
}

/// Acknowledges deliveries until each of these messages has arrived in a delivery that `counts`.
async fn receive_all(
    deliveries: &mut mpsc::Receiver<Delivery>,
    numbers: Range<usize>,
    counts: impl Fn(&Delivery) -> bool,
) {
    let mut missing = BTreeSet::from_iter(numbers.map(|number| message(number).id));
    while !missing.is_empty() {
        let delivery = next(deliveries).await;
        if counts(&delivery) {
            missing.remove(delivery.message_id.as_ref().unwrap());
        }
        delivery.ack().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_go_through_a_broker_and_survive_its_crash() {
    let broker = TestBroker::start().await;
    let tasks = Tasks::new("test");
    let status = broker.broker().status().borrow().clone();
    eprintln!("started in {:?} ms", status.start_ms);
    assert_eq!((status.cause, status.backlog), (None, Some(0)));

    // Messages make a round trip, and an unreachable broker is skipped.
    let unreachable = BrokerAddress {
        name: "deaf".into(),
        host: "127.0.0.1".into(),
        port: free_port(),
    };
    let sender = publisher(vec![unreachable, broker.address()], broker.access(), &tasks).await;
    publish_confirmed(&sender, 0..2).await;
    let mut deliveries = consume(&broker, &tasks);
    for number in 0..2 {
        let delivery = next(&mut deliveries).await;
        assert_eq!(delivery.message_id.as_deref(), Some(format!("id-{number}").as_str()));
        delivery.ack().await;
    }

    // An unroutable message is not accepted.
    let unroutable = Message {
        exchange: "amq.direct".into(),
        ..message(2)
    };
    assert_eq!(sender.publish(&[unroutable]).await, [None]);
    tokio::time::timeout(TIMEOUT, sender.connected()).await.unwrap();

    // Confirmed messages survive a server crash, and unacknowledged ones are redelivered.
    publish_confirmed(&sender, 10..40).await;
    let unacknowledged = next(&mut deliveries).await;
    broker.crash().await;
    assert_eq!(broker.broker().status().borrow().restarts, 1);
    assert_eq!(broker.broker().starts().data_lost_at(), None);
    receive_all(&mut deliveries, 10..40, |delivery| {
        delivery.session > unacknowledged.session
    })
    .await;

    // The publisher reconnects automatically after the crash, and a batch may exceed the consumer's prefetch limit.
    publish_confirmed(&sender, 1000..1500).await;
    receive_all(&mut deliveries, 1000..1500, |_| true).await;

    tasks.stop(TIMEOUT).await;
    broker.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn events_on_the_exchange_of_old_libraries_are_consumed() {
    let broker = TestBroker::start().await;
    let tasks = Tasks::new("test");
    let sender = publisher(vec![broker.address()], broker.access(), &tasks).await;
    // Cloudify's libraries up to 4.5 use this exchange, without a routing key.
    let event = Message {
        exchange: "cloudify-events".into(),
        ..message(0)
    };
    publish_batch_confirmed(&sender, std::slice::from_ref(&event)).await;

    let mut deliveries = consume(&broker, &tasks);
    let delivery = next(&mut deliveries).await;
    assert_eq!(delivery.exchange, event.exchange);
    assert_eq!(delivery.body, event.body);
    delivery.ack().await;

    tasks.stop(TIMEOUT).await;
    broker.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_server_is_adopted_and_stopped_by_the_next_manager() {
    let broker = TestBroker::start().await;
    let pid = broker.pid();
    let tasks = Tasks::new("next manager");
    let adopted = broker.start_new_supervisor(&tasks);
    let mut status = adopted.status();
    let running = status.wait_for(|status| status.state == BrokerState::Running);
    let seen = tokio::time::timeout(TIMEOUT, running).await.unwrap().unwrap().clone();
    assert_eq!((seen.pid, seen.start_ms), (Some(pid), None));

    assert_listens_only_on_loopback(pid);
    assert!(
        !std::fs::read_to_string(format!("/proc/{pid}/environ"))
            .unwrap_or_default()
            .contains(&(broker.access().passwords)()[0])
    );

    // A wrong password and the `guest` account are rejected.
    let wrong = BrokerCredentials {
        passwords: Arc::new(|| vec!["wrong".into()]),
        ..broker.access()
    };
    let wrong_password = Publisher::start(wrong, watch::channel(vec![broker.address()]).1, &tasks);
    let guest = BrokerCredentials {
        username: "guest".into(),
        passwords: Arc::new(|| vec!["guest".into()]),
        ..broker.access()
    };
    let guest = Publisher::start(guest, watch::channel(vec![broker.address()]).1, &tasks);
    let mut authorized = publisher(vec![broker.address()], broker.access(), &tasks).await;
    authorized = authorized.clone();
    assert!(authorized.is_connected() && !wrong_password.is_connected() && !guest.is_connected());

    tasks.stop(TIMEOUT).await;
    assert!(
        !std::path::Path::new(&format!("/proc/{pid}/exe")).exists(),
        "a normal shutdown stops the server"
    );
    broker.stop().await;
}

fn rotate_keys(broker: &TestBroker, secret: u8) {
    let identity = &broker.options().identity;
    let mut generations = identity.member_keys.generations();
    let credentials = &identity.credentials;
    generations.current.secret = vec![secret; 32];
    let next = MemberKeys::new(generations, credentials.certificate_pem(), credentials.key_pem());
    identity.member_keys.replace(&next.unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn member_key_rotation_changes_the_password_without_a_restart() {
    let broker = TestBroker::start().await;
    let pid = broker.pid();
    let tasks = Tasks::new("test");
    let old_passwords = (broker.access().passwords)();
    let removed = BrokerCredentials {
        passwords: Arc::new(move || old_passwords.clone()),
        ..broker.access()
    };
    let removed = publisher(vec![broker.address()], removed, &tasks).await;
    rotate_keys(&broker, 9);
    let member = publisher(vec![broker.address()], broker.access(), &tasks).await;
    wait_until("the disconnection of the removed member", || !removed.is_connected());
    // The change also closes a connection that was opened with the new password just before it ended.
    tokio::time::timeout(TIMEOUT, member.connected()).await.unwrap();
    broker.wait_running().await;
    assert_eq!((broker.pid(), removed.is_connected()), (pid, false));
    tasks.stop(TIMEOUT).await;
    broker.stop().await;
}

/// RabbitMQ closes the clients' connections one by one, and the call fails if a client disconnects concurrently.
#[tokio::test(flavor = "multi_thread")]
async fn clients_that_disconnect_during_a_password_change_cause_no_restart() {
    let broker = TestBroker::start().await;
    let pid = broker.pid();
    let tasks = Tasks::new("test");
    for secret in 1..=5 {
        let old_passwords = (broker.access().passwords)();
        let old_access = BrokerCredentials {
            passwords: Arc::new(move || old_passwords.clone()),
            ..broker.access()
        };
        let staying = publisher(vec![broker.address()], old_access.clone(), &tasks).await;
        let leaving_tasks = Tasks::new("leaving clients");
        let mut leaving = Vec::new();
        for _ in 0..30 {
            leaving.push(publisher(vec![broker.address()], old_access.clone(), &leaving_tasks).await);
        }
        rotate_keys(&broker, secret);
        // `wait_until` polls too slowly here: the clients must leave while the broker is still closing connections.
        let first_disconnection = async {
            while leaving.iter().all(Publisher::is_connected) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, first_disconnection).await.unwrap();
        leaving_tasks.stop(TIMEOUT).await;
        wait_until("the disconnection of the remaining client", || !staying.is_connected());
        publisher(vec![broker.address()], broker.access(), &tasks).await;
        broker.wait_running().await;
        assert_eq!(broker.pid(), pid, "rotation {secret} restarted the broker");
    }
    tasks.stop(TIMEOUT).await;
    broker.stop().await;
}

/// Asserts that every listening socket of the process, according to the kernel's tables, is bound to 127.0.0.1.
fn assert_listens_only_on_loopback(pid: i32) {
    let inodes: Vec<String> = std::fs::read_dir(format!("/proc/{pid}/fd"))
        .unwrap()
        .flatten()
        .filter_map(|entry| std::fs::read_link(entry.path()).ok()?.to_str().map(str::to_owned))
        .filter_map(|link| Some(link.strip_prefix("socket:[")?.trim_end_matches(']').to_owned()))
        .collect();
    let mut listening = 0;
    for table in ["/proc/net/tcp", "/proc/net/tcp6"] {
        for line in std::fs::read_to_string(table).unwrap_or_default().lines().skip(1) {
            let fields: Vec<&str> = line.split_whitespace().collect();
            if fields[3] == "0A" && inodes.iter().any(|inode| inode == fields[9]) {
                assert!(fields[1].starts_with("0100007F:"), "it listens on {}", fields[1]);
                listening += 1;
            }
        }
    }
    assert_eq!(listening, 2, "AMQP over TLS and Erlang distribution");
}

#[tokio::test(flavor = "multi_thread")]
async fn low_memory_is_reported_without_publishers() {
    let broker = TestBroker::start().await;
    let pid = broker.pid();
    broker.call_erlang("vm_memory_monitor set_vm_memory_high_watermark [{absolute, 1}]");
    let cause = broker.wait_for_cause(true).await.unwrap();
    assert!(cause.contains("low on memory"), "{cause}");
    broker.call_erlang("vm_memory_monitor set_vm_memory_high_watermark [{absolute, 500000000}]");
    assert_eq!((broker.wait_for_cause(false).await, broker.pid()), (None, pid));
    broker.stop().await;
}

/// Lists the files below a directory in a fixed order.
fn files_in(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in dir.read_dir().unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(files_in(&path));
        } else {
            files.push(path);
        }
    }
    files.sort();
    files
}

fn damage(file: &Path, kind: &str) {
    match kind {
        "empty" => std::fs::write(file, "").unwrap(),
        "zeroed" => std::fs::write(file, vec![0; std::fs::read(file).unwrap().len()]).unwrap(),
        _ => std::fs::remove_file(file).unwrap(),
    }
}

async fn check_round_trip(broker: &TestBroker) {
    let tasks = Tasks::new("test");
    let sender = publisher(vec![broker.address()], broker.access(), &tasks).await;
    publish_confirmed(&sender, 0..2).await;
    receive_all(&mut consume(broker, &tasks), 0..2, |_| true).await;
    tasks.stop(TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_that_cannot_start_with_its_files_gets_new_ones() {
    let broker = TestBroker::start().await;
    let zero_all = |dir: &Path| files_in(dir).iter().for_each(|file| damage(file, "zeroed"));
    broker.crash_with_damage(zero_all).await;
    assert!(broker.broker().starts().data_lost_at().is_some());
    assert!(!files_in(&broker.dir().join("rabbitmq/mnesia/damaged")).is_empty());
    check_round_trip(&broker).await;
    broker.stop().await;
}

/// Starts a broker that has a queued message, and lists the files of its data.
async fn start_with_message() -> (TestBroker, Vec<PathBuf>) {
    let broker = TestBroker::start().await;
    let tasks = Tasks::new("test");
    let sender = publisher(vec![broker.address()], broker.access(), &tasks).await;
    publish_confirmed(&sender, 5..6).await;
    tasks.stop(TIMEOUT).await;
    let files = files_in(&broker.dir().join("rabbitmq/mnesia"));
    (broker, files)
}

async fn check_return_after_damage((number, kind): (usize, &str)) {
    let (broker, files) = start_with_message().await;
    // The server writes some files only after a while, so their number varies.
    let file = &files[number % files.len()];
    eprintln!("{kind}: {}", file.display());
    broker.crash_with_damage(|_| damage(file, kind)).await;
    check_round_trip(&broker).await;
    let is_replaced = broker.broker().starts().data_lost_at().is_some();
    eprintln!("returned (new files: {is_replaced}) after {kind}: {}", file.display());
    broker.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `damaged-servers`; it starts RabbitMQ hundreds of times"]
async fn a_broker_returns_whichever_file_is_empty_zeroed_or_missing() {
    let (broker, files) = start_with_message().await;
    broker.stop().await;
    assert!(files.len() > 10, "{files:?}");
    let cases = (0..files.len()).flat_map(|number| ["empty", "zeroed", "missing"].map(|kind| (number, kind)));
    let cases = futures::stream::iter(cases);
    cases.for_each_concurrent(6, check_return_after_damage).await;
}
