//! Isolated jobs end at their limits, and their parent continues.

use std::hint::black_box;
use std::process::ExitCode;
use std::time::Duration;

use conclave_runtime::isolation::{self, Job, JobFailed, JobKind, JobLimits, Parent, Response};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
enum Trial {
    Query,
    Allocate,
    Recurse,
    Hang,
    Flood,
    Panic,
}

fn recurse(depth: u64) -> u64 {
    if black_box(depth) == u64::MAX {
        0
    } else {
        black_box(recurse(depth + 1)) + 1
    }
}

impl Job for Trial {
    const NAME: &str = "trial";
    type Query = u32;
    type Output = String;

    fn limits(&self) -> JobLimits {
        let seconds = if matches!(self, Self::Hang) { 1 } else { 120 };
        JobLimits {
            memory_bytes: 64 << 20,
            time: Duration::from_secs(seconds),
            output_bytes: 1 << 20,
        }
    }

    fn run(self, parent: &Parent<'_, u32>) -> String {
        match self {
            Self::Query => return parent.query::<String>(std::process::id()) + &parent.query::<String>(0),
            Self::Allocate => drop(black_box(vec![1_u8; 128 << 20])),
            Self::Recurse => return recurse(0).to_string(),
            Self::Hang => std::thread::sleep(Duration::from_secs(600)),
            Self::Flood => return "x".repeat(2 << 20),
            Self::Panic => panic!("a bug in a parser"),
        }
        String::new()
    }
}

fn main() -> ExitCode {
    if let Some(code) = isolation::serve(&[JobKind::of::<Trial>()]) {
        return code;
    }
    // nextest lists the tests of a program before it runs them.
    let has_argument = |name: &str| std::env::args_os().any(|argument| argument == name);
    if has_argument("--list") {
        if !has_argument("--ignored") {
            println!("a_job_ends_at_its_limits_and_the_parent_continues: test");
        }
        return ExitCode::SUCCESS;
    }
    let respond = |id| Response::new(&if id == std::process::id() { "parent " } else { "child " });
    let run = |trial| isolation::run_with_queries(trial, &respond);
    assert_eq!(run(Trial::Allocate), Err(JobFailed::Memory(64)));
    assert_eq!(run(Trial::Recurse), Err(JobFailed::Memory(64)));
    assert_eq!(run(Trial::Hang), Err(JobFailed::Time(1)));
    assert_eq!(run(Trial::Flood), Err(JobFailed::Output(1)));
    assert!(matches!(run(Trial::Panic), Err(JobFailed::Process(_))));
    assert_eq!(run(Trial::Query).as_deref(), Ok("child child "));
    ExitCode::SUCCESS
}
