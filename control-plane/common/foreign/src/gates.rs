//! Skep has no feature gates: it behaves like Kubernetes with its defaults. Files that were written for Kubernetes may still set them.

use crate::Verdict;

/// The gates that are on by default in the version of Kubernetes that Skep serves.
const ON: &str = include_str!("gates_on.txt");
/// Its other gates.
const OFF: &str = include_str!("gates_off.txt");
/// Gates that change only how Kubernetes' programs work inside, so that either value is right.
const INTERNAL: &str = "APIServerIdentity APIServerTracing BtreeWatchCache ConsistentListFromCache ContextualLogging KubeletTracing \
    NFTablesProxyMode RotateKubeletServerCertificate WatchListClient";

/// Judges a list such as `A=true,B=false`.
pub(crate) fn judge(list: &str) -> Verdict {
    let (mut refused, mut unknown) = (Vec::new(), Vec::new());
    for entry in list.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
        let (name, value) = entry.split_once('=').unwrap_or((entry, ""));
        let [is_on, is_off, is_internal] =
            [ON, OFF, INTERNAL].map(|gates| gates.split_whitespace().any(|gate| gate == name.trim()));
        match value.trim().to_lowercase().parse::<bool>() {
            Ok(_) if !is_on && !is_off => unknown.push(name),
            Ok(value) if value == is_on || is_internal => {}
            _ => refused.push(entry),
        }
    }
    if !refused.is_empty() {
        let list = refused.join(", ");
        Verdict::Refused(format!(
            "Skep has the default feature gates of Kubernetes, and cannot set {list}: remove that"
        ))
    } else if !unknown.is_empty() {
        Verdict::Differs(format!(
            "this version of Kubernetes lacks the feature gates {}, so they have no effect",
            unknown.join(", ")
        ))
    } else {
        Verdict::Harmless
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_defaults_are_accepted() {
        assert_eq!(
            judge("DynamicResourceAllocation=true, AllAlpha=False,APIServerIdentity=false"),
            Verdict::Harmless
        );
        let refused = judge("DynamicResourceAllocation=false,AllAlpha=true,SidecarContainers");
        let list = "DynamicResourceAllocation=false, AllAlpha=true, SidecarContainers:";
        assert!(matches!(&refused, Verdict::Refused(why) if why.contains(list)), "{refused:?}");
        // A gate is removed some releases after its feature has become stable, or was given up.
        assert!(
            matches!(judge("EphemeralContainers=false"), Verdict::Differs(why) if why.contains("EphemeralContainers"))
        );
    }
}
