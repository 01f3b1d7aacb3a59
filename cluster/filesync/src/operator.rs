//! The gRPC service behind the `conclave files` commands, and its client.

use std::io::{self, Read};
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use conclave_cluster_state::ClusterState;
use conclave_cluster_state::files::{ContentHash, Entry, Expected, FilePath, Modified, PreviousVersion};
use conclave_net::{NodeIdentity, PeerConnector};
use conclave_proto::files as proto;
use conclave_proto::files::contents_client::ContentsClient;
use conclave_proto::files::operator_client::OperatorClient;
use conclave_proto::files::operator_server::Operator;
use futures::{Stream, StreamExt, TryStreamExt};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

use crate::chunk::hash_of;
use crate::copies::{CheckMode, ChunkSource, summarize_files};
use crate::copies::{FileIntegrity, IntactCopies};
use crate::handle::{FileSync, Listing};
use crate::space::is_retained;
use crate::status::{FilesDetails, ScrubReport};
use crate::transfer::{MESSAGE_BYTES_MAX, MembershipCheck};
use crate::{
    DirectoryRestore, FileSyncError, NewFile, RestorePoint, SpaceAction, SpaceReport, parse_path, run_blocking,
};

/// Timeout for requests that the node serves from memory.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for a read that may need chunks from a peer. It applies to each piece of a download.
const READ_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for work that grows with the number or size of the files. The connection's pings detect a frozen node.
const BULK_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
const PIECE_BYTES: usize = 256 << 10;
const PIECE_QUEUE_CAPACITY: usize = 4;

/// A description of a tree entry, for display and for JSON output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryInfo {
    /// The path. Bytes that are not valid text are escaped.
    pub path: FilePath,
    /// `file`, `directory` or `symlink`.
    pub kind: String,
    /// The size of a file, in bytes.
    pub size: Option<u64>,
    /// The permission bits, in octal.
    pub mode: Option<String>,
    /// The modification time of a file, in seconds since the Unix epoch.
    pub modified: Option<i64>,
    /// The content hash of a file.
    pub content: Option<ContentHash>,
    /// The target of a symbolic link.
    pub target: Option<String>,
    /// The manifest version that wrote the entry.
    pub version: u64,
    /// For a previous version, the manifest version that replaced or removed it.
    pub until: Option<u64>,
}

impl EntryInfo {
    fn of(path: &FilePath, entry: &Entry, version: u64, until: Option<u64>) -> Self {
        let mut info = Self {
            path: path.clone(),
            kind: "directory".into(),
            size: None,
            mode: None,
            modified: None,
            content: None,
            target: None,
            version,
            until,
        };
        match entry {
            Entry::Directory { mode } => info.mode = Some(format!("{mode:04o}")),
            Entry::Symlink { target } => {
                info.kind = "symlink".into();
                info.target = Some(target.to_string());
            }
            Entry::File(file) => {
                info.kind = "file".into();
                info.size = Some(file.size);
                info.mode = Some(format!("{:04o}", file.mode));
                info.modified = Some(file.modified.seconds);
                info.content = Some(file.content);
            }
        }
        info
    }

    fn previous(path: &FilePath, past: &PreviousVersion) -> Self {
        Self::of(path, &past.entry, past.version, Some(past.until))
    }
}

/// Returns the retained versions of the deleted files below a directory, which may have been deleted too.
fn deleted_below(state: &ClusterState, directory: &FilePath) -> Vec<EntryInfo> {
    let manifest = state.files();
    if manifest.get(directory).is_some_and(|live| !live.entry.is_directory()) {
        return Vec::new();
    }
    let mut deleted = Vec::new();
    for (path, past) in manifest.all_previous_versions() {
        let is_below = path != directory && path.is_within(directory);
        if is_below && manifest.get(path).is_none() && is_retained(path, past) {
            deleted.push(EntryInfo::previous(path, past));
        }
    }
    deleted
}

pub(crate) struct OperatorService {
    pub(crate) members: MembershipCheck,
    pub(crate) files: FileSync,
}

fn json<T: Serialize>(value: &T) -> Result<Response<proto::JsonReply>, Status> {
    let json = serde_json::to_vec(value).map_err(|error| Status::internal(error.to_string()))?;
    Ok(Response::new(proto::JsonReply { json: json.into() }))
}

impl From<FileSyncError> for Status {
    fn from(error: FileSyncError) -> Self {
        let text = error.to_string();
        match error {
            FileSyncError::NotFound(_) | FileSyncError::NoHistory(_) => Status::not_found(text),
            FileSyncError::Rejected(..) | FileSyncError::Path { .. } => Status::invalid_argument(text),
            FileSyncError::Conflict(_) => Status::failed_precondition(text),
            FileSyncError::DiskFull { .. } => Status::resource_exhausted(text),
            FileSyncError::System { .. } | FileSyncError::Net(_) => Status::internal(text),
            _ => Status::unavailable(text),
        }
    }
}

fn expected(precondition: Option<proto::Expected>) -> Expected {
    match precondition {
        None => Expected::Anything,
        Some(proto::Expected { version: 0 }) => Expected::Nothing,
        Some(proto::Expected { version }) => Expected::Version(version),
    }
}

#[derive(Serialize, Deserialize)]
struct VersionReply {
    version: u64,
}

#[tonic::async_trait]
impl Operator for OperatorService {
    type ReadStream = Pin<Box<dyn Stream<Item = Result<proto::Piece, Status>> + Send>>;

    async fn status(&self, request: Request<proto::StatusRequest>) -> Result<Response<proto::JsonReply>, Status> {
        self.members.check(&request)?;
        json(&self.files.status())
    }

    async fn space(&self, request: Request<proto::SpaceRequest>) -> Result<Response<proto::JsonReply>, Status> {
        self.members.check(&request)?;
        let request = request.into_inner();
        let action = match request.free {
            true => SpaceAction::Free {
                keeps_history: request.keep_history,
            },
            false => SpaceAction::Show,
        };
        let budget = self.files.space_budget.get().and_then(std::sync::Weak::upgrade);
        let budget = budget.ok_or_else(|| Status::unavailable("the node is starting or stopping; try again"))?;
        json(&budget.report(action).await?)
    }

    async fn check(&self, request: Request<proto::CheckRequest>) -> Result<Response<proto::CheckReply>, Status> {
        self.members.check(&request)?;
        self.files.catch_up().await?;
        let copies = self.files.copies();
        let findings = match request.get_ref().scope() {
            proto::CheckScope::Cluster => copies.check_cluster().await?,
            proto::CheckScope::Node => copies.check_node(CheckMode::Repair).await?,
            proto::CheckScope::Absent => copies.check_node(CheckMode::Absent).await?,
        };
        Ok(Response::new(proto::CheckReply {
            damaged: findings.files.len() as u64,
            summary: summarize_files(&findings.files),
        }))
    }

    async fn list(&self, request: Request<proto::PathRequest>) -> Result<Response<proto::JsonReply>, Status> {
        self.members.check(&request)?;
        let path = request.into_inner().path;
        let namespace = self.files.namespace();
        let listed = if path.is_empty() {
            namespace.children(None).await?
        } else {
            let path = parse_path(path)?;
            match namespace.entry(&path).await? {
                None => return Err(Status::not_found(format!("{path} was not found"))),
                Some(found) if found.entry.is_directory() => namespace.children(Some(&path)).await?,
                Some(found) => vec![found],
            }
        };
        let to_info = |listing: &Listing| EntryInfo::of(&listing.path, &listing.entry, listing.version, None);
        json(&listed.iter().map(to_info).collect::<Vec<_>>())
    }

    async fn versions(&self, request: Request<proto::PathRequest>) -> Result<Response<proto::JsonReply>, Status> {
        self.members.check(&request)?;
        let path = request.into_inner().path;
        let file_path = parse_path(&path)?;
        let namespace = self.files.namespace();
        let past = namespace.versions(&file_path).await?;
        let state = self.files.consensus().state().borrow().clone();
        let directory = file_path.clone();
        let mut infos = run_blocking(move || Ok(deleted_below(&state, &directory))).await?;
        infos.extend(past.iter().map(|past| EntryInfo::previous(&file_path, past)));
        infos.extend(
            namespace
                .entry(&file_path)
                .await?
                .map(|current| EntryInfo::of(&file_path, &current.entry, current.version, None)),
        );
        if infos.is_empty() {
            return Err(Status::not_found(format!(
                "{file_path} was not found and has no previous versions"
            )));
        }
        json(&infos)
    }

    async fn read(&self, request: Request<proto::ReadRequest>) -> Result<Response<Self::ReadStream>, Status> {
        self.members.check(&request)?;
        let params = request.into_inner();
        let version = (params.version != 0).then_some(params.version);
        let path = parse_path(&params.path)?;
        let pieces = self.files.namespace().open(&path, version).await?.read_all();
        let pieces = pieces.map_ok(|data| proto::Piece { data }).map_err(Status::from);
        Ok(Response::new(Box::pin(pieces)))
    }

    async fn put(&self, request: Request<Streaming<proto::PutPiece>>) -> Result<Response<proto::JsonReply>, Status> {
        self.members.check(&request)?;
        let mut pieces = request.into_inner();
        let first = pieces.message().await?.unwrap_or_default();
        let header = first
            .header
            .ok_or_else(|| Status::invalid_argument("the first message has no header"))?;
        self.files.wait_for_file_space(header.size).await?;
        let (sender, receiver) = mpsc::channel(PIECE_QUEUE_CAPACITY);
        let source = UploadReader {
            pieces: receiver,
            current_piece: first.data,
        };
        let modified = Modified {
            seconds: header.modified_seconds,
            nanoseconds: header.modified_nanoseconds,
        };
        let expected = expected(header.expected);
        let path = parse_path(&header.path)?;
        let file = NewFile {
            content: Box::new(source),
            mode: header.mode,
            modified,
        };
        let namespace = self.files.namespace();
        let upload = namespace.put(&path, file, expected);
        let receiving = async move {
            loop {
                let (last, piece) = match pieces.message().await {
                    Ok(None) => break,
                    Ok(Some(piece)) => (false, Ok(piece.data)),
                    Err(status) => (true, Err(io::Error::other(status.message().to_owned()))),
                };
                if sender.send(piece).await.is_err() || last {
                    break;
                }
            }
            // Dropping the sender signals the end of the file to the reader.
            drop(sender);
        };
        let (version, ()) = tokio::join!(upload, receiving);
        json(&VersionReply { version: version? })
    }

    async fn remove(&self, request: Request<proto::ChangeRequest>) -> Result<Response<proto::JsonReply>, Status> {
        self.members.check(&request)?;
        let params = request.into_inner();
        let path = parse_path(&params.path)?;
        let namespace = self.files.namespace();
        if namespace.entry(&path).await?.is_none() {
            return Err(FileSyncError::NotFound(path.to_string()).into());
        }
        let removed = namespace.remove(&path, expected(params.expected)).await;
        json(&VersionReply { version: removed? })
    }

    async fn restore(&self, request: Request<proto::ChangeRequest>) -> Result<Response<proto::JsonReply>, Status> {
        self.members.check(&request)?;
        let params = request.into_inner();
        let version = (params.version != 0).then_some(params.version);
        let restored = self
            .files
            .namespace()
            .restore(&parse_path(&params.path)?, version)
            .await;
        json(&VersionReply { version: restored? })
    }

    async fn restore_directory(
        &self,
        request: Request<proto::RestoreDirectoryRequest>,
    ) -> Result<Response<proto::JsonReply>, Status> {
        self.members.check(&request)?;
        let params = request.into_inner();
        let time = jiff::Timestamp::from_millisecond(params.unix_ms);
        let point = RestorePoint {
            time: time.map_err(|error| Status::invalid_argument(error.to_string()))?,
            is_dry_run: params.dry_run,
        };
        let path = parse_path(&params.path)?;
        json(&self.files.namespace().restore_directory(&path, point).await?)
    }

    async fn scrub(&self, request: Request<proto::ScrubRequest>) -> Result<Response<proto::JsonReply>, Status> {
        self.members.check(&request)?;
        json(&self.files.scrub().await?)
    }
}

/// Adapts an upload stream to a blocking [`Read`].
struct UploadReader {
    pieces: mpsc::Receiver<io::Result<Bytes>>,
    current_piece: Bytes,
}

impl Read for UploadReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.current_piece.is_empty() {
            match self.pieces.blocking_recv() {
                None => return Ok(0),
                Some(piece) => self.current_piece = piece?,
            }
        }
        let length = buffer.len().min(self.current_piece.len());
        buffer[..length].copy_from_slice(&self.current_piece.split_to(length));
        Ok(length)
    }
}

/// A client for the file service of a running node. Cheap to clone.
#[derive(Clone)]
pub struct FilesClient {
    client: OperatorClient<Channel>,
    contents: ContentsClient<Channel>,
}

#[tonic::async_trait]
impl ChunkSource for FilesClient {
    async fn chunk(&self, hash: ContentHash) -> Result<Option<Bytes>, FileSyncError> {
        let mut client = self.contents.clone();
        let hashes = vec![Bytes::copy_from_slice(&hash.0)];
        let fetch = async {
            let mut messages = client.fetch(proto::FetchRequest { hashes }).await?.into_inner();
            messages.message().await
        };
        let response = tokio::time::timeout(READ_TIMEOUT, fetch).await;
        let response = response.map_err(|_| FileSyncError::Remote("timed out waiting for the node".into()))?;
        let mut message = response.map_err(|status| status_to_error(&status))?.unwrap_or_default();
        let content = message.chunks.pop().map(|chunk| chunk.data);
        Ok(content.filter(|content| hash_of(content) == hash))
    }
}

impl FilesClient {
    /// Creates a client for the node that has this identity, at its address and file replication port.
    ///
    /// # Errors
    /// When the identity or the address cannot be used.
    pub fn new(identity: &NodeIdentity, address: &str, port: u16) -> Result<Self, FileSyncError> {
        let channel = PeerConnector::new(identity)?.channel(identity.node_id, address, port)?;
        Ok(Self {
            contents: ContentsClient::new(channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX),
            // A listing is one message, which grows with its directory.
            client: OperatorClient::new(channel).max_decoding_message_size(usize::MAX),
        })
    }

    async fn call<T, F>(&self, timeout: Duration, call: F) -> Result<T, FileSyncError>
    where
        T: DeserializeOwned,
        F: Future<Output = Result<Response<proto::JsonReply>, Status>>,
    {
        let timed_out = || FileSyncError::Remote(format!("the node did not respond within {} s", timeout.as_secs()));
        let response = tokio::time::timeout(timeout, call).await.map_err(|_| timed_out())?;
        let json = response.map_err(|status| status_to_error(&status))?.into_inner().json;
        serde_json::from_slice(&json).map_err(|error| FileSyncError::Remote(format!("invalid response: {error}")))
    }

    /// Returns the node's replication status.
    ///
    /// # Errors
    /// [`FileSyncError::Remote`] if the node does not respond.
    pub async fn status(&self) -> Result<FilesDetails, FileSyncError> {
        let mut client = self.client.clone();
        self.call(CALL_TIMEOUT, client.status(proto::StatusRequest {})).await
    }

    /// Returns the use of the node's disk, after releasing space if `free` is set.
    ///
    /// # Errors
    /// [`FileSyncError::Remote`] with the node's error message.
    pub async fn space(&self, free: bool, keep_history: bool) -> Result<SpaceReport, FileSyncError> {
        let mut client = self.client.clone();
        let request = proto::SpaceRequest { free, keep_history };
        self.call(BULK_TIMEOUT, client.space(request)).await
    }

    /// Makes the node check and repair all files.
    ///
    /// # Errors
    /// [`FileSyncError::Remote`] with the node's error message.
    pub async fn integrity(&self) -> Result<FileIntegrity, FileSyncError> {
        let mut client = self.client.clone();
        let request = client.check(proto::CheckRequest {
            scope: proto::CheckScope::Cluster.into(),
        });
        let reply = match tokio::time::timeout(BULK_TIMEOUT, request).await {
            Ok(Ok(response)) => response.into_inner(),
            Ok(Err(status)) => return Err(status_to_error(&status)),
            Err(_) => {
                return Err(FileSyncError::Remote(
                    "timed out waiting for the check of the files".into(),
                ));
            }
        };
        if reply.damaged > 0 {
            return Ok(FileIntegrity::Lost(reply.summary));
        }
        Ok(FileIntegrity::Intact(IntactCopies(())))
    }

    /// Returns the children of a directory, or the single entry at any other path.
    ///
    /// # Errors
    /// [`FileSyncError::Remote`] if the path does not exist.
    pub async fn list(&self, path: &[u8]) -> Result<Vec<EntryInfo>, FileSyncError> {
        let mut client = self.client.clone();
        let path = Bytes::copy_from_slice(path);
        self.call(READ_TIMEOUT, client.list(proto::PathRequest { path })).await
    }

    /// Returns the versions of a path, with the current one last. Those of a directory include its deleted files.
    ///
    /// # Errors
    /// [`FileSyncError::Remote`] if the path has no versions.
    pub async fn versions(&self, path: &FilePath) -> Result<Vec<EntryInfo>, FileSyncError> {
        let mut client = self.client.clone();
        let path = Bytes::copy_from_slice(path.as_bytes());
        self.call(READ_TIMEOUT, client.versions(proto::PathRequest { path }))
            .await
    }

    /// Returns the version that wrote the current entry at a path, or `None` if the path does not exist.
    ///
    /// # Errors
    /// [`FileSyncError::Remote`] with the node's error message.
    pub async fn current_version(&self, path: &FilePath) -> Result<Option<u64>, FileSyncError> {
        let mut client = self.client.clone();
        let request = proto::PathRequest {
            path: Bytes::copy_from_slice(path.as_bytes()),
        };
        let request = async {
            match client.versions(request).await {
                Err(status) if status.code() == tonic::Code::NotFound => json(&Vec::<EntryInfo>::new()),
                response => response,
            }
        };
        let versions: Vec<EntryInfo> = self.call(READ_TIMEOUT, request).await?;
        let current = versions.iter().find(|entry| entry.until.is_none());
        Ok(current.map(|entry| entry.version))
    }

    /// Writes the content of a file, or of one of its versions, to `out`. Returns the number of bytes.
    ///
    /// # Errors
    /// [`FileSyncError::Remote`] if the file does not exist or cannot be read completely.
    pub async fn read(
        &self,
        path: &FilePath,
        version: Option<u64>,
        out: &mut impl io::Write,
    ) -> Result<u64, FileSyncError> {
        let mut client = self.client.clone();
        let request = proto::ReadRequest {
            path: Bytes::copy_from_slice(path.as_bytes()),
            version: version.unwrap_or_default(),
        };
        let timed_out = |_| FileSyncError::Remote("timed out waiting for the node".into());
        let response = tokio::time::timeout(READ_TIMEOUT, client.read(request))
            .await
            .map_err(timed_out)?;
        let mut pieces = response.map_err(|status| status_to_error(&status))?.into_inner();
        let mut bytes = 0;
        loop {
            let piece = tokio::time::timeout(READ_TIMEOUT, pieces.message())
                .await
                .map_err(timed_out)?;
            let Some(piece) = piece.map_err(|status| status_to_error(&status))? else {
                return Ok(bytes);
            };
            bytes += piece.data.len() as u64;
            out.write_all(&piece.data)
                .map_err(FileSyncError::system("write", "the output"))?;
        }
    }

    /// Uploads a file and returns the new manifest version. `size` is the file's size, if it is known.
    ///
    /// # Errors
    /// [`FileSyncError::Remote`] with the node's error message, or the error from reading `source`. Nothing is changed
    /// in these cases.
    pub async fn put(
        &self,
        path: &FilePath,
        mut source: impl Read + Send + 'static,
        size: Option<u64>,
        mode: u32,
        modified: Modified,
        expected: Expected,
    ) -> Result<u64, FileSyncError> {
        let mut client = self.client.clone();
        let header = proto::PutHeader {
            path: Bytes::copy_from_slice(path.as_bytes()),
            mode,
            modified_seconds: modified.seconds,
            modified_nanoseconds: modified.nanoseconds,
            expected: given(expected),
            size: size.unwrap_or_default(),
        };
        let (sender, receiver) = mpsc::channel(PIECE_QUEUE_CAPACITY);
        // The node treats the end of the stream as a complete file. This sender keeps the stream open until the source
        // has been read successfully.
        let keep_open = sender.clone();
        let mut reading = tokio::task::spawn_blocking(move || {
            let mut header = Some(header);
            loop {
                let mut data = Vec::with_capacity(PIECE_BYTES);
                let read = source.by_ref().take(PIECE_BYTES as u64).read_to_end(&mut data)?;
                let piece = proto::PutPiece {
                    header: header.take(),
                    data: data.into(),
                };
                let first = piece.header.is_some();
                if (read == 0 && !first) || sender.blocking_send(piece).is_err() {
                    return io::Result::Ok(());
                }
            }
        });
        let upload = self.call(BULK_TIMEOUT, client.put(ReceiverStream::new(receiver).boxed()));
        let mut upload = std::pin::pin!(upload);
        let reply: VersionReply = tokio::select! {
            // The node rejected the upload before it was complete.
            reply = &mut upload => reply?,
            read = &mut reading => {
                let read = read.map_err(|_| FileSyncError::Interrupted)?;
                read.map_err(FileSyncError::system("read", "the input"))?;
                drop(keep_open);
                upload.await?
            }
        };
        Ok(reply.version)
    }

    /// Removes everything at and below a path, and returns the new manifest version.
    ///
    /// # Errors
    /// [`FileSyncError::Remote`] with the node's error message.
    pub async fn remove(&self, path: &FilePath, expected: Expected) -> Result<u64, FileSyncError> {
        let mut client = self.client.clone();
        let request = change_request(path, None, expected);
        let reply: VersionReply = self.call(BULK_TIMEOUT, client.remove(request)).await?;
        Ok(reply.version)
    }

    /// Restores a previous version, and returns the new manifest version.
    ///
    /// # Errors
    /// [`FileSyncError::Remote`] with the node's error message.
    pub async fn restore(&self, path: &FilePath, version: Option<u64>) -> Result<u64, FileSyncError> {
        let mut client = self.client.clone();
        let request = change_request(path, version, Expected::Anything);
        let reply: VersionReply = self.call(BULK_TIMEOUT, client.restore(request)).await?;
        Ok(reply.version)
    }

    /// Restores a directory as it was at a time.
    ///
    /// # Errors
    /// [`FileSyncError::Remote`] with the node's error message.
    pub async fn restore_directory(
        &self,
        path: &FilePath,
        point: RestorePoint,
    ) -> Result<DirectoryRestore, FileSyncError> {
        let mut client = self.client.clone();
        let request = proto::RestoreDirectoryRequest {
            path: Bytes::copy_from_slice(path.as_bytes()),
            unix_ms: point.time.as_millisecond(),
            dry_run: point.is_dry_run,
        };
        self.call(BULK_TIMEOUT, client.restore_directory(request)).await
    }

    /// Runs a scrub on the node and waits for its report.
    ///
    /// # Errors
    /// [`FileSyncError::Remote`] with the node's error message.
    pub async fn scrub(&self) -> Result<ScrubReport, FileSyncError> {
        let mut client = self.client.clone();
        self.call(BULK_TIMEOUT, client.scrub(proto::ScrubRequest {})).await
    }
}

fn change_request(path: &FilePath, version: Option<u64>, expected: Expected) -> proto::ChangeRequest {
    proto::ChangeRequest {
        path: Bytes::copy_from_slice(path.as_bytes()),
        version: version.unwrap_or_default(),
        expected: given(expected),
    }
}

fn given(expected: Expected) -> Option<proto::Expected> {
    match expected {
        Expected::Version(version) => Some(proto::Expected { version }),
        Expected::Nothing => Some(proto::Expected { version: 0 }),
        Expected::Anything | Expected::Childless => None,
    }
}

fn status_to_error(status: &Status) -> FileSyncError {
    FileSyncError::Remote(match status.code() {
        // Only a status that the transport has created has a source.
        tonic::Code::Unavailable if std::error::Error::source(status).is_some() => {
            format!("the node is not responding; is it running? ({})", status.message())
        }
        _ => status.message().to_owned(),
    })
}
