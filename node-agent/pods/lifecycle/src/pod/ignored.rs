//! What containerd would leave out of a container without an error. Such a container does not start.

use k8s_cri::v1 as cri;
use serde_json::Value;
use skep_views::{FromTree, views};

views! {
    /// The settings of containerd that make it ignore something.
    struct Settings {
        cdi: Option<bool> = "enableCDI",
        selinux: Option<bool> = "enableSelinux",
    }
}

/// What a container asks for, of the things that a runtime may ignore.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Needs {
    /// Devices of the Container Device Interface.
    pub cdi: bool,
    /// Its own label of SELinux.
    pub label: bool,
}

impl Needs {
    /// The needs of a container. As in Kubernetes, labels mean nothing without SELinux, and to privileged containers.
    pub fn of(config: &cri::ContainerConfig, enforces_selinux: impl FnOnce() -> bool) -> Self {
        let security = config.linux.as_ref().and_then(|linux| linux.security_context.as_ref());
        let label = security.filter(|it| !it.privileged).and_then(|it| it.selinux_options.as_ref());
        let has_label = label.is_some_and(|label| *label != cri::SeLinuxOption::default());
        Needs { cdi: !config.cdi_devices.is_empty(), label: has_label && enforces_selinux() }
    }

    /// Fails with cause and remedy unless the runtime meets them. `status` is its verbose one, in which containerd has its settings.
    pub fn check(self, runtime: &cri::VersionResponse, status: &cri::StatusResponse) -> Result<(), String> {
        if runtime.runtime_name != "containerd" {
            return Ok(());
        }
        let config: Value =
            status.info.get("config").and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
        let settings = Settings::from_tree(&config);
        let version = &runtime.runtime_version;
        let why = if self.cdi && numbers(version) < [1, 7, 2] {
            "does not support CDI devices; upgrade containerd to 1.7.2 or later"
        } else if self.cdi && settings.cdi == Some(false) {
            "would ignore the CDI devices; set enable_cdi = true in its configuration"
        } else if self.label && settings.selinux == Some(false) {
            "would ignore seLinuxOptions; install container-selinux, and set enable_selinux = true in its configuration"
        } else {
            return Ok(());
        };
        Err(format!("containerd {version} {why}"))
    }
}

/// The three numbers of a runtime's version.
pub(super) fn numbers(version: &str) -> [u32; 3] {
    let mut parts = version.trim_start_matches('v').split(['.', '~', '-', '+']);
    [(); 3].map(|()| parts.next().and_then(|part| part.parse().ok()).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_is_needed_only_where_it_confines() {
        let needs = |level: &str, privileged, is_enforced| {
            let selinux_options = Some(cri::SeLinuxOption { level: level.into(), ..Default::default() });
            let security_context = Some(cri::LinuxContainerSecurityContext {
                privileged,
                selinux_options,
                ..Default::default()
            });
            let linux = Some(cri::LinuxContainerConfig { security_context, ..Default::default() });
            Needs::of(&cri::ContainerConfig { linux, ..Default::default() }, || is_enforced).label
        };
        assert!(needs("s0:c1", false, true));
        assert!(!needs("s0:c1", false, false) && !needs("s0:c1", true, true) && !needs("", false, true));
        let cdi_devices = vec![cri::CdiDevice { name: "a.b/gpu=0".into() }];
        let needs = Needs::of(&cri::ContainerConfig { cdi_devices, ..Default::default() }, || true);
        assert_eq!(needs, Needs { cdi: true, label: false });
    }

    #[test]
    fn what_containerd_would_ignore_is_refused_with_the_remedy() {
        let (cdi, label) = (Needs { cdi: true, label: false }, Needs { cdi: false, label: true });
        for (needs, name, version, settings, expected) in [
            (cdi, "containerd", "1.6.20~ds1", r#"{"enableSelinux":false}"#, Some("upgrade containerd")),
            (cdi, "containerd", "v1.7.1", r#"{"enableCDI":true}"#, Some("upgrade containerd")),
            (cdi, "containerd", "1.7.24~ds1", r#"{"enableCDI":false}"#, Some("enable_cdi")),
            (cdi, "containerd", "1.7.24~ds1", r#"{"enableCDI":true,"enableSelinux":false}"#, None),
            (cdi, "containerd", "v2.4.0", r#"{"enableCDI":null}"#, None),
            (cdi, "cri-o", "1.6.0", "{}", None),
            (label, "containerd", "1.6.20", r#"{"enableSelinux":false}"#, Some("enable_selinux")),
            (label, "containerd", "1.6.20", r#"{"enableSelinux":true}"#, None),
        ] {
            let (runtime_name, runtime_version) = (name.into(), version.into());
            let runtime = cri::VersionResponse { runtime_name, runtime_version, ..Default::default() };
            let info = [("config".to_owned(), settings.to_owned())].into();
            let error = needs.check(&runtime, &cri::StatusResponse { info, ..Default::default() }).err();
            assert_eq!(error.is_some(), expected.is_some(), "{version} {settings}: {error:?}");
            assert!(error.unwrap_or_default().contains(expected.unwrap_or_default()), "{version}");
        }
    }
}
