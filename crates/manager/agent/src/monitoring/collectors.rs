//! What the kernel says of the host, by Diamond's names.

use std::collections::HashMap;
use std::fs::read_to_string;
use std::io::Result;
use std::time::Instant;

use serde_json::Value;

type Collect = fn(&Value) -> Result<Vec<Reading>>;

/// What blueprints call each, what its metrics begin with, and how it reads them by its configuration.
pub(super) const COLLECTORS: [(&str, &str, Collect); 8] = [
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
        Ok(vec![Reading::Level("my.example.metric".into(), 42.0)])
    }),
];

#[derive(Debug, PartialEq)]
pub(super) enum Reading {
    /// Published as it is.
    Level(String, f64),
    /// Published as its growth in a second.
    Counter(String, f64),
    /// Published as its growth since the reading before.
    Sum(String, f64),
}

/// What counters were at the reading before.
#[derive(Default)]
pub(super) struct Rates(HashMap<String, (f64, Instant)>);

impl Rates {
    pub(super) fn values(&mut self, readings: Vec<Reading>, now: Instant) -> Vec<(String, f64)> {
        let before = std::mem::take(&mut self.0);
        let mut grown = |name: String, value: f64, is_rate: bool| {
            self.0.insert(name.clone(), (value, now));
            // One that has begun anew says nothing.
            let (was, at) = before.get(&name).filter(|(was, at)| *was <= value && *at < now)?;
            Some((
                name,
                (value - was) / if is_rate { (now - *at).as_secs_f64() } else { 1.0 },
            ))
        };
        let value = |reading| match reading {
            Reading::Level(name, value) => Some((name, value)),
            Reading::Counter(name, value) => grown(name, value, true),
            Reading::Sum(name, value) => grown(name, value, false),
        };
        readings.into_iter().filter_map(value).collect()
    }
}

/// The numbers of a line under these names, which are separated by spaces.
fn named<'a>(names: &'a str, numbers: &'a str) -> impl Iterator<Item = (&'a str, f64)> {
    names
        .split(' ')
        .zip(numbers.split_whitespace())
        .filter_map(|(name, number)| Some((name, number.parse().ok()?)))
}

/// The kernel counts hundredths of a second, so that growth is percent of one core.
fn cpu(stat: &str) -> Vec<Reading> {
    let cpus = stat
        .lines()
        .filter(|line| line.starts_with("cpu"))
        .filter_map(|line| line.split_once(' '));
    cpus.flat_map(|(cpu, numbers)| {
        let cpu = if cpu == "cpu" { "total" } else { cpu };
        let times = named(
            "user nice system idle iowait irq softirq steal guest guest_nice",
            numbers,
        );
        times.map(move |(name, value)| Reading::Counter(format!("{cpu}.{name}"), value))
    })
    .collect()
}

fn memory(info: &str) -> Vec<Reading> {
    const SHOWN: &str = "MemTotal MemFree MemAvailable Buffers Cached Active Dirty Inactive Shmem SwapTotal SwapFree SwapCached \
        VmallocTotal VmallocUsed VmallocChunk Committed_AS";
    let lines = info
        .lines()
        .filter_map(|line| line.split_once(':'))
        .filter(|(name, _)| SHOWN.split(' ').any(|shown| shown == *name));
    lines
        .flat_map(|(name, number)| named(name, number))
        .map(|(name, kib)| Reading::Level(name.into(), kib * 1024.0))
        .collect()
}

fn load(line: &str) -> Vec<Reading> {
    let numbers = line.replace('/', " ");
    named("01 05 15 processes_running processes_total", &numbers)
        .map(|(name, value)| Reading::Level(name.into(), value))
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
        for (name, value) in named(COLUMNS, numbers) {
            readings.push(Reading::Counter(format!("{device}.{name}"), value));
            readings.extend(
                name.strip_suffix("byte")
                    .map(|way| Reading::Counter(format!("{device}.{way}bit"), value * 8.0)),
            );
        }
    }
    readings
}

fn disk_usage(table: &str, config: &Value) -> Result<Vec<Reading>> {
    const COLUMNS: &str = "reads reads_merged reads_byte reads_milliseconds writes writes_merged writes_byte writes_milliseconds \
        io_in_progress io_milliseconds io_milliseconds_weighted";
    const DISKS: &str = "md[0-9]+$|sd[a-z]+[0-9]*$|x?vd[a-z]+[0-9]*$|dm-[0-9]+$|nvme[0-9]+n[0-9]+$";
    let devices = super::processes::pattern(&format!("^(?:{})", config["devices"].as_str().unwrap_or(DISKS)))?;
    let mut readings = Vec::new();
    for line in table.lines() {
        let Some(device) = line.split_whitespace().nth(2).filter(|device| devices.is_match(device)) else {
            continue;
        };
        let mut requests = 0.0;
        for (name, value) in named(COLUMNS, line.split_once(device).unwrap_or_default().1) {
            // Sectors have 512 bytes here, whatever the disk's have.
            let value = if name.ends_with("_byte") { value * 512.0 } else { value };
            let kind = if name == "io_in_progress" {
                Reading::Level
            } else {
                Reading::Sum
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

/// Of the host's own disks: one on the network may not answer.
fn disk_space(mounts: &str) -> Vec<Reading> {
    let places = mounts.lines().filter_map(|line| {
        line.split(' ')
            .nth(1)
            .filter(|place| line.starts_with("/dev/") || *place == "/")
    });
    let mut readings = Vec::new();
    for place in places.collect::<std::collections::BTreeSet<_>>() {
        let Ok(disk) = nix::sys::statvfs::statvfs(place) else {
            continue;
        };
        let name = if place == "/" {
            "root".to_owned()
        } else {
            place.replace(['/', '.'], "_")
        };
        let bytes = [disk.blocks(), disk.blocks_free(), disk.blocks_available()]
            .map(|blocks| blocks as f64 * disk.fragment_size() as f64);
        let inodes = [disk.files(), disk.files_free(), disk.files_available()].map(|files| files as f64);
        for (unit, [all, free, available]) in [("byte", bytes), ("inodes", inodes)] {
            let values = [
                ("percentfree", 100.0 * free / all.max(1.0)),
                ("used", all - free),
                ("free", free),
                ("avail", available),
            ];
            readings.extend(values.map(|(what, value)| Reading::Level(format!("{name}.{unit}_{what}"), value)));
        }
    }
    readings
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn after(before: Vec<Reading>, later: Vec<Reading>) -> HashMap<String, f64> {
        let (mut rates, now) = (Rates::default(), Instant::now());
        rates.values(before, now);
        rates.values(later, now + Duration::from_secs(10)).into_iter().collect()
    }

    #[test]
    fn counters_become_rates_by_diamonds_names() {
        let busy = after(cpu("cpu  100 0 50 900\nintr 1"), cpu("cpu  600 0 40 1400\nintr 2"));
        assert_eq!((busy["total.user"], busy.get("total.system")), (50.0, None));
        let traffic = after(
            network("a|b\n eth0: 0 0\n lo: 0"),
            network("a|b\n eth0:1000 20\n lo: 5"),
        );
        assert_eq!(
            (traffic["eth0.rx_bit"], traffic["eth0.rx_packets"], traffic.len()),
            (800.0, 2.0, 3)
        );
        let disks = |numbers| disk_usage(&format!("7 0 loop0 {numbers}\n 8 0 sda {numbers}"), &Value::Null).unwrap();
        let disk = after(disks("0 0 0 0 0 0 0 0 0 0 0"), disks("10 0 20 0 30 0 0 0 2 5000 0"));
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
            [Reading::Level("MemFree".into(), 2048.0)]
        );
        assert_eq!(
            load("0.5 0.2 0.1 3/200 77")[3],
            Reading::Level("processes_running".into(), 3.0)
        );
    }
}
