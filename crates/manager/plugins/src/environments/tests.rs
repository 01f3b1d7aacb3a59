//! Environments made by this machine's Python and its pip, from packages that are written here: nothing comes from an index.

use std::collections::HashMap;
use std::io::{Cursor, Write};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use conclave_operations::{End, ErrorKind, Origin, ServiceError};
use conclave_types::Package;

use super::*;

/// A library that can dispatch, as far as installing goes.
const LIBRARY: &[(&str, &str)] = &[("cloudify/__init__.py", ""), ("cloudify/dispatch.py", "")];

/// A wheel of pure Python; `needs` are lines of its metadata.
fn wheel(name: &str, needs: &str, files: &[(&str, &str)]) -> (String, Vec<u8>) {
    let info = format!("{name}-1.0.dist-info");
    let record: Vec<String> = files.iter().map(|(path, _)| format!("{path},,")).collect();
    let mut all: Vec<(String, String)> = files
        .iter()
        .map(|(path, text)| ((*path).into(), (*text).into()))
        .collect();
    all.push((
        format!("{info}/METADATA"),
        format!("Metadata-Version: 2.1\nName: {name}\nVersion: 1.0\n{needs}"),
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
struct Shelf {
    plugins: Vec<Wagon>,
    files: HashMap<String, Vec<(String, Vec<u8>)>>,
    told: Mutex<Vec<String>>,
}

impl Shelf {
    /// Puts a wagon of these wheels on it.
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
impl Supplies for Shelf {
    async fn plugins(&self, _: &str, package: &str) -> Result<Vec<Wagon>, OperationError> {
        Ok(self
            .plugins
            .iter()
            .filter(|one| one.package.name == package)
            .cloned()
            .collect())
    }

    async fn deployment(&self, _: &str, id: &str) -> Result<i64, OperationError> {
        id.parse().map_err(recoverable)
    }

    async fn deployments_known(&self, _: &[i64]) -> Option<Vec<i64>> {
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
        self.plugins.iter().any(|one| one.id == id)
    }

    async fn tell(&self, _: Uuid, state: &str, _: Option<&str>) {
        self.told.lock().unwrap().push(state.into());
    }
}

#[derive(Default)]
struct Listener(Mutex<Vec<String>>);

#[async_trait::async_trait]
impl OperationServices for Listener {
    async fn log(&self, _: &str, _: &str) {}

    async fn event(&self, text: &str) {
        self.0.lock().unwrap().push(text.into());
    }

    async fn resource(&self, path: &str, _: Origin) -> Result<bytes::Bytes, ServiceError> {
        Err(ServiceError::NotFound(path.into()))
    }

    async fn instances(&self, _: &[String]) -> Result<Vec<End>, ServiceError> {
        Ok(Vec::new())
    }

    async fn update_instance(&self, _: &str, version: i32, _: &Map<String, Value>) -> Result<i32, ServiceError> {
        Ok(version)
    }
}

struct Node {
    folder: tempfile::TempDir,
    tasks: Tasks,
}

impl Node {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        std::fs::set_permissions(folder.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
        let tasks = Tasks::new("test");
        Self { folder, tasks }
    }

    fn start(&self, supplies: Arc<dyn Supplies>, python: Option<PathBuf>) -> PluginEnvironments {
        let options = EnvironmentsOptions {
            root: self.folder.path().join("environments"),
            account: Account::for_children("nobody").unwrap(),
            python,
            interpreters: Vec::new(),
            me: "node1".into(),
        };
        PluginEnvironments::start(options, supplies, &self.tasks).unwrap()
    }
}

fn need(package: &str) -> PluginNeed {
    PluginNeed {
        tenant: "default_tenant".into(),
        deployment: "1".into(),
        blueprint: "bp".into(),
        name: "p".into(),
        package_name: Some(package.into()),
        ..PluginNeed::default()
    }
}

fn prints(python: &Path, program: &str) -> String {
    let output = Command::new(python).args(["-c", program]).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn plugins_are_installed_once_and_share_a_library() {
    let node = Node::new();
    let mut shelf = Shelf::default();
    shelf.upload(
        "whole",
        "py3",
        vec![
            wheel("whole", "Requires-Dist: cloudify_common\n", &[("whole.py", "x = 1")]),
            wheel("cloudify_common", "", LIBRARY),
        ],
    );
    shelf.upload("bare", "py3", vec![wheel("bare", "", &[("bare.py", "x = 2")])]);
    shelf.upload(
        "old",
        "py25",
        vec![("old-1.0-cp25-cp25m-linux_i386.whl".into(), Vec::new())],
    );
    shelf.upload(
        "broken",
        "py3",
        vec![("broken-1.0-py3-none-any.whl".into(), b"no zip".to_vec())],
    );
    // Its build needs nothing but itself.
    let backend = "import zipfile
def build_wheel(folder, *_):
    name = 'own-1.0-py3-none-any.whl'
    with zipfile.ZipFile(folder + '/' + name, 'w') as wheel:
        wheel.write('own.py')
        wheel.writestr('own-1.0.dist-info/METADATA', 'Metadata-Version: 2.1\\nName: own\\nVersion: 1.0\\n')
        wheel.writestr('own-1.0.dist-info/WHEEL', 'Wheel-Version: 1.0\\nRoot-Is-Purelib: true\\nTag: py3-none-any\\n')
        wheel.writestr('own-1.0.dist-info/RECORD', '')
    return name
";
    let project = "[build-system]\nrequires = []\nbuild-backend = 'backend'\nbackend-path = ['.']\n\
                   [project]\nname = 'own'\nversion = '1.0'\n";
    let source = [
        ("own.py", "x = 3"),
        ("backend.py", backend),
        ("pyproject.toml", project),
    ];
    let source = source.map(|(name, text)| (name.to_owned(), text.as_bytes().to_vec()));
    shelf
        .files
        .insert("blueprints/default_tenant/bp/plugins/own".into(), source.to_vec());
    let shelf = Arc::new(shelf);

    let environments = node.start(Arc::clone(&shelf) as Arc<dyn Supplies>, None);
    let listener = Listener::default();
    let whole = need("whole");
    let asked = (0..10).map(|_| environments.provide(&whole, &listener));
    let provided = futures::future::join_all(asked).await;
    let first = provided[0].as_ref().unwrap();
    assert!(provided.iter().all(|other| other.as_ref().unwrap() == first));
    assert_eq!(
        *shelf.told.lock().unwrap(),
        ["installing", "installed"],
        "one installation for all ten"
    );
    assert_eq!(first.plugin["package_version"], "1.0");
    assert_eq!(
        prints(&first.python, "import whole, cloudify.dispatch; print(whole.x)"),
        "1"
    );
    let said = listener.0.lock().unwrap().join("\n");
    assert!(said.contains("Installed plugin whole on node1: Python 3."), "{said}");

    // What one plugin has brought may as well be the library of others.
    let environments = node.start(Arc::clone(&shelf) as Arc<dyn Supplies>, Some(first.python.clone()));
    let bare = environments.provide(&need("bare"), &listener).await.unwrap();
    assert_eq!(
        prints(&bare.python, "import bare, cloudify.dispatch; print(bare.x)"),
        "2"
    );
    let same = environments.provide(&whole, &listener).await.unwrap();
    assert_eq!(
        same.python, first.python,
        "a manager that starts again finds what is there"
    );
    let script = environments.provide(&PluginNeed::default(), &listener).await.unwrap();
    assert_eq!(script.python, first.python);

    let own = PluginNeed {
        source: Some("own".into()),
        package_name: None,
        ..need("")
    };
    let built = environments.provide(&own, &listener).await.unwrap();
    assert_eq!(
        prints(&built.python, "import own, cloudify.dispatch; print(own.x)"),
        "3"
    );
    let owner = |path: &Path| std::os::unix::fs::MetadataExt::uid(&path.metadata().unwrap());
    let packages = PathBuf::from(prints(&built.python, "import own; print(own.__file__)"));
    assert_eq!(
        owner(&packages),
        owner(node.folder.path()),
        "the account that built it can't change it"
    );
    let gone = PluginNeed {
        deployment: "2".into(),
        ..own.clone()
    };
    let of_gone = environments.provide(&gone, &listener).await.unwrap();
    environments.inner.clear().await;
    assert!(
        built.python.exists() && !of_gone.python.exists(),
        "it goes with its deployment"
    );

    let refusal = async |need: PluginNeed| environments.provide(&need, &listener).await.unwrap_err();
    let old = refusal(need("old")).await;
    assert!(
        old.message.contains("Python 2.5") && old.kind == ErrorKind::NonRecoverable,
        "{old:?}"
    );
    let broken = refusal(need("broken")).await;
    assert!(broken.message.contains("broken-1.0-py3-none-any.whl"), "{broken:?}");
    assert!(refusal(need("nope")).await.message.contains("cfy plugins upload"));
    let nowhere = PluginNeed {
        source: Some("nowhere".into()),
        ..own.clone()
    };
    assert!(
        refusal(PluginNeed {
            deployment: "3".into(),
            ..nowhere
        })
        .await
        .message
        .contains("plugins/nowhere")
    );
}
