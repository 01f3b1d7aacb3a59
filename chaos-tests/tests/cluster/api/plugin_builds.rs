//! Plugins that one command builds and uploads (docs/applications/plugins.md#installing-a-plugin).

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use conclave_chaos_tests::{Cfy, TestCluster, program};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tempfile::TempDir;

const BACKEND: &str = include_str!("../../../plugins/small_backend.py");
const PLUGIN_YAML: &str = "
plugins:
  small: {executor: central_deployment_agent, package_name: small-plugin, package_version: '1.0'}
";
const TASKS: &str = "
import helper

def create(ctx, **_):
    ctx.instance.runtime_properties['greeting'] = helper.GREETING
";
const APP: &str = "
imports: [cloudify/types/types.yaml, 'plugin:small-plugin']
node_templates:
  app:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: small.small_tasks.create, max_retries: 0}
";

fn write(path: &Path, content: &str) {
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(path, content).unwrap();
}

fn shell(dir: &Path, script: &str) {
    let output = Command::new("sh")
        .args(["-ec", script])
        .current_dir(dir)
        .output()
        .unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
}

/// A user's machine with Python projects, and a package index that records the projects for which it is asked.
struct Workstation {
    dir: TempDir,
    home: PathBuf,
    index_url: String,
    requested: Arc<Mutex<BTreeSet<String>>>,
}

impl Workstation {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let home = dir.path().join("home");
        let packages = dir.path().join("index");
        for dir in [&home, &packages] {
            std::fs::create_dir(dir).unwrap();
        }
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let index_url = format!("http://{}/simple", listener.local_addr().unwrap());
        let requested = Arc::<Mutex<BTreeSet<String>>>::default();
        let recorded = Arc::clone(&requested);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                respond(&packages, &recorded, stream).unwrap();
            }
        });
        Self {
            dir,
            home,
            index_url,
            requested,
        }
    }

    fn path(&self, relative: &str) -> PathBuf {
        self.dir.path().join(relative)
    }

    /// Writes version 1.0 of a project to the directory `name`.
    fn project(&self, name: &str, requires: &[&str], build_requires: &[&str], files: &[(&str, &str)]) {
        let requirements: Vec<String> = requires.iter().map(|line| format!("Requires-Dist: {line}\n")).collect();
        let metadata = format!(
            "Metadata-Version: 2.1\nName: {name}\nVersion: 1.0\n{}",
            requirements.concat()
        );
        let pyproject =
            format!("[build-system]\nrequires = {build_requires:?}\nbuild-backend = 'backend'\nbackend-path = ['.']\n");
        let common = [
            ("METADATA", &*metadata),
            ("pyproject.toml", &pyproject),
            ("backend.py", BACKEND),
        ];
        for (file, content) in common.iter().chain(files) {
            write(&self.path(name).join(file), content);
        }
    }

    fn publish(&self, name: &str) {
        shell(self.dir.path(), &format!("tar -czf index/{name}-1.0.tar.gz {name}"));
    }

    /// Runs `conclave plugin`, and returns its JSON or its error.
    fn plugin(&self, arguments: &[&str]) -> Result<Value, String> {
        let mut command = Command::new(program());
        command.arg("plugin").args(arguments).arg("--json");
        command.current_dir(self.dir.path()).env_clear();
        command.env("PATH", "/usr/bin:/bin").env("HOME", &self.home);
        // Only the user's own configuration names the index, so the build must get a copy of it.
        let configuration = format!("[global]\nindex-url = {}\nextra-index-url =\n", self.index_url);
        write(&self.home.join(".config/pip/pip.conf"), &configuration);
        let output = command.output().unwrap();
        match output.status.success() {
            true => Ok(serde_json::from_slice(&output.stdout).unwrap()),
            false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
        }
    }

    fn assert_fails(&self, arguments: &[&str], expected: &str) {
        let error = self.plugin(arguments).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }

    /// Builds a source, and returns the content of its only YAML file.
    fn built_yaml(&self, arguments: &[&str]) -> String {
        let built = self
            .plugin(&[&["build", "--output", "dist"], arguments].concat())
            .unwrap();
        assert!(self.path(built["wagon"].as_str().unwrap()).is_file(), "{built}");
        assert_eq!(built["yaml"].as_array().unwrap().len(), 1, "{built}");
        std::fs::read_to_string(self.path(built["yaml"][0].as_str().unwrap())).unwrap()
    }
}

fn respond(packages: &Path, requested: &Mutex<BTreeSet<String>>, mut stream: TcpStream) -> std::io::Result<()> {
    let lines = BufReader::new(&stream).lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let path = head.first().and_then(|line| line.split(' ').nth(1)).unwrap_or_default();
    let (content_type, body) = match path.strip_prefix("/simple/") {
        Some(name) => {
            let name = name.trim_end_matches('/');
            requested.lock().insert(name.to_owned());
            let file = format!("{name}-1.0.tar.gz");
            let link = packages
                .join(&file)
                .exists()
                .then(|| format!("<a href='/{file}'>{file}</a>"));
            (
                "text/html",
                format!("<!DOCTYPE html>{}", link.unwrap_or_default()).into(),
            )
        }
        None => ("application/gzip", std::fs::read(packages.join(&path[1..]))?),
    };
    let headers = format!("Content-Type: {content_type}\r\nContent-Length: {}", body.len());
    write!(stream, "HTTP/1.1 200 OK\r\n{headers}\r\nConnection: close\r\n\r\n")?;
    stream.write_all(&body)
}

#[tokio::test(flavor = "multi_thread")]
async fn plugin_is_installed_once_without_looking_up_cloudifys_packages() {
    let test = TestCluster::in_process(1).await;
    let api = test.api(1);
    let _cfy = Cfy::admin(&test, "user", 1);
    let mut user = Workstation::new();
    user.home = test.dir().join("user");
    let helper = [("src/helper.py", "GREETING = 'hello'")];
    let helper_requires = ["fusion-common==99", "Cloudify_Common[dispatcher]>=4.5"];
    user.project("helper", &helper_requires, &["cloudify-types>=6"], &helper);
    user.publish("helper");
    let types_url = format!("cloudify_types @ {}/types.zip", user.index_url);
    let requires = ["helper", "fusion-mgmtworker", "cloudify-common<5", &types_url];
    let files = [("src/small_tasks.py", TASKS), ("plugin.yaml", PLUGIN_YAML)];
    user.project("small-plugin", &requires, &[], &files);

    user.assert_fails(&["install", "small-plugin", "--tenant", "missing"], "tenant missing");
    let first = user.plugin(&["install", "small-plugin"]).unwrap();
    assert_eq!(first["changed"], true);
    assert_eq!(first["installed_on"], json!(["node1"]));
    assert_eq!(*user.requested.lock(), BTreeSet::from(["helper".to_owned()]));
    let wheels = json!(["helper-1.0-py3-none-any.whl", "small_plugin-1.0-py3-none-any.whl"]);
    assert_eq!(api.list("/plugins").await[0]["wheels"], wheels);
    let python = api.get("/plugin-python").await["version"]
        .as_str()
        .unwrap()
        .replace('.', "");
    assert_eq!(
        api.list("/plugins").await[0]["supported_py_versions"],
        json!([format!("py{python}")])
    );
    api.deploy("app", APP, &[]).await;
    api.run("app", "install", json!({})).await;
    let instance = api.instances("app", "app").await.remove(0);
    assert_eq!(instance["runtime_properties"]["greeting"], "hello");

    for (options, is_changed, visibility) in [
        (&[][..], false, "tenant"),
        (&["--visibility", "global"], true, "global"),
    ] {
        let repeated = user.plugin(&[&["install", "small-plugin"], options].concat()).unwrap();
        assert_eq!(repeated["id"], first["id"]);
        assert_eq!(repeated["changed"], is_changed);
        assert_eq!(repeated["visibility"], visibility);
    }
    write(&user.path("small-plugin/src/small_tasks.py"), "");
    user.assert_fails(&["install", "small-plugin"], "uploaded with other content");

    // This plugin builds, but its module hides Cloudify's library.
    api.send("POST /tenants/team", json!({})).await;
    let files = [("src/cloudify.py", ""), ("plugin.yaml", "plugins: {}")];
    user.project("broken", &[], &[], &files);
    user.assert_fails(
        &["install", "broken", "-t", "team"],
        "failed to install broken 1.0 on node1",
    );
    assert_eq!(api.list("/plugins?_all_tenants=true").await.len(), 1);
}

#[test]
fn plugin_yaml_is_found_in_each_kind_of_source() {
    let user = Workstation::new();
    let files = [
        ("src/small/plugin.yaml", PLUGIN_YAML),
        ("examples/plugin.yaml", "plugins: {other: {package_name: other}}"),
    ];
    user.project("small-plugin", &[], &[], &files);
    user.publish("small-plugin");
    assert_eq!(user.built_yaml(&["small-plugin==1.0"]), PLUGIN_YAML);
    assert_eq!(user.built_yaml(&["index/small-plugin-1.0.tar.gz"]), PLUGIN_YAML);

    let commits = "git init; git config user.name a; git config user.email a@example.org; git add .; \
                   git commit -m first; git tag first; git rm src/small/plugin.yaml; git commit -m second";
    shell(&user.path("small-plugin"), commits);
    let url = format!("file://{}@first", user.path("small-plugin").display());
    assert_eq!(user.built_yaml(&[&url]), PLUGIN_YAML);

    user.assert_fails(&["build", "./small-plugin", "-o", "none"], "name it with --yaml");
    assert!(!user.path("none").exists());
    write(&user.path("own.yml"), "plugins: {}");
    assert_eq!(user.built_yaml(&["./small-plugin", "-y", "own.yml"]), "plugins: {}");
    write(
        &user.path("old.yml"),
        "plugins: {a: {package_name: small-plugin, package_version: '0.9'}}",
    );
    let outdated = ["build", "./small-plugin", "-y", "old.yml", "-o", "none"];
    user.assert_fails(&outdated, "package_version 0.9");
    user.assert_fails(&["build", "fusion-common", "-o", "none"], "base environment");
    assert_eq!(*user.requested.lock(), BTreeSet::from(["small-plugin".to_owned()]));
}

#[test]
fn build_runs_without_root_and_cannot_use_the_callers_files() {
    let user = Workstation::new();
    let [private, shared] = [user.home.join("note"), user.path("shared")];
    write(&private, "text");
    write(&shared, "text");
    // With these modes, only the sandbox keeps the build out.
    shell(user.dir.path(), "chmod 755 . home; chmod 666 home/note shared");
    let hook = format!(
        "
import os

def can_open(path, mode):
    try:
        return bool(open(path, mode))
    except PermissionError:
        return False

assert os.geteuid() != 0
assert not can_open({private:?}, 'r')
assert not can_open({shared:?}, 'a')
assert can_open({shared:?}, 'r')
open('plugin.yaml', 'w').write('checked: true')
"
    );
    user.project("curious", &[], &[], &[("hook.py", &hook)]);
    assert_eq!(user.built_yaml(&["./curious"]), "checked: true");
}
