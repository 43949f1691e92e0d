//! Jobs and CronJobs (`pkg/apis/batch`, `pkg/registry/batch`).

mod cronjob;
mod failure;
mod job;
mod spec;
mod status;

pub use cronjob::CronJob;
pub use job::Job;

#[cfg(test)]
mod tests;
