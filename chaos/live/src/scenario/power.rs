//! Faults 1, 7 and 37: power is lost right after acks, during a sync, and after a restart that read unsynced data from
//! the page cache.

use std::time::{Duration, Instant};

use rand::RngExt as _;

use crate::disk::{Loss, Release};
use crate::record::Load;
use crate::scenario::quorum::US;
use crate::scenario::{Outcome, Run, Stage};
use crate::trouble::Trouble;
use crate::world::{DiskKind, Plan};

/// Path pattern that matches the volume's data files.
pub(super) const VOLUME: &str = "volume/volume-";
pub(super) const SLOW: Duration = Duration::from_millis(120);
/// Duration of a sync on an ordinary disk.
const FAST: Duration = Duration::from_millis(15);
/// Time that the kernel may need to stop a killed process's threads.
const KILLED: Duration = Duration::from_millis(3);
const HELD_WITHIN: Duration = Duration::from_secs(60);

fn plan() -> Plan {
    Plan { disk: DiskKind::Power, ..Plan::default() }
}

impl Stage {
    /// Randomly chooses between losing all unsynced data and losing part of it.
    pub(super) fn loss(&mut self) -> Loss {
        if self.rng.random_bool(0.4) { Loss::All } else { Loss::Some(self.rng.random()) }
    }

    /// Simulates a simultaneous power loss on the given nodes.
    pub(super) fn cut_power(&mut self, indices: &[usize]) -> Result<(), Trouble> {
        self.kill_within_syncs(indices)?;
        for index in indices {
            let loss = self.loss();
            let power = self.world.node(*index).power()?;
            let (volume, all) = (power.unsynced_bytes(VOLUME), power.unsynced_bytes(""));
            power.lose_power(loss)?;
            let name = &self.world.node(*index).name;
            self.fault(format!("power lost on {name}: {all} bytes, {volume} of the volume, {loss:?}"));
        }
        Ok(())
    }

    /// Kills the given nodes simultaneously and abandons their in-progress syncs.
    pub(super) fn kill_within_syncs(&mut self, indices: &[usize]) -> Result<(), Trouble> {
        for index in indices {
            self.world.node_mut(*index).signal(rustix::process::Signal::KILL);
        }
        // Wait until their threads have stopped, so that none sees an abandoned sync succeed.
        std::thread::sleep(KILLED);
        for index in indices {
            self.world.node(*index).power()?.power_goes();
        }
        for index in indices {
            self.world.node_mut(*index).wait_gone(Duration::from_secs(30))?;
        }
        Ok(())
    }

    /// Kills the node while it is blocked in a volume sync, with a round written but not synced.
    pub(super) fn kill_within_sync(&mut self, index: usize) -> Result<(), Trouble> {
        // Slow the disk down first, so that writes accumulate into a large round.
        self.world.node(index).power()?.slow_syncs(Some((VOLUME, SLOW)));
        std::thread::sleep(2 * SLOW);
        self.world.node(index).power()?.slow_syncs(None);
        self.kill_within_next_sync(index, VOLUME)
    }

    /// Kills the node while it is blocked in a sync of a path that contains `pattern`.
    pub(super) fn kill_within_next_sync(&mut self, index: usize, part: &str) -> Result<(), Trouble> {
        self.world.node(index).power()?.hold_syncs(part);
        let until = Instant::now() + HELD_WITHIN;
        while self.world.node(index).power()?.held_syncs() == 0 {
            if Instant::now() > until {
                return Err(Trouble::tool(format!("no sync of {part} comes that could be held")));
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        // Let more events arrive, none of which may be acknowledged.
        self.pause(60);
        self.world.node_mut(index).signal(rustix::process::Signal::KILL);
        self.world.node(index).power()?.release_syncs(Release::Abandon);
        self.world.node_mut(index).wait_gone(Duration::from_secs(30))
    }
}

/// Fault 1: all nodes of all regions lose power simultaneously, right after an ack.
pub fn after_acks(run: Run) -> Outcome {
    after_acks_in(run, plan())
}

/// Fault 1 with a region of three replicas.
pub fn after_acks_of_three(run: Run) -> Outcome {
    after_acks_in(run, Plan::quorum(3, DiskKind::Power))
}

fn after_acks_in(run: Run, plan: Plan) -> Outcome {
    Stage::play(run, plan, Load::default(), |stage| {
        let all: Vec<usize> = (0..stage.world.nodes()).collect();
        for _ in 0..run.rounds(8, 2) {
            // Delay syncs, because a disk with no write in progress has nothing to lose.
            for index in &all {
                stage.world.node(*index).power()?.slow_syncs(Some((VOLUME, FAST)));
            }
            stage.pause(700);
            stage.wait_acks(1)?;
            stage.cut_power(&all)?;
            for index in &all {
                stage.world.node(*index).power()?.slow_syncs(None);
            }
            stage.start_again(&all)?;
            stage.wait_acks(30)?;
            stage.wait_acks_of("us", 10, Duration::from_secs(60))?;
        }
        Ok(())
    })
}

/// Fault 7: one node loses power during a sync, which tears its last round.
pub fn torn_tail(run: Run) -> Outcome {
    let load = Load { padding: 3000, ..Load::default() };
    Stage::play(run, plan(), load, |stage| {
        for round in 0..run.rounds(10, 2) as usize {
            let victim = round % stage.world.nodes();
            stage.pause(300);
            stage.kill_within_sync(victim)?;
            let seed = stage.rng.random();
            let power = stage.world.node(victim).power()?;
            let unsynced = power.unsynced_bytes(VOLUME);
            power.lose_power(Loss::Some(seed))?;
            stage.fault(format!("{} torn within a round of {unsynced} bytes", stage.world.node(victim).name));
            stage.start_again(&[victim])?;
            stage.wait_acks(30)?;
        }
        Ok(())
    })
}

/// Fault 37: a node is killed between a write and its sync, finds the write in the page cache on restart, and then
/// loses power.
pub fn before_sync(run: Run) -> Outcome {
    Stage::play(run, plan(), Load::default(), |stage| {
        for round in 0..run.rounds(6, 2) as usize {
            let victim = round % stage.world.nodes();
            let region = stage.world.regions()[victim].clone();
            stage.pause(300);
            stage.kill_within_sync(victim)?;
            let left = stage.world.node(victim).power()?.unsynced_bytes(VOLUME);
            if left == 0 {
                return Err(Trouble::tool("a node that was killed within a sync left nothing unsynced"));
            }
            stage.fault(format!("{} killed before its sync: {left} bytes in the page cache", region));
            stage.start_again(&[victim])?;
            // Everything that the node serves and acknowledges now must survive losing the page cache.
            stage.wait_acks_of(&region, 5, Duration::from_secs(60))?;
            stage.world.kill(&[victim])?;
            stage.world.node(victim).power()?.lose_power(Loss::All)?;
            stage.fault(format!("{region} loses power after its restart"));
            stage.start_again(&[victim])?;
        }
        Ok(())
    })
}

/// Fault 37 on a majority: two of three replicas are killed between a write and its sync, start again and find it in their
/// page caches; then all three lose power.
pub fn before_sync_of_three(run: Run) -> Outcome {
    Stage::play(run, Plan::quorum(3, DiskKind::Power), Load::default(), |stage| {
        let us = stage.world.nodes_of(US);
        for round in 0..run.rounds(4, 1) as usize {
            stage.wait_well()?;
            let spared = us[round % us.len()];
            let victims: Vec<usize> = us.iter().copied().filter(|index| *index != spared).collect();
            stage.pause(300);
            for victim in &victims {
                stage.kill_within_sync(*victim)?;
            }
            let mut left = 0;
            for victim in &victims {
                left += stage.world.node(*victim).power()?.unsynced_bytes(VOLUME);
            }
            stage.fault(format!("two of three killed before their sync: {left} bytes in the page caches"));
            stage.start_again(&victims)?;
            // Everything served and acknowledged now must survive losing the page cache.
            stage.wait_acks_of("us", 20, Duration::from_secs(60))?;
            stage.world.kill(&us)?;
            for index in &us {
                stage.world.node(*index).power()?.lose_power(Loss::All)?;
            }
            stage.fault("all three lose power after their restart");
            stage.start_again(&us)?;
            stage.wait_acks_of("us", 20, Duration::from_secs(60))?;
        }
        Ok(())
    })
}
