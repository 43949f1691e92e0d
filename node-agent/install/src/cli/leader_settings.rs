//! The settings that only the leading server acts on. If the servers differ in them, a new leader changes the cluster.

use crate::Settings;
use anyhow::Result;
use skep_settings::OF_LEADER;
use std::collections::BTreeMap;

/// The published values that differ from those of this machine. A leader of an earlier version publishes none.
fn differing<'a>(
    settings: &'a Settings,
    cluster: &'a BTreeMap<String, String>,
) -> impl Iterator<Item = (&'static str, &'a String)> {
    let published = OF_LEADER.into_iter().filter_map(|name| Some((name, cluster.get(name)?)));
    published.filter(|(name, value)| settings.text_or_default(name) != **value)
}

/// The cluster's values for the settings that a joining server does not have.
pub(super) fn adopted(settings: &Settings, cluster: &BTreeMap<String, String>) -> Result<Settings> {
    let mut adopted = Settings::default();
    for (name, value) in differing(settings, cluster).filter(|(name, _)| settings.text(name).is_none()) {
        adopted.set(name, [value])?;
    }
    Ok(adopted)
}

/// The differences on the machine of a server, for `skep status`.
pub(super) fn problems(settings: &Settings, cluster: &BTreeMap<String, String>) -> Vec<String> {
    let problem = |(name, value): (&str, &String)| {
        let own = settings.text_or_default(name);
        format!(
            "{name} is {own} on this machine, but {value} on the server that leads: give all servers the same setting, and run \
             `systemctl restart skep-server` on each one after a change"
        )
    };
    differing(settings, cluster).map(problem).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_settings::default_of;

    #[test]
    fn a_joining_server_adopts_what_it_has_not_set_and_other_differences_are_reported() {
        let cluster = [
            ("gateway", "true"),
            ("load-balancer", "nodes"),
            ("acme-directory", default_of("acme-directory")),
        ];
        let cluster = cluster.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        let mut settings = Settings::default();
        settings.set("load-balancer", ["off"]).unwrap();
        let new = adopted(&settings, &cluster).unwrap();
        assert_eq!(OF_LEADER.map(|name| new.text(name)), [None, Some("true".to_owned()), None]);
        settings.extend(new);
        let found = problems(&settings, &cluster);
        assert!(
            found.len() == 1 && found[0].starts_with("load-balancer is off on this machine, but nodes"),
            "{found:?}"
        );
        assert!(problems(&settings, &BTreeMap::new()).is_empty());
    }
}
