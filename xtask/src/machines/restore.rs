//! A machine with a site is backed up to S3 and destroyed, and another one takes its place, by the commands of `docs/backup.md`.

use std::fs;

use anyhow::{Context, Result};

use super::image::Image;
use super::machine::Machine;
use super::multi_node::{INSTALL, NETWORK};
use super::network::Network;
use super::table::SUITES;
use super::{check, files_disk, run};
use crate::architecture::Architecture;
use crate::at_end::AtEnd;
use crate::conda::backup_programs;
use crate::layout::Layout;
use crate::proc::daemon;

/// The S3 server, on the machines' router.
const SERVER: &str = "192.0.2.1:9000";

pub(super) fn test(layout: &Layout, long: bool) -> Result<()> {
    let (programs, image) = (backup_programs(layout)?, Image::ensure(layout, &SUITES[0])?);
    let more = [programs.join("restic"), layout.root.join("docs/backup.md")];
    let files = files_disk(layout, long, Architecture::HOST, &[&more[0], &more[1]])?;
    let dir = layout.target.join("machines");
    let (network, buckets) = (Network::create()?, dir.join("buckets"));
    network.add_addresses(&["192.0.2.1/24"])?;
    let _ = fs::remove_dir_all(&buckets);
    fs::create_dir_all(buckets.join("backups"))?;
    fs::create_dir_all(dir.join("logs"))?;
    let mut rclone = network.command(&programs.join("rclone"));
    rclone
        .args(["serve", "s3", "--config=", "--auth-key=YOUR-KEY-ID,YOUR-SECRET", "--addr", SERVER])
        .arg(&buckets);
    let server = daemon(&rclone, &dir.join("logs/rclone.log"))?;
    let _stop = AtEnd::new(move || server.kill_with_descendants())?;

    let start = |number: usize| {
        let mut machine = Machine::start(
            layout,
            &image,
            &format!("machine{number}"),
            Some(&network.card(number)?),
            &files,
        )?;
        run(&mut machine, &NETWORK, &[&number.to_string()])?;
        run(&mut machine, &INSTALL, &[])?;
        anyhow::Ok(machine)
    };
    let mut lost = start(1)?;
    run(&mut lost, &check("init", "skep init --gateway", 240), &["--gateway"])?;
    let data = run(&mut lost, &check("site_with_data", "a site with a volume", 240), &[])?;
    let key = run(&mut lost, &check("backup", "snapshots and volumes are copied to S3", 240), &[SERVER])?;
    lost.discard()?;
    let [data, key] =
        [&data, &key].map(|output| output.lines().next_back().context("a step has printed nothing"));
    let mut new = start(2)?;
    run(
        &mut new,
        &check("restore", "a new machine serves the site with its data", 480),
        &[SERVER, key?, data?],
    )?;
    new.discard()?;
    Ok(fs::remove_dir_all(buckets)?)
}
