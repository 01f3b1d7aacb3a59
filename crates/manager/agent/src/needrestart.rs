//! Exempts the agent's service from needrestart, which restarts services after each run of apt.
//!
//! needrestart attributes the processes of operations to the agent's service. An operation that upgrades a library of
//! its own shell would therefore be killed, and run again from its start.

use std::path::{Path, PathBuf};

use conclave_agent_protocol::shell_quote;

const DIRECTORY: &str = "/etc/needrestart/conf.d";

pub(crate) struct Exemption<'a> {
    directory: &'a Path,
    service: &'a str,
}

impl<'a> Exemption<'a> {
    pub(crate) fn of(service: &'a str) -> Self {
        let directory = Path::new(DIRECTORY);
        Self { directory, service }
    }

    fn file(&self) -> PathBuf {
        self.directory.join(format!("conclave-agent-{}.conf", self.service))
    }

    pub(crate) fn exists(&self) -> bool {
        self.file().exists()
    }

    /// Returns Perl code. needrestart names a service of init.d without the suffix.
    fn content(&self) -> String {
        let pattern = self.service.replace('.', r"\.").replace('@', r"\@");
        format!(
            "# A restart of Conclave's agent would kill the operation that runs the update.\n\
             $nrconf{{override_rc}}{{qr(^{pattern}(\\.service)?$)}} = 0;\n"
        )
    }

    /// Returns a script for root. It writes the file even without needrestart, which an operation may install.
    pub(crate) fn install_script(&self) -> String {
        let directory = shell_quote(&self.directory.to_string_lossy());
        let file = shell_quote(&self.file().to_string_lossy());
        let content = shell_quote(&self.content());
        format!("umask 022; mkdir -p {directory}; printf %s {content} > {file}")
    }

    /// Returns a script for root. It keeps the directories unless they are empty.
    pub(crate) fn removal_script(&self) -> String {
        let directory = shell_quote(&self.directory.to_string_lossy());
        let file = shell_quote(&self.file().to_string_lossy());
        format!("rm -f {file}; rmdir {directory} \"$(dirname {directory})\" 2>/dev/null || true")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemon::run_shell;

    /// Prints the names that the configuration file exempts, in the way that needrestart reads it.
    const EXEMPT_NAMES: &str = r#"
        use strict; our %nrconf; my $file = shift;
        eval do { local (@ARGV, $/) = $file; <> }; die $@ if $@;
        my $overrides = $nrconf{override_rc};
        for my $name (@ARGV) { print "$name " if grep { $name =~ /$_/ && !$overrides->{$_} } keys %$overrides }"#;

    #[tokio::test]
    async fn the_exemption_covers_only_the_agents_service_and_leaves_nothing_behind() {
        let etc = tempfile::tempdir().unwrap();
        let exemption = Exemption {
            directory: &etc.path().join("needrestart/conf.d"),
            service: "web.1@shop",
        };
        run_shell(&["sh"], &exemption.install_script()).await.unwrap();
        assert!(exemption.exists());
        let mut perl = std::process::Command::new("perl");
        perl.args(["-e", EXEMPT_NAMES]).arg(exemption.file());
        perl.args([
            "web.1@shop.service",
            "web.1@shop",
            "web-1@shop.service",
            "web.1@shop2.service",
            "ssh.service",
        ]);
        let output = perl.output().unwrap();
        assert_eq!(output.stdout, b"web.1@shop.service web.1@shop ", "{output:?}");

        for _ in 0..2 {
            run_shell(&["sh"], &exemption.removal_script()).await.unwrap();
            assert_eq!(etc.path().read_dir().unwrap().count(), 0);
        }
    }
}
