//! Finds the process that is using a TCP port.

use std::net::{IpAddr, SocketAddr, TcpListener};

/// The process that owns a listening socket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortHolder {
    /// The PID, or `None` if the process belongs to another user.
    pub pid: Option<i32>,
    /// The process's command line.
    pub command: Option<String>,
}

impl std::fmt::Display for PortHolder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match (self.pid, &self.command) {
            (Some(pid), Some(command)) => write!(f, "process {pid} ({command})"),
            (Some(pid), None) => write!(f, "process {pid}"),
            _ => f.write_str("a process of another user"),
        }
    }
}

/// Checks that `address` can be bound.
pub(crate) fn try_bind(address: SocketAddr) -> Result<(), std::io::Error> {
    TcpListener::bind(address).map(drop)
}

/// Returns the process that listens on `address`, including through a wildcard address, or `None` if there is none.
pub fn find_port_holder(address: SocketAddr) -> Option<PortHolder> {
    let inode = ["/proc/net/tcp", "/proc/net/tcp6"]
        .into_iter()
        .filter_map(|table| std::fs::read_to_string(table).ok())
        .find_map(|table| listening_inode(&table, address))?;
    let pid = pid_of_socket(inode);
    let command = pid.and_then(command_line);
    Some(PortHolder { pid, command })
}

/// Finds the socket's inode in the kernel's TCP table. State `0A` means listening, and addresses are hexadecimal in
/// host byte order.
fn listening_inode(table: &str, address: SocketAddr) -> Option<u64> {
    let IpAddr::V4(target_ip) = address.ip() else {
        return None;
    };
    let target_ip = format!("{:08X}", u32::from_ne_bytes(target_ip.octets()));
    table.lines().skip(1).find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let (ip, port) = fields.get(1)?.split_once(':')?;
        let any = ip.chars().all(|digit| digit == '0');
        let ip_matches = ip == target_ip || any || ip.ends_with(&format!("FFFF0000{target_ip}"));
        let listening = fields.get(3) == Some(&"0A");
        let port_matches = u16::from_str_radix(port, 16).ok()? == address.port();
        (ip_matches && listening && port_matches)
            .then(|| fields.get(9)?.parse().ok())
            .flatten()
    })
}

fn pid_of_socket(inode: u64) -> Option<i32> {
    let target = format!("socket:[{inode}]");
    let pids = std::fs::read_dir("/proc")
        .ok()?
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.into_iter().find(|pid: &i32| {
        let Ok(files) = std::fs::read_dir(format!("/proc/{pid}/fd")) else {
            return false;
        };
        files
            .flatten()
            .any(|file| std::fs::read_link(file.path()).is_ok_and(|link| link.as_os_str() == target.as_str()))
    })
}

fn command_line(pid: i32) -> Option<String> {
    let raw = std::fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    let text = String::from_utf8_lossy(&raw).replace('\0', " ").trim().to_owned();
    (!text.is_empty()).then_some(text)
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn port_holder_is_found_with_its_pid() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        assert!(try_bind(address).is_err());
        let holder = find_port_holder(address).expect("the listener was not found");
        assert_eq!(holder.pid, Some(std::process::id() as i32));
        assert!(holder.to_string().contains(&std::process::id().to_string()));
        drop(listener);
        // A child process that another test is starting also holds the socket between its fork and its exec.
        let deadline = Instant::now() + Duration::from_secs(10);
        while let Some(holder) = find_port_holder(address) {
            assert!(Instant::now() < deadline, "{holder} still listens on {address}");
            std::thread::yield_now();
        }
    }

    #[test]
    fn wildcard_listener_counts_as_port_holder() {
        let listener = TcpListener::bind("0.0.0.0:0").unwrap();
        let address = SocketAddr::new(IpAddr::from([127, 0, 0, 1]), listener.local_addr().unwrap().port());
        assert!(find_port_holder(address).is_some());
    }
}
