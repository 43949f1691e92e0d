//! The programs of the pause and demo images.
//!
//! Both are linked statically, so each image has one layer with one file, and pods can run without a registry. The end-to-end
//! tests use the demo program, too: its server responds with the name of its pod, and its client counts the responses of each
//! pod.

pub mod args;
pub mod crowd;
pub mod http;
pub mod load;
pub mod reach;
pub mod report;
pub mod resolve;
pub mod serve;
pub mod shell;
