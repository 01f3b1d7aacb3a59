//! Collects the resource usage of groups of processes.

use std::io::{Error, Result};

use regex::Regex;
use serde_json::Value;

use super::collectors::Reading;

/// The process attributes that a group's patterns can match.
const MATCH_ATTRIBUTES: [&str; 3] = ["name", "exe", "cmdline"];

pub(super) fn pattern(text: &str) -> Result<Regex> {
    Regex::new(text).map_err(Error::other)
}

/// Returns a group's patterns, each with the index of its attribute in `MATCH_ATTRIBUTES`.
fn patterns(group: &Value) -> Result<Vec<(usize, Regex)>> {
    let compiled = MATCH_ATTRIBUTES.iter().enumerate().flat_map(|(index, attribute)| {
        let listed = group[attribute].as_array().into_iter().flatten();
        listed
            .chain([&group[attribute]])
            .filter_map(Value::as_str)
            .map(move |text| Ok((index, pattern(text)?)))
    });
    compiled.collect()
}

/// Validates the regular expressions in a collector's configuration.
pub(super) fn validate_config(config: &Value) -> Result<()> {
    config["devices"].as_str().map(pattern).transpose()?;
    config["process"]
        .as_object()
        .into_iter()
        .flatten()
        .try_for_each(|(_, group)| patterns(group).map(drop))
}

/// Returns a process's attributes (see `MATCH_ATTRIBUTES`), and the numeric fields that follow the name in its `stat`
/// file.
fn read_process(dir: &std::path::Path) -> Option<([String; 3], Vec<f64>)> {
    dir.file_name()?.to_str()?.parse::<u32>().ok()?;
    let stat = std::fs::read_to_string(dir.join("stat")).ok()?;
    let (name, numbers) = stat.split_once('(')?.1.rsplit_once(')')?;
    let exe = std::fs::read_link(dir.join("exe"))
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned();
    let line = String::from_utf8_lossy(&std::fs::read(dir.join("cmdline")).ok()?).replace('\0', " ");
    Some((
        [name.to_owned(), exe, line],
        numbers
            .split_whitespace()
            .map(|number| number.parse().unwrap_or(0.0))
            .collect(),
    ))
}

pub(super) fn collect(config: &Value) -> Result<Vec<Reading>> {
    let processes: Vec<_> = std::fs::read_dir("/proc")?
        .flatten()
        .filter_map(|entry| read_process(&entry.path()))
        .collect();
    let page_size = nix::unistd::sysconf(nix::unistd::SysconfVar::PAGE_SIZE)?.unwrap_or(4096) as f64;
    let mut readings = Vec::new();
    for (name, group) in config["process"].as_object().into_iter().flatten() {
        let patterns = patterns(group)?;
        let members: Vec<_> = processes
            .iter()
            .filter(|(attributes, _)| {
                patterns
                    .iter()
                    .any(|(index, pattern)| pattern.is_match(&attributes[*index]))
            })
            .collect();
        // A group without processes reports nothing, because policies detect failures by missing metrics.
        if members.is_empty() {
            continue;
        }
        let sum = |field: usize| {
            members
                .iter()
                .filter_map(|(_, numbers)| numbers.get(field))
                .sum::<f64>()
        };
        let gauges = [
            ("workers_count", members.len() as f64),
            ("cpu_times.user", sum(11) / 100.0),
            ("cpu_times.system", sum(12) / 100.0),
            ("num_threads", sum(17)),
            ("memory_info.vms", sum(20)),
            ("memory_info.rss", sum(21) * page_size),
        ];
        readings.extend(gauges.map(|(metric, value)| Reading::Gauge(format!("{name}.{metric}"), value)));
        readings.push(Reading::Counter(format!("{name}.cpu_percent"), sum(11) + sum(12)));
    }
    Ok(readings)
}
