//! A node uses its default runtime and runc, then the containerd of its machine, and then its own one again.

use std::path::Path;

use anyhow::Result;

use super::image::Image;
use super::machine::Machine;
use super::multi_node::{IMAGES, INSTALL};
use super::table::RUNTIMES;
use super::{Check, check, run};
use crate::layout::Layout;

const STEPS: &[Check] = &[
    INSTALL,
    IMAGES,
    check("init", "skep init", 240),
    check(
        "default_runtime",
        "pods run with crun and no pause container; their usage and their lack of memory are reported",
        480,
    ),
    check("runc", "a pod runs with runc, by a RuntimeClass", 180),
    check("machine_runtime", "the node changes to Debian's containerd, with its data", 360),
    check("own_runtime", "and back, without runc", 360),
];

/// Starts the machine and tests it.
pub(super) fn test(layout: &Layout, files: &Path) -> Result<()> {
    let image = Image::ensure(layout, &RUNTIMES)?;
    let mut machine = Machine::start(layout, &image, RUNTIMES.name, None, files)?;
    for check in STEPS {
        run(&mut machine, check, &[])?;
    }
    machine.discard()
}
