//! The CronJob controller.

mod missed;
mod model;
mod plan;

use crate::Context;
use crate::objects::{controlled_by, reference};
use crate::reconcile::{StatusWriter, record_events, work_with};
use crate::runtime::{CACHE_RETRY, Key, MAX_DELAY, ObservedWrites, Outcome, Queue, enqueue_controllers};
use jiff::Timestamp;
use missed::until_next;
use model::{API_VERSION, CronJob, CronStatus, KIND, job_reference};
use plan::{Input, Start, plan};
use skep_client::{
    Client, ClientExt, DeleteOptions, Informer, Propagation, Recorder, Reference, WriteOptions, typed,
};
use skep_object::{Object, Status};
use skep_views::collections::{CRON_JOBS, JOBS};
use skep_views::{FromTree, Header, JobObject};
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

const CONTROLLER: &str = "cronjob-controller";

struct Controller {
    client: Arc<dyn Client>,
    crons: Informer,
    jobs: Informer,
    events: Recorder,
    status: StatusWriter,
    job_writes: ObservedWrites,
}

/// Starts the controller.
pub(crate) fn start(context: &Context) {
    let client = context.client(CONTROLLER);
    let controller = Arc::new(Controller {
        status: StatusWriter::new(client.clone(), CRON_JOBS),
        events: Recorder::start(client.clone(), CONTROLLER, ""),
        client,
        crons: context.informers.of(&CRON_JOBS),
        jobs: context.informers.of(&JOBS),
        job_writes: ObservedWrites::default(),
    });
    let queue = Queue::default();
    queue_changes(&controller.crons, &queue);
    enqueue_controllers(&controller.jobs, &queue, KIND);
    work_with("cronjob", &queue, 5, &controller, |it, key| async move { it.reconcile(&key).await });
}

/// Queues changed CronJobs: at once, or if the schedule has changed, when the new schedule is due.
fn queue_changes(crons: &Informer, queue: &Queue) {
    let (mut changes, queue) = (crons.subscribe(), queue.clone());
    tokio::spawn(async move {
        while let Some(change) = changes.recv().await {
            let Some(latest) = change.latest() else { continue };
            let wait = change
                .old
                .as_ref()
                .zip(change.new.as_ref())
                .and_then(|(old, new)| schedule_changed(old, new));
            match wait {
                Some(wait) => queue.add_after(Key::of(latest), wait.min(MAX_DELAY)),
                None => queue.add(Key::of(latest)),
            }
        }
    });
}

/// The delay until a changed schedule is due; `None` if it is unchanged.
fn schedule_changed(old: &Object, new: &Object) -> Option<Duration> {
    let (old, new) = (old.decode::<CronJob>().ok()?, new.decode::<CronJob>().ok()?);
    if (&old.spec.schedule, &old.spec.time_zone) == (&new.spec.schedule, &new.spec.time_zone) {
        return None;
    }
    let now = Timestamp::now();
    until_next(&new.schedule().ok()?, new.last_scheduled(now), now)
}

impl Controller {
    async fn reconcile(&self, key: &Key) -> Outcome {
        if !self.status.writes.observed(key, &self.crons)
            || !self.jobs.is_synced()
            || !self.job_writes.observed(key, &self.jobs)
        {
            return Ok(Some(CACHE_RETRY));
        }
        let Some(object) = self.crons.get(&key.namespace, &key.name) else { return Ok(None) };
        let cron: CronJob = typed::decode(&object)?;
        let own = self.own_jobs(&object);
        let plan = plan(&Input {
            cron: &cron,
            jobs: &own,
            missing: &self.missing(key, &cron, &own).await?,
            now: Timestamp::now(),
        });
        let about = reference(API_VERSION, KIND, &object);
        let mut status = plan.status.clone();
        for (name, uid) in &plan.delete_finished {
            // A failed deletion is retried in the next reconcile.
            let _ = self.delete(key, &about, name, uid, &mut status).await;
        }
        record_events(&self.events, &about, &plan.events);
        let started = self.replace_and_start(key, &object, &about, &plan, &mut status).await;
        if status != cron.status {
            self.status.replace(key, object.value(), status.value()).await?;
        }
        started.map(|()| plan.requeue_after)
    }

    fn own_jobs(&self, cron: &Object) -> Vec<JobObject> {
        let meta = cron.meta();
        JobObject::all(self.jobs.controlled(&meta.namespace, &meta.uid))
    }

    /// Uids of active Jobs that neither the informer nor the server has.
    async fn missing(&self, key: &Key, cron: &CronJob, own: &[JobObject]) -> Result<HashSet<String>, Status> {
        let mut missing = HashSet::new();
        for job in &cron.status.active {
            let (name, uid) = (job.name.as_str(), job.uid.as_str());
            if own.iter().any(|known| *known.meta().uid == *uid) {
                continue;
            }
            if self.client.find(&JOBS.item(&key.namespace, name)).await?.is_none() {
                missing.insert(uid.to_owned());
            }
        }
        Ok(missing)
    }

    async fn delete(
        &self,
        key: &Key,
        about: &Reference,
        name: &str,
        uid: &str,
        status: &mut CronStatus,
    ) -> Result<(), Status> {
        let options =
            DeleteOptions { propagation: Some(Propagation::Background), ..DeleteOptions::default() };
        match self.client.delete(&JOBS.item(&key.namespace, name), &options).await {
            Ok(left) => {
                if let Some(left) = left {
                    self.job_writes.record(key, left.revision());
                }
                status.forget(uid);
                self.events.normal(about, "SuccessfulDelete", format!("Deleted job {name}"));
                Ok(())
            }
            // The Job was deleted before, so no event is recorded.
            Err(why) if why.is_not_found() => {
                status.forget(uid);
                Ok(())
            }
            Err(why) => {
                self.events.warning(about, "FailedDelete", format!("Deleted job: {why}"));
                Err(why)
            }
        }
    }

    async fn replace_and_start(
        &self,
        key: &Key,
        cron: &Object,
        about: &Reference,
        plan: &plan::Plan,
        status: &mut CronStatus,
    ) -> Result<(), Status> {
        for (name, uid) in &plan.replace {
            self.delete(key, about, name, uid, status).await?;
        }
        match &plan.start {
            Some(start) => self.start_job(key, cron, about, start, status).await,
            None => Ok(()),
        }
    }

    async fn start_job(
        &self,
        key: &Key,
        cron: &Object,
        about: &Reference,
        start: &Start,
        status: &mut CronStatus,
    ) -> Result<(), Status> {
        let within = JOBS.within(&*key.namespace);
        let job = match self.client.create(&within, start.body.clone(), &WriteOptions::default()).await {
            Ok(job) => {
                self.job_writes.record(key, job.revision());
                self.events.normal(about, "SuccessfulCreate", format!("Created job {}", job.meta().name));
                job
            }
            Err(status) if status.is_already_exists() => {
                let name = Header::from_tree(&start.body).metadata.name;
                // The status update after its creation may have failed. A Job of another owner is left alone.
                let found = self.client.get(&within.object(&*name)).await?;
                if !controlled_by(found.meta(), &cron.meta().uid) {
                    return Ok(());
                }
                found
            }
            Err(why) => {
                self.events.warning(about, "FailedCreate", format!("Error creating job: {why}"));
                return Err(why);
            }
        };
        if !status.has(&job.meta().uid) {
            status.add(job_reference(job.meta(), job.revision()));
        }
        status.last_schedule_time = Some(start.at);
        Ok(())
    }
}
