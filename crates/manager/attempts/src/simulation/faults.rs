//! The faults, and the actions of users and of garbage collection.

use rand::Rng;

use super::database::Status;
use super::{Checked, NODES, World};

impl World {
    pub(super) fn inject_fault(&mut self) {
        let index = self.random.random_range(0..NODES.len());
        let until = self.now + self.random.random_range(1..120);
        let node = &mut self.nodes[index];
        match self.random.random_range(0..400) {
            0..=2 => node.manager_down = until,
            3..=5 => node.cut_off = until,
            6..=8 => node.drained = until,
            9 => self.database_down = until,
            10 => node.worker_hung_since = Some(self.now),
            11 => {
                // The machine loses power. Its disk and the results on it survive.
                node.cut_off = until;
                node.proposal = None;
                self.lost.extend(node.attempts.iter().map(|attempt| attempt.id));
                node.attempts.retain(|attempt| attempt.result.is_some());
            }
            12..=14 => self.kill_manager(index, until),
            _ => {}
        }
    }

    pub(super) fn act_as_user(&mut self) -> Checked {
        if self.now < self.database_down {
            return Ok(());
        }
        match self.random.random_range(0..200) {
            0 => {
                // A forced cancellation ends the execution at once, and the next one starts.
                let executions = &mut self.database.executions;
                if let Some(started) = executions
                    .iter_mut()
                    .find(|one| matches!(one.status, Status::Started(_)))
                {
                    started.status = Status::Ended;
                }
            }
            1..=3 => {
                let mut version = self.database.head()?.clone();
                version.uploads += 1;
                let object = self.database.store(version);
                self.database.set_head(object);
                self.acknowledged_uploads += 1;
            }
            4..=8 => self.database.mark(),
            9..=20 => self.database.sweep(&self.rules),
            _ => {}
        }
        Ok(())
    }
}
