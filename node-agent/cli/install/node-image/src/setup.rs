//! Makes a container a node at its first start, and starts its units at later ones.

use anyhow::Result;
use jiff::SignedDuration;
use skep_configuration::{Paths, Settings};
use skep_foreign_flags::Translation;
use skep_local_node::record::Record;
use skep_local_node::{api, own_node, terminal, units};
use skep_setup::bootstrap_token::Token;
use skep_setup::join::{Target, discovery};
use skep_setup::{init, join, token};
use skep_views::ConfigMap;
use std::time::{Duration, Instant};

/// The settings for the keys of another program. Differences go to the container's log, because kind hides the output of `kubeadm`.
pub(super) fn settings(translation: &Translation) -> Result<Settings> {
    let mut settings = Settings::default();
    for difference in translation.differences().map_err(anyhow::Error::msg)? {
        if crate::control::log(&format!("warning: {difference}")).is_err() {
            terminal::report("warning", &difference);
        }
    }
    translation.settings().into_iter().try_for_each(|(name, values)| settings.set(name, values))?;
    Ok(settings)
}

/// Leaves the pod network of a new cluster to another CNI plugin.
pub(super) fn leave_network(paths: &Paths) -> Result<()> {
    let mut flags = Settings::default();
    flags.set("pod-network", ["external"])?;
    init::save_flags(paths, flags)?;
    units::starter(true)(&[units::SERVER, units::AGENT])?;
    let client = own_node::await_server(paths)?;
    // Workers inherit the setting from there.
    api::wait("the settings of the cluster", own_node::TIMEOUT, || {
        let map: ConfigMap = client.read(api::CLUSTER_SETTINGS).map_err(|refusal| refusal.message)?;
        if map.data.get("pod-network") == Some("external") {
            Ok(())
        } else {
            Err("the server has not published them".to_owned())
        }
    })
}

/// Returns whether the volume already has a node. If so, moves the flags into the saved settings: `skep init` and `skep join` accept no
/// flags for an existing node, but a new container with the same volume may have other ones.
fn save_at_restart(paths: &Paths, flags: &mut Settings) -> Result<bool> {
    let Some(record) = Record::read(paths)?.filter(|record| record.complete) else { return Ok(false) };
    let mut settings = record.settings(paths)?;
    settings.extend(flags.clone());
    record.cluster(&settings)?;
    init::save_flags(paths, std::mem::take(flags))?;
    Ok(true)
}

/// Creates a cluster, with a token and its lifetime. A restart leaves the address pool as it is.
pub(super) fn init(
    paths: &Paths,
    mut flags: Settings,
    pool_addresses: &[String],
    token: Option<(Token, SignedDuration)>,
) -> Result<()> {
    let is_restart = save_at_restart(paths, &mut flags)?;
    init::init(paths, flags, if is_restart { &[] } else { pool_addresses })?;
    // The container of an existing node stays up for a while, so that a person can correct its settings.
    let patience = if is_restart { own_node::TIMEOUT } else { Duration::ZERO };
    let began = Instant::now();
    let api = loop {
        match own_node::await_server(paths) {
            Err(error) if began.elapsed() < patience => terminal::report("warning", &format!("{error:#}")),
            outcome => break outcome?,
        }
    };
    token.map_or(Ok(()), |(token, ttl)| token::replace(&api, &token, ttl))
}

/// Creates a cluster whose server is no node, and starts that server.
pub(super) fn init_server(paths: &Paths, token: &Token) -> Result<()> {
    if !save_at_restart(paths, &mut Settings::default())? {
        init::first_record(paths, &Settings::of_machine(paths)?, Record::read(paths)?.as_ref())?
            .write(paths)?;
    }
    units::start(&[units::SERVER])?;
    token::replace(&own_node::await_server(paths)?, token, SignedDuration::ZERO)?;
    own_node::link_admin(paths)?;
    let mut record = Record::existing(paths)?;
    record.complete = true;
    record.write(paths)
}

/// Joins a cluster, whose container may have been started at the same time.
pub(super) fn join(paths: &Paths, target: &Target, mut flags: Settings) -> Result<()> {
    if !save_at_restart(paths, &mut flags)? {
        await_server(&target.address)?;
    }
    join::join(paths, target, flags)
}

/// Waits until a server answers at an address.
pub(super) fn await_server(address: &str) -> Result<()> {
    let reach = || discovery::expect_server(address).map_err(|error| format!("{error:#}"));
    api::wait("the server", Duration::from_secs(120), reach)
}
