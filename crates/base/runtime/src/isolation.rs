//! Runs work on untrusted input in a child process, under limits on memory and time.
//!
//! The child is this program under another name. It reads a [`Job`] from its standard input, may send queries to its
//! parent, and writes its output. A job that exhausts the memory or the stack, or never ends, kills only that child.
//!
//! A program opts in by calling [`serve`] first in `main`. Elsewhere, and inside a child, a job runs in the caller.

use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, ExitCode, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::sys::prctl;
use nix::sys::signal::Signal;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

const PROCESS_NAME: &str = "conclave-parse";
/// By default the allocator reserves 1 GiB at a time, and the limit would count all of it as used. The unit is KiB.
const ALLOCATOR_SETTING: (&str, &str) = ("MIMALLOC_ARENA_RESERVE", "32768");
/// How much of a failed child's standard error is logged.
const MAX_LOGGED_BYTES: u64 = 2000;

static IS_ENABLED: AtomicBool = AtomicBool::new(false);

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct JobLimits {
    pub memory_bytes: u64,
    pub time: Duration,
    /// The limit for everything that the child sends to its parent.
    pub output_bytes: u64,
}

/// Work on untrusted input.
pub trait Job: Serialize + DeserializeOwned {
    const NAME: &str;
    /// What the job may ask its parent.
    type Query: Serialize + DeserializeOwned;
    type Output: Serialize + DeserializeOwned;

    fn limits(&self) -> JobLimits;

    fn run(self, parent: &Parent<'_, Self::Query>) -> Self::Output;
}

/// The reason why a job has no output.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum JobFailed {
    #[error("it needs more than {0} MiB of memory, or is nested too deeply")]
    Memory(u64),
    #[error("it takes more than {0} s")]
    Time(u64),
    #[error("its result is larger than {0} MiB")]
    Output(u64),
    /// The input is not to blame, so a retry may succeed.
    #[error("its process failed: {0}")]
    Process(String),
}

/// The encoded response to a query.
pub struct Response(Vec<u8>);

impl Response {
    /// # Panics
    /// Panics if the value cannot be serialized.
    #[expect(clippy::expect_used, reason = "responses are plain data")]
    pub fn new(value: &impl Serialize) -> Self {
        Self(rmp_serde::to_vec(value).expect("a response can be serialized"))
    }
}

/// A running job's access to its parent.
pub struct Parent<'a, Query>(&'a dyn Fn(Query) -> Response);

impl<Query> Parent<'_, Query> {
    /// # Panics
    /// Panics if the parent responds with another type than `T`.
    #[expect(clippy::expect_used, reason = "both sides are the same program")]
    pub fn query<T: DeserializeOwned>(&self, query: Query) -> T {
        rmp_serde::from_slice(&self.0(query).0).expect("the response has the type that belongs to the query")
    }
}

#[derive(Serialize, Deserialize)]
enum Message<Query, Output> {
    Query(Query),
    Done(Output),
}

/// Runs a job that sends no queries. This function blocks.
///
/// # Errors
/// Fails if the job exceeds a limit, or if its process cannot run.
pub fn run<J: Job<Query = ()>>(job: J) -> Result<J::Output, JobFailed> {
    run_with_queries(job, &|()| Response::new(&()))
}

/// Runs a job, and responds to its queries. This function blocks.
///
/// # Errors
/// Fails like [`run`].
pub fn run_with_queries<J: Job>(job: J, respond: &dyn Fn(J::Query) -> Response) -> Result<J::Output, JobFailed> {
    if !IS_ENABLED.load(Ordering::Relaxed) {
        return Ok(job.run(&Parent(respond)));
    }
    let process_failed = |error: io::Error| JobFailed::Process(error.to_string());
    let limits = job.limits();
    let mut command = Command::new("/proc/self/exe");
    command
        .arg0(PROCESS_NAME)
        .arg(J::NAME)
        .env_clear()
        .envs([ALLOCATOR_SETTING]);
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.spawn().map_err(process_failed)?;
    let output = converse(&mut child, job, limits, respond);
    // The pipes are closed now, so a child that is still running fails at its next read or write.
    let stderr = child.stderr.take();
    let status = child.wait().map_err(process_failed)?;
    output.map_err(|error| {
        let mut printed = String::new();
        let _unreadable = stderr.map(|pipe| pipe.take(MAX_LOGGED_BYTES).read_to_string(&mut printed));
        tracing::info!(job = J::NAME, %status, %error, printed, "an isolated job has failed");
        explain(status, &error, limits)
    })
}

fn converse<J: Job>(
    child: &mut Child,
    job: J,
    limits: JobLimits,
    respond: &dyn Fn(J::Query) -> Response,
) -> io::Result<J::Output> {
    let pipes = child.stdin.take().zip(child.stdout.take());
    let (mut input, output) = pipes.ok_or_else(|| io::Error::other("the process has no pipes"))?;
    let mut output = BufReader::new(output).take(limits.output_bytes);
    send(&mut input, &limits)?;
    send(&mut input, &job)?;
    loop {
        match receive(&mut output) {
            Ok(Message::Done(done)) => return Ok(done),
            Ok(Message::Query(query)) => {
                let Response(bytes) = respond(query);
                send(&mut input, &bytes.len())?;
                input.write_all(&bytes)?;
            }
            Err(_) if output.limit() == 0 => return Err(io::ErrorKind::FileTooLarge.into()),
            Err(error) => return Err(error),
        }
    }
}

fn explain(status: ExitStatus, error: &io::Error, limits: JobLimits) -> JobFailed {
    match status.signal().map(Signal::try_from) {
        _ if error.kind() == io::ErrorKind::FileTooLarge => JobFailed::Output(limits.output_bytes >> 20),
        Some(Ok(Signal::SIGALRM)) => JobFailed::Time(limits.time.as_secs()),
        // Rust aborts after a failed allocation and after a stack overflow.
        Some(Ok(Signal::SIGABRT | Signal::SIGSEGV)) => JobFailed::Memory(limits.memory_bytes >> 20),
        _ => JobFailed::Process(format!("{status}; {error}")),
    }
}

fn send(to: &mut impl Write, message: &impl Serialize) -> io::Result<()> {
    let mut to = BufWriter::new(to);
    rmp_serde::encode::write_named(&mut to, message).map_err(io::Error::other)?;
    to.flush()
}

fn receive<T: DeserializeOwned>(from: &mut impl Read) -> io::Result<T> {
    rmp_serde::from_read(from).map_err(io::Error::other)
}

/// A kind of job that a program can run.
pub struct JobKind {
    name: &'static str,
    main: fn() -> io::Result<()>,
}

impl JobKind {
    #[must_use]
    pub fn of<J: Job>() -> Self {
        Self {
            name: J::NAME,
            main: child_main::<J>,
        }
    }
}

/// If this process was started for a job, runs it and returns the exit code. Otherwise enables isolation for the jobs
/// of this process, which must all be among `kinds`.
#[must_use]
pub fn serve(kinds: &[JobKind]) -> Option<ExitCode> {
    let mut arguments = std::env::args_os();
    if arguments.next().is_none_or(|name| name != PROCESS_NAME) {
        IS_ENABLED.store(true, Ordering::Relaxed);
        return None;
    }
    let name = arguments.next().unwrap_or_default();
    let kind = kinds.iter().find(|kind| name == kind.name);
    let kind = kind.ok_or_else(|| io::Error::other(format!("there is no job {}", name.display())));
    match kind.and_then(|kind| (kind.main)()) {
        Ok(()) => Some(ExitCode::SUCCESS),
        Err(error) => {
            // The parent may have gone, and then the message has no reader.
            let _unread = writeln!(io::stderr(), "{PROCESS_NAME}: {error}");
            Some(ExitCode::FAILURE)
        }
    }
}

fn child_main<J: Job>() -> io::Result<()> {
    apply_limits(receive(&mut io::stdin().lock())?)?;
    let job: J = receive(&mut io::stdin().lock())?;
    let exchange = |query| {
        send(&mut io::stdout().lock(), &Message::<J::Query, J::Output>::Query(query))?;
        let mut bytes = vec![0; receive(&mut io::stdin().lock())?];
        io::stdin().read_exact(&mut bytes)?;
        io::Result::Ok(Response(bytes))
    };
    // The exchange fails only if the parent no longer waits for the output.
    let output = job.run(&Parent(&|query| {
        exchange(query).unwrap_or_else(|_| std::process::exit(1))
    }));
    send(&mut io::stdout().lock(), &Message::<J::Query, J::Output>::Done(output))
}

fn apply_limits(limits: JobLimits) -> io::Result<()> {
    prctl::set_pdeathsig(Signal::SIGKILL)?;
    // If the machine runs out of memory, the kernel kills this process before the manager or the database.
    if let Err(error) = std::fs::write("/proc/self/oom_score_adj", "1000") {
        writeln!(io::stderr(), "{PROCESS_NAME}: failed to set oom_score_adj: {error}")?;
    }
    // A crash is an expected outcome, and must not leave a core dump.
    prctl::set_dumpable(false)?;
    let allowed = getrlimit(Resource::Data).maximum.unwrap_or(u64::MAX);
    let memory = Some(limits.memory_bytes.min(allowed));
    setrlimit(
        Resource::Data,
        Rlimit {
            current: memory,
            maximum: memory,
        },
    )?;
    nix::unistd::alarm::set(u32::try_from(limits.time.as_secs()).unwrap_or(u32::MAX).max(1));
    Ok(())
}

/// Serializes an [`io::Error`] in a job's output, with `#[serde(with = "...")]`. A full disk keeps its kind.
pub mod io_error {
    use std::io::{Error, ErrorKind};

    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    /// # Errors
    /// Fails if the serializer does.
    pub fn serialize<S: Serializer>(error: &Error, serializer: S) -> Result<S::Ok, S::Error> {
        let is_disk_full = error.kind() == ErrorKind::StorageFull;
        (error.raw_os_error(), is_disk_full, error.to_string()).serialize(serializer)
    }

    /// # Errors
    /// Fails if the input is not a serialized error.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Error, D::Error> {
        Ok(match <(Option<i32>, bool, String)>::deserialize(deserializer)? {
            (Some(code), ..) => Error::from_raw_os_error(code),
            (None, true, message) => Error::new(ErrorKind::StorageFull, message),
            (None, false, message) => Error::other(message),
        })
    }
}
