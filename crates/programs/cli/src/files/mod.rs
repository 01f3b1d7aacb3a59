//! `conclave files`: accesses the replicated resource files through the local node.
//!
//! Paths are relative to the resource directory. Non-text bytes in a path are written as `\xNN`, and a backslash as
//! `\\`. Exit codes are the same as for `conclave cluster`. In addition, `status` exits with 1 if the node's files are
//! not in sync, and `scrub` exits with 1 if some damage is not repaired yet.

mod quarantine;
mod space;

use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use clap::Subcommand;
use conclave_filesync::{EntryInfo, Expected, FilePath, FilesClient, Modified, RestorePoint};
use conclave_runtime::clock;
use serde_json::json;

use crate::cluster::{NodeArgs, identity};

/// File mode for content that is read from standard input.
const STDIN_FILE_MODE: u32 = 0o644;

#[derive(Subcommand)]
pub(crate) enum FilesCommand {
    /// Show this node's replication progress and errors. Exits with 1 if files are missing.
    Status(NodeArgs),
    /// Show what uses this node's disk and what can be freed, and optionally free it.
    Space(space::SpaceArgs),
    /// List a directory or a file.
    #[command(after_help = "Example:\n  conclave files ls tenant-resources/default_tenant")]
    Ls {
        #[command(flatten)]
        node: NodeArgs,
        /// Path in the resource directory [default: its root].
        path: Option<String>,
    },
    /// Print a file's content.
    Cat {
        #[command(flatten)]
        node: NodeArgs,
        /// Path in the resource directory.
        path: String,
        /// A version that `versions` lists [default: the current one].
        #[arg(long)]
        version: Option<u64>,
    },
    /// Write a file atomically, and replicate it to all nodes.
    #[command(after_help = "Example:\n  conclave files put config.json tenant-resources/default_tenant/config.json")]
    Put {
        #[command(flatten)]
        node: NodeArgs,
        /// The local file to read, or `-` for standard input.
        file: PathBuf,
        /// Destination path in the resource directory.
        path: String,
        /// Fail unless the destination has this version. 0 requires that it does not exist.
        #[arg(long)]
        expect: Option<u64>,
    },
    /// Delete a file or a whole directory on all nodes.
    Rm {
        #[command(flatten)]
        node: NodeArgs,
        /// Path in the resource directory.
        path: String,
        /// Fail unless the path has this version. A directory's version does not cover the files in it.
        #[arg(long)]
        expect: Option<u64>,
    },
    /// List the versions of a file, with the current one last, or the deleted files of a resource directory.
    Versions {
        #[command(flatten)]
        node: NodeArgs,
        /// Path in the resource directory.
        path: String,
    },
    /// Restore a previous version of a file, or a whole directory as it was at a time.
    #[command(after_help = "Example:\n  conclave files restore global-resources --to-time 2027-01-05T09:30:00Z")]
    Restore {
        #[command(flatten)]
        node: NodeArgs,
        /// Path in the resource directory.
        path: String,
        /// A version that `versions` lists [default: the previous one].
        #[arg(long)]
        version: Option<u64>,
        /// Restore everything below the path as it was at this time, such as 2027-01-05T09:30:00Z. Files that were
        /// created later are removed. Exits with 1 if the earlier version of a file has expired.
        #[arg(long, conflicts_with = "version")]
        to_time: Option<jiff::Timestamp>,
        /// With --to-time, list the changes without making them.
        #[arg(long, requires = "to_time")]
        dry_run: bool,
    },
    /// Verify all chunks and files on this node, and repair any damage.
    Scrub(NodeArgs),
    /// Manage the files that were kept because the database does not account for them.
    #[command(subcommand)]
    Quarantine(quarantine::QuarantineCommand),
}

fn connect(node: &NodeArgs) -> Result<FilesClient> {
    let config = node.load()?;
    let address = config.node.address.to_string();
    Ok(FilesClient::new(&identity(&config)?, &address, config.ports.files)?)
}

fn parse(text: &str) -> Result<FilePath> {
    FilePath::from_text(text).with_context(|| format!("{text:?} is not a valid resource path"))
}

fn expected(version: Option<u64>) -> Expected {
    match version {
        None => Expected::Anything,
        Some(0) => Expected::Nothing,
        Some(version) => Expected::Version(version),
    }
}

pub(crate) async fn run(command: FilesCommand) -> Result<ExitCode> {
    match command {
        FilesCommand::Status(node) => return status(&node).await,
        FilesCommand::Space(args) => return space::run(args).await,
        FilesCommand::Ls { node, path } => {
            let path = path.map(|path| parse(&path)).transpose()?;
            let path = path.as_ref().map_or(b"".as_slice(), |path| path.as_bytes());
            let listed = connect(&node)?.list(path).await?;
            node.print_result(&json!({ "entries": listed }), &format_table(&listed, None));
        }
        FilesCommand::Cat { node, path, version } => {
            if node.is_json() {
                bail!("--json cannot be used with cat");
            }
            let mut out = std::io::stdout().lock();
            connect(&node)?.read(&parse(&path)?, version, &mut out).await?;
            out.flush().context("write to standard output")?;
        }
        FilesCommand::Put {
            node,
            file,
            path,
            expect,
        } => put(&node, file, &path, expected(expect)).await?,
        FilesCommand::Rm { node, path, expect } => remove(&node, &path, expected(expect)).await?,
        FilesCommand::Versions { node, path } => {
            let path = parse(&path)?;
            let versions = connect(&node)?.versions(&path).await?;
            node.print_result(&json!({ "versions": versions }), &format_table(&versions, Some(&path)));
        }
        FilesCommand::Restore {
            node,
            path,
            to_time: Some(time),
            dry_run,
            ..
        } => {
            let point = RestorePoint {
                time,
                is_dry_run: dry_run,
            };
            return restore_directory(&node, &path, point).await;
        }
        FilesCommand::Restore {
            node, path, version, ..
        } => {
            let client = connect(&node)?;
            let file = parse(&path)?;
            let before = client.current_version(&file).await?;
            let version = client.restore(&file, version).await?;
            let is_changed = client.current_version(&file).await? != before;
            print_version(&node, &path, is_changed.then_some("restored"), version);
        }
        FilesCommand::Quarantine(command) => quarantine::run(command).await?,
        FilesCommand::Scrub(node) => return scrub(&node).await,
    }
    Ok(ExitCode::SUCCESS)
}

/// `action` is absent if the path already had that entry.
fn print_version(node: &NodeArgs, path: &str, action: Option<&str>, version: u64) {
    let text = format!("{path}: {}, version {version}", action.unwrap_or("unchanged"));
    node.print_change(action.is_some(), json!({ "path": path, "version": version }), &text);
}

async fn remove(node: &NodeArgs, path: &str, expected: Expected) -> Result<()> {
    let client = connect(node)?;
    let file = parse(path)?;
    if client.current_version(&file).await?.is_none() {
        let text = format!("{path}: does not exist");
        node.print_change(false, json!({ "path": path, "version": null }), &text);
        return Ok(());
    }
    let version = client.remove(&file, expected).await?;
    print_version(node, path, Some("removed"), version);
    Ok(())
}

async fn restore_directory(node: &NodeArgs, path: &str, point: RestorePoint) -> Result<ExitCode> {
    if point.time > clock::now() {
        bail!("--to-time: {} is in the future", point.time);
    }
    let report = connect(node)?.restore_directory(&parse(path)?, point).await?;
    let mut lines = Vec::from_iter(report.restored.iter().map(|path| format!("restore {path}")));
    lines.extend(report.removed.iter().map(|path| format!("remove  {path}")));
    let unavailable = |path| format!("! {path} stays as it is, because its version of that time is gone");
    lines.extend(report.unavailable.iter().map(unavailable));
    if report.held_deletions > 0 {
        lines.push(format!(
            "restore {} files that the mass-delete guard has held",
            report.held_deletions
        ));
    }
    lines.push(match report.version {
        Some(version) => format!("{path}: restored to {}, version {version}", point.time),
        None if report.held_deletions > 0 && !point.is_dry_run => format!("{path}: restored to {}", point.time),
        None => format!("{path}: nothing was changed"),
    });
    let is_changed = !point.is_dry_run && (report.version.is_some() || report.held_deletions > 0);
    node.print_change(is_changed, serde_json::to_value(&report)?, &lines.join("\n"));
    Ok(if report.unavailable.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

async fn put(node: &NodeArgs, file: PathBuf, path: &str, expected: Expected) -> Result<()> {
    let client = connect(node)?;
    let destination = parse(path)?;
    let before = client.current_version(&destination).await?;
    let version = if file.as_os_str() == "-" {
        let now = clock::now();
        let modified = Modified {
            seconds: now.as_second(),
            nanoseconds: u32::try_from(now.subsec_nanosecond()).unwrap_or_default(),
        };
        client
            .put(
                &destination,
                std::io::stdin(),
                None,
                STDIN_FILE_MODE,
                modified,
                expected,
            )
            .await?
    } else {
        let source = std::fs::File::open(&file).with_context(|| format!("open {}", file.display()))?;
        let metadata = source
            .metadata()
            .with_context(|| format!("inspect {}", file.display()))?;
        if !metadata.is_file() {
            bail!(
                "{} is not a regular file: put the files of a directory one at a time",
                file.display()
            );
        }
        let modified = Modified {
            seconds: metadata.mtime(),
            nanoseconds: u32::try_from(metadata.mtime_nsec()).unwrap_or_default(),
        };
        client
            .put(
                &destination,
                source,
                Some(metadata.len()),
                metadata.mode() & 0o777,
                modified,
                expected,
            )
            .await?
    };
    let is_changed = client.current_version(&destination).await? != before;
    print_version(node, path, is_changed.then_some("put"), version);
    Ok(())
}

async fn status(node: &NodeArgs) -> Result<ExitCode> {
    let status = connect(node)?.status().await?;
    let mut lines = vec![
        format!(
            "applied version       {} (latest known: {})",
            status.applied, status.seen
        ),
        format!("pending files         {}", status.missing),
        format!(
            "pending chunks        {} ({} bytes)",
            status.missing_chunks, status.missing_bytes
        ),
        format!("pending local changes {}", status.edits),
        format!("change detection      {}", status.watching),
        format!("stored chunks         {} ({} bytes)", status.chunks, status.chunk_bytes),
        format!(
            "since startup         {} bytes received, {} sent, {} damaged, {} quarantined",
            status.bytes_received, status.bytes_sent, status.damaged, status.quarantined
        ),
    ];
    if status.wrong_from_peers > 0 {
        lines.push(format!(
            "! {} corrupt chunks were received from peers",
            status.wrong_from_peers
        ));
    }
    if status.lost > 0 {
        lines.push(format!(
            "! {} files have no intact copy: `conclave files scrub` names them",
            status.lost
        ));
    }
    let causes = [&status.error, &status.watch_failure];
    lines.extend(causes.into_iter().flatten().map(|cause| format!("! {cause}")));
    node.print_result(&serde_json::to_value(&status)?, &lines.join("\n"));
    let is_in_sync = status.error.is_none() && status.missing == 0 && status.missing_chunks == 0 && status.lost == 0;
    Ok(if is_in_sync {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

async fn scrub(node: &NodeArgs) -> Result<ExitCode> {
    let report = connect(node)?.scrub().await?;
    let mut lines = vec![
        format!(
            "{} chunks read, {} of them damaged or missing",
            report.chunks, report.damaged_chunks
        ),
        format!(
            "{} files read, {} of them damaged or modified",
            report.files,
            report.damaged_files.len()
        ),
    ];
    lines.extend(report.damaged_files.iter().map(|path| format!("  {path}")));
    lines.extend(report.lost_files.iter().map(|file| format!("! no intact copy: {file}")));
    lines.push(if report.healed {
        "all files are intact".to_owned()
    } else {
        "! some files are not repaired yet: see `conclave files status`".to_owned()
    });
    let is_changed = report.damaged_chunks + report.damaged_files.len() + report.swept_chunks > 0;
    node.print_change(is_changed, serde_json::to_value(&report)?, &lines.join("\n"));
    Ok(if report.healed {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Formats a listing, or the versions of a path.
fn format_table(entries: &[EntryInfo], versions_of: Option<&FilePath>) -> String {
    let mut lines = vec![format!(
        "{:<10} {:>10} {:<5} {:>12} {:<16} {}",
        "KIND",
        "VERSION",
        "MODE",
        "SIZE",
        "CONTENT",
        if versions_of.is_some() { "REPLACED BY" } else { "PATH" }
    )];
    lines.extend(entries.iter().map(|entry| {
        let size = entry.size.map_or_else(|| "-".to_owned(), |size| size.to_string());
        let content = entry.content.map(|content| content.to_string());
        let content = content.map_or_else(|| "-".to_owned(), |content| content[..16].to_owned());
        let last = match (versions_of, entry.until, &entry.target) {
            (Some(path), Some(until), _) if *path != entry.path => format!("{until} (deleted) {}", entry.path),
            (Some(_), Some(until), _) => until.to_string(),
            (Some(_), None, _) => "(current)".to_owned(),
            (None, _, Some(target)) => format!("{} -> {target}", entry.path),
            (None, _, None) => entry.path.to_string(),
        };
        let mode = entry.mode.as_deref().unwrap_or("-");
        format!(
            "{:<10} {:>10} {mode:<5} {size:>12} {content:<16} {last}",
            entry.kind, entry.version
        )
    }));
    lines.join("\n")
}
