//! Tests of the planner: scenarios and random histories in the simulation, and single decisions.

use rand::RngExt as _;

use super::model_tests::{BAD_IMAGE, HUNG_IMAGE, World};
use super::{PlannedAction, ReconcileStep, RegionPlan, plan_deletion_without_removal, plan_next_step};
use crate::region::crd::{MeridianRegion, NodeState};
use crate::region::observation::{
    CatalogNode, CatalogRegion, CatalogView, ConditionProblem, DeletionProgress, PodView, RegionLifecycle,
    RegionObservation,
};
use crate::region::render::ClusterSeedConfig;
use crate::region::state::RegionPhase;

fn running(seed: u64) -> World {
    let mut world = World::new(seed, plan_next_step);
    assert_eq!(world.settle().reason, "Ready");
    world
}

fn joining(seed: u64) -> World {
    let mut world = World::new(seed, plan_next_step);
    world.state.phase = RegionPhase::Registering;
    world.state.seed_of_joined_cluster = Some(ClusterSeedConfig {
        uuid: String::new(),
        first_region: String::new(),
        first_region_shard_count: 1,
        founders: Vec::new(),
    });
    world
}

fn running_witness(seed: u64) -> World {
    let mut world = joining(seed);
    (world.spec.witness, world.spec.nodes, world.spec.replication_factor) = (true, 1, 1);
    assert_eq!(world.settle().reason, "Ready");
    world
}

fn ids(world: &World) -> Vec<u32> {
    world.nodes.keys().copied().collect()
}

fn lose_volume(world: &mut World, id: u32) {
    world.claims.remove(&id);
    world.delete_pod(id);
}

/// Plans once, and applies the plan if it only saves the state.
fn decide(world: &mut World, observed: &RegionObservation) -> RegionPlan {
    let plan = world.plan(observed);
    if let PlannedAction::Execute(ReconcileStep::SaveState(state)) = &plan.action {
        world.state = (**state).clone();
    }
    plan
}

/// Returns the first plan that does more than save the state.
fn decide_beyond_saves(world: &mut World, observed: &RegionObservation) -> RegionPlan {
    let mut plans = (0..20).map(|_| decide(world, observed));
    plans
        .find(|plan| !matches!(plan.action, PlannedAction::Execute(ReconcileStep::SaveState(_))))
        .expect("the planner keeps saving")
}

/// Makes a pod unready for longer than the progress deadline.
fn make_overdue(observed: &mut RegionObservation, id: u32, is_running: bool) {
    let pod = observed.pods.get_mut(&id).unwrap();
    *pod = PodView {
        is_running,
        is_ready: false,
        progress_deadline_problem: Some("too slow".to_owned()),
        ..pod.clone()
    };
    observed.responding_nodes.remove(&id);
    if let Some(placement) = &mut observed.placement {
        placement.live_nodes.remove(&id);
    }
}

fn region(lifecycle: RegionLifecycle, founders: &[u32]) -> CatalogRegion {
    CatalogRegion { lifecycle, founders: founders.to_vec() }
}

#[test]
fn scales_up_evenly_and_down_without_reusing_ids() {
    let mut world = running(1);
    world.spec.nodes = 5;
    assert_eq!(world.settle().reason, "Ready");
    let placement = world.observe().placement.unwrap();
    assert_eq!([1, 2, 3, 4, 5].map(|id| placement.replica_count_on(id)), [6; 5]);

    world.spec.nodes = 3;
    world.settle();
    assert_eq!(ids(&world), [1, 2, 3]);
    world.spec.nodes = 4;
    world.settle();
    assert_eq!(ids(&world), [1, 2, 3, 6]);
}

#[test]
fn keeps_every_shard_in_three_zones() {
    let mut world = World::new(1, plan_next_step);
    world.spec.zones = ["a", "b", "c"].map(str::to_owned).to_vec();
    world.spec.nodes = 5;
    assert_eq!(world.settle().reason, "Ready");
    assert!(world.observe().placement.unwrap().replica_count_on(5) > 0);
    for shard in &world.shards {
        let mut zones: Vec<_> =
            shard.members.iter().map(|id| world.state.node(*id).unwrap().zone.clone().unwrap()).collect();
        zones.sort();
        assert_eq!(zones, world.spec.zones);
    }
}

#[test]
fn restarts_a_node_for_its_zone_only_if_that_is_useful_and_safe() {
    let world = running(1);
    let mut observed = world.observe();
    observed.pods.get_mut(&2).unwrap().has_outdated_zone = true;
    observed.placement.as_mut().unwrap().supported_feature_level = 13;
    assert_eq!(world.plan(&observed).action, PlannedAction::Done);
    observed.placement.as_mut().unwrap().supported_feature_level = 14;
    assert_eq!(world.plan(&observed).action, PlannedAction::Execute(ReconcileStep::RestartPod(2)));
    observed.responding_nodes.remove(&3);
    assert_eq!(world.plan(&observed).action, PlannedAction::Wait);
}

#[test]
fn scales_down_in_the_zone_that_the_scheduler_gave_most_nodes() {
    let mut world = running(1);
    world.spec.nodes = 4;
    assert_eq!(world.settle().reason, "Ready");
    let mut observed = world.observe();
    for (pod, zone) in observed.pods.values_mut().zip(["a", "a", "b", "c"]) {
        pod.scheduled_zone = Some(zone.to_owned());
    }
    world.spec.nodes = 3;
    assert_eq!(world.plan(&observed).message, "scaling down: node 2 is leaving");
}

#[test]
fn leaves_replicas_to_a_cluster_that_balances_itself() {
    let mut world = running(1);
    world.spec.nodes = 4;
    assert_eq!(world.settle().reason, "Ready");
    world.state.needs_rebalance = true;
    let mut observed = world.observe();
    for shard in &mut observed.placement.as_mut().unwrap().shards {
        (shard.members, shard.in_sync_members) = ([1, 2, 3].into(), [1, 2, 3].into());
    }
    assert!(matches!(world.plan(&observed).action, PlannedAction::Execute(ReconcileStep::MoveReplicas(_))));
    observed.placement.as_mut().unwrap().feature_level = 14;
    observed.placement.as_mut().unwrap().is_balancing = true;
    assert_eq!(decide_beyond_saves(&mut world, &observed).reason, "Rebalancing");
    observed.placement.as_mut().unwrap().is_balancing = false;
    assert_eq!(decide_beyond_saves(&mut world, &observed).action, PlannedAction::Done);
    assert!(!world.state.needs_rebalance);
}

#[test]
fn stays_ready_while_the_cluster_moves_a_replica() {
    let mut world = running(1);
    let mut observed = world.observe();
    observed.placement.as_mut().unwrap().shards[0].is_changing_replicas = true;
    observed.placement.as_mut().unwrap().feature_level = 14;
    world.state.feature_level = Some(14);
    assert_eq!(world.plan(&observed).reason, "Ready");
    observed.placement.as_mut().unwrap().shards[0].members.remove(&3);
    assert_eq!(world.plan(&observed).reason, "Rebalancing");
}

#[test]
fn bad_image_stops_one_node_even_if_other_pods_are_deleted() {
    let mut world = running(1);
    world.spec.image = BAD_IMAGE.to_owned();
    let stopped = world.settle();
    assert_eq!((stopped.action, stopped.reason), (PlannedAction::Blocked, "RolloutStopped"));
    assert!(stopped.message.contains("ErrImagePull"), "{}", stopped.message);

    world.delete_pod(2);
    world.settle();
    assert_eq!(world.live(), [2, 3].into());

    world.spec.image = "v2".to_owned();
    assert_eq!(world.settle().reason, "Ready");
    assert!(world.pods.values().all(|pod| pod.image == "v2"));
}

#[test]
fn hung_pod_stops_the_rollout_at_the_deadline_and_a_corrected_spec_does_not_wait_for_it() {
    for corrected in ["v1", "v2"] {
        let mut world = running(1);
        world.spec.image = HUNG_IMAGE.to_owned();
        let waiting = world.settle();
        assert_eq!((waiting.action, waiting.reason), (PlannedAction::Wait, "Updating"));

        for is_running in [false, true] {
            let mut observed = world.observe();
            make_overdue(&mut observed, 1, is_running);
            let stopped = world.plan(&observed);
            assert_eq!((stopped.action, stopped.reason), (PlannedAction::Blocked, "RolloutStopped"));
            assert!(stopped.message.contains("too slow"), "{}", stopped.message);
        }

        world.spec.image = corrected.to_owned();
        assert_eq!(world.settle().reason, "Ready");
        assert!(world.pods.values().all(|pod| pod.image == corrected));
    }
}

#[test]
fn deadline_never_restarts_a_running_node() {
    let mut world = running(1);
    world.spec.nodes = 5;
    assert_eq!(world.settle().reason, "Ready");
    let mut observed = world.observe();
    make_overdue(&mut observed, 4, true);
    make_overdue(&mut observed, 5, false);
    let failing = world.plan(&observed);
    assert_eq!((failing.action, failing.reason), (PlannedAction::Blocked, "NodeFailing"));
    assert_eq!(failing.message, "node 5 is not ready: too slow");

    world.spec.image = "v2".to_owned();
    let mut observed = world.observe();
    make_overdue(&mut observed, 4, true);
    make_overdue(&mut observed, 5, true);
    assert_eq!(world.plan(&observed).action, PlannedAction::Blocked);
    make_overdue(&mut observed, 5, false);
    assert_eq!(
        decide_beyond_saves(&mut world, &observed).action,
        PlannedAction::Execute(ReconcileStep::RestartPod(5))
    );
}

#[test]
fn restart_waits_for_the_catalog_voters_of_other_regions() {
    let mut world = running(1);
    world.spec.image = "v2".to_owned();
    let mut observed = world.observe();
    observed.placement.as_mut().unwrap().catalog_voters.extend([101, 102]);
    assert!(decide_beyond_saves(&mut world, &observed).message.contains("the catalog"));

    observed.placement.as_mut().unwrap().live_nodes.insert(101);
    assert_eq!(
        decide_beyond_saves(&mut world, &observed).action,
        PlannedAction::Execute(ReconcileStep::RestartPod(1))
    );
}

#[test]
fn unreachable_cluster_is_not_a_reason_to_restart_ready_pods() {
    let mut world = running(1);
    world.spec.image = "v2".to_owned();
    let observed =
        RegionObservation { catalog: None, placement: None, responding_nodes: [].into(), ..world.observe() };
    assert_eq!(world.plan(&observed).action, PlannedAction::Wait);
}

#[test]
fn invalid_spec_restarts_nothing_but_deleted_pods_return() {
    let mut world = running(1);
    let mut observed = world.observe();
    observed.spec_error = Some(ConditionProblem { reason: "DowngradeRefused", message: String::new() });
    observed.matches_proven_spec = false;
    assert_eq!(decide(&mut world, &observed).reason, "DowngradeRefused");

    observed.pods.remove(&2);
    assert_eq!(
        world.plan(&observed).action,
        PlannedAction::Execute(ReconcileStep::CreatePod { node: 2, from_proven_spec: true })
    );
}

#[test]
fn replaces_a_node_whose_volume_is_gone_emptied_or_being_deleted() {
    let mut world = running(1);
    lose_volume(&mut world, 1);
    world.settle();
    assert_eq!(ids(&world), [2, 3, 4]);

    world.claims.get_mut(&2).unwrap().disk = None;
    world.delete_pod(2);
    world.settle();
    assert_eq!(ids(&world), [3, 4, 5]);

    world.claims.get_mut(&3).unwrap().view.is_terminating = true;
    assert_eq!(world.settle().reason, "Ready");
    assert_eq!(ids(&world), [4, 5, 6]);
}

#[test]
fn lost_majority_needs_the_users_consent() {
    let mut world = running(1);
    lose_volume(&mut world, 1);
    lose_volume(&mut world, 2);
    assert_eq!(world.settle().reason, "MajorityLost");
    assert_eq!(world.state.nodes_in_state(NodeState::Member).count(), 3);

    let mut observed = world.observe();
    observed.nodes_with_accepted_data_loss = [1].into();
    assert_eq!(decide(&mut world, &observed).reason, "MajorityLost");
    observed.nodes_with_accepted_data_loss = [1, 2].into();
    decide_beyond_saves(&mut world, &observed);
    let replacements: Vec<_> =
        world.state.nodes_in_state(NodeState::Pending).map(|node| (node.id, node.replaces)).collect();
    assert_eq!(replacements, [(4, Some(1)), (5, Some(2))]);
}

#[test]
fn corrected_storage_class_replaces_only_unbound_claims() {
    let mut world = running(1);
    world.spec.storage.storage_class_name = Some("fast".to_owned());
    let mut observed = world.observe();
    assert_eq!(decide(&mut world, &observed).action, PlannedAction::Done);

    world.spec.nodes = 4;
    observed.volume_claims.insert(4, Default::default());
    world.state.nodes.push(crate::region::crd::NodeRecord::pending(4, None));
    assert_eq!(
        world.plan(&observed).action,
        PlannedAction::Execute(ReconcileStep::DeleteUnboundVolumeClaim(4))
    );
}

#[test]
fn gives_up_an_id_that_another_region_took() {
    let mut world = running(1);
    world.spec.nodes = 4;
    let mut observed = world.observe();
    decide(&mut world, &observed);
    let taken =
        CatalogNode { region: "us".to_owned(), disk_uuid: "other".to_owned(), ..CatalogNode::default() };
    observed.catalog.as_mut().unwrap().nodes.extend([(4, taken.clone()), (5, taken)]);
    assert_eq!(
        decide_beyond_saves(&mut world, &observed).action,
        PlannedAction::Execute(ReconcileStep::ForgetNode(4))
    );
    assert_eq!(world.state.nodes_in_state(NodeState::Pending).map(|node| node.id).collect::<Vec<_>>(), [6]);
}

#[test]
fn joining_region_takes_a_free_block_and_not_another_regions_name() {
    let mut world = joining(1);
    let observe = |name: &str, founders: &[u32]| {
        let regions = [(name.to_owned(), region(RegionLifecycle::Joining, founders))].into();
        RegionObservation {
            catalog: Some(CatalogView { regions, ..CatalogView::default() }),
            ..RegionObservation::default()
        }
    };
    assert_eq!(
        decide_beyond_saves(&mut world, &observe("us", &[])).action,
        PlannedAction::Execute(ReconcileStep::AddRegion)
    );
    assert_eq!(world.state.founders, [101, 102, 103]);

    decide_beyond_saves(&mut world, &observe("ap", &[101]));
    assert_eq!(world.state.founders, [301, 302, 303]);
    assert_eq!(decide(&mut world, &observe("eu", &[901])).reason, "RegionNameTaken");

    let added = observe("eu", &[301, 302, 303]);
    assert_eq!(
        decide_beyond_saves(&mut world, &added).action,
        PlannedAction::Execute(ReconcileStep::CreateVolumeClaim(301))
    );
}

#[test]
fn deletion_removes_the_region_unless_it_is_the_last() {
    let decide_with = |own: RegionLifecycle, other: RegionLifecycle| {
        let mut world = running(1);
        let mut observed =
            RegionObservation { deletion: Some(DeletionProgress::default()), ..world.observe() };
        observed.catalog.as_mut().unwrap().regions =
            [("eu".to_owned(), region(own, &[])), ("us".to_owned(), region(other, &[]))].into();
        decide_beyond_saves(&mut world, &observed).action
    };
    assert_eq!(
        decide_with(RegionLifecycle::Active, RegionLifecycle::Active),
        PlannedAction::Execute(ReconcileStep::RemoveRegion)
    );
    assert_eq!(decide_with(RegionLifecycle::Draining, RegionLifecycle::Active), PlannedAction::Wait);
    assert_eq!(
        decide_with(RegionLifecycle::Removed, RegionLifecycle::Active),
        PlannedAction::Execute(ReconcileStep::FinishDeletion)
    );
    assert_eq!(decide_with(RegionLifecycle::Active, RegionLifecycle::Draining), PlannedAction::Wait);
    assert_eq!(
        decide_with(RegionLifecycle::Active, RegionLifecycle::Removed),
        PlannedAction::Execute(ReconcileStep::FinishDeletion)
    );
}

#[test]
fn deletion_of_an_unreachable_region_waits_only_for_other_regions() {
    let mut world = running(1);
    let observed = RegionObservation {
        catalog: None,
        placement: None,
        deletion: Some(DeletionProgress::default()),
        ..world.observe()
    };
    world.state.remote_endpoints = vec!["https://us:7401".to_owned()];
    assert!(decide(&mut world, &observed).message.contains("skip-region-removal"));
    world.state.remote_endpoints.clear();
    let deletion = Some(DeletionProgress { has_other_region_resource: true, ..DeletionProgress::default() });
    let just_joined = RegionObservation { deletion, ..observed.clone() };
    assert!(decide(&mut world, &just_joined).message.contains("skip-region-removal"));
    assert_eq!(
        decide_beyond_saves(&mut world, &observed).action,
        PlannedAction::Execute(ReconcileStep::FinishDeletion)
    );
}

#[test]
fn protected_region_is_not_removed_and_resumes_with_the_same_disks() {
    for mut world in [running(1), running_witness(1)] {
        let mut resource = MeridianRegion::new("eu", world.spec.clone());
        assert_eq!(plan_deletion_without_removal(&resource, true, false), None);
        resource.spec.deletion_protection = true;
        let plan = plan_deletion_without_removal(&resource, true, false).unwrap();
        assert_eq!(
            (plan.action, plan.reason),
            (PlannedAction::Execute(ReconcileStep::FinishDeletion), "DeletionProtected")
        );
        assert_eq!(plan_deletion_without_removal(&resource, true, true).unwrap().reason, "Deleting");

        let disks = world.nodes.clone();
        for id in ids(&world) {
            world.delete_pod(id);
        }
        assert_eq!(world.settle().reason, "Ready");
        assert_eq!(world.nodes, disks);
    }
}

#[test]
fn witness_is_upgraded_and_replaces_its_lost_node() {
    for seed in 0..20 {
        let mut world = running_witness(seed);
        world.spec.image = "v2".to_owned();
        assert_eq!(world.settle().reason, "Ready");
        assert_eq!(world.pods[&101].image, "v2");

        lose_volume(&mut world, 101);
        assert_eq!(world.settle().reason, "Ready");
        world.claims.get_mut(&102).unwrap().view.is_terminating = true;
        assert_eq!(world.settle().reason, "Ready");
        assert_eq!((ids(&world), world.state.nodes.len()), (vec![103], 1));
    }
}

#[test]
fn witness_keeps_running_while_the_catalog_needs_its_vote() {
    let mut world = running_witness(1);
    world.spec.image = "v2".to_owned();
    for is_claim_deleted in [false, true] {
        world.claims.get_mut(&101).unwrap().view.is_terminating = is_claim_deleted;
        let mut observed = world.observe();
        observed.placement.as_mut().unwrap().live_nodes.remove(&2);
        let plan = world.plan(&observed);
        assert!(plan.action == PlannedAction::Wait && plan.message.contains("the catalog"), "{plan:?}");
    }
}

#[test]
fn witness_waits_for_its_vote_and_is_removed_with_its_resource() {
    let mut world = running_witness(1);
    let mut observed = world.observe();
    observed.placement.as_mut().unwrap().catalog_voters.remove(&101);
    assert_eq!(world.plan(&observed).message, "waiting for witness eu to get its vote");

    observed.deletion = Some(DeletionProgress::default());
    assert_eq!(world.plan(&observed).action, PlannedAction::Execute(ReconcileStep::RemoveRegion));
    observed.catalog.as_mut().unwrap().regions.insert("eu".to_owned(), region(RegionLifecycle::Removed, &[]));
    assert_eq!(
        decide_beyond_saves(&mut world, &observed).action,
        PlannedAction::Execute(ReconcileStep::FinishDeletion)
    );
}

#[test]
fn peer_addresses_change_after_the_rollout_and_only_if_they_are_reachable() {
    for seed in 0..10 {
        let mut world = running(seed);
        (world.spec.image, world.spec.nodes) = ("with-peers".to_owned(), 4);
        world.peer_address_template = "https://eu-0.zone-0.example:7501".to_owned();
        assert_eq!(world.settle().reason, "UpdatingPeerAddresses");
        assert!(world.peer_addresses.values().all(|address| !address.contains("example")));

        world.are_external_names_reachable = true;
        for _ in 0..seed {
            world.reconcile();
        }
        lose_volume(&mut world, 2);
        assert_eq!(world.settle().reason, "Ready");
        for id in ids(&world) {
            assert_eq!(world.peer_addresses[&id], format!("https://eu-{id}.zone-0.example:7501"));
        }
    }
}

/// Changes the spec and injects faults at random moments. `MODEL_SEED=N` runs only that seed.
#[test]
fn random_histories_keep_the_invariants_and_converge() {
    let seeds = std::env::var("MODEL_SEED").map_or(0..60, |seed| {
        let seed: u64 = seed.parse().unwrap();
        seed..seed + 1
    });
    for seed in seeds {
        println!("MODEL_SEED={seed}");
        let mut world = running(seed);
        for round in 0..12 {
            disturb(&mut world, round);
            for _ in 0..world.rng.random_range(0..60) {
                world.reconcile();
                let has_bad_image = |id: &u32| world.pods.get(id).is_some_and(|pod| pod.image == BAD_IMAGE);
                let members = world.state.nodes_in_state(NodeState::Member).map(|node| node.id);
                assert!(members.filter(has_bad_image).count() <= 1, "a bad image reached two members");
            }
        }
        world.spec.image = "final".to_owned();
        let plan = world.settle();
        assert_eq!(plan.action, PlannedAction::Done, "{}", plan.message);
        assert_eq!(ids(&world), world.state.nodes.iter().map(|node| node.id).collect::<Vec<_>>());
        assert_eq!(world.live().len(), world.spec.nodes as usize);
        assert!(world.live().iter().all(|id| world.pods[id].image == "final"));
    }
}

fn disturb(world: &mut World, round: u32) {
    let index = world.rng.random_range(0..world.state.nodes.len());
    let id = world.state.nodes[index].id;
    // The region survives the loss of one disk at a time.
    let has_all_disks = world.nodes.keys().all(|id| world.claims.contains_key(id));
    match world.rng.random_range(0..6) {
        0 => world.spec.nodes = world.rng.random_range(3..=6),
        1 => world.spec.image = format!("v{round}"),
        2 => world.spec.image = BAD_IMAGE.to_owned(),
        3 => world.spec.storage.size = format!("{}Gi", round + 1),
        4 if has_all_disks => lose_volume(world, id),
        _ => world.delete_pod(id),
    }
}
