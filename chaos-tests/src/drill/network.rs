//! Injects network faults.

use super::{Drill, Fault};

impl Drill {
    /// Injects a network fault, waits until writes resume on every node that must accept them, and heals the network
    /// after a delay.
    pub(super) async fn inject_network_fault(&self, fault: Fault, primary: u8, others: &[u8]) -> Result<(), String> {
        let standby = others[0];
        let third = others[1];
        let survivors = others;
        match fault {
            Fault::IsolateStandby => {
                self.hosts.isolate(standby);
                let rest: Vec<u8> = self.nodes().into_iter().filter(|number| *number != standby).collect();
                self.wait_for_writes(&rest).await?;
                self.wait_until_not_ready(standby).await?;
            }
            Fault::Mute => {
                survivors.iter().for_each(|other| self.hosts.cut(primary, *other));
                self.wait_for_writes(survivors).await?;
            }
            Fault::Deaf => {
                survivors.iter().for_each(|other| self.hosts.cut(*other, primary));
                self.wait_for_writes(survivors).await?;
            }
            Fault::MuteToOne => {
                self.hosts.cut(primary, standby);
                self.wait_for_writes(&[third]).await?;
            }
            Fault::Bridge => {
                self.hosts.cut_both(primary, standby);
                self.wait_for_writes(&[third]).await?;
            }
            Fault::BridgeByPrimary => {
                self.hosts.cut_both(standby, third);
                self.wait_for_writes(&[primary]).await?;
            }
            Fault::Flap | Fault::FlapOneWay => {
                for _ in 0..6 {
                    if fault == Fault::Flap {
                        self.hosts.isolate(primary);
                    } else {
                        self.hosts.cut(standby, primary);
                    }
                    self.hold(100..1500).await;
                    self.hosts.heal();
                    self.hold(100..1500).await;
                }
                return self.wait_for_writes(&self.nodes()).await;
            }
            Fault::SplitWithOne => {
                self.split(&[primary, standby], &others[1..]);
                self.wait_for_writes(&others[1..]).await?;
                self.wait_until_not_ready(primary).await?;
            }
            Fault::SplitWithTwo => {
                self.split(&[primary, standby, third], &others[2..]);
                self.wait_for_writes(&[primary, standby, third]).await?;
            }
            Fault::BridgeOfFive => {
                let half = &others[1..3];
                let bridge = others[3];
                self.split(&[primary, standby], half);
                self.wait_for_writes(&[bridge]).await?;
            }
            Fault::Unplug => {
                self.hosts.unplug(primary);
                self.wait_for_writes(survivors).await?;
            }
            _ => {
                self.hosts.isolate(primary);
                self.wait_for_writes(survivors).await?;
                self.wait_until_not_ready(primary).await?;
            }
        }
        self.hold(500..5000).await;
        self.hosts.heal();
        self.hosts.plug(primary);
        Ok(())
    }

    /// Partitions two groups of nodes from each other.
    fn split(&self, side: &[u8], other: &[u8]) {
        for (a, b) in side.iter().flat_map(|a| other.iter().map(move |b| (*a, *b))) {
            self.hosts.cut_both(a, b);
        }
    }
}
