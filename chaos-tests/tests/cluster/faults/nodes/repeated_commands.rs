//! Repeats every command that docs/operations/automation.md calls repeatable.

use std::process::Command;
use std::time::Duration;

use conclave_chaos_tests::{TestCluster, package_dir, wait_for};
use conclave_net::sha256_hex;
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(90);
/// `setup` needs machines of its own, which the test `unattended_setup` has.
const TESTED_ELSEWHERE: &str = "setup";

/// Runs commands, and collects the problems so that one run shows all of them.
struct Playbook<'a> {
    test: &'a TestCluster,
    repeated: Vec<String>,
    problems: Vec<String>,
}

impl Playbook<'_> {
    fn call(&self, node: u8, line: &str) -> Result<Value, String> {
        let line = line.replace("DIR", self.test.dir().to_str().unwrap());
        self.test.conclave(node, &Vec::from_iter(line.split(' ')))
    }

    fn expect(&mut self, node: u8, line: &str, is_changed: bool) -> Value {
        let result = self.call(node, line);
        if !result.as_ref().is_ok_and(|output| output["changed"] == is_changed) {
            self.problems
                .push(format!("`{line}` must report changed={is_changed}: {result:?}"));
        }
        result.unwrap_or_default()
    }

    /// Runs a command whose work is already done.
    fn repeat(&mut self, node: u8, line: &str) -> Value {
        self.repeated.push(line.to_owned());
        self.expect(node, line, false)
    }

    fn twice(&mut self, node: u8, line: &str) -> [Value; 2] {
        [self.expect(node, line, true), self.repeat(node, line)]
    }

    /// Runs a command several times at once, on one node and on another, as a playbook for all hosts may.
    fn concurrently(&mut self, line: &str) {
        let playbook = &*self;
        let results = std::thread::scope(|scope| {
            let calls = [1, 1, 2].map(|node| scope.spawn(move || playbook.call(node, line)));
            calls.map(|call| call.join().unwrap())
        });
        let changes = results.iter().flatten().filter(|output| output["changed"] == true);
        if changes.count() != 1 || results.iter().any(Result::is_err) {
            self.problems
                .push(format!("`{line}` must succeed, and report one change: {results:?}"));
        }
    }

    fn refuse(&mut self, node: u8, line: &str, reason: &str) {
        let result = self.call(node, line);
        if !result.as_ref().is_err_and(|error| error.contains(reason)) {
            self.problems
                .push(format!("`{line}` must fail with {reason:?}: {result:?}"));
        }
    }

    fn write(&self, name: &str, content: &str) {
        std::fs::write(self.test.dir().join(name), content).unwrap();
    }

    fn finish(mut self) {
        let page = std::fs::read_to_string(package_dir().join("../docs/operations/automation.md")).unwrap();
        let row = page.lines().find(|line| line.starts_with("| Repeatable |")).unwrap();
        for entry in row.split('`').skip(1).step_by(2) {
            let (name, option) = entry.split_once(" --").unwrap_or((entry, ""));
            let is_call = |line: &String| line.starts_with(name) && line.contains(option);
            if entry != TESTED_ELSEWHERE && !self.repeated.iter().any(is_call) {
                self.problems.push(format!("this test does not repeat `{entry}`"));
            }
        }
        assert!(self.problems.is_empty(), "{:#?}", self.problems);
    }
}

fn repeat_credentials(playbook: &mut Playbook) {
    for (create, other_options, secret) in [
        ("consul app-token create shop --service web", "--read-only", "token"),
        ("database login create ada", "--writes", "password"),
    ] {
        let [first, second] = playbook.twice(1, create);
        assert!(
            first[secret].is_string() && second[secret].is_null(),
            "{first} {second}"
        );
        playbook.refuse(2, &format!("{create} {other_options}"), "already exists");
    }
    playbook.twice(2, "consul app-token revoke shop");
    playbook.twice(2, "database login remove ada");
    playbook.repeat(1, "consul acl enabled");
    playbook.twice(1, "consul acl disabled");

    playbook.write("token", &sha256_hex(b"playbook"));
    let add = "cluster join-token create --token-file DIR/token";
    let [added, _] = playbook.twice(1, add);
    playbook.twice(
        2,
        &format!("cluster join-token revoke {}", added["id"].as_str().unwrap()),
    );
    playbook.refuse(1, add, "has been revoked");
    let whole_token = format!("cluster join-token revoke {}", sha256_hex(b"playbook"));
    playbook.refuse(1, &whole_token, "8 hexadecimal digits");
}

fn repeat_settings(playbook: &mut Playbook) {
    // This comes before the first removal of a node, which prepares a CA.
    playbook.refuse(
        1,
        "cluster certificates replace-authority --clients-know-it",
        "no next CA",
    );
    playbook.write("settings.yaml", "workflows: {task_retries: 8}");
    for line in [
        "cluster settings set workflows.task_retries 7",
        "cluster settings apply DIR/settings.yaml",
        "cluster settings unset workflows.task_retries",
        "cluster settings set work_mem 8MB",
        "cluster settings unset work_mem",
        "cluster upgrade hold",
        "cluster upgrade finalize",
        "cluster failover pause",
        "cluster failover resume",
        "cluster certificates set-names manager.example.org",
    ] {
        playbook.twice(1, line);
    }
    playbook.call(1, "cluster settings import").unwrap();
    for line in [
        "cluster settings import",
        "cluster certificates confirm-renewal",
        "cluster restart --cancel",
        "database accept --confirm",
        "database rebuild node2 --cancel",
        "database upgrade",
        "database lost-writes release lost-writes-20270102T030405Z --delete-data",
    ] {
        playbook.repeat(1, line);
    }
}

fn repeat_concurrently(playbook: &mut Playbook) {
    for line in [
        "database login create grace",
        "database login remove grace",
        "cluster settings set workflows.task_retries 5",
        "cluster settings set work_mem 6MB",
    ] {
        playbook.concurrently(line);
    }
}

fn repeat_files(playbook: &mut Playbook) {
    playbook.write("note", "first");
    let put = "files put DIR/note global-resources/notes/note";
    let [first, _] = playbook.twice(1, put);
    playbook.write("note", "second");
    playbook.twice(2, put);
    let time = conclave_runtime::clock::now();
    let restore = format!(
        "files restore global-resources/notes/note --version {}",
        first["version"]
    );
    playbook.twice(1, &restore);
    playbook.twice(1, &format!("files restore global-resources/notes --to-time {time}"));
    playbook.twice(1, "files rm global-resources/notes/note");
    playbook.repeat(1, "files quarantine release quarantine/released");
    for line in ["files scrub", "files space --free"] {
        playbook.call(1, line).unwrap();
        playbook.repeat(1, line);
    }
}

fn repeat_backups(playbook: &mut Playbook) {
    playbook.twice(1, "backup configure DIR/backups");
    playbook.expect(1, "backup create", true);
    for line in [
        "backup prune --keep 5",
        "backup claim",
        "backup hold release --all",
        "backup hold cancel --all",
        "backup change-target",
        "backup change-passphrase",
    ] {
        playbook.repeat(1, line);
    }
    playbook.expect(1, "cluster settings unset backup", true);
    playbook.twice(1, "backup disable");
}

/// The earlier removals of nodes have prepared the next CA.
async fn repeat_certificates(playbook: &mut Playbook<'_>) {
    let replace = "cluster certificates replace-authority --clients-know-it";
    let replaced = wait_for("the next CA", TIMEOUT, || async { playbook.call(1, replace).ok() }).await;
    assert_eq!(replaced["changed"], true);
    playbook.repeat(1, replace);
    playbook.expect(1, "cluster certificates rotate", true);

    let request = "req -x509 -newkey rsa:2048 -nodes -keyout key.pem -out chain.pem -subj /CN=manager.example.org";
    let mut openssl = Command::new("openssl");
    openssl.args(request.split(' '));
    openssl.args(["-addext", "subjectAltName=DNS:manager.example.org"]);
    assert!(
        openssl
            .current_dir(playbook.test.dir())
            .output()
            .unwrap()
            .status
            .success()
    );
    playbook.twice(1, "cluster certificates install DIR/chain.pem DIR/key.pem");
}

async fn repeat_membership(playbook: &mut Playbook<'_>) {
    let test = playbook.test;
    let created = playbook.expect(1, "cluster join-token create", true);
    let token = created["token"].as_str().unwrap();
    let address = test.cluster.node(1).address;
    let join = format!("cluster join --token {token} --peer {address}");
    playbook.repeat(1, "cluster init");
    playbook.refuse(2, "cluster init", "which it has not created");
    playbook.repeat(2, &join);
    let (own_part, _) = token.rsplit_once('.').unwrap();
    let foreign_token = format!("{own_part}.{}", sha256_hex(b"another CA"));
    playbook.refuse(2, &join.replace(token, &foreign_token), "already belongs to cluster");
    playbook.repeat(1, &format!("cluster set-addresses node1={address}"));

    playbook.twice(1, "cluster drain node3");
    playbook.twice(1, "cluster undrain node3");
    playbook.twice(1, "cluster set-active node2");
    playbook.twice(2, "cluster set-active node1");
    test.wait_for_recovery(1).await;
    playbook.twice(3, "cluster leave");
    playbook.refuse(3, &join, "has been removed");
    playbook.twice(1, "cluster remove node2");
}

async fn repeat_recovery(playbook: &mut Playbook<'_>) {
    let recover = "cluster recover --i-have-lost-the-majority";
    playbook.expect(1, "cluster backup DIR/state", true);
    playbook.repeat(1, recover);
    playbook.test.stop(1).await;
    playbook.repeat(1, recover);
    std::fs::remove_dir_all(playbook.test.cluster.node(1).data_dir).unwrap();
    playbook.twice(1, "cluster restore DIR/state");
    playbook.refuse(1, "cluster restore DIR/state --rehearsal", "wipe the directory");
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_commands_succeed_and_report_that_nothing_changed() {
    let test = TestCluster::minimal(3).await;
    let mut playbook = Playbook {
        test: &test,
        repeated: Vec::new(),
        problems: Vec::new(),
    };
    repeat_credentials(&mut playbook);
    repeat_settings(&mut playbook);
    repeat_concurrently(&mut playbook);
    repeat_files(&mut playbook);
    repeat_membership(&mut playbook).await;
    repeat_backups(&mut playbook);
    repeat_certificates(&mut playbook).await;
    repeat_recovery(&mut playbook).await;
    playbook.finish();
}
