//! Names the cause of an incident from figures of traffic and the state of pods and nodes. Pure: no clock or I/O.
//!
//! [`diagnose`] looks for episodes in which the requests to a target fail, wait or are slow. It then follows the dependencies that explain
//! an episode in time and size, until it arrives at a fact such as a dropped packet, or at a workload whose dependencies work.

mod answer;
mod checks;
mod course;
mod episodes;
mod facts;
mod loss;
mod objects;
mod past;
mod search;
#[cfg(test)]
mod tests;
mod traffic;
mod words;

pub use answer::{Answer, Cause, Kind, Verdict};
pub use checks::SKIPPED_RUN;
pub use facts::{Facts, Namespace, Node, Target, TargetKind, workload_of};
pub use loss::{LossyPath, lossy_paths, suggests_loss};
pub use objects::{Reported, backends};
pub use search::{MissingFacts, diagnose, wanted, worst_time};
pub use words::listed;
