//! Makes a container a node at its first start, and starts its units at later ones.

use crate::cli::join::secret::Token;
use crate::cli::join::{Target, discovery};
use crate::cli::record::Record;
use crate::cli::{api, init, join, token};
use crate::{Paths, Settings};
use anyhow::Result;
use jiff::SignedDuration;
use std::time::Duration;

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
    let api = init::await_server(paths)?;
    token.map_or(Ok(()), |(token, ttl)| token::replace(&api, &token, ttl))
}

/// Joins a cluster, whose container may have been started at the same time.
pub(super) fn join(paths: &Paths, target: &Target, mut flags: Settings) -> Result<()> {
    if !save_at_restart(paths, &mut flags)? {
        let reach = || discovery::expect_server(&target.address).map_err(|error| format!("{error:#}"));
        api::wait("the server", Duration::from_secs(120), reach)?;
    }
    join::join(paths, target, flags)
}
