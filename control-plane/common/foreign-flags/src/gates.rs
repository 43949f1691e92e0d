//! Skep has no feature gates: it behaves like Kubernetes with its defaults. Files that were written for Kubernetes may still set them.

use crate::Verdict;

/// The gates that are on by default in the version of Kubernetes that Skep serves.
const ON: &str = include_str!("gates_on.txt");
/// Its other gates.
const OFF: &str = include_str!("gates_off.txt");
/// Gates that change only how Kubernetes' programs work inside, so that either value is right.
const INTERNAL: &str = "APIServerIdentity APIServerTracing AtomicFIFO BtreeWatchCache ClientsAllowCARotation ClientsAllowCBOR \
    ClientsAllowTLSCacheGC ClientsPreferCBOR ConcurrentWatchObjectDecode ConsistentListFromCache ContextualLogging EtcdRangeStream \
    HPAOptimizedSelectorStore InOrderInformersBatchProcess KubeletTracing NFTablesNetlink NFTablesProxyMode \
    RotateKubeletServerCertificate UnlockWhileProcessingFIFO WatchListClient";
/// Gates that are on in Kubernetes, for features that Skep lacks.
const LACKING: &str = "AllowUnsafeMalformedObjectDeletion KubeletInUserNamespace ManifestBasedAdmissionControlConfig MemoryQoS \
    NativeHistograms PodsAPI SELinuxMount";
/// Gates that Kubernetes 1.37 has turned on. Released versions of Skep accept `false` for them, so that value is not refused.
const RECENT: &str = "ClusterTrustBundle ClusterTrustBundleProjection DRADeviceTaintRules DRAFractionalCapacityRange \
    ExcludeAdmissionWebhookVirtualResources HPAGeneration HPAScaleToZero HugepageAwareEviction MaxUnavailableStatefulSet \
    NodeControllerLeaseCircuitBreaker PersistentVolumeClaimUnusedSinceTime PodCertificateRequest PodLevelResourcesFixDefaulting \
    PodLevelResourcesFixKubeletQOSClass StaleControllerConsistencyHPA StorageCapacityScoring StorageVersionMigrator \
    VolumeLimitScaling WatchListCompression WebhookRoundTripLoadBalancing";

/// Judges a list such as `A=true,B=false`.
pub(crate) fn judge(list: &str) -> Verdict {
    let [mut refused, mut lacking, mut unknown, mut recent] = [const { Vec::new() }; 4];
    for entry in list.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
        let (name, value) = entry.split_once('=').unwrap_or((entry, ""));
        let [is_on, is_off, is_internal, is_lacking, is_recent] = [ON, OFF, INTERNAL, LACKING, RECENT]
            .map(|gates| gates.split_whitespace().any(|gate| gate == name.trim()));
        match value.trim().to_lowercase().parse::<bool>() {
            Ok(_) if !is_on && !is_off => unknown.push(name),
            Ok(true) if is_lacking => lacking.push(name),
            Ok(value) if value == is_on || is_internal || is_lacking => {}
            Ok(false) if is_recent => recent.push(name),
            _ => refused.push(entry),
        }
    }
    if !refused.is_empty() {
        let list = refused.join(", ");
        return Verdict::Refused(format!(
            "Skep has the default feature gates of Kubernetes, and cannot set {list}: remove that"
        ));
    }
    let missing: Vec<String> = [
        ("this version of Kubernetes lacks", unknown),
        ("Skep lacks", lacking),
        ("Skep cannot turn off", recent),
    ]
    .iter()
    .filter(|(_, gates)| !gates.is_empty())
    .map(|(why, gates)| format!("{why} the feature gates {}", gates.join(", ")))
    .collect();
    if missing.is_empty() {
        Verdict::Harmless
    } else {
        Verdict::Differs(format!("{}, so they have no effect", missing.join(", and ")))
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

    #[test]
    fn the_defaults_are_those_of_the_version_that_skep_serves() {
        let defaults = "HPAScaleToZero=true,MaxUnavailableStatefulSet=true,PodCertificateRequest=true,EmptyDirVolumeMode=false";
        assert_eq!(judge(defaults), Verdict::Harmless);
        assert!(matches!(judge("EmptyDirVolumeMode=true"), Verdict::Refused(_)));
        let former = judge("HPAScaleToZero=false");
        assert!(matches!(former, Verdict::Differs(why) if why.starts_with("Skep cannot turn off")));
    }

    #[test]
    fn a_feature_that_skep_lacks_is_named_if_it_is_turned_on() {
        assert_eq!(judge("MemoryQoS=false"), Verdict::Harmless);
        assert!(matches!(judge("MemoryQoS=true"), Verdict::Differs(why) if why.starts_with("Skep lacks")));
    }
}
