//! The list of all scenarios.

use crate::error::ChaosError;
use crate::invariants::ScenarioVerdict;
use crate::scenario::{
    RunOptions, bit_flip, clocks, compaction, competing_leaders, cut_off, deposed, failover, failover_time,
    fenced, full_disk, last_tail, lost_region, mid_file_corruption, no_progress, one_way, own_flush, power,
    producers, raft_files, relayed, replica_sets, restored, stopped, sync_error, wan_down, wiped_disk,
};

/// A named fault scenario.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    /// The fault's number in docs/internals/invariants.md, followed by a short description.
    pub name: &'static str,
    /// The behaviour that the scenario checks in addition to the common invariants.
    pub guarantee: &'static str,
    pub run: fn(RunOptions) -> Result<ScenarioVerdict, ChaosError>,
}

/// Returns all scenarios, ordered by fault number.
pub fn all_scenarios() -> Vec<Scenario> {
    let new_scenario = |name, guarantee, run| Scenario { name, guarantee, run };
    vec![
        new_scenario(
            "01-power-loss-after-ack",
            "0 acknowledged events lost, same offsets",
            power::power_loss_after_acks,
        ),
        new_scenario(
            "01-power-loss-of-three",
            "the same with three replicas a shard",
            power::power_loss_after_acks_replicated,
        ),
        new_scenario(
            "02-last-without-tail",
            "not electable until it has caught up; one history",
            cut_off::run,
        ),
        new_scenario(
            "03-last-replica-tail",
            "unavailable, nothing truncated; all is there once enough are back",
            last_tail::run,
        ),
        new_scenario(
            "04-bit-flip",
            "never served; repaired from a peer or a mirror; a metric counts it",
            bit_flip::run,
        ),
        new_scenario(
            "05-raft-file",
            "that node refuses to start, the others serve, nothing is deleted",
            raft_files::run,
        ),
        new_scenario(
            "06-middle",
            "garbled, with good frames after it: quarantined and repaired, nothing cut",
            mid_file_corruption::run,
        ),
        new_scenario(
            "07-torn-tail",
            "cut to the last whole frame, never below what was acknowledged",
            power::power_loss_with_torn_write,
        ),
        new_scenario(
            "08-power-while-settling",
            "what is kept is there, also of a stream that loses its beginning all the time",
            compaction::run,
        ),
        new_scenario(
            "09-sync-error",
            "the process ends by itself, and acknowledges nothing after it",
            sync_error::run,
        ),
        new_scenario(
            "10-disk-full",
            "refused before an offset is given, reading goes on, no restart",
            full_disk::run,
        ),
        new_scenario(
            "10-one-disk-full",
            "of several nodes': others lead, publishing goes on, nothing is placed there",
            full_disk::fill_one_node_disk,
        ),
        new_scenario(
            "11-leader-stopped",
            "0 acks and 0 stale reads from it once it is fenced; others acknowledge soon",
            stopped::run,
        ),
        new_scenario(
            "12-one-way",
            "acks stop or go on elsewhere; a new leader soon; no storm of epochs",
            one_way::run,
        ),
        new_scenario("13-clock", "a clock ten minutes off, and back: no law broken", clocks::run),
        new_scenario(
            "13-clock-ten-years-ahead",
            "no region drops what is young, over restarts and once the clock is right again",
            clocks::set_clock_ten_years_ahead,
        ),
        new_scenario(
            "14-two-claim",
            "one leads in each epoch; how a breach ends a node: by simulation",
            competing_leaders::run,
        ),
        new_scenario("15-sets-change", "0 lost, no set stays between two", replica_sets::run),
        new_scenario(
            "15-three-to-five",
            "three replicas, five, three, …: the same",
            replica_sets::alternate_replication_factor,
        ),
        new_scenario("16-wiped-disk", "refused under the old id", wiped_disk::run),
        new_scenario(
            "17-retry",
            "over a restart, and of what is under way: one copy, at its first offset",
            producers::retry_stored_batch,
        ),
        new_scenario(
            "17-leader-change",
            "retries over leader after leader: one copy, at its first offset",
            failover::run,
        ),
        new_scenario("18-older-epoch", "FENCED, nothing appended", producers::reject_outdated_producer_epoch),
        new_scenario(
            "20-wan-down",
            "local acks go on; then a byte-identical prefix, bounded memory",
            wan_down::run,
        ),
        new_scenario("21-region-lost", "its unmirrored tail arrives late and whole", lost_region::run),
        new_scenario(
            "22-majority-lost",
            "under load: what anyone has comes back as a copy; a new incarnation writes",
            restored::restore_under_load,
        ),
        new_scenario(
            "22-majority-lost-no-wan",
            "only reads, whatever is tried by hand, until there is a catalog; then the same",
            restored::lose_disks_while_wan_down,
        ),
        new_scenario("28-no-progress", "noticed: a metric, a reconnect", no_progress::run),
        new_scenario(
            "30-relay",
            "events flow through a third region; healed, nothing is doubled",
            relayed::run,
        ),
        new_scenario(
            "32-stale-frames",
            "not counted as the new epoch's: 0 acknowledged events lost",
            deposed::deposed_leader_with_stale_frames,
        ),
        new_scenario(
            "35-cut-then-stored",
            "replay yields what was stored last, at no time a cut frame",
            deposed::power_loss_after_truncation,
        ),
        new_scenario(
            "36-own-flush",
            "it leads nothing before a new election; what was acknowledged stands",
            own_flush::run,
        ),
        new_scenario(
            "37-kill-before-sync",
            "nothing served or acknowledged that the page cache held alone",
            power::power_loss_before_sync,
        ),
        new_scenario(
            "37-kill-majority-before-sync",
            "the same of a majority, then of all replicas",
            power::power_loss_before_sync_replicated,
        ),
        new_scenario(
            "38-fenced-leader",
            "it acknowledges nothing with a follower that is not fenced",
            fenced::run,
        ),
        new_scenario(
            "figure-kill",
            "leaders killed 20 times: the time without an ack",
            failover_time::measure_failover_after_kill,
        ),
        new_scenario(
            "figure-stop",
            "leaders stopped 20 times: the time without an ack",
            failover_time::measure_failover_after_pause,
        ),
    ]
}
