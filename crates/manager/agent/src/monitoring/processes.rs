//! What groups of processes take of the host.

use std::io::{Error, Result};

use regex::Regex;
use serde_json::Value;

use super::collectors::Reading;

/// What processes are chosen by.
const MARKS: [&str; 3] = ["name", "exe", "cmdline"];

pub(super) fn pattern(text: &str) -> Result<Regex> {
    Regex::new(text).map_err(Error::other)
}

/// The patterns of a group, each with the place of its mark.
fn patterns(group: &Value) -> Result<Vec<(usize, Regex)>> {
    let given = MARKS.iter().enumerate().flat_map(|(place, mark)| {
        let several = group[mark].as_array().into_iter().flatten();
        several
            .chain([&group[mark]])
            .filter_map(Value::as_str)
            .map(move |text| Ok((place, pattern(text)?)))
    });
    given.collect()
}

/// Refuses a collector's configuration with a pattern that is none.
pub(super) fn check(config: &Value) -> Result<()> {
    config["devices"].as_str().map(pattern).transpose()?;
    config["process"]
        .as_object()
        .into_iter()
        .flatten()
        .try_for_each(|(_, group)| patterns(group).map(drop))
}

/// The marks of a process, and the numbers of its `stat` after the name.
fn read(folder: &std::path::Path) -> Option<([String; 3], Vec<f64>)> {
    folder.file_name()?.to_str()?.parse::<u32>().ok()?;
    let stat = std::fs::read_to_string(folder.join("stat")).ok()?;
    let (name, numbers) = stat.split_once('(')?.1.rsplit_once(')')?;
    let exe = std::fs::read_link(folder.join("exe"))
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned();
    let line = String::from_utf8_lossy(&std::fs::read(folder.join("cmdline")).ok()?).replace('\0', " ");
    Some((
        [name.to_owned(), exe, line],
        numbers
            .split_whitespace()
            .map(|number| number.parse().unwrap_or(0.0))
            .collect(),
    ))
}

pub(super) fn collect(config: &Value) -> Result<Vec<Reading>> {
    let all: Vec<_> = std::fs::read_dir("/proc")?
        .flatten()
        .filter_map(|entry| read(&entry.path()))
        .collect();
    let page = nix::unistd::sysconf(nix::unistd::SysconfVar::PAGE_SIZE)?.unwrap_or(4096) as f64;
    let mut readings = Vec::new();
    for (name, group) in config["process"].as_object().into_iter().flatten() {
        let patterns = patterns(group)?;
        let members: Vec<_> = all
            .iter()
            .filter(|(marks, _)| patterns.iter().any(|(place, pattern)| pattern.is_match(&marks[*place])))
            .collect();
        // Silence is what a policy notices.
        if members.is_empty() {
            continue;
        }
        let sum = |field: usize| {
            members
                .iter()
                .filter_map(|(_, numbers)| numbers.get(field))
                .sum::<f64>()
        };
        let levels = [
            ("workers_count", members.len() as f64),
            ("cpu_times.user", sum(11) / 100.0),
            ("cpu_times.system", sum(12) / 100.0),
            ("num_threads", sum(17)),
            ("memory_info.vms", sum(20)),
            ("memory_info.rss", sum(21) * page),
        ];
        readings.extend(levels.map(|(what, value)| Reading::Level(format!("{name}.{what}"), value)));
        readings.push(Reading::Counter(format!("{name}.cpu_percent"), sum(11) + sum(12)));
    }
    Ok(readings)
}
