//! Network partition tests. Real members run in separate network namespaces, and their links fail in one direction or
//! flap.
//!
//! A link fails like a faulty switch port: frames are dropped silently, and neither side gets an error. The tests need
//! root to create the namespaces, which are anonymous and disappear with their threads.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::process::Command as Process;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use conclave_cluster_state::settings::COPYING_FILES;
use conclave_cluster_state::{Command, NodePorts};
use conclave_consensus::{
    AdminClient, BootstrapOptions, Consensus, JoinOptions, Leadership, Profile, StartOptions, bootstrap_cluster,
    identity_dir, join, start,
};
use conclave_net::{NodeIdentity, ServerTls, bind, serve};
use conclave_runtime::Tasks;
use conclave_testkit::wait_until;
use nix::sched::{CloneFlags, unshare};
use parking_lot::{Mutex, MutexGuard};

const PORT: u16 = 8300;
/// The maximum election timeout of [`Profile::Lan`].
const ELECTION_TIMEOUT: Duration = Duration::from_millis(300);
/// Time without contact after which a member reports that it has no quorum.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(1);
/// How long each partition lasts while the leader must stay in place. It is long enough for many elections.
const PARTITION_DURATION: Duration = Duration::from_millis(20 * 300);

type Job = Box<dyn FnOnce() + Send>;

/// A network namespace, represented by a thread that runs in it. Threads spawned by that thread inherit the namespace.
struct Namespace {
    jobs: mpsc::Sender<Job>,
    /// The thread's ID, which identifies the namespace to the kernel.
    thread: i32,
}

impl Namespace {
    fn new() -> Self {
        let (jobs, waiting) = mpsc::channel::<Job>();
        let (sender, receiver) = mpsc::channel();
        std::thread::spawn(move || {
            let unshared = unshare(CloneFlags::CLONE_NEWNET);
            sender.send((unshared, nix::unistd::gettid().as_raw())).unwrap();
            while let Ok(job) = waiting.recv() {
                job();
            }
        });
        let (unshared, thread) = receiver.recv().unwrap();
        unshared.expect("failed to create a network namespace: run this as root, or under `unshare --map-root-user`");
        let namespace = Self { jobs, thread };
        namespace.ip("link set lo up");
        namespace
    }

    /// Runs `job` on the namespace's thread and returns its result.
    fn run<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> T {
        let (sender, receiver) = mpsc::channel();
        let job = move || sender.send(job()).unwrap();
        self.jobs.send(Box::new(job)).unwrap();
        receiver.recv().expect("the job does not panic")
    }

    fn ip(&self, arguments: &str) {
        let words: Vec<String> = arguments.split_whitespace().map(str::to_owned).collect();
        let output = self.run(move || Process::new("ip").args(words).output().unwrap());
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "ip {arguments}: {stderr}");
    }
}

/// A virtual switch (Linux bridge) with a veth link to each member.
struct Switch {
    namespace: Namespace,
}

impl Switch {
    fn new() -> Self {
        let namespace = Namespace::new();
        namespace.ip("link add switch type bridge");
        namespace.ip("link set switch up");
        Self { namespace }
    }

    /// Creates the namespace for member `number` and connects it to the switch.
    fn connect_member(&self, number: u8) -> Namespace {
        let member = Namespace::new();
        let port = format!("port{number}");
        let thread = member.thread;
        let switch = &self.namespace;
        switch.ip(&format!("link add {port} type veth peer name net netns {thread}"));
        switch.ip(&format!("link set {port} master switch up"));
        member.ip(&format!("link set net address {}", hardware_address(number)));
        member.ip(&format!("address add {}/24 dev net", address(number)));
        member.ip("link set net up");
        member
    }
}

fn address(number: u8) -> String {
    format!("10.99.0.{number}")
}

fn hardware_address(number: u8) -> String {
    format!("02:00:00:00:00:{number:02x}")
}

/// Returns a MAC address that no member has.
fn unused_hardware_address() -> String {
    hardware_address(0xfe)
}

/// A member that runs entirely inside its own namespace.
struct Member {
    number: u8,
    namespace: Namespace,
    runtime: Option<tokio::runtime::Runtime>,
    consensus: Consensus,
    dir: PathBuf,
}

impl Member {
    fn start(number: u8, namespace: Namespace, dir: PathBuf) -> Self {
        let data_dir = dir.clone();
        let (runtime, consensus) = namespace.run(move || {
            let runtime = tokio::runtime::Builder::new_multi_thread()
                .worker_threads(2)
                .enable_all()
                .build()
                .unwrap();
            let consensus = runtime.block_on(async move {
                let identity = NodeIdentity::load(&identity_dir(&data_dir)).unwrap();
                let tasks = Tasks::new("member");
                let tls = ServerTls::for_peers_and_joiners(&identity).unwrap();
                let own_address = format!("{}:{PORT}", address(number));
                let listener = bind(own_address.parse().unwrap()).await.unwrap();
                let options = StartOptions {
                    data_dir,
                    identity,
                    peer_address: own_address,
                    profile: Profile::Lan,
                    report: Arc::new(|| serde_json::Value::Null),
                };
                let (consensus, routes) = start(options, &tasks).await.unwrap();
                serve(&tasks, "peers", listener, tls, routes.into_router());
                std::mem::forget(tasks);
                consensus
            });
            (runtime, consensus)
        });
        Self {
            number,
            namespace,
            runtime: Some(runtime),
            consensus,
            dir,
        }
    }

    /// Runs a future on the member's runtime, inside its namespace.
    fn run<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> T {
        let handle = self.runtime.as_ref().unwrap().handle().clone();
        self.namespace
            .run(move || conclave_runtime::block_on(&handle, work).unwrap())
    }

    fn put(&self, key: &str) {
        let consensus = self.consensus.clone();
        let key = key.to_owned();
        let command = Command::PutSetting {
            key,
            value: true.into(),
        };
        self.run(async move { consensus.propose(command).await }).unwrap();
    }

    fn has(&self, key: &str) -> bool {
        self.consensus.state().borrow().settings().contains_key(key)
    }

    fn leadership(&self) -> Leadership {
        self.consensus.leadership().borrow().clone()
    }

    /// Starts or stops dropping the packets that this member sends to `other`.
    fn set_link_dropping(&self, other: &Self, is_dropping: bool) {
        let to = if is_dropping {
            unused_hardware_address()
        } else {
            hardware_address(other.number)
        };
        let target = address(other.number);
        let ip = &self.namespace;
        ip.ip(&format!("neighbour replace {target} lladdr {to} dev net nud permanent"));
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Lets only one group run at a time, because elections are sensitive to delays of milliseconds.
static TEST_LOCK: Mutex<()> = Mutex::new(());

/// Three voters on one switch. The first member is the leader.
struct Group {
    members: Vec<Member>,
    term: u64,
    written: u64,
    _switch: Switch,
    _dir: tempfile::TempDir,
    _lock: MutexGuard<'static, ()>,
}

impl Group {
    fn of_three() -> Self {
        // The lock is poisoned if the other test failed, which does not affect this test.
        let lock = TEST_LOCK.lock();
        conclave_net::install_crypto_provider();
        let switch = Switch::new();
        let dir = tempfile::tempdir().unwrap();
        let mut members = vec![bootstrap_member(&switch, dir.path())];
        let is_bootstrapped = |members: &[Member]| members[0].consensus.state().borrow().facts().is_some();
        wait_until("the cluster bootstrap", || is_bootstrapped(&members));
        for number in [2, 3] {
            let member = join_member(&switch, dir.path(), &members[0], number);
            members.push(member);
        }
        let ready = |member: &Member| {
            let voters = member.consensus.voters().map_or(0, |voters| voters.len());
            voters == 3 && member.leadership().has_quorum
        };
        wait_until("three voters", || members.iter().all(ready));
        let leader = members[0].leadership().leader.unwrap();
        let index = members
            .iter()
            .position(|member| member.consensus.me() == leader)
            .unwrap();
        members.swap(0, index);
        let term = members[0].leadership().term;
        Self {
            members,
            term,
            written: 0,
            _switch: switch,
            _dir: dir,
            _lock: lock,
        }
    }

    fn write(&mut self) -> String {
        self.written += 1;
        let key = format!("key{}", self.written);
        self.members[0].put(&key);
        key
    }

    /// Asserts that the original leader is still the leader and that no member has moved to a new term.
    fn assert_leader_unchanged(&self, context: &str) {
        let leader = self.members[0].leadership();
        assert!(
            leader.is_leader && leader.term == self.term,
            "{context}: {leader:?}, not the leader of term {}",
            self.term
        );
        for member in &self.members {
            let term = member.leadership().term;
            assert_eq!(
                term, self.term,
                "{context}: member {} is in another term",
                member.number
            );
        }
    }

    /// Writes through the leader for the given duration, and asserts after each write that the leader is unchanged.
    fn write_for(&mut self, time: Duration, context: &str) {
        let deadline = Instant::now() + time;
        while Instant::now() < deadline {
            self.write();
            self.assert_leader_unchanged(context);
        }
    }

    /// Waits until all members have caught up, then asserts that the leader is unchanged.
    fn assert_recovers(&mut self, context: &str) {
        let key = self.write();
        wait_until("the catch-up of all members", || {
            let caught_up = |member: &Member| member.has(&key) && member.leadership().has_quorum;
            self.members.iter().all(caught_up)
        });
        // Heartbeats use a separate connection, which may recover a second after the log's connection. Until then a
        // follower has contact with the leader only during writes. If the other follower were partitioned in that
        // window, the two could legitimately elect a new leader.
        let quorum_since = Cell::new(Instant::now());
        wait_until("a stable quorum from heartbeats alone", || {
            if !self.members.iter().all(|member| member.leadership().has_quorum) {
                quorum_since.set(Instant::now());
            }
            quorum_since.get().elapsed() > QUORUM_TIMEOUT + ELECTION_TIMEOUT
        });
        self.assert_leader_unchanged(context);
    }
}

fn ports() -> NodePorts {
    NodePorts {
        peer: PORT,
        ..NodePorts::default()
    }
}

fn bootstrap_member(switch: &Switch, root: &Path) -> Member {
    let dir = root.join("node1");
    bootstrap_cluster(&BootstrapOptions {
        data_dir: dir.clone(),
        node_name: "node1".into(),
        address: address(1),
        ports: ports(),
        settings: std::collections::BTreeMap::new(),
    })
    .unwrap();
    Member::start(1, switch.connect_member(1), dir)
}

fn join_member(switch: &Switch, root: &Path, first: &Member, number: u8) -> Member {
    let dir = root.join(format!("node{number}"));
    let namespace = switch.connect_member(number);
    let identity = NodeIdentity::load(&identity_dir(&first.dir)).unwrap();
    let token = first.run(async move {
        let admin = AdminClient::new(identity, &address(1), PORT).unwrap();
        admin.create_join_token(Duration::from_secs(60)).await.unwrap()
    });
    let options = JoinOptions {
        replaces: None,
        data_dir: dir.clone(),
        node_name: format!("node{number}"),
        address: address(number),
        ports: ports(),
        token: token.into(),
        peer: format!("{}:{PORT}", address(1)),
    };
    namespace.run(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.unwrap().block_on(join(&options)).unwrap();
    });
    // These members have no files to copy.
    let consensus = first.consensus.clone();
    first.run(async move { consensus.propose(COPYING_FILES.of(number).clear()).await.unwrap() });
    Member::start(number, namespace, dir)
}

#[test]
#[ignore = "extended suite `full`; the simulation covers a follower with a blocked port"]
fn one_way_partition_does_not_depose_a_healthy_leader() {
    let mut group = Group::of_three();
    // The other members are unaffected. The partitioned member reports that it has no quorum, but does not force an
    // election.
    let wait_for_quorum_loss = |group: &Group, index: usize| {
        wait_until("quorum loss on the partitioned member", || {
            !group.members[index].leadership().has_quorum
        });
    };
    for index in [1, 2] {
        let context = format!(
            "packets from the leader to member {} are dropped",
            group.members[index].number
        );
        group.members[0].set_link_dropping(&group.members[index], true);
        wait_for_quorum_loss(&group, index);
        group.write_for(PARTITION_DURATION, &context);
        group.members[0].set_link_dropping(&group.members[index], false);
        group.assert_recovers(&format!("after healing: {context}"));
    }
    for index in [1, 2] {
        let context = format!(
            "packets from member {} to the leader are dropped",
            group.members[index].number
        );
        group.members[index].set_link_dropping(&group.members[0], true);
        group.write_for(PARTITION_DURATION, &context);
        group.members[index].set_link_dropping(&group.members[0], false);
        group.assert_recovers(&format!("after healing: {context}"));
    }
    // The followers do not need to reach each other.
    for (from, to) in [(1, 2), (2, 1)] {
        group.members[from].set_link_dropping(&group.members[to], true);
    }
    group.write_for(PARTITION_DURATION, "the followers cannot reach each other");
    for (from, to) in [(1, 2), (2, 1)] {
        group.members[from].set_link_dropping(&group.members[to], false);
    }
    group.assert_recovers("all links are restored");
}

#[test]
fn flapping_links_do_not_cause_elections() {
    let mut group = Group::of_three();
    // Each follower's link to the leader fails in turn, in one direction or both. Both the outages and the gaps between
    // them range from shorter to longer than an election timeout.
    for index in [1, 2] {
        for round in 1..=12_u32 {
            let directions: &[(usize, usize)] = match round % 3 {
                0 => &[(0, index), (index, 0)],
                1 => &[(0, index)],
                _ => &[(index, 0)],
            };
            let context = format!("round {round}, the link of member {}", group.members[index].number);
            for (is_dropping, time) in [
                (true, ELECTION_TIMEOUT * round / 4),
                (false, ELECTION_TIMEOUT * (13 - round) / 6),
            ] {
                for (from, to) in directions {
                    group.members[*from].set_link_dropping(&group.members[*to], is_dropping);
                }
                group.write_for(time, &context);
            }
        }
        group.assert_recovers("the link is restored");
    }
}
