//! The metrics of Raft, of the process and of the cluster status. Other components register their own.

mod backups;
mod raft;
mod records;
mod status;

use conclave_consensus::Consensus;
use conclave_runtime::{RuntimeKind, SlowPolls};
use conclave_telemetry::metrics::{Samples, register_sampler, sample_memory};
use nix::time::ClockId;
use prometheus::Registry;

pub(crate) use records::sample_records;
pub use status::sample_status;

pub(crate) fn register(registry: &Registry, consensus: &Consensus) -> prometheus::Result<()> {
    let consensus = consensus.clone();
    register_sampler(registry, "raft", move |samples| raft::sample(samples, &consensus))?;
    register_sampler(registry, "process", sample_process)
}

fn sample_process(samples: &mut Samples) {
    sample_memory(samples);
    if let Ok(cpu_time) = ClockId::CLOCK_PROCESS_CPUTIME_ID.now() {
        let seconds = std::time::Duration::from(cpu_time).as_secs_f64();
        samples.counter("process_cpu_seconds_total", "CPU time of the manager.", &[], seconds);
    }
    for runtime in RuntimeKind::ALL {
        let labels = [("threads", runtime.name())];
        let polls = SlowPolls::for_runtime(runtime);
        let help = "Number of times that a task blocked a worker thread for more than 20 ms.";
        samples.counter("conclave_threads_held_total", help, &labels, polls.blocked() as f64);
        let help = "Number of times that a task took more than 20 ms because its thread waited for a CPU.";
        samples.counter("conclave_threads_starved_total", help, &labels, polls.starved() as f64);
    }
}
