//! The workload that a pod belongs to: by its controller, or by the pod's name where nothing else is known. Pure: no clock or I/O.

/// The alphabet of the random five-character suffix of generated names (apimachinery `rand.String`).
const RANDOM: &str = "bcdfghjklmnpqrstvwxz2456789";
/// Characters of template hashes: decimal numbers with other digits (apimachinery `rand.SafeEncodeString`).
const HASH: &str = "456789bcdf";

/// Length of the time at the end of names of a CronJob's Jobs, in minutes since the epoch.
const SCHEDULE_DIGITS: usize = 8;

/// What users create to run pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Workload<'a> {
    /// The owner's kind for display, such as `Deployment`.
    pub kind: &'a str,
    /// Its name.
    pub name: &'a str,
}

impl<'a> Workload<'a> {
    /// The workload of a pod, from the kind and name of its controller and its label `pod-template-hash`: a Deployment, StatefulSet,
    /// CronJob or other controller; without one, the pod itself.
    #[must_use]
    pub fn of_pod(pod: &'a str, controller: Option<(&'a str, &'a str)>, template_hash: Option<&str>) -> Self {
        let alone = Workload { kind: "Pod", name: pod };
        let Some((kind, name)) = controller else { return alone };
        let own = Workload { kind, name };
        match kind {
            "ReplicaSet" => {
                let deployment = template_hash.and_then(|hash| before(name, |end| end == hash));
                deployment.map_or(own, |name| Workload { kind: "Deployment", name })
            }
            "Job" => cron_job(name).map_or(own, |name| Workload { kind: "CronJob", name }),
            // The node's name is at the end of the pod's.
            "Node" => {
                let name = pod.strip_suffix(name).and_then(|start| start.strip_suffix('-'));
                name.map_or(alone, |name| Workload { kind: "Static pod", name })
            }
            _ => own,
        }
    }
}

/// The name of the workload of a pod of which only the name is known, by the pattern of that name.
#[must_use]
pub fn workload_by_pod_name(pod: &str) -> &str {
    let is_random = |end: &str| end.len() == 5 && consists_of(end, RANDOM);
    // Shorter hashes are rare, and look like versions.
    let is_hash = |end: &str| (6..=10).contains(&end.len()) && consists_of(end, HASH);
    let is_ordinal = |end: &str| consists_of(end, "0123456789");
    match before(pod, is_random) {
        Some(owner) => before(owner, is_hash).or_else(|| cron_job(owner)).unwrap_or(owner),
        None => before(pod, is_ordinal).unwrap_or(pod),
    }
}

/// The CronJob that has created a Job.
fn cron_job(job: &str) -> Option<&str> {
    before(job, |end| end.len() == SCHEDULE_DIGITS && consists_of(end, "0123456789"))
}

/// The part before the last dash, if the part after it meets a condition.
fn before(name: &str, is_end: impl Fn(&str) -> bool) -> Option<&str> {
    name.rsplit_once('-').filter(|(start, end)| !start.is_empty() && is_end(end)).map(|(start, _)| start)
}

fn consists_of(text: &str, characters: &str) -> bool {
    !text.is_empty() && text.chars().all(|one| characters.contains(one))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_belong_to_the_workload_that_users_create() {
        for (pod, controller, hash, expected) in [
            ("web-7d9f-x2k4z", Some(("ReplicaSet", "web-7d9f")), Some("7d9f"), ("Deployment", "web")),
            ("rs-x2k4z", Some(("ReplicaSet", "rs")), Some("7d9f"), ("ReplicaSet", "rs")),
            ("own-1-x2k4z", Some(("ReplicaSet", "own-1")), None, ("ReplicaSet", "own-1")),
            ("db-0", Some(("StatefulSet", "db")), None, ("StatefulSet", "db")),
            ("b-29400000-x2k4z", Some(("Job", "b-29400000")), None, ("CronJob", "b")),
            ("once-3-x2k4z", Some(("Job", "once-3")), None, ("Job", "once-3")),
            ("proxy-n1", Some(("Node", "n1")), None, ("Static pod", "proxy")),
            ("n1", Some(("Node", "n1")), None, ("Pod", "n1")),
            ("alone-0", None, None, ("Pod", "alone-0")),
        ] {
            let found = Workload::of_pod(pod, controller, hash);
            assert_eq!((found.kind, found.name), expected, "{pod}");
        }
    }

    #[test]
    fn generated_ends_of_names_are_recognized() {
        for (pod, expected) in [
            ("web-7d9f8c6b5d-x2k4z", "web"),
            ("node-exporter-x2k4z", "node-exporter"),
            ("app-v2-x2k4z", "app-v2"),
            ("backup-29400000-x2k4z", "backup"),
            ("db-0", "db"),
            ("db-primary-12", "db-primary"),
            ("proxy", "proxy"),
            ("my-proxy", "my-proxy"),
            ("-0", "-0"),
            ("", ""),
        ] {
            assert_eq!(workload_by_pod_name(pod), expected, "{pod}");
        }
    }
}
