//! A machine with 384 MiB serves a site from three pods.

use std::path::Path;

use anyhow::Result;

use super::image::Image;
use super::machine::Machine;
use super::multi_node::INSTALL;
use super::table::SMALL;
use super::{check, run};
use crate::layout::Layout;

pub(super) fn test(layout: &Layout, files: &Path) -> Result<()> {
    let image = Image::ensure(layout, &SMALL)?;
    let mut machine = Machine::start(layout, &image, SMALL.name, None, files)?;
    run(&mut machine, &INSTALL, &[])?;
    run(&mut machine, &check("init", "skep init --gateway", 240), &["--gateway"])?;
    eprintln!(
        "{}",
        run(&mut machine, &check("three_pods", "three pods serve a site, and none is ended", 240), &[])?
    );
    machine.discard()
}
