//! A machine runs CRI-O under systemd, and a cluster is created with it, rebooted and removed.

use std::path::Path;

use anyhow::Result;

use super::image::Image;
use super::machine::Machine;
use super::multi_node::{IMAGES, INSTALL};
use super::table::WITH_PODMAN;
use super::{Check, MAINTENANCE, check, files_disk, run};
use crate::architecture::Architecture;
use crate::layout::Layout;

const INSTALLATION: &[Check] = &[
    check("crio", "installing CRI-O", 180),
    INSTALL,
    IMAGES,
    check("init_crio", "skep init with CRI-O", 240),
    check("pods", "pods with probes, from the archive and the mirror", 240),
    check("connectivity", "the machine and pods reach pods by address, Service and name", 120),
    check("in_crio", "CRI-O runs them, and the images of the package", 240),
];

const RESET: Check = check("reset_crio", "skep reset leaves nothing but images", 180);

/// Starts the machine and tests it. The folder `programs` has `crio` and `pinns`.
pub(super) fn test(layout: &Layout, long: bool, programs: &Path) -> Result<()> {
    let programs = [&*programs.join("crio"), &*programs.join("pinns")];
    let files = files_disk(layout, long, Architecture::HOST, &programs)?;
    let image = Image::ensure(layout, &WITH_PODMAN)?;
    let mut machine = Machine::start(layout, &image, WITH_PODMAN.name, None, &files)?;
    for check in [INSTALLATION, MAINTENANCE, &[RESET]].into_iter().flatten() {
        run(&mut machine, check, &[])?;
    }
    machine.discard()
}
