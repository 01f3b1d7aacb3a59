//! The benchmark scenarios and how they are timed. Consecutive trials write to different nodes.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::content::{StagingArea, ensure_same_content, small_content};
use crate::results::Trials;
use crate::subject::{FILES_PORT, NODES, Subject, WAIT_TIMEOUT, WriteMethod};
use crate::visible::{ExpectedContent, ExpectedFile, wait_until_visible};

/// Range of the random delay before a trial, so that trials are not synchronized with periodic tasks.
const JITTER_MS: std::ops::Range<u64> = 0..100;
/// Name of the file into which each `Insert` trial inserts another byte.
const EDITED_FILE: &str = "edited";

/// What is brought to the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Scenario {
    /// One small new file.
    Small,
    /// 1,000 files of 4 KiB.
    Set,
    /// One large new file.
    Large,
    /// One byte more in the middle of a large file that is there.
    Insert,
}

/// A write to one node, and the files that it is expected to produce on all nodes.
struct TimedWrite<'a, S> {
    subject: &'a S,
    node: u8,
    method: WriteMethod,
    expected: Vec<ExpectedFile>,
}

impl<S: Subject> TimedWrite<'_, S> {
    /// Performs the write with `on_disk`, which blocks, or with `by_api`. Returns the time until all expected files are
    /// visible.
    async fn measure(
        self,
        on_disk: impl FnOnce() -> std::io::Result<()> + Send + 'static,
        by_api: impl Future<Output = Result<()>>,
    ) -> Result<Duration> {
        tokio::time::sleep(Duration::from_millis(rand::random_range(JITTER_MS))).await;
        let since = Instant::now();
        let expected = self.expected;
        let waiting = tokio::task::spawn_blocking(move || wait_until_visible(expected, since, WAIT_TIMEOUT));
        match self.method {
            WriteMethod::Api => by_api.await?,
            WriteMethod::Disk => {
                tokio::task::spawn_blocking(on_disk).await?.context("change the tree")?;
                self.subject.notify_change(self.node).await?;
            }
        }
        waiting.await?
    }
}

impl Scenario {
    /// Returns the scenario's key in the results.
    pub fn key(self) -> &'static str {
        match self {
            Self::Small => "small",
            Self::Set => "set",
            Self::Large => "large",
            Self::Insert => "insert",
        }
    }

    /// Returns the scenario's description for the table.
    pub fn description(self) -> &'static str {
        match self {
            Self::Small => "one file of 100 bytes",
            Self::Set => "1,000 files of 4 KiB as one set",
            Self::Large => "one large file",
            Self::Insert => "one byte inserted in its middle",
        }
    }

    /// Runs `count` trials.
    pub async fn run<S: Subject>(
        self,
        subject: &S,
        staging: &StagingArea,
        method: WriteMethod,
        count: usize,
        trials: &mut Trials,
    ) -> Result<()> {
        if matches!(self, Self::Large | Self::Insert) {
            trials.set_file_size(staging.large_bytes);
        }
        if self == Self::Insert {
            // The file to insert into already exists if the other write method ran first.
            ensure_edited_file(subject, staging).await?;
        }
        for number in 0..count {
            let node = NODES[number % NODES.len()];
            match self {
                Self::Small => small_file_trial(subject, staging, method, node, number, trials).await,
                Self::Set => file_set_trial(subject, staging, method, node, number, trials).await,
                Self::Large => large_file_trial(subject, staging, method, node, number, trials).await,
                Self::Insert => insert_trial(subject, staging, method, node, trials).await,
            }
            .with_context(|| format!("trial {}", number + 1))?;
        }
        Ok(())
    }
}

async fn small_file_trial<S: Subject>(
    subject: &S,
    staging: &StagingArea,
    method: WriteMethod,
    node: u8,
    number: usize,
    trials: &mut Trials,
) -> Result<()> {
    let content = small_content();
    let name = format!("{}-{number}", method.key());
    let source = staging.create_file("small", &content)?;
    let expected = NODES.map(|node| ExpectedFile {
        path: subject.dir(node).join(&name),
        content: ExpectedContent::Bytes(content.clone()),
    });
    let path = subject.dir(node).join(&name);
    let write = TimedWrite {
        subject,
        node,
        method,
        expected: expected.into(),
    };
    let on_disk = move || std::fs::write(path, content);
    trials.add(write.measure(on_disk, subject.put(node, &name, &source)).await?);
    Ok(())
}

async fn file_set_trial<S: Subject>(
    subject: &S,
    staging: &StagingArea,
    method: WriteMethod,
    node: u8,
    number: usize,
    trials: &mut Trials,
) -> Result<()> {
    let name = format!("set-{}-{number}", method.key());
    let files = staging.create_set(&name)?;
    let dir = staging.path(&name);
    let archive = conclave_archive::pack_tar_gz(&dir, &name)?;
    let mut expected = Vec::new();
    for node in NODES {
        let dir = subject.sets_dir(node, method).join(&name);
        expected.extend(files.iter().map(|(file, content)| ExpectedFile {
            path: dir.join(file),
            content: ExpectedContent::Bytes(content.clone()),
        }));
    }
    let destination = subject.sets_dir(node, method).join(&name);
    let write = TimedWrite {
        subject,
        node,
        method,
        expected,
    };
    let on_disk = move || std::fs::rename(dir, destination);
    trials.add(write.measure(on_disk, subject.put_set(node, archive)).await?);
    Ok(())
}

/// Replicates a large staged file to all nodes under the same name, and returns the time taken.
async fn replicate<S: Subject>(
    subject: &S,
    staging: &StagingArea,
    method: WriteMethod,
    node: u8,
    name: &str,
) -> Result<Duration> {
    let source = staging.path(name);
    let length = std::fs::metadata(&source)?.len();
    let paths = NODES.map(|node| subject.dir(node).join(name));
    let expected = paths.clone().map(|path| ExpectedFile {
        path,
        content: ExpectedContent::Length(length),
    });
    let write = TimedWrite {
        subject,
        node,
        method,
        expected: expected.into(),
    };
    let destination = subject.dir(node).join(name);
    let copy = match method {
        WriteMethod::Disk => staging.copy(&source)?,
        WriteMethod::Api => PathBuf::new(),
    };
    let on_disk = move || std::fs::rename(copy, destination);
    let time = write.measure(on_disk, subject.put(node, name, &source)).await?;
    for replica in paths {
        ensure_same_content(&source, &replica)?;
    }
    Ok(time)
}

/// Runs one large-file trial. Each trial uses a new name, because Syncthing's watcher waits longer for a recently
/// deleted path.
async fn large_file_trial<S: Subject>(
    subject: &S,
    staging: &StagingArea,
    method: WriteMethod,
    node: u8,
    number: usize,
    trials: &mut Trials,
) -> Result<()> {
    let name = format!("large-{}-{number}", method.key());
    let source = staging.create_large(&name)?;
    trials.add(replicate(subject, staging, method, node, &name).await?);
    std::fs::remove_file(source)?;
    remove(subject, node, &name).await
}

async fn remove<S: Subject>(subject: &S, node: u8, name: &str) -> Result<()> {
    let paths = NODES.map(|node| subject.dir(node).join(name));
    std::fs::remove_file(subject.dir(node).join(name))?;
    subject.scan_now(node).await?;
    let deleted = || async { paths.iter().all(|replica| !replica.exists()).then_some(()) };
    let deleted = conclave_chaos_tests::poll_until(WAIT_TIMEOUT, deleted).await;
    deleted.with_context(|| format!("the deletion of {name} was not replicated"))
}

async fn ensure_edited_file<S: Subject>(subject: &S, staging: &StagingArea) -> Result<()> {
    if !staging.path(EDITED_FILE).exists() {
        staging.create_large(EDITED_FILE)?;
        replicate(subject, staging, subject.write_methods()[0], NODES[0], EDITED_FILE).await?;
    }
    Ok(())
}

async fn insert_trial<S: Subject>(
    subject: &S,
    staging: &StagingArea,
    method: WriteMethod,
    node: u8,
    trials: &mut Trials,
) -> Result<()> {
    staging.insert(EDITED_FILE)?;
    let transferred = subject.transferred_bytes().await?;
    let sent_before = sent_bytes_by_connection(&subject.addresses())?;
    let time = replicate(subject, staging, method, node, EDITED_FILE).await?;
    let transferred = subject.transferred_bytes().await? - transferred;
    // An API client uploads the entire file over the same port, which would distort the count.
    let wire = match method {
        WriteMethod::Disk => Some(sent_bytes_between(
            &sent_before,
            &self::sent_bytes_by_connection(&subject.addresses())?,
        )),
        WriteMethod::Api => None,
    };
    trials.add(time);
    trials.add_traffic(transferred, wire);
    Ok(())
}

/// Returns the bytes sent by each end of each file replication connection, keyed by local and peer address. This is the
/// kernel's count, which includes encryption overhead but not packet headers.
fn sent_bytes_by_connection(nodes: &[String]) -> Result<BTreeMap<(String, String), u64>> {
    let filter = format!("( sport = :{FILES_PORT} or dport = :{FILES_PORT} )");
    let output = std::process::Command::new("ss")
        .args(["-tinHO", "state", "established", &filter])
        .output()
        .context("start ss")?;
    ensure!(
        output.status.success(),
        "ss: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    let is_node = |end: &str| {
        end.rsplit_once(':')
            .is_some_and(|(address, port)| port == FILES_PORT.to_string() && nodes.iter().any(|node| node == address))
    };
    let mut all = BTreeMap::new();
    for line in String::from_utf8_lossy(&output.stdout).lines() {
        let mut fields = line.split_whitespace().skip(2);
        let (Some(local), Some(peer)) = (fields.next(), fields.next()) else {
            continue;
        };
        if is_node(local) || is_node(peer) {
            let sent = fields.find_map(|field| field.strip_prefix("bytes_sent:"));
            let sent = sent.and_then(|bytes| bytes.parse().ok()).unwrap_or_default();
            all.insert((local.to_owned(), peer.to_owned()), sent);
        }
    }
    Ok(all)
}

/// Returns the bytes sent between two snapshots. Connections that have closed in the meantime are not counted.
fn sent_bytes_between(before: &BTreeMap<(String, String), u64>, after: &BTreeMap<(String, String), u64>) -> u64 {
    let increase =
        |(ends, sent): (&(String, String), &u64)| sent.saturating_sub(before.get(ends).copied().unwrap_or_default());
    after.iter().map(increase).sum()
}
