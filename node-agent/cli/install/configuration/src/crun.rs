//! Whether crun, which starts a container three times as fast as runc, can run all pods of a machine.

use crate::containerd::Version;

/// The controllers of a cgroup2 hierarchy beside hierarchies of version 1.
pub const HYBRID_CONTROLLERS: &str = "/sys/fs/cgroup/unified/cgroup.controllers";
/// The oldest release that was tried.
const OLDEST: [u32; 3] = [1, 8, 0];
/// Older releases refuse version 1.2 of the OCI specification, which builds of containerd 1.7 and later may write.
const FOR_ALL_SPECIFICATIONS: [u32; 3] = [1, 14, 3];

/// Why an installed crun is not the default.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    /// Its version is too old or unknown.
    #[error("this containerd needs crun {}.{}.{} or later", .0[0], .0[1], .0[2])]
    Old([u32; 3]),
    /// It was built without a feature.
    #[error("crun was built without {0}")]
    Lacks(&'static str),
    /// The cgroup2 hierarchy of a machine with cgroup v1 has these controllers.
    #[error("crun refuses cgroup v1 while the cgroup2 hierarchy has a controller ({0})")]
    Hybrid(String),
}

/// Decides by what `crun --version` prints, and by the content of [`HYBRID_CONTROLLERS`].
///
/// # Errors
/// Why runc must run the pods.
pub fn check(printed: &str, containerd: Version, systemd: bool, hybrid: &str) -> Result<(), Obstacle> {
    let words: Vec<&str> = printed.split_whitespace().collect();
    let mut numbers = words.get(2).unwrap_or(&"").split(|c: char| !c.is_ascii_digit());
    let version = [(); 3].map(|()| numbers.next().and_then(|number| number.parse().ok()).unwrap_or(0));
    let needed = if containerd > Version::OLDEST { FOR_ALL_SPECIFICATIONS } else { OLDEST };
    if version < needed {
        return Err(Obstacle::Old(needed));
    }
    // Without the first two, it would ignore a pod's restrictions.
    let mut features = ["SECCOMP", "CAP"].into_iter().chain(systemd.then_some("SYSTEMD"));
    if let Some(feature) = features.find(|feature| !words.contains(&&*format!("+{feature}"))) {
        return Err(Obstacle::Lacks(feature));
    }
    match hybrid.trim() {
        "" => Ok(()),
        controllers => Err(Obstacle::Hybrid(controllers.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crun_must_suit_containerd_and_the_cgroups() {
        let (old, all) = (Err(Obstacle::Old(FOR_ALL_SPECIFICATIONS)), "+SYSTEMD +CAP +SECCOMP");
        for (version, features, containerd, systemd, hybrid, expected) in [
            ("1.8.1", all, Version(1, 6), true, "", Ok(())),
            ("0.17", all, Version(1, 6), true, "", Err(Obstacle::Old(OLDEST))),
            ("1.14.1", all, Version(1, 7), true, "", old.clone()),
            ("UNKNOWN", all, Version(2, 1), true, "", old),
            ("1.27", "+CAP +SECCOMP", Version(2, 1), false, "\n", Ok(())),
            ("1.27", "+CAP +SECCOMP", Version(2, 1), true, "", Err(Obstacle::Lacks("SYSTEMD"))),
            ("1.27", "+CAP", Version(2, 1), false, "", Err(Obstacle::Lacks("SECCOMP"))),
            ("1.21", all, Version(2, 1), false, "hugetlb\n", Err(Obstacle::Hybrid("hugetlb".into()))),
        ] {
            let printed = format!("crun version {version}\ncommit: a\nspec: 1.0.0\n{features}\n");
            assert_eq!(check(&printed, containerd, systemd, hybrid), expected, "{printed}");
        }
    }
}
