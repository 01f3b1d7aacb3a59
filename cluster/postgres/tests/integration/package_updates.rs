//! Tests servers whose installed files are replaced while they run.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use conclave_postgres::{Launcher, programs_dir};
use conclave_runtime::account::Account;
use conclave_runtime::process::Process;
use nix::sys::signal::{Signal, kill};
use tempfile::TempDir;

use crate::node::{Node, Setup, primary_of, start_cluster_with, start_single_node, wait, wait_until_healthy};

/// Statements that each need one library.
const USES_OF_LIBRARIES: [&str; 4] = [
    "DO $$ BEGIN END $$",
    "SELECT similarity('word', 'ward')",
    "SELECT to_tsvector('english', 'words')",
    "SELECT convert_to('\u{20ac}', 'WIN1252')",
];

/// A private copy of Debian's installation of PostgreSQL.
struct Installation {
    _root: TempDir,
    original: PathBuf,
    copy: PathBuf,
}

impl Installation {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        std::fs::set_permissions(root.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
        let bin = programs_dir(root.path(), None).unwrap();
        let original = bin.parent().unwrap().to_owned();
        // PostgreSQL finds its files relative to its program only if the directories keep their names.
        let copy = root.path().join(original.strip_prefix("/").unwrap());
        for dir in ["bin", "lib"] {
            std::fs::create_dir_all(copy.join(dir)).unwrap();
        }
        std::os::unix::fs::symlink("/usr/share", root.path().join("usr/share")).unwrap();
        let installation = Self {
            _root: root,
            original,
            copy,
        };
        installation.install("bin/*");
        installation.install("lib/*.so");
        installation
    }

    fn setup(&self) -> Setup {
        Setup {
            bin_dir: Some(self.copy.join("bin")),
            ..Setup::default()
        }
    }

    /// Replaces the files that match a pattern with new copies of the originals.
    fn install(&self, pattern: &str) {
        self.replace(pattern, r#"cp "$file" "$new""#);
    }

    /// Replaces the files that match a pattern with ones that no server can load.
    fn install_incompatible(&self, pattern: &str) {
        self.replace(pattern, r#"echo incompatible > "$new""#);
    }

    /// Renames each new file over the old one, as dpkg does. Another process writes it, because a child that this
    /// process forks would inherit the open file, and keep it from being executed.
    fn replace(&self, pattern: &str, write_new: &str) {
        let script =
            format!(r#"for file in {pattern}; do new="$0/$file.new"; {write_new}; mv "$new" "$0/$file"; done"#);
        let mut command = Command::new("sh");
        command
            .args(["-ec", &script])
            .arg(&self.copy)
            .current_dir(&self.original);
        assert!(command.status().unwrap().success());
    }
}

fn is_program_replaced(node: &Node) -> bool {
    let server = Process::running(node.database.status().process.unwrap()).unwrap();
    let files = server.replaced_files().unwrap();
    files.iter().any(|file| file.ends_with("bin/postgres"))
}

fn lacks_libraries(node: &Node) -> bool {
    node.database.status().parameters.lacks_libraries()
}

fn restart_server(node: &Node) {
    let before = node.postmaster();
    node.database.restart();
    wait_for_new_server(node, before);
}

fn wait_for_new_server(node: &Node, before: Option<nix::unistd::Pid>) {
    wait("a new server", || {
        node.postmaster().is_some_and(|pid| Some(pid) != before)
    });
    wait("a query", || node.execute("SELECT 1").is_ok());
}

/// Replaces the node's server with one that preloads nothing, and lets a new manager adopt it.
fn adopt_server_without_libraries(node: &mut Node, bin: &Path) {
    node.kill_manager();
    kill(node.postmaster().unwrap(), Signal::SIGINT).unwrap();
    wait("the shutdown of PostgreSQL", || node.postmaster().is_none());
    let settings_file = node.postgres_data().join("conclave.conf");
    let settings = std::fs::read_to_string(&settings_file).unwrap();
    let old_settings = settings.replace("\nshared_preload_libraries", "\n# shared_preload_libraries");
    std::fs::write(&settings_file, old_settings).unwrap();
    let launcher = Launcher {
        bin: bin.to_owned(),
        account: Account::for_children("postgres").unwrap(),
    };
    let mut command = launcher.command("pg_ctl", Path::new("/"));
    command.args(["start", "--wait", "--pgdata"]).arg(node.postgres_data());
    command.stdout(Stdio::null()).stderr(Stdio::null());
    assert!(command.as_std_mut().status().unwrap().success());
    node.start_manager();
}

#[test]
fn servers_keep_working_and_fail_over_after_their_files_are_replaced() {
    let installation = Installation::new();
    let (_root, [mut one, two, three]) = start_cluster_with(installation.setup());
    one.execute("CREATE EXTENSION pg_trgm").unwrap();
    wait_until_healthy([&one, &two, &three]);
    for node in [&one, &two, &three] {
        assert!(!is_program_replaced(node) && !lacks_libraries(node));
    }

    installation.install("bin/*");
    installation.install_incompatible("lib/*.so");
    assert!([&one, &two, &three].into_iter().all(is_program_replaced));
    assert!(
        one.execute("CREATE EXTENSION citext").is_err(),
        "the server uses the replaced files"
    );
    for statement in USES_OF_LIBRARIES {
        one.execute(statement).unwrap();
    }

    // The commit needs a new WAL receiver on the remaining standby.
    let survivors = || [two.postmaster(), three.postmaster()];
    let old_servers = survivors();
    one.kill();
    let write = "DO $$ BEGIN INSERT INTO t VALUES (1) ON CONFLICT DO NOTHING; END $$";
    wait("a write after the failover", || two.execute(write).is_ok());
    assert_eq!(survivors(), old_servers);

    installation.install("lib/*.so");
    one.start_manager();
    wait_until_healthy([&one, &two, &three]);
    let is_primary = |node: &Node| primary_of(node) == Some(node.consensus.me());
    let standby = if is_primary(&two) { &three } else { &two };
    restart_server(standby);
    wait("the end of the warning", || {
        standby.is_streaming() && !is_program_replaced(standby)
    });
    assert!(!is_program_replaced(&one));
}

#[test]
fn a_library_that_is_absent_or_damaged_does_not_stop_the_start() {
    let installation = Installation::new();
    std::fs::remove_file(installation.copy.join("lib/pg_trgm.so")).unwrap();
    installation.install_incompatible("lib/utf8_and_win.so");
    let (_root, node) = start_single_node(installation.setup());
    wait("the report of the damaged library", || lacks_libraries(&node));

    installation.install("lib/utf8_and_win.so");
    restart_server(&node);
    wait("the end of the report", || !lacks_libraries(&node));
    node.execute(USES_OF_LIBRARIES[3]).unwrap();
}

#[test]
fn an_adopted_server_without_libraries_is_restarted_only_after_an_update() {
    let installation = Installation::new();
    let (_root, mut node) = start_single_node(installation.setup());
    adopt_server_without_libraries(&mut node, &installation.copy.join("bin"));
    let adopted = node.postmaster();
    wait("the report of the missing libraries", || lacks_libraries(&node));
    wait("a write", || {
        node.execute("INSERT INTO t VALUES (1) ON CONFLICT DO NOTHING").is_ok()
    });

    installation.install_incompatible("lib/plpgsql.so");
    assert!(node.execute(USES_OF_LIBRARIES[0]).is_err());
    assert_eq!(node.postmaster(), adopted);

    // A new server can load the new libraries, although the old one cannot.
    installation.install("lib/*.so");
    installation.install("bin/*");
    wait_for_new_server(&node, adopted);
    wait("the end of the report", || !lacks_libraries(&node));
    node.execute(USES_OF_LIBRARIES[0]).unwrap();
    assert_eq!(node.execute("SELECT n FROM t").unwrap(), [1]);
}
