//! The accept rule beside firewalld 2, which lets no other program change its table. There it is a policy that comes after all others, just
//! before the default verdict of a zone. The policy is permanent, so it survives a reload without a gap.
//!
//! firewalld loads a new policy only at a reload. So the policy exists from the agent's first start on, and is empty while pods bypass the
//! firewall.

use std::collections::BTreeSet;
use std::io;

use super::accept::{End, end};
use super::programs::run;
use super::rule::{Chain, Field};
use super::{Acceptance, Rules};

const TABLE: &str = "inet firewalld";
/// The chain that leads to the zones and policies, and has the default verdicts. Earlier versions lack it.
const DISPATCH: &str = "filter_FORWARD_POLICIES";
/// The name of the policy, and the chain with its entries.
const POLICY: &str = "skep";
pub(super) const CHAIN_OF_ENTRIES: &str = "filter_FWD_policy_skep_allow";
/// The zones that cannot be deleted. firewalld does not start while a permanent policy names a zone that is missing.
const BUILT_IN: [&str; 9] =
    ["block", "dmz", "drop", "external", "home", "internal", "public", "trusted", "work"];

/// The files in which firewalld keeps the policy and its last version.
pub const POLICY_FILES: [&str; 2] =
    ["/etc/firewalld/policies/skep.xml", "/etc/firewalld/policies/skep.xml.old"];

/// Keeps the policy. `firewall-cmd` is slow, so it runs only after a change of the zones or of the entries.
#[derive(Debug, Default)]
pub struct Policy {
    applied: Option<(Chain, BTreeSet<End>)>,
}

impl Rules {
    /// Whether the entries for a table are in the policy.
    pub(super) fn needs_policy(&self, table: &str) -> bool {
        table == TABLE && self.firewalld_chain(DISPATCH).is_some()
    }

    fn firewalld_chain(&self, name: &str) -> Option<&Chain> {
        self.tables.get(TABLE)?.get(name)
    }
}

impl Policy {
    /// Creates the policy if firewalld 2 runs, and gives it the entries of `acceptance`.
    ///
    /// # Errors
    /// When firewalld refuses, or has to be reloaded and would lose settings by that.
    pub fn keep(&mut self, rules: &Rules, acceptance: &Acceptance) -> io::Result<()> {
        let Some(dispatch) = rules.firewalld_chain(DISPATCH) else { return Ok(()) };
        let (present, wanted) = (entries(rules), acceptance.ends(TABLE));
        let state = Some((dispatch.clone(), wanted.clone()));
        let is_idle = wanted.is_empty() && rules.firewalld_chain(CHAIN_OF_ENTRIES).is_some();
        if present == wanted && (is_idle || self.applied == state) {
            return Ok(());
        }
        let applied = apply(&present, &wanted);
        // An empty policy can wait for the next reload.
        self.applied = state.filter(|_| applied.is_ok() || wanted.is_empty());
        applied
    }
}

/// Deletes the entries, and the permanent policy. What is left has no effect, and ends with the next reload.
pub(super) fn remove(rules: &Rules) -> io::Result<()> {
    if !rules.needs_policy(TABLE) {
        return Ok(());
    }
    change(&[], "remove", "rich-rule", entries(rules).iter().map(rich_rule))?;
    if exists(PERMANENT)? { command(PERMANENT, &["--delete-policy", POLICY]).map(drop) } else { Ok(()) }
}

/// The option for the permanent settings. Without it, `firewall-cmd` works on those in use.
const PERMANENT: &[&str] = &["--permanent"];

fn command(mode: &[&str], arguments: &[&str]) -> io::Result<String> {
    run("firewall-cmd", &[mode, arguments].concat(), "")
}

fn exists(mode: &[&str]) -> io::Result<bool> {
    Ok(command(mode, &["--get-policies"])?.split_whitespace().any(|name| name == POLICY))
}

/// Adds or removes items of one kind. It is no error if nothing changes.
fn change(mode: &[&str], action: &str, kind: &str, items: impl Iterator<Item = String>) -> io::Result<()> {
    let options: Vec<String> = items.map(|item| format!("--{action}-{kind}={item}")).collect();
    let arguments: Vec<&str> =
        ["--policy", POLICY].into_iter().chain(options.iter().map(String::as_str)).collect();
    if options.is_empty() { Ok(()) } else { command(mode, &arguments).map(drop) }
}

fn entries(rules: &Rules) -> BTreeSet<End> {
    let listed = rules.firewalld_chain(CHAIN_OF_ENTRIES).into_iter().flat_map(|chain| &chain.rules);
    listed.filter_map(|rule| end(rule)).collect()
}

fn rich_rule((field, net): &End) -> String {
    let family = if net.addr().is_ipv4() { "ipv4" } else { "ipv6" };
    let end = if *field == Field::Source { "source" } else { "destination" };
    format!("rule family={family} {end} address={net} accept")
}

/// The kernel's entries change last, so that a later check repeats an interrupted change.
fn apply(present: &BTreeSet<End>, wanted: &BTreeSet<End>) -> io::Result<()> {
    let listing = command(&[], &["--list-all-zones"])?;
    let default = command(&[], &["--get-default-zone"])?;
    let (zones, default) = (refusing_zones(&listing, default.trim()), default.trim());
    let update = |mode: &[&str], zones: &BTreeSet<&str>| {
        let listed = command(mode, &["--policy", POLICY, "--list-ingress-zones"])?;
        let listed: BTreeSet<&str> = listed.split_whitespace().collect();
        change(mode, "add", "ingress-zone", zones.difference(&listed).map(ToString::to_string))?;
        change(mode, "remove", "ingress-zone", listed.difference(zones).map(ToString::to_string))?;
        change(mode, "add", "rich-rule", wanted.iter().map(rich_rule))?;
        change(mode, "remove", "rich-rule", present.difference(wanted).map(rich_rule))
    };
    if !exists(PERMANENT)? {
        command(PERMANENT, &["--new-policy", POLICY])?;
    }
    command(PERMANENT, &["--policy", POLICY, "--set-priority=32767"])?;
    command(PERMANENT, &["--policy", POLICY, "--add-egress-zone=ANY"])?;
    update(
        PERMANENT,
        &zones.iter().copied().filter(|zone| BUILT_IN.contains(zone) || *zone == default).collect(),
    )?;
    if !exists(&[])? {
        if !is_saved(default)? {
            return Err(io::Error::other(
                "firewalld must be reloaded once, which would lose settings that are not permanent: keep them with `firewall-cmd \
                 --runtime-to-permanent`, and run `firewall-cmd --reload`",
            ));
        }
        command(&[], &["--reload"])?;
    }
    update(&[], &zones)
}

/// The zones of a listing whose default verdict is a blanket refusal. One that was told to drop or reject is a ban of its sources, unless
/// it has interfaces.
fn refusing_zones<'a>(listing: &'a str, default_zone: &str) -> BTreeSet<&'a str> {
    let all = settings(listing, "");
    let has = |zone, line| all.contains(&(zone, line));
    let is_ban = |zone| {
        (has(zone, "target: DROP") || has(zone, "target: %%REJECT%%"))
            && has(zone, "interfaces:")
            && zone != default_zone
    };
    all.iter().map(|(zone, _)| *zone).filter(|zone| !is_ban(*zone)).collect()
}

/// Whether the settings in use are the permanent ones.
fn is_saved(default_zone: &str) -> io::Result<bool> {
    let sets = command(&[], &["--get-ipsets"])?;
    let mut listings =
        vec![vec!["--list-all-zones"], vec!["--list-all-policies"], vec!["--direct", "--get-all-rules"]];
    listings.extend(sets.split_whitespace().map(|set| vec!["--info-ipset", set]));
    for listing in listings {
        let (used, permanent) = (command(&[], &listing)?, command(PERMANENT, &listing)?);
        if settings(&used, default_zone) != settings(&permanent, default_zone) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The lines of a listing that a reload can change, each with the name of its zone or policy. Interfaces return to the default zone by
/// themselves, and Docker, libvirt and `NetworkManager` add theirs again.
fn settings<'a>(listing: &'a str, default_zone: &str) -> BTreeSet<(&'a str, &'a str)> {
    let (mut all, mut name) = (BTreeSet::new(), "");
    for line in listing.lines().filter(|line| !line.trim().is_empty()) {
        let is_heading = !line.starts_with(char::is_whitespace);
        let line = if is_heading { line.split(" (").next().unwrap_or(line) } else { line.trim() };
        name = if is_heading { line } else { name };
        let is_restored = name == default_zone
            || ["docker", "libvirt", "nm-shared"].iter().any(|zone| name.starts_with(zone));
        if name != POLICY && !(is_restored && line.starts_with("interfaces:")) {
            all.insert((name, line));
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zones_that_ban_their_sources_get_no_accept_rule() {
        let listing: String = [
            ("public", "default", "interfaces:"),
            ("internal (active)", "default", "interfaces:\n  sources: 192.0.2.0/24"),
            ("drop (active)", "DROP", "interfaces: \n  sources: 198.51.100.7"),
            ("block", "%%REJECT%%", "interfaces:"),
            ("strict (active)", "DROP", "interfaces: eth0"),
        ]
        .map(|(heading, target, rest)| format!("{heading}\n  target: {target}\n  {rest}\n\n"))
        .concat();
        assert_eq!(Vec::from_iter(refusing_zones(&listing, "public")), ["internal", "public", "strict"]);
        assert!(refusing_zones(&listing, "drop").contains("drop"));
    }

    #[test]
    fn only_settings_that_a_reload_loses_count_as_unsaved() {
        let zone = |heading: &str, interfaces: &str, rule: &str| {
            format!("{heading}\n  target: default\n  interfaces: {interfaces}\n  rich rules: \n\t{rule}\n\n")
        };
        let permanent = ["public (default)", "docker", "home"].map(|name| zone(name, "", ""));
        for (at, used, is_saved) in [
            (0, zone("public (default, active)", "eth0", ""), true),
            (1, zone("docker (active)", "docker0", ""), true),
            (2, zone("home (active)", "eth1", ""), false),
            (
                0,
                zone("public (active)", "eth0", "rule family=\"ipv4\" source address=\"192.0.2.9\" drop"),
                false,
            ),
        ] {
            let mut all = permanent.clone();
            all[at] = used;
            let (all, stored) = (all.concat(), permanent.concat() + &zone(POLICY, "", ""));
            assert_eq!(settings(&all, "public") == settings(&stored, "public"), is_saved, "{all}");
        }
    }
}
