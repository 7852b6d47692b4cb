//! The planner's output.

use crate::region::observation::ShardKey;
use crate::region::state::RegionState;

/// One change to the state, to Kubernetes or to the cluster. Every step is safe to repeat.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    Save(Box<RegionState>),
    CreateClaim(u32),
    /// Deletes a claim that was never bound, unless it has changed since it was observed.
    DeleteUnboundClaim(u32),
    ResizeClaim(u32),
    CreatePod {
        node: u32,
        from_proven_spec: bool,
    },
    /// Rewrites the `node.toml` of a running pod.
    RefreshConfig(u32),
    DeletePod(u32),
    /// Deletes a pod, provided that the API server would accept its successor.
    RestartPod(u32),
    /// Deletes the objects of a removed node, and then its record.
    Forget(u32),
    AddRegion,
    Admit(u32),
    SetReplicationFactor(u32),
    Drain(u32),
    Remove(u32),
    MoveReplicas(Vec<ReplicaMove>),
    RemoveRegion,
    /// Deletes the region's objects and releases the resource.
    Finish,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaMove {
    pub shard: ShardKey,
    pub from: u32,
    pub to: u32,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    Execute(Step),
    /// The region is expected to make progress by itself.
    Wait,
    /// The region probably needs a person.
    Blocked,
    /// The region matches its spec.
    Done,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    pub action: Action,
    /// Reason of the `Ready` condition and of the event. Empty for bookkeeping that users need not see.
    pub reason: &'static str,
    pub message: String,
}

impl Plan {
    pub fn execute(step: Step, reason: &'static str, message: String) -> Self {
        Self { action: Action::Execute(step), reason, message }
    }

    pub fn save(state: RegionState, reason: &'static str, message: String) -> Self {
        Self::execute(Step::Save(Box::new(state)), reason, message)
    }

    pub fn save_quietly(state: RegionState) -> Self {
        Self::save(state, "", String::new())
    }

    pub fn wait(reason: &'static str, message: String) -> Self {
        Self { action: Action::Wait, reason, message }
    }

    pub fn blocked(reason: &'static str, message: String) -> Self {
        Self { action: Action::Blocked, reason, message }
    }
}
