//! The controllers by name, and the selection of those that run.

use crate::{
    CLUSTER_DNS, Context, GATEWAY, LOAD_BALANCER, LOCAL_VOLUMES, accounts, autoscaler, bootstrap,
    certificates, cronjob, daemonset, deployment, disruption, dns, endpoints, endpointslice, job,
    legacytokens, loadbalancer, migration, namespace, nodes, policies, quota, replicaset, resourceclaim,
    servicecidr, statefulset, tokens, volume,
};
use std::str::FromStr;

/// A controller that can be selected.
pub(crate) struct Controller {
    /// Its name in kube-controller-manager.
    pub(crate) name: &'static str,
    /// A shorter name, which kube-controller-manager also accepts for most.
    alias: &'static str,
    pub(crate) start: fn(&Context),
}

const fn controller(name: &'static str, alias: &'static str, start: fn(&Context)) -> Controller {
    Controller { name, alias, start }
}

/// Name and alias of the garbage collector, which starts after all others.
pub(crate) const GARBAGE_COLLECTOR: (&str, &str) = ("garbage-collector-controller", "garbagecollector");

/// Name and alias of the controllers of other crates, which the server starts. kube-controller-manager does not have them.
const OF_OTHER_CRATES: [(&str, &str); 1] = [(GATEWAY, "gateway")];

/// The controllers of this crate that kube-controller-manager does not have.
pub(crate) const OWN: &[Controller] = &[
    controller(CLUSTER_DNS, "cluster-dns", dns::start),
    controller(LOAD_BALANCER, "load-balancer", loadbalancer::start),
    controller(LOCAL_VOLUMES, "local-volumes", volume::local::start),
];

/// Whether kube-controller-manager does not have this controller, so that it needs no leader lease.
#[must_use]
pub fn is_own(name: &str) -> bool {
    OWN.iter().any(|controller| controller.name == name)
        || OF_OTHER_CRATES.iter().any(|(own, _)| *own == name)
}

/// All controllers that kube-controller-manager has as well, except the garbage collector, in the order in which they start.
pub(crate) const CONTROLLERS: &[Controller] = &[
    controller("serviceaccount-controller", "serviceaccount", accounts::start),
    controller("root-ca-certificate-publisher-controller", "root-ca-cert-publisher", accounts::start_root_ca),
    controller("serviceaccount-token-controller", "serviceaccount-token", tokens::start),
    controller("token-cleaner-controller", "tokencleaner", bootstrap::start_cleaner),
    controller("bootstrap-signer-controller", "bootstrapsigner", bootstrap::start_signer),
    controller(
        "certificatesigningrequest-approving-controller",
        "csrapproving",
        certificates::start_approver,
    ),
    controller("certificatesigningrequest-signing-controller", "csrsigning", certificates::start_signer),
    controller("certificatesigningrequest-cleaner-controller", "csrcleaner", certificates::start_cleaner),
    controller(
        "podcertificaterequest-cleaner-controller",
        "podcertificaterequest-cleaner-controller",
        certificates::pods::start,
    ),
    controller(
        "kube-apiserver-serving-clustertrustbundle-publisher-controller",
        "kube-apiserver-serving-clustertrustbundle-publisher-controller",
        certificates::bundle::start,
    ),
    controller("replicaset-controller", "replicaset", replicaset::start),
    controller(
        "replicationcontroller-controller",
        "replicationcontroller",
        replicaset::start_replication_controllers,
    ),
    controller("deployment-controller", "deployment", deployment::start),
    controller("job-controller", "job", job::start),
    controller("ttl-after-finished-controller", "ttl-after-finished", job::ttl::start),
    controller("persistentvolume-binder-controller", "persistentvolume-binder", volume::start),
    controller("persistentvolume-attach-detach-controller", "attachdetach", volume::attach::start),
    controller(
        "persistentvolumeclaim-protection-controller",
        "pvc-protection",
        volume::protect::start_claims,
    ),
    controller("persistentvolume-protection-controller", "pv-protection", volume::protect::start_volumes),
    controller(
        "volumeattributesclass-protection-controller",
        "vac-protection",
        volume::protect::start_classes,
    ),
    controller("ephemeral-volume-controller", "ephemeral-volume", volume::ephemeral::start),
    controller("resourceclaim-controller", "resource-claim-controller", resourceclaim::start),
    controller(
        "device-taint-eviction-controller",
        "device-taint-eviction-controller",
        resourceclaim::eviction::start,
    ),
    controller("cronjob-controller", "cronjob", cronjob::start),
    controller("statefulset-controller", "statefulset", statefulset::start),
    controller("resourcequota-controller", "resourcequota", quota::start),
    controller("daemonset-controller", "daemonset", daemonset::start),
    controller("disruption-controller", "disruption", disruption::start),
    controller("horizontal-pod-autoscaler-controller", "horizontalpodautoscaling", autoscaler::start),
    controller("endpointslice-controller", "endpointslice", endpointslice::start),
    controller("endpoints-controller", "endpoint", endpoints::start),
    controller(
        "endpointslice-mirroring-controller",
        "endpointslicemirroring",
        endpointslice::mirroring::start,
    ),
    controller("namespace-controller", "namespace", namespace::start),
    controller("node-ipam-controller", "nodeipam", nodes::ipam::start),
    controller("node-lifecycle-controller", "nodelifecycle", nodes::health::start),
    controller("taint-eviction-controller", "taint-eviction", nodes::eviction::start),
    controller("pod-garbage-collector-controller", "podgc", nodes::podgc::start),
    controller("ttl-controller", "ttl", nodes::ttl::start),
    controller(
        "legacy-serviceaccount-token-cleaner-controller",
        "legacy-service-account-token-cleaner",
        legacytokens::start,
    ),
    controller("service-cidr-controller", "service-cidr", servicecidr::start),
    controller("storage-version-migrator-controller", "svm", migration::start),
    // kube-controller-manager has no shorter name for it.
    controller(
        "validatingadmissionpolicy-status-controller",
        "validatingadmissionpolicy-status-controller",
        policies::start,
    ),
];

fn all_names() -> impl Iterator<Item = (&'static str, &'static str)> {
    CONTROLLERS.iter().chain(OWN).map(|c| (c.name, c.alias)).chain(OF_OTHER_CRATES).chain([GARBAGE_COLLECTOR])
}

/// Which controllers run, in the syntax of kube-controller-manager's flag `--controllers`: `*` for all, `name` for one more,
/// `-name` for one less; the first entry that names a controller decides.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selection {
    all: bool,
    /// Names, and whether the controller runs.
    named: Vec<(&'static str, bool)>,
}

impl Default for Selection {
    fn default() -> Self {
        Selection { all: true, named: Vec::new() }
    }
}

impl Selection {
    /// Whether a controller runs.
    pub(crate) fn includes(&self, name: &str) -> bool {
        self.named.iter().find(|(named, _)| *named == name).map_or(self.all, |(_, runs)| *runs)
    }

    /// Whether the controller runs that gives nodes their pod ranges.
    #[must_use]
    pub fn allocates_pod_ranges(&self) -> bool {
        self.includes("node-ipam-controller")
    }

    /// Whether a controller runs that kube-controller-manager has as well, so that only one of the two programs may act.
    #[must_use]
    pub fn needs_lease(&self) -> bool {
        CONTROLLERS.iter().any(|c| self.includes(c.name)) || self.includes(GARBAGE_COLLECTOR.0)
    }
}

impl FromStr for Selection {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut selection = Selection { all: false, named: Vec::new() };
        for entry in text.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
            if entry == "*" {
                selection.all = true;
                continue;
            }
            let (wanted, runs) = entry.strip_prefix('-').map_or((entry, true), |name| (name, false));
            let Some((name, _)) = all_names().find(|(name, alias)| *name == wanted || *alias == wanted)
            else {
                let mut known: Vec<&str> = all_names().map(|(name, _)| name).collect();
                known.sort_unstable();
                return Err(format!("unknown controller {wanted:?}; use one of: {}", known.join(", ")));
            };
            selection.named.push((name, runs));
        }
        Ok(selection)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Selection {
        text.parse().unwrap()
    }

    #[test]
    fn the_first_entry_that_names_a_controller_decides() {
        assert_eq!(parse("*"), Selection::default());
        for (text, job, deployment) in [
            ("*", true, true),
            ("", false, false),
            ("*,-job-controller", false, true),
            ("*, -job", false, true),
            ("job-controller", true, false),
            ("-job,job,*", false, true),
        ] {
            let selection = parse(text);
            let both = (selection.includes("job-controller"), selection.includes("deployment-controller"));
            assert_eq!(both, (job, deployment), "{text}");
        }
    }

    #[test]
    fn the_flag_that_kubeadm_sets_is_accepted() {
        assert!(parse("*,bootstrapsigner,tokencleaner").includes("token-cleaner-controller"));
    }

    #[test]
    fn unknown_controllers_are_refused_with_the_list() {
        let error = "*,-deployments".parse::<Selection>().unwrap_err();
        assert!(error.contains("\"deployments\"") && error.contains("deployment-controller, "), "{error}");
        assert!("-".parse::<Selection>().is_err());
    }

    #[test]
    fn the_lease_is_needed_only_for_controllers_that_upstream_has() {
        assert!(parse("*").needs_lease());
        assert!(parse("garbagecollector").needs_lease());
        assert!(!parse("cluster-dns-controller,local-volumes").needs_lease());
        assert!(is_own("cluster-dns-controller") && !is_own("job-controller"));
        assert!(is_own(GATEWAY) && parse("gateway").includes(GATEWAY) && !parse("gateway").needs_lease());
        assert!(!parse("").needs_lease());
    }
}
