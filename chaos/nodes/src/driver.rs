//! The program that runs inside the simulation. It starts the nodes, and runs the plan's workloads and steps.

use std::rc::Rc;
use std::time::Duration;

use futures::future::{join, join_all, try_join, try_join_all};
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;
use crate::context::Context;
use crate::plan::tiering::WARM_UP_MS;
use crate::plan::{FAULT_PERIOD_MS, Plan};
use crate::report::{Failure, Report};
use crate::violation::Violation;
use crate::{balancing, bucket_server, rounds, steps, workloads};

#[tokio::main(flavor = "current_thread")]
pub async fn run(plan: Plan, log_level: &str) -> Report {
    let cluster = Rc::new(Cluster::new(plan));
    let result = async {
        cluster.install(log_level).await?;
        tokio::select! {
            biased;
            violation = Box::pin(bucket_server::serve(&cluster)) => Err(violation),
            violation = cluster.keep_nodes_running() => Err(violation),
            result = run_plan(&cluster) => result,
        }
    };
    if let Err(violation) = result.await {
        cluster.fail(violation.into());
    }
    cluster.report.take()
}

async fn run_plan(cluster: &Rc<Cluster>) -> Result<(), Violation> {
    cluster.add_witness().await?;
    if cluster.plan.workloads.is_empty() {
        let context = Context::new(Rc::clone(cluster), 0).with_kind(crate::plan::StreamKind::Regional);
        return Box::pin(workloads::resources::measure(&context)).await;
    }
    if cluster.plan.authentication {
        cluster.create_tenants().await?;
    }
    if cluster.plan.balancing {
        Box::pin(balancing::unbalance(cluster)).await?;
    }
    if cluster.plan.survives {
        Box::pin(rounds::prepare(cluster)).await?;
    }
    let steps = async {
        cluster.prepared.wait().await;
        let steps = async {
            if cluster.plan.tiering.is_some() {
                sleep(Duration::from_millis(WARM_UP_MS)).await;
            }
            if cluster.plan.balancing {
                Box::pin(balancing::wait_for_first_move(cluster)).await;
            }
            if let Some(options) = &cluster.plan.zones {
                let context = Context::new(Rc::clone(cluster), 0);
                if let Err(violation) = Box::pin(crate::zones::run(&context, options)).await {
                    cluster.fail(violation.into());
                }
            }
            if cluster.plan.survives {
                Box::pin(rounds::run(cluster)).await;
            } else {
                join_all(cluster.plan.steps.iter().map(|step| steps::run(cluster, step))).await;
            }
        };
        let steps = crate::conversions::run_with(cluster, Box::pin(steps));
        let steps = Box::pin(join(steps, bucket_server::run_faults(cluster)));
        let steps =
            async { Ok::<_, Violation>(tokio::join!(steps, sleep(Duration::from_millis(FAULT_PERIOD_MS)))) };
        try_join(steps, Box::pin(crate::moves::run(cluster))).await?;
        cluster.add_to_timeline("all faults have ended");
        cluster.healed_at.set(Instant::now()).expect("the faults end once");
        Ok(())
    };
    let workloads = try_join_all((0..cluster.plan.workloads.len()).map(|index| run_workload(cluster, index)));
    tokio::try_join!(steps, workloads)?;
    Box::pin(crate::moves::check(cluster)).await?;
    if cluster.plan.balancing {
        Box::pin(balancing::check(cluster)).await?;
    }
    let context = &Context::new(Rc::clone(cluster), 0);
    Box::pin(crate::zone_reads::check(context)).await?;
    Box::pin(workloads::tiering::run(context)).await?;
    Box::pin(workloads::disks::run(context)).await?;
    Box::pin(workloads::resources::check_link_memory(context)).await
}

/// Fails only if the workload gives up early, because the others may then be waiting for it.
async fn run_workload(cluster: &Rc<Cluster>, index: usize) -> Result<(), Violation> {
    let (context, (workload, kind)) =
        (Context::new(Rc::clone(cluster), index), cluster.plan.workloads[index]);
    cluster.count(format!("workload: {workload:?} on {kind:?}"));
    let violations = match workloads::run(workload, &context).await {
        Err(violation) if context.is_healed() => vec![violation],
        result => result?,
    };
    if !violations.is_empty() {
        context.add_forced_moves_to_timeline().await;
        for violation in violations {
            cluster.fail(Failure { violation, workload: Some((workload, kind)) });
        }
    }
    cluster.finished_workloads.update(|count| count + 1);
    Ok(())
}
