//! Collectors that read host statistics from the kernel and report them under Diamond's metric names.

use std::collections::HashMap;
use std::fs::read_to_string;
use std::io::Result;
use std::time::Instant;

use serde_json::Value;

type CollectFn = fn(&Value) -> Result<Vec<Reading>>;

/// The supported collectors. Each entry has the name that blueprints use, the metric prefix, and the function that
/// takes readings for a given configuration.
pub(super) const COLLECTORS: [(&str, &str, CollectFn); 8] = [
    ("CPUCollector", "cpu", |_| Ok(cpu(&read_to_string("/proc/stat")?))),
    ("MemoryCollector", "memory", |_| {
        Ok(memory(&read_to_string("/proc/meminfo")?))
    }),
    ("LoadAverageCollector", "loadavg", |_| {
        Ok(load(&read_to_string("/proc/loadavg")?))
    }),
    ("NetworkCollector", "network", |_| {
        Ok(network(&read_to_string("/proc/net/dev")?))
    }),
    ("DiskUsageCollector", "iostat", |config| {
        disk_usage(&read_to_string("/proc/diskstats")?, config)
    }),
    ("DiskSpaceCollector", "diskspace", |_| {
        Ok(disk_space(&read_to_string("/proc/mounts")?))
    }),
    ("ProcessResourcesCollector", "process", super::processes::collect),
    // Blueprints use it as a heartbeat.
    ("ExampleCollector", "example", |_| {
        Ok(vec![Reading::Gauge("my.example.metric".into(), 42.0)])
    }),
];

#[derive(Debug, PartialEq)]
pub(super) enum Reading {
    /// A value that is published unchanged.
    Gauge(String, f64),
    /// A counter that is published as its increase per second.
    Counter(String, f64),
    /// A counter that is published as its increase since the previous reading.
    Delta(String, f64),
}

/// The previous reading of each counter, from which rates and deltas are computed.
#[derive(Default)]
pub(super) struct Rates(HashMap<String, (f64, Instant)>);

impl Rates {
    pub(super) fn values(&mut self, readings: Vec<Reading>, now: Instant) -> Vec<(String, f64)> {
        let before = std::mem::take(&mut self.0);
        let mut increase = |name: String, value: f64, is_rate: bool| {
            self.0.insert(name.clone(), (value, now));
            // A counter that has been reset yields no value.
            let (previous, at) = before
                .get(&name)
                .filter(|(previous, at)| *previous <= value && *at < now)?;
            Some((
                name,
                (value - previous) / if is_rate { (now - *at).as_secs_f64() } else { 1.0 },
            ))
        };
        let value = |reading| match reading {
            Reading::Gauge(name, value) => Some((name, value)),
            Reading::Counter(name, value) => increase(name, value, true),
            Reading::Delta(name, value) => increase(name, value, false),
        };
        readings.into_iter().filter_map(value).collect()
    }
}

/// Pairs the numbers in a line with column names. Both are separated by spaces.
fn parse_columns<'a>(names: &'a str, numbers: &'a str) -> impl Iterator<Item = (&'a str, f64)> {
    names
        .split(' ')
        .zip(numbers.split_whitespace())
        .filter_map(|(name, number)| Some((name, number.parse().ok()?)))
}

/// Parses `/proc/stat`. The kernel counts hundredths of a second, so the increase per second is a percentage of one
/// core.
fn cpu(stat: &str) -> Vec<Reading> {
    let cpus = stat
        .lines()
        .filter(|line| line.starts_with("cpu"))
        .filter_map(|line| line.split_once(' '));
    cpus.flat_map(|(cpu, numbers)| {
        let cpu = if cpu == "cpu" { "total" } else { cpu };
        let times = parse_columns(
            "user nice system idle iowait irq softirq steal guest guest_nice",
            numbers,
        );
        times.map(move |(name, value)| Reading::Counter(format!("{cpu}.{name}"), value))
    })
    .collect()
}

fn memory(info: &str) -> Vec<Reading> {
    const REPORTED_FIELDS: &str = "MemTotal MemFree MemAvailable Buffers Cached Active Dirty Inactive Shmem \
        SwapTotal SwapFree SwapCached VmallocTotal VmallocUsed VmallocChunk Committed_AS";
    let lines = info
        .lines()
        .filter_map(|line| line.split_once(':'))
        .filter(|(name, _)| REPORTED_FIELDS.split(' ').any(|field| field == *name));
    lines
        .flat_map(|(name, number)| parse_columns(name, number))
        .map(|(name, kib)| Reading::Gauge(name.into(), kib * 1024.0))
        .collect()
}

fn load(line: &str) -> Vec<Reading> {
    let numbers = line.replace('/', " ");
    parse_columns("01 05 15 processes_running processes_total", &numbers)
        .map(|(name, value)| Reading::Gauge(name.into(), value))
        .collect()
}

fn network(table: &str) -> Vec<Reading> {
    const COLUMNS: &str = "rx_byte rx_packets rx_errors rx_drop rx_fifo rx_frame rx_compressed rx_multicast \
        tx_byte tx_packets tx_errors tx_drop tx_fifo tx_colls tx_carrier tx_compressed";
    let mut readings = Vec::new();
    for (device, numbers) in table
        .lines()
        .filter_map(|line| line.trim().split_once(':'))
        .filter(|(device, _)| *device != "lo")
    {
        for (name, value) in parse_columns(COLUMNS, numbers) {
            readings.push(Reading::Counter(format!("{device}.{name}"), value));
            readings.extend(
                name.strip_suffix("byte")
                    .map(|direction| Reading::Counter(format!("{device}.{direction}bit"), value * 8.0)),
            );
        }
    }
    readings
}

fn disk_usage(table: &str, config: &Value) -> Result<Vec<Reading>> {
    const COLUMNS: &str = "reads reads_merged reads_byte reads_milliseconds writes writes_merged \
        writes_byte writes_milliseconds io_in_progress io_milliseconds io_milliseconds_weighted";
    const DISKS: &str = "md[0-9]+$|sd[a-z]+[0-9]*$|x?vd[a-z]+[0-9]*$|dm-[0-9]+$|nvme[0-9]+n[0-9]+$";
    let devices = super::processes::pattern(&format!("^(?:{})", config["devices"].as_str().unwrap_or(DISKS)))?;
    let mut readings = Vec::new();
    for line in table.lines() {
        let Some(device) = line.split_whitespace().nth(2).filter(|device| devices.is_match(device)) else {
            continue;
        };
        let mut requests = 0.0;
        for (name, value) in parse_columns(COLUMNS, line.split_once(device).unwrap_or_default().1) {
            // The kernel counts 512-byte sectors here, regardless of the disk's sector size.
            let value = if name.ends_with("_byte") { value * 512.0 } else { value };
            let kind = if name == "io_in_progress" {
                Reading::Gauge
            } else {
                Reading::Delta
            };
            readings.push(kind(format!("{device}.{name}"), value));
            let (rate, value) = match name {
                "reads" | "writes" => {
                    requests += value;
                    (format!("{name}_per_second"), value)
                }
                "reads_byte" | "writes_byte" => (name.replace("s_byte", "_byte_per_second"), value),
                "io_milliseconds" => ("util_percentage".to_owned(), value / 10.0),
                "io_milliseconds_weighted" => ("average_queue_length".to_owned(), value / 1000.0),
                _ => continue,
            };
            readings.push(Reading::Counter(format!("{device}.{rate}"), value));
        }
        readings.push(Reading::Counter(format!("{device}.iops"), requests));
    }
    Ok(readings)
}

/// Reports the usage of local disks only, because a network file system may hang.
fn disk_space(mounts: &str) -> Vec<Reading> {
    let mount_points = mounts.lines().filter_map(|line| {
        line.split(' ')
            .nth(1)
            .filter(|mount_point| line.starts_with("/dev/") || *mount_point == "/")
    });
    let mut readings = Vec::new();
    for mount_point in mount_points.collect::<std::collections::BTreeSet<_>>() {
        let Ok(disk) = nix::sys::statvfs::statvfs(mount_point) else {
            continue;
        };
        let name = if mount_point == "/" {
            "root".to_owned()
        } else {
            mount_point.replace(['/', '.'], "_")
        };
        let bytes = [disk.blocks(), disk.blocks_free(), disk.blocks_available()]
            .map(|blocks| blocks as f64 * disk.fragment_size() as f64);
        let inodes = [disk.files(), disk.files_free(), disk.files_available()].map(|files| files as f64);
        for (unit, [total, free, available]) in [("byte", bytes), ("inodes", inodes)] {
            let values = [
                ("percentfree", 100.0 * free / total.max(1.0)),
                ("used", total - free),
                ("free", free),
                ("avail", available),
            ];
            readings.extend(values.map(|(metric, value)| Reading::Gauge(format!("{name}.{unit}_{metric}"), value)));
        }
    }
    readings
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn values_after_ten_seconds(before: Vec<Reading>, later: Vec<Reading>) -> HashMap<String, f64> {
        let mut rates = Rates::default();
        let now = Instant::now();
        rates.values(before, now);
        rates.values(later, now + Duration::from_secs(10)).into_iter().collect()
    }

    #[test]
    fn counters_become_rates_with_diamond_names() {
        let busy = values_after_ten_seconds(cpu("cpu  100 0 50 900\nintr 1"), cpu("cpu  600 0 40 1400\nintr 2"));
        assert_eq!((busy["total.user"], busy.get("total.system")), (50.0, None));
        let traffic = values_after_ten_seconds(
            network("a|b\n eth0: 0 0\n lo: 0"),
            network("a|b\n eth0:1000 20\n lo: 5"),
        );
        assert_eq!(
            (traffic["eth0.rx_bit"], traffic["eth0.rx_packets"], traffic.len()),
            (800.0, 2.0, 3)
        );
        let disks = |numbers| disk_usage(&format!("7 0 loop0 {numbers}\n 8 0 sda {numbers}"), &Value::Null).unwrap();
        let disk = values_after_ten_seconds(disks("0 0 0 0 0 0 0 0 0 0 0"), disks("10 0 20 0 30 0 0 0 2 5000 0"));
        let names = [
            "sda.iops",
            "sda.reads",
            "sda.read_byte_per_second",
            "sda.util_percentage",
            "sda.io_in_progress",
        ];
        assert_eq!(names.map(|name| disk[name]), [4.0, 10.0, 1024.0, 50.0, 2.0]);
        assert_eq!(
            memory("MemFree:  2 kB\nSlab: 1 kB"),
            [Reading::Gauge("MemFree".into(), 2048.0)]
        );
        assert_eq!(
            load("0.5 0.2 0.1 3/200 77")[3],
            Reading::Gauge("processes_running".into(), 3.0)
        );
    }
}
