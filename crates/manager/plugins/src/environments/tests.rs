//! Tests that build environments with this machine's Python and pip. The tests generate all packages, so no index is
//! needed.

use std::collections::HashMap;
use std::io::{Cursor, Write};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use conclave_operations::{ErrorKind, NodeWithInstance, Origin, SandboxOptions, ServiceError};
use conclave_types::Package;

use super::*;

/// A stub of Cloudify's library that passes the installation checks.
const LIBRARY: &[(&str, &str)] = &[("cloudify/__init__.py", ""), ("cloudify/dispatch.py", "")];

/// Builds a pure Python wheel. `requirements` holds extra lines for its metadata.
fn wheel(name: &str, requirements: &str, files: &[(&str, &str)]) -> (String, Vec<u8>) {
    let info = format!("{name}-1.0.dist-info");
    let record: Vec<String> = files.iter().map(|(path, _)| format!("{path},,")).collect();
    let mut all: Vec<(String, String)> = files
        .iter()
        .map(|(path, text)| ((*path).into(), (*text).into()))
        .collect();
    all.push((
        format!("{info}/METADATA"),
        format!("Metadata-Version: 2.1\nName: {name}\nVersion: 1.0\n{requirements}"),
    ));
    all.push((
        format!("{info}/WHEEL"),
        "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n".into(),
    ));
    let own = ["METADATA", "WHEEL", "RECORD"].map(|file| format!("{info}/{file},,"));
    all.push((format!("{info}/RECORD"), [record, own.to_vec()].concat().join("\n")));
    (format!("{name}-1.0-py3-none-any.whl"), zipped(&all))
}

fn zipped<N: AsRef<str>, C: AsRef<[u8]>>(files: &[(N, C)]) -> Vec<u8> {
    let mut writer = zip::ZipWriter::new(Cursor::new(Vec::new()));
    for (path, content) in files {
        writer
            .start_file(path.as_ref(), zip::write::SimpleFileOptions::default())
            .unwrap();
        writer.write_all(content.as_ref()).unwrap();
    }
    writer.finish().unwrap().into_inner()
}

#[derive(Default)]
struct MockPackageSource {
    plugins: Vec<Wagon>,
    files: HashMap<String, Vec<(String, Vec<u8>)>>,
    reported_states: Mutex<Vec<String>>,
}

impl MockPackageSource {
    /// Adds a wagon that contains these wheels.
    fn upload(&mut self, package: &str, python: &str, wheels: Vec<(String, Vec<u8>)>) {
        let package = Package {
            name: package.into(),
            version: "1.0".into(),
            archive_name: "a.wgn".into(),
            python_versions: vec![python.into()],
            wheels: wheels.iter().map(|(name, _)| name.clone()).collect(),
            ..Package::default()
        };
        let id = Uuid::new_v4();
        let mut files = vec![("p/package.json".to_owned(), b"{}".to_vec())];
        files.extend(
            wheels
                .into_iter()
                .map(|(name, content)| (format!("p/wheels/{name}"), content)),
        );
        self.files
            .insert(format!("plugins/{id}/a.wgn"), vec![(String::new(), zipped(&files))]);
        self.plugins.push(Wagon {
            id,
            tenant: "default_tenant".into(),
            visibility: "tenant".into(),
            package,
        });
    }
}

#[async_trait::async_trait]
impl PackageSource for MockPackageSource {
    async fn plugins(&self, _: &str, package: &str) -> Result<Vec<Wagon>, OperationError> {
        Ok(self
            .plugins
            .iter()
            .filter(|plugin| plugin.package.name == package)
            .cloned()
            .collect())
    }

    async fn deployment(&self, _: &str, id: &str) -> Result<i64, OperationError> {
        id.parse().map_err(recoverable)
    }

    async fn existing_deployments(&self, _: &[i64]) -> Option<Vec<i64>> {
        Some(vec![1])
    }

    async fn fetch(&self, path: &str, into: &Path) -> Result<bool, OperationError> {
        let Some(files) = self.files.get(path) else {
            return Ok(false);
        };
        for (name, content) in files {
            let path = if name.is_empty() {
                into.to_owned()
            } else {
                into.join(name)
            };
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, content).unwrap();
        }
        Ok(true)
    }

    fn has_plugin(&self, id: Uuid) -> bool {
        self.plugins.iter().any(|plugin| plugin.id == id)
    }

    async fn report_state(&self, _: Uuid, state: &str, _: Option<&str>) {
        self.reported_states.lock().push(state.into());
    }
}

#[derive(Default)]
struct EventRecorder(Mutex<Vec<String>>);

#[async_trait::async_trait]
impl OperationServices for EventRecorder {
    async fn log(&self, _: &str, _: &str) {}

    async fn event(&self, text: &str) {
        self.0.lock().push(text.into());
    }

    async fn resource(&self, path: &str, _: Origin) -> Result<bytes::Bytes, ServiceError> {
        Err(ServiceError::NotFound(path.into()))
    }

    async fn instances(&self, _: &[String]) -> Result<Vec<NodeWithInstance>, ServiceError> {
        Ok(Vec::new())
    }

    async fn update_instance(&self, _: &str, version: i32, _: &Map<String, Value>) -> Result<i32, ServiceError> {
        Ok(version)
    }
}

struct Node {
    dir: tempfile::TempDir,
    tasks: Mutex<Tasks>,
    interpreters: Vec<PathBuf>,
}

impl Node {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
        let tasks = Mutex::new(Tasks::new("test"));
        Self {
            dir,
            tasks,
            interpreters: Vec::new(),
        }
    }

    fn start(&self, package_source: Arc<dyn PackageSource>, python: Option<PathBuf>) -> PluginEnvironments {
        let options = EnvironmentsOptions {
            root: self.dir.path().join("environments"),
            sandboxes: Arc::new(Sandboxes::detect(SandboxOptions {
                // Cargo puts test binaries in a subdirectory of the directory that contains the other binaries.
                launcher: std::env::current_exe().unwrap().parent().unwrap().with_file_name("ctx"),
                accounts: Arc::new(TenantAccounts::separate(
                    Account::for_children("nobody").unwrap(),
                    Default::default(),
                )),
                hidden_dir: None,
                limits: None,
                fixed_paths: None,
                temporary_dirs: None,
            })),
            python,
            interpreters: self.interpreters.clone(),
            wheels: Some(self.dir.path().join("wheels")),
            node_name: "node1".into(),
        };
        // The previous manager's cleanup would remove what this one is building.
        let mut tasks = self.tasks.lock();
        tasks.request_stop();
        *tasks = Tasks::new("test");
        PluginEnvironments::start(options, package_source, &tasks).unwrap()
    }
}

fn plugin_spec(package: &str) -> PluginSpec {
    PluginSpec {
        tenant: "default_tenant".into(),
        deployment: "1".into(),
        blueprint: "bp".into(),
        name: "p".into(),
        package_name: Some(package.into()),
        ..PluginSpec::default()
    }
}

fn run_python(python: &Path, program: &str) -> String {
    let output = Command::new(python).args(["-c", program]).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn plugins_are_installed_once_and_share_a_library() {
    let node = Node::new();
    let mut package_source = MockPackageSource::default();
    package_source.upload(
        "whole",
        "py3",
        vec![
            wheel("whole", "Requires-Dist: cloudify_common\n", &[("whole.py", "x = 1")]),
            wheel("cloudify_common", "", LIBRARY),
        ],
    );
    // This plugin serves as the base environment below, so all accounts must be able to read it.
    package_source.plugins[0].visibility = "global".into();
    let bundled = vec![
        wheel("second", "Requires-Dist: cloudify_common\n", &[("second.py", "")]),
        wheel("cloudify_common", "", LIBRARY),
    ];
    package_source.upload("second", "py3", bundled);
    package_source.upload("bare", "py3", vec![wheel("bare", "", &[("bare.py", "x = 2")])]);
    package_source.upload(
        "old",
        "py25",
        vec![("old-1.0-cp25-cp25m-linux_i386.whl".into(), Vec::new())],
    );
    package_source.upload(
        "broken",
        "py3",
        vec![("broken-1.0-py3-none-any.whl".into(), b"no zip".to_vec())],
    );
    let backend = include_str!("build_backend.py");
    let project = "[build-system]\nrequires = []\nbuild-backend = 'backend'\nbackend-path = ['.']\n\
                   [project]\nname = 'own'\nversion = '1.0'\n";
    let source = [
        ("own.py", "x = 3"),
        ("backend.py", backend),
        ("pyproject.toml", project),
    ];
    let source = source.map(|(name, text)| (name.to_owned(), text.as_bytes().to_vec()));
    package_source
        .files
        .insert("blueprints/default_tenant/bp/plugins/own".into(), source.to_vec());
    let package_source = Arc::new(package_source);

    let environments = node.start(Arc::clone(&package_source) as Arc<dyn PackageSource>, None);
    let recorder = EventRecorder::default();
    let with_library = plugin_spec("whole");
    let requests = (0..10).map(|_| environments.provide(&with_library, &recorder));
    let provided = futures::future::join_all(requests).await;
    let first = provided[0].as_ref().unwrap();
    assert!(provided.iter().all(|other| other.as_ref().unwrap() == first));
    assert_eq!(
        *package_source.reported_states.lock(),
        ["installing", "installed"],
        "ten concurrent requests share one installation"
    );
    assert_eq!(first.plugin["package_version"], "1.0");
    assert_eq!(
        run_python(&first.python, "import whole, cloudify.dispatch; print(whole.x)"),
        "1"
    );
    let events = recorder.0.lock().join("\n");
    assert!(
        events.contains("Installed plugin whole on node1: Python 3."),
        "{events}"
    );

    // The environment of a plugin that bundles the library can be the base environment for others.
    let environments = node.start(
        Arc::clone(&package_source) as Arc<dyn PackageSource>,
        Some(first.python.clone()),
    );
    let bare = environments.provide(&plugin_spec("bare"), &recorder).await.unwrap();
    assert_eq!(
        run_python(&bare.python, "import bare, cloudify.dispatch; print(bare.x)"),
        "2"
    );
    let second = environments.provide(&plugin_spec("second"), &recorder).await.unwrap();
    let origin = "import cloudify, sys, whole; print(cloudify.__file__.startswith(sys.prefix))";
    assert_eq!(
        run_python(&second.python, origin),
        "True",
        "the base packages follow the wagon's own"
    );
    let same = environments.provide(&with_library, &recorder).await.unwrap();
    assert_eq!(
        same.python, first.python,
        "a restarted manager reuses the existing environment"
    );
    let script = environments.provide(&PluginSpec::default(), &recorder).await.unwrap();
    assert_eq!(script.python, first.python);

    let own = PluginSpec {
        source: Some("own".into()),
        package_name: None,
        ..plugin_spec("")
    };
    let built = environments.provide(&own, &recorder).await.unwrap();
    assert_eq!(
        run_python(&built.python, "import own, cloudify.dispatch; print(own.x)"),
        "3"
    );
    let owner = |path: &Path| std::os::unix::fs::MetadataExt::uid(&path.metadata().unwrap());
    let packages = PathBuf::from(run_python(&built.python, "import own; print(own.__file__)"));
    assert_eq!(
        owner(&packages),
        owner(node.dir.path()),
        "the account that built it can't change it"
    );
    let deleted = PluginSpec {
        deployment: "2".into(),
        ..own.clone()
    };
    let deleted_environment = environments.provide(&deleted, &recorder).await.unwrap();
    environments.inner.remove_unused().await.unwrap();
    assert!(
        built.python.exists() && !deleted_environment.python.exists(),
        "the environment is removed with its deployment"
    );

    let rejection = async |plugin_spec: PluginSpec| environments.provide(&plugin_spec, &recorder).await.unwrap_err();
    let old = rejection(plugin_spec("old")).await;
    assert!(
        old.message.contains("Python 2.5") && old.kind == ErrorKind::NonRecoverable,
        "{old:?}"
    );
    let broken = rejection(plugin_spec("broken")).await;
    assert!(broken.message.contains("broken-1.0-py3-none-any.whl"), "{broken:?}");
    assert!(
        rejection(plugin_spec("nope"))
            .await
            .message
            .contains("cfy plugins upload")
    );
    let missing_source = PluginSpec {
        source: Some("nowhere".into()),
        ..own.clone()
    };
    assert!(
        rejection(PluginSpec {
            deployment: "3".into(),
            ..missing_source
        })
        .await
        .message
        .contains("plugins/nowhere")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_chooses_neither_the_arguments_of_a_global_plugin_nor_the_plugin_of_a_hook() {
    let node = Node::new();
    let mut package_source = MockPackageSource::default();
    for package in ["shared", "own"] {
        package_source.upload(package, "py3", vec![wheel(package, "", &[])]);
    }
    package_source.plugins[0].visibility = "global".into();
    let environments = node.start(Arc::new(package_source), None);
    for (package, expected) in [("shared", 0), ("own", 1)] {
        let mut spec = plugin_spec(package);
        spec.install_arguments = Some("/tmp/other.whl".into());
        let resolved = environments.inner.resolve(&spec).await.unwrap().unwrap();
        assert!(matches!(resolved.1, BuildSource::Upload { arguments, .. } if arguments.len() == expected));
        spec.allowed_uploads = Some(Vec::new());
        assert!(environments.inner.resolve(&spec).await.is_err());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_build_in_advance_serves_every_blueprint_without_install_arguments() {
    let (node, package_source) = node_with_included_wheels();
    let wagon = package_source.plugins[0].clone();
    let environments = node.start(package_source, None);
    let recorder = EventRecorder::default();
    let python_of = async |spec: &PluginSpec| environments.provide(spec, &recorder).await.unwrap().python;
    let plain = plugin_spec("bare");
    let mut with_arguments = plain.clone();
    with_arguments.install_arguments = Some("--no-compile".into());
    let is_compiled = |python: &Path| {
        let script = "import bare, os; print(os.path.exists(bare.__cached__))";
        run_python(python, &format!("import sys; sys.dont_write_bytecode = True; {script}"))
    };

    environments.install(wagon.clone()).await.unwrap();
    let original = python_of(&plain).await;
    assert_eq!(is_compiled(&original), "True");
    assert_eq!(*recorder.0.lock(), [""; 0], "the operation has waited for a build");

    let rebuilt = python_of(&with_arguments).await;
    assert_eq!(is_compiled(&rebuilt), "False");
    environments.install(wagon.clone()).await.unwrap();
    assert_eq!(python_of(&plain).await, rebuilt);
    assert_eq!(python_of(&with_arguments).await, rebuilt);

    // An operation may still run in the replaced environment, which therefore lasts as long as the plugin.
    environments.inner.store.remove_unlinked().unwrap();
    assert_eq!(is_compiled(&original), "True");
    environments.uninstall(&wagon).unwrap();
    environments.inner.store.remove_unlinked().unwrap();
    assert!(!original.exists() && !rebuilt.exists());
}

/// Starts a node whose base environment comes from stub wheels, and that has the plugin `bare`.
fn node_with_included_wheels() -> (Node, Arc<MockPackageSource>) {
    let node = Node::new();
    let wheels = node.dir.path().join("wheels");
    std::fs::create_dir(&wheels).unwrap();
    let library = "cloudify_common-7.0.5.dist-info";
    let metadata = "Metadata-Version: 2.1\nName: cloudify-common\nVersion: 7.0.5\nProvides-Extra: dispatcher\n";
    let files = [
        ("cloudify/__init__.py".to_owned(), "version = 7"),
        ("cloudify/dispatch.py".to_owned(), ""),
        (format!("{library}/METADATA"), metadata),
        (
            format!("{library}/WHEEL"),
            "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        ),
        (format!("{library}/RECORD"), ""),
    ];
    let library = ("cloudify_common-7.0.5-py3-none-any.whl".to_owned(), zipped(&files));
    let names = ["setuptools", "virtualenv", "legacy_cgi", "async_timeout", "pyyaml"];
    let others = names.map(|name| wheel(name, "", &[]));
    let imp = wheel("zombie_imp", "", &[("zombie_imp.py", "")]);
    for (name, content) in others.into_iter().chain([library, imp]) {
        std::fs::write(wheels.join(name), content).unwrap();
    }
    let mut package_source = MockPackageSource::default();
    package_source.upload("bare", "py3", vec![wheel("bare", "", &[("bare.py", "x = 2")])]);
    (node, Arc::new(package_source))
}

#[tokio::test(flavor = "multi_thread")]
async fn every_kind_of_damage_makes_an_environment_be_built_again() {
    let (node, package_source) = node_with_included_wheels();
    // Each call is the first one of a new manager.
    let provide = async || {
        let environments = node.start(package_source.clone(), None);
        let provided = environments
            .provide(&plugin_spec("bare"), &EventRecorder::default())
            .await;
        let python = provided.unwrap().python;
        let values = run_python(&python, "import bare, cloudify; print(bare.x, cloudify.version)");
        assert_eq!(values, "2 7", "the library must come from the included wheels");
        python
    };
    let file_of =
        |python: &Path, module: &str| run_python(python, &format!("import {module}; print({module}.__file__)"));
    let manifest_of = |python: &Path| python.parent().unwrap().with_file_name(crate::manifest::FILE);
    let replace_interpreter = |python: &Path, script: &str| {
        std::fs::remove_file(python).unwrap();
        conclave_runtime::durable::write(python, format!("#!/bin/sh\n{script}").as_bytes(), 0o755).unwrap();
    };
    let other_version = r#"echo '[3, 99, "x86_64"]'"#;
    type Damage<'a> = &'a dyn Fn(&Path);
    let damages: [(&str, Damage); 8] = [
        ("an empty file", &|python| {
            std::fs::write(file_of(python, "bare"), "").unwrap()
        }),
        ("a file of the same size", &|python| {
            std::fs::write(file_of(python, "bare"), "x = 3").unwrap()
        }),
        ("an empty manifest", &|python| {
            std::fs::write(manifest_of(python), "").unwrap()
        }),
        ("a missing interpreter", &|python| std::fs::remove_file(python).unwrap()),
        ("another Python version", &|python| {
            replace_interpreter(python, other_version)
        }),
        ("another Python version without a manifest", &|python| {
            std::fs::remove_file(manifest_of(python)).unwrap();
            replace_interpreter(python, other_version);
        }),
        ("a power cut without a manifest", &|python| {
            let metadata = Path::new(&file_of(python, "bare")).with_file_name("bare-1.0.dist-info/METADATA");
            std::fs::write(metadata, "").unwrap();
            std::fs::remove_file(manifest_of(python)).unwrap();
        }),
        ("a damaged base", &|python| {
            std::fs::write(file_of(python, "cloudify"), "").unwrap()
        }),
    ];
    let mut python = provide().await;
    for (name, damage) in damages {
        assert_eq!(provide().await, python, "a valid environment is kept");
        damage(&python);
        let rebuilt = provide().await;
        assert_ne!(rebuilt, python, "{name}");
        python = rebuilt;
    }
    std::fs::remove_file(manifest_of(&python)).unwrap();
    assert_eq!(
        provide().await,
        python,
        "a valid environment of an earlier release is kept"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_existing_plugin_gets_a_package_that_its_base_lacks() {
    let (node, package_source) = node_with_included_wheels();
    let provide = async || {
        let environments = node.start(package_source.clone(), None);
        let provided = environments
            .provide(&plugin_spec("bare"), &EventRecorder::default())
            .await;
        provided.unwrap().python
    };
    let python = provide().await;
    let module = PathBuf::from(run_python(&python, "import zombie_imp; print(zombie_imp.__file__)"));
    let packages = module.parent().unwrap();
    // This leaves the base as a release without the package has built it.
    let base = packages.ancestors().nth(3).unwrap();
    let mut removal = Command::new("sh");
    removal.args(["-c", "rm -r zombie_imp*"]).current_dir(packages);
    assert!(removal.status().unwrap().success());
    let version = Manifest::read(base).unwrap().unwrap().python;
    let manifest = serde_json::to_vec(&Manifest::create(base, version, None).unwrap()).unwrap();
    std::fs::write(base.join(crate::manifest::FILE), manifest).unwrap();

    for _ in 0..2 {
        assert_eq!(provide().await, python, "the plugin is not built again");
        let found = run_python(&python, "import bare, zombie_imp; print(zombie_imp.__file__)");
        assert_eq!(Path::new(&found), module);
        assert!(!packages.join(crate::builder::BASE_LINK_FILE).exists());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn another_upload_is_selected_when_a_python_version_is_removed() {
    let mut node = Node::new();
    let python = node.dir.path().join("python3.99");
    let script = format!("#!/bin/sh\necho '[3, 99, \"{}\"]'", std::env::consts::ARCH);
    conclave_runtime::durable::write(&python, script.as_bytes(), 0o755).unwrap();
    node.interpreters = vec![python.clone()];
    let mut package_source = MockPackageSource::default();
    let compiled = format!("both-1.0-cp399-cp399-linux_{}.whl", std::env::consts::ARCH);
    package_source.upload("both", "py399", vec![(compiled, Vec::new())]);
    package_source.upload("both", "py3", vec![wheel("both", "", &[])]);
    let uploads = package_source.plugins.clone();
    let environments = node.start(Arc::new(package_source), None);
    let selected = async || environments.inner.select_upload(uploads.clone()).await.unwrap().id;
    assert_eq!(selected().await, uploads[0].id);
    std::fs::remove_file(python).unwrap();
    assert_eq!(selected().await, uploads[1].id);
}
