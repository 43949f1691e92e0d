//! The log's writer in the simulation: a task in place of the thread, so that virtual time waits for it, and the order of events is the
//! same each time. A write takes as long as the simulated disk says. If the power fails meanwhile, it is lost or torn, or it is on disk
//! without having been acknowledged.

use std::{
    collections::VecDeque,
    ops::Range,
    path::{Path, PathBuf},
    sync::{Arc, mpsc},
};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{
    files,
    format::HEADER,
    writer::{Done, Job, Writer},
};
use crate::{error::StoreError, simulation};

/// The writer of an open log.
#[derive(Default)]
pub(crate) struct InlineWriter {
    open: Mutex<Option<OpenLog>>,
    wake: Notify,
}

struct OpenLog {
    writer: Writer,
    queue: mpsc::Receiver<Job>,
    /// What the disk is writing.
    jobs: VecDeque<Job>,
}

/// A part of a segment that the disk was writing when the power failed.
#[derive(Debug)]
pub(crate) struct UnsyncedWrite {
    pub(crate) segment: PathBuf,
    pub(crate) range: Range<u64>,
}

fn run(writer: &mut Writer, jobs: &mut VecDeque<Job>) {
    while let Some(job) = jobs.pop_front() {
        writer.process(job, &mut || jobs.pop_front());
    }
}

/// Takes the callback of a job, if it has one.
fn take_callback(job: &mut Job) -> Option<Done> {
    let nothing: Done = Box::new(|_| {});
    match job {
        Job::Append(append) => Some(std::mem::replace(&mut append.done, nothing)),
        Job::Remove { .. } | Job::Reserve { .. } | Job::Stop => None,
    }
}

impl InlineWriter {
    /// Starts the task for the log in `dir`.
    pub(super) fn start(self: &Arc<Self>, dir: &Path, mut writer: Writer, queue: mpsc::Receiver<Job>) {
        writer.preallocate_spare();
        *self.open.lock() = Some(OpenLog { writer, queue, jobs: VecDeque::new() });
        let disk = simulation::add_log(dir, self);
        let log = self.clone();
        tokio::spawn(async move {
            loop {
                log.wake.notified().await;
                match log.begin_write() {
                    None => return,
                    Some(0) => {}
                    Some(_) => {
                        disk.write().await;
                        log.end_write();
                    }
                }
            }
        });
    }

    /// Tells the task that there are jobs, or that the log is closed.
    pub(super) fn wake(&self) {
        self.wake.notify_one();
    }

    /// Passes what is queued to the disk; returns the number of jobs, or none once the log is closed.
    fn begin_write(&self) -> Option<usize> {
        let mut open = self.open.lock();
        let OpenLog { queue, jobs, .. } = open.as_mut()?;
        jobs.extend(queue.try_iter());
        if planted!(AcknowledgedBeforeSync) || planted!(LoneWriteLost) {
            for done in jobs.iter_mut().filter_map(take_callback) {
                done(Ok(()));
            }
        }
        Some(jobs.len())
    }

    fn end_write(&self) {
        if let Some(OpenLog { writer, jobs, .. }) = &mut *self.open.lock() {
            run(writer, jobs);
        }
    }

    /// Finishes all writes, and ends the task.
    pub(super) fn finish(&self) {
        let open = self.open.lock().take();
        if let Some(OpenLog { mut writer, queue, mut jobs }) = open {
            jobs.extend(queue.try_iter());
            run(&mut writer, &mut jobs);
            writer.join_preallocation();
        }
        self.wake();
    }

    /// Ends the log at this instant, without another word to anybody. What the disk was writing gets there if `is_written`, which is then
    /// returned; what was queued behind it is lost.
    pub(crate) fn lose_power(&self, is_written: bool) -> Option<UnsyncedWrite> {
        let OpenLog { mut writer, mut jobs, .. } = self.open.lock().take()?;
        self.wake();
        writer.shared.set_failed(StoreError::Failed("the machine has no power".into()));
        let (segment, offset) = (writer.tail.header.sequence, writer.tail.offset);
        if is_written {
            jobs.iter_mut().filter_map(take_callback).for_each(drop);
            run(&mut writer, &mut jobs);
        }
        writer.join_preallocation();
        let tail = &writer.tail;
        let start = if tail.header.sequence == segment { offset } else { HEADER as u64 };
        let segment = files::path(&writer.dir, tail.header.sequence);
        Some(UnsyncedWrite { segment, range: start..tail.offset })
    }
}
