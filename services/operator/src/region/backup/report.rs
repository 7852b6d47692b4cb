//! Derives the status of a region's backups from their Jobs and pods. Does no I/O.

use k8s_openapi::api::batch::v1::{CronJob, Job, JobCondition};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;

use crate::region::crd::{BackupResult, BackupStatus, POD_REVISION_ANNOTATION};
use crate::region::objects;
use crate::region::render::{BACKUP_CREATE_CONTAINER, BackupKind};

/// Records why the operator stopped a Job, because Kubernetes deletes the pod that has the cause.
pub const FAILURE_ANNOTATION: &str = "meridian.dev/failure";
const JOB_NAME_LABEL: &str = "batch.kubernetes.io/job-name";
/// A Job has no pod if admission refuses it. That is reported after this time.
const POD_CREATION_GRACE_SECONDS: i64 = 60;
/// Time for an autoscaler to add a machine, and for the pod to get its image and volumes.
const POD_START_GRACE_SECONDS: i64 = 600;

#[derive(Debug, Default)]
pub struct BackupReport {
    /// `None` if the region no longer has backups.
    pub status: Option<BackupStatus>,
    /// Why the latest incremental or full backup failed, or why one cannot start.
    pub failure: Option<String>,
    pub is_full_backup_running: bool,
}

impl BackupReport {
    /// `status` is the previous status, whose results outlast their Jobs.
    pub fn new(mut status: BackupStatus, jobs: &[Job], pods: &[Pod], now: Timestamp) -> Self {
        let mut finished: Vec<(&Job, &JobCondition)> =
            jobs.iter().filter_map(|job| Some((job, final_condition(job)?))).collect();
        finished.sort_by_key(|(_, end)| end.last_transition_time.clone());
        for (job, end) in &finished {
            status.last_job = Some(job.name_any());
            if end.type_ == "Complete" {
                status.last_result = Some(BackupResult::Succeeded);
                status.last_success_time =
                    status.last_success_time.take().max(end.last_transition_time.clone());
            } else {
                status.last_result = Some(BackupResult::Failed);
            }
        }
        // A successful incremental backup must not hide that the full backups fail.
        let failure = BackupKind::ALL.into_iter().find_map(|kind| {
            let (job, end) = finished.iter().rfind(|(job, _)| has_kind(job, kind))?;
            (end.type_ == "Failed").then(|| {
                let cause =
                    pod_of(job, pods).and_then(|pod| pod_problem(pod, now)).or_else(|| end.message.clone());
                (*job, cause.unwrap_or_default())
            })
        });
        let running = || jobs.iter().filter(|job| final_condition(job).is_none());
        let current_problem = running().find_map(|job| {
            let recorded = job.annotations().get(FAILURE_ANNOTATION).cloned();
            Some((job, recorded.or_else(|| running_job_problem(job, pods, now))?))
        });
        let failure = current_problem.or(failure).map(|(job, cause)| {
            format!(
                "Job {} failed: {}",
                job.name_any(),
                job.annotations().get(FAILURE_ANNOTATION).unwrap_or(&cause)
            )
        });
        Self {
            status: Some(status),
            failure,
            is_full_backup_running: running().any(|job| has_kind(job, BackupKind::Full)),
        }
    }
}

fn final_condition(job: &Job) -> Option<&JobCondition> {
    let mut conditions = job.status.as_ref()?.conditions.iter().flatten();
    conditions.find(|condition| {
        condition.status == "True" && matches!(condition.type_.as_str(), "Complete" | "Failed")
    })
}

fn has_kind(job: &Job, kind: BackupKind) -> bool {
    job.labels().get(BackupKind::LABEL).is_some_and(|value| value == kind.label_value())
}

fn pod_of<'a>(job: &Job, pods: &'a [Pod]) -> Option<&'a Pod> {
    pods.iter().find(|pod| pod.labels().get(JOB_NAME_LABEL) == job.metadata.name.as_ref())
}

fn pod_problem(pod: &Pod, now: Timestamp) -> Option<String> {
    objects::pod_view(pod, None, u32::MAX, now).startup_problem
}

fn running_job_problem(job: &Job, pods: &[Pod], now: Timestamp) -> Option<String> {
    let name = job.name_any();
    let age = now.as_second() - job.creation_timestamp()?.0.as_second();
    let Some(pod) = pod_of(job, pods) else {
        return (age >= POD_CREATION_GRACE_SECONDS)
            .then(|| format!("it has no pod; see `kubectl describe job {name}`"));
    };
    let is_overdue = age >= POD_START_GRACE_SECONDS && !has_started(pod);
    let is_scheduled = pod.spec.as_ref().is_some_and(|spec| spec.node_name.is_some());
    pod_problem(pod, now).filter(|_| is_scheduled || is_overdue).or_else(|| {
        is_overdue.then(|| format!("its pod has not started; see `kubectl describe pod {}`", pod.name_any()))
    })
}

/// Whether `backup create` is running or has run.
fn has_started(pod: &Pod) -> bool {
    pod.status
        .iter()
        .flat_map(|status| status.init_container_statuses.iter().flatten())
        .filter(|container| container.name == BACKUP_CREATE_CONTAINER)
        .filter_map(|container| container.state.as_ref())
        .any(|state| state.running.is_some() || state.terminated.is_some())
}

/// Returns why a Job cannot start, if `cron_job` has changed since it created the Job. Such a Job would block the
/// corrected backups until its deadline.
pub fn outdated_job_problem(job: &Job, cron_job: &CronJob, pods: &[Pod], now: Timestamp) -> Option<String> {
    let wanted = cron_job.spec.as_ref()?.job_template.metadata.as_ref()?.annotations.as_ref()?;
    let is_outdated = job.labels().get(BackupKind::LABEL) == cron_job.labels().get(BackupKind::LABEL)
        && job.annotations().get(POD_REVISION_ANNOTATION) != wanted.get(POD_REVISION_ANNOTATION);
    let is_waiting = final_condition(job).is_none()
        && !job.annotations().contains_key(FAILURE_ANNOTATION)
        && !pod_of(job, pods).is_some_and(has_started);
    running_job_problem(job, pods, now).filter(|_| is_outdated && is_waiting)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn time(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    fn job(kind: &str, second: i64, condition: &str) -> Job {
        let (name, at) = (format!("{kind}-{second}"), time(second).to_string());
        let metadata =
            json!({"name": name, "creationTimestamp": at, "labels": {"meridian.dev/backup": kind}});
        let condition =
            json!({"type": condition, "status": "True", "lastTransitionTime": at, "message": "deadline"});
        serde_json::from_value(json!({"metadata": metadata, "status": {"conditions": [condition]}})).unwrap()
    }

    fn report(jobs: &[Job], pods: &[Pod]) -> BackupReport {
        BackupReport::new(BackupStatus::default(), jobs, pods, time(100))
    }

    #[test]
    fn failure_names_its_cause_and_keeps_the_last_success() {
        let exit = json!({"terminated": {"exitCode": 1, "message": "meridian: access denied"}});
        let status = json!({"initContainerStatuses": [{"name": "create", "state": exit}]});
        let pod = json!({"metadata": {"labels": {JOB_NAME_LABEL: "incremental-2"}}, "status": status});
        let jobs = [job("incremental", 2, "Failed"), job("incremental", 1, "Complete")];
        let failed = report(&jobs, &[serde_json::from_value(pod).unwrap()]);
        assert!(failed.failure.unwrap().ends_with("access denied"));

        let status = BackupReport::new(failed.status.unwrap(), &[], &[], time(100)).status.unwrap();
        assert_eq!(status.last_result, Some(BackupResult::Failed));
        assert_eq!(status.last_success_time.unwrap().0, time(1));
    }

    #[test]
    fn only_a_backup_of_the_same_kind_clears_a_failure() {
        let failure = |kind: &str| report(&[job("full", 1, "Failed"), job(kind, 2, "Complete")], &[]).failure;
        assert_eq!(failure("incremental").as_deref(), Some("Job full-1 failed: deadline"));
        assert_eq!(failure("full"), None);
    }

    fn scheduled_pod(state: &serde_json::Value) -> Pod {
        let status = json!({"initContainerStatuses": [{"name": "create", "state": state}]});
        let spec = json!({"nodeName": "machine", "containers": []});
        let metadata =
            json!({"labels": {JOB_NAME_LABEL: "full-0"}, "creationTimestamp": time(0).to_string()});
        serde_json::from_value(json!({"metadata": metadata, "spec": spec, "status": status})).unwrap()
    }

    #[test]
    fn pod_gets_a_limited_time_for_its_machine_and_volumes() {
        let job = job("full", 0, "Other");
        let mounting = scheduled_pod(&json!({"waiting": {"reason": "PodInitializing"}}));
        let status = json!({"conditions": [{"type": "PodScheduled", "status": "False"}]});
        let unscheduled =
            Pod { spec: None, status: serde_json::from_value(status).unwrap(), ..mounting.clone() };
        for (pods, cause) in [([mounting], "has not started"), ([unscheduled], "cannot be scheduled")] {
            assert_eq!(running_job_problem(&job, &pods, time(599)), None);
            assert!(running_job_problem(&job, &pods, time(600)).unwrap().contains(cause));
        }
        assert_eq!(running_job_problem(&job, &[scheduled_pod(&json!({"running": {}}))], time(600)), None);
    }

    #[test]
    fn stops_only_an_outdated_job_that_cannot_start() {
        let mut job = job("full", 0, "Other");
        job.annotations_mut().insert(POD_REVISION_ANNOTATION.to_owned(), "old".to_owned());
        let stuck = json!({"waiting": {"reason": "ErrImagePull"}});
        for (kind, revision, state, is_stopped) in [
            ("full", "new", &stuck, true),
            ("full", "old", &stuck, false),
            ("incremental", "new", &stuck, false),
            ("full", "new", &json!({"waiting": {"reason": "PodInitializing"}}), false),
            ("full", "new", &json!({"terminated": {"exitCode": 1}}), false),
        ] {
            let template = json!({"metadata": {"annotations": {POD_REVISION_ANNOTATION: revision}}});
            let spec = json!({"schedule": "@daily", "jobTemplate": template});
            let manifest = json!({"metadata": {"labels": {"meridian.dev/backup": kind}}, "spec": spec});
            let cron_job: CronJob = serde_json::from_value(manifest).unwrap();
            let problem = outdated_job_problem(&job, &cron_job, &[scheduled_pod(state)], time(100));
            assert_eq!(problem.is_some(), is_stopped, "{kind} {revision} {state}");
        }
    }

    #[test]
    fn reports_a_job_that_gets_no_pod() {
        let recent = report(&[job("full", 90, "Other")], &[]);
        assert_eq!((recent.failure, recent.is_full_backup_running), (None, true));
        assert!(report(&[job("full", 1, "Other")], &[]).failure.unwrap().contains("has no pod"));
    }
}
