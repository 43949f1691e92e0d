//! Skep has no feature gates: it behaves like Kubernetes with its defaults. Programs that were written for Kubernetes may still set them.

/// The gates that are on by default in the version of Kubernetes that Skep serves.
const ON: &str = include_str!("feature_gates.txt");
/// Gates that change only how Kubernetes' programs work inside, so that either value is right.
const INTERNAL: [&str; 9] = [
    "APIServerIdentity",
    "APIServerTracing",
    "BtreeWatchCache",
    "ConsistentListFromCache",
    "ContextualLogging",
    "KubeletTracing",
    "NFTablesProxyMode",
    "RotateKubeletServerCertificate",
    "WatchListClient",
];

/// Accepts a list such as `A=true,B=false` if it asks for nothing but the defaults.
///
/// # Errors
/// Names the gates that differ.
pub fn check(list: &str) -> Result<(), String> {
    let differs = |entry: &&str| {
        let (name, value) = entry.split_once('=').unwrap_or_default();
        let is_on = ON.split_whitespace().any(|gate| gate == name.trim());
        !value
            .trim()
            .to_lowercase()
            .parse()
            .is_ok_and(|value: bool| value == is_on || INTERNAL.contains(&name.trim()))
    };
    let others: Vec<&str> =
        list.split(',').filter(|entry| !entry.trim().is_empty()).filter(differs).collect();
    if others.is_empty() {
        return Ok(());
    }
    Err(format!(
        "Skep has the default feature gates of Kubernetes, and cannot set {}: remove that",
        others.join(", ")
    ))
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_defaults_are_accepted() {
        assert_eq!(
            super::check("DynamicResourceAllocation=true, AllAlpha=False,APIServerIdentity=false"),
            Ok(())
        );
        let error =
            super::check("DynamicResourceAllocation=false,AllAlpha=true,SidecarContainers").unwrap_err();
        assert!(
            error.contains("DynamicResourceAllocation=false, AllAlpha=true, SidecarContainers:"),
            "{error}"
        );
    }
}
