//! containerd's configuration, in the form that its version reads without a warning.

use crate::paths::NodeFiles;
use skep_shim_names::{FASTEST, NO_PAUSE, WITH_PAUSE};
use std::path::{Path, PathBuf};

/// The first line of the configuration.
pub const HEADER: &str = "# Written by skep at each start of containerd: changes are lost.\n";
/// Lets containerd's heap grow by half instead of doubling before it collects garbage. With 110 pods, that saves 20 MiB, and their starts
/// cost containerd a tenth more CPU time.
pub const SMALL_HEAP: (&str, &str) = ("GOGC", "50");
/// Where Debian and the RPM distributions install CNI plugins, as a part of a list in TOML.
const PLUGINS_OF_DISTRIBUTIONS: &str = r#""/usr/lib/cni", "/usr/libexec/cni""#;

/// Major and minor version of containerd.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version(pub u32, pub u32);

impl Version {
    /// The oldest supported version.
    pub const OLDEST: Version = Version(1, 6);

    /// Reads what `containerd --version` prints.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let version = text.split_whitespace().nth(2)?.trim_start_matches('v');
        let mut numbers = version.split(|c: char| !c.is_ascii_digit()).map(str::parse);
        Some(Version(numbers.next()?.ok()?, numbers.next()?.ok()?))
    }

    /// The newest format of configurations that it reads.
    #[must_use]
    pub fn format(self) -> u32 {
        if self >= Version(2, 0) { 3 } else { 2 }
    }
}

/// Settings of the containerd of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Containerd {
    /// Directory for data that persists across reboots.
    pub root: PathBuf,
    /// Directory for data that does not.
    pub state: PathBuf,
    /// Its socket.
    pub socket: PathBuf,
    /// Directory of CNI plugins.
    pub cni_bin: PathBuf,
    /// Directory of CNI configurations.
    pub cni_conf: PathBuf,
    /// Directory with the configuration of each registry (`HOST/hosts.toml`).
    pub registries: Option<PathBuf>,
    /// Reference of the image of pod sandboxes; `None` for containerd's default.
    pub sandbox_image: Option<String>,
    /// Whether systemd manages cgroups.
    pub systemd_cgroup: bool,
    /// Whether this machine is a container itself: then AppArmor cannot be used, and no process can be protected from the OOM killer.
    pub restricted: bool,
    /// Whether the network namespaces of pods are below `state`, as several containerds on one machine need. Multus and Istio look for
    /// them only in `/run/netns`.
    pub private_namespaces: bool,
    /// The program crun, if it is installed. It becomes the runtime handler `crun`.
    pub crun: Option<PathBuf>,
    /// Whether that crun [can run all pods](crate::crun), and so runs those of the handler [`FASTEST`].
    pub prefers_crun: bool,
    /// Whether runc is installed. If not, crun runs the containers of all handlers.
    pub has_runc: bool,
    /// Whether [Skep's shim](crate::shim) runs the pods of the handler [`FASTEST`].
    pub has_own_shim: bool,
    /// Whether containers get labels of SELinux.
    pub selinux: bool,
}

impl Containerd {
    /// The settings for a node.
    #[must_use]
    pub fn of(files: &NodeFiles) -> Self {
        Containerd {
            root: files.containerd_root.clone(),
            state: files.containerd_state.clone(),
            socket: files.containerd_socket.clone(),
            cni_bin: files.cni_bin.clone(),
            cni_conf: files.cni_conf.clone(),
            registries: None,
            sandbox_image: Some(crate::PAUSE_IMAGE.to_owned()),
            systemd_cgroup: files.systemd_cgroup,
            restricted: false,
            private_namespaces: false,
            crun: None,
            prefers_crun: false,
            has_runc: true,
            has_own_shim: false,
            selinux: false,
        }
    }

    /// The configuration file for a version.
    #[must_use]
    pub fn config(&self, version: Version) -> String {
        let format = version.format();
        let body = if format == 3 { self.format_3(version) } else { self.format_2(version) };
        let mut ttrpc = self.socket.clone().into_os_string();
        ttrpc.push(".ttrpc");
        format!(
            r#"{HEADER}version = {format}
root = {}
state = {}
oom_score = {}
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.tracing.processor.v1.otlp", "io.containerd.nri.v1.nri"]
[grpc]
  address = {}
[ttrpc]
  address = {}
{body}"#,
            quoted(&self.root),
            quoted(&self.state),
            if self.restricted { 0 } else { -999 },
            quoted(&self.socket),
            quoted(Path::new(&ttrpc)),
        )
    }

    /// The server for streams of exec and attach, in both formats.
    const STREAMS: &str = r#"  stream_server_address = "127.0.0.1"
  stream_server_port = "0"
"#;

    /// Settings of the runtime that have the same names in both formats.
    fn runtime(&self) -> String {
        format!(
            r#"  disable_apparmor = {restricted}
  restrict_oom_score_adj = {restricted}
  netns_mounts_under_state_dir = {private}
  enable_unprivileged_ports = true
  enable_unprivileged_icmp = true
  enable_selinux = {selinux}
"#,
            restricted = self.restricted,
            private = self.private_namespaces,
            selinux = self.selinux,
        )
    }

    /// The runtime handlers, in the table of a plugin.
    fn handlers(&self, plugin: &str) -> String {
        let runc = ("runc", self.crun.as_deref().filter(|_| !self.has_runc));
        let crun = self.crun.as_deref().map(|program| ("crun", Some(program)));
        let mut all = self.handler(plugin, WITH_PAUSE, runc, false);
        all.extend(crun.map(|crun| self.handler(plugin, "crun", crun, false)));
        let preferred = crun.filter(|_| self.prefers_crun);
        if preferred.is_some() || self.has_own_shim {
            all += &self.handler(plugin, FASTEST, preferred.unwrap_or(runc), self.has_own_shim);
            all +=
                &format!("  [plugins.\"{plugin}\".containerd]\n    default_runtime_name = \"{FASTEST}\"\n");
        }
        all
    }

    /// A handler. Its OCI runtime has a folder for its state, and is runc or another program with its command line. containerd records
    /// these options with each sandbox, so running pods keep them.
    fn handler(
        &self,
        plugin: &str,
        name: &str,
        (state, program): (&str, Option<&Path>),
        has_own_shim: bool,
    ) -> String {
        let mark = has_own_shim.then(|| format!("    pod_annotations = [\"{NO_PAUSE}\"]\n"));
        format!(
            r#"  [plugins."{plugin}".containerd.runtimes.{name}]
    runtime_type = "io.containerd.runc.v2"
{}    [plugins."{plugin}".containerd.runtimes.{name}.options]
      SystemdCgroup = {}
      Root = {}
{}"#,
            mark.unwrap_or_default(),
            self.systemd_cgroup,
            // A directory of its own, because containers of other containerds are in the default one.
            quoted(&self.state.with_file_name(state)),
            program.map(|program| format!("      BinaryName = {}\n", quoted(program))).unwrap_or_default(),
        )
    }

    /// The setting of the sandbox image, which has another name in each format.
    fn sandbox(&self, name: &str) -> String {
        let image = self.sandbox_image.as_ref();
        image.map(|image| format!("{name} = {}\n", quoted(Path::new(image)))).unwrap_or_default()
    }

    fn registry(&self, plugin: &str) -> String {
        let Some(registries) = &self.registries else { return String::new() };
        format!("  [plugins.\"{plugin}\".registry]\n    config_path = {}\n", quoted(registries))
    }

    /// The format of 1.6 and 1.7.
    fn format_2(&self, version: Version) -> String {
        const PLUGIN: &str = "io.containerd.grpc.v1.cri";
        // 1.6 lacks the Container Device Interface, and 2.0 has it on by default.
        let devices = if version >= Version(1, 7) { "  enable_cdi = true\n" } else { "" };
        format!(
            r#"[plugins."{PLUGIN}"]
{}{}{devices}{}  [plugins."{PLUGIN}".cni]
    bin_dir = {}
    conf_dir = {}
{}{}"#,
            self.sandbox("  sandbox_image"),
            self.runtime(),
            Self::STREAMS,
            quoted(&self.cni_bin),
            quoted(&self.cni_conf),
            self.registry(PLUGIN),
            self.handlers(PLUGIN),
        )
    }

    /// The format of 2.0 and later. These versions need not run the CNI plugin `loopback` for each pod.
    fn format_3(&self, version: Version) -> String {
        const IMAGES: &str = "io.containerd.cri.v1.images";
        const RUNTIME: &str = "io.containerd.cri.v1.runtime";
        // 2.1 still accepts the older name, but then reports a false condition.
        let bin = quoted(&self.cni_bin);
        let bin = if version >= Version(2, 1) {
            format!("bin_dirs = [{bin}, {PLUGINS_OF_DISTRIBUTIONS}]")
        } else {
            format!("bin_dir = {bin}")
        };
        format!(
            r#"[plugins."io.containerd.grpc.v1.cri"]
{}[plugins."{IMAGES}"]
{}{}[plugins."{RUNTIME}"]
{}  [plugins."{RUNTIME}".cni]
    {bin}
    conf_dir = {}
    use_internal_loopback = true
{}"#,
            Self::STREAMS,
            self.sandbox(&format!("  [plugins.\"{IMAGES}\".pinned_images]\n    sandbox")),
            self.registry(IMAGES),
            self.runtime(),
            quoted(&self.cni_conf),
            self.handlers(RUNTIME),
        )
    }
}

/// A path as a string of TOML, whose escapes for these characters are JSON's.
#[must_use]
pub fn quoted(path: &Path) -> String {
    serde_json::Value::from(path.to_string_lossy()).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::paths::Paths;

    #[test]
    fn versions_of_debian_and_upstream_are_read() {
        let parse = |text| Version::parse(text);
        assert_eq!(
            parse("containerd github.com/containerd/containerd 1.6.20~ds1 1.6.20~ds1-1+deb12u3"),
            Some(Version(1, 6))
        );
        assert_eq!(
            parse("containerd github.com/containerd/containerd/v2 v2.1.4 75cb2b7193e4"),
            Some(Version(2, 1))
        );
        assert_eq!(parse("containerd containerd.io 1.7.27 05044ec0a9a7"), Some(Version(1, 7)));
        assert_eq!((parse("containerd"), parse("")), (None, None));
    }

    #[test]
    fn cni_bin_dir_has_the_name_that_the_version_expects() {
        let containerd = Containerd::of(&Paths::below(Path::new("/")).node());
        for (version, expected) in [
            (Version(1, 7), "bin_dir = \"/opt/cni/bin\""),
            (Version(2, 0), "bin_dir = \"/opt/cni/bin\""),
            (Version(2, 1), r#"bin_dirs = ["/opt/cni/bin", "/usr/lib/cni", "/usr/libexec/cni"]"#),
        ] {
            let config = containerd.config(version);
            assert!(config.contains(expected), "{config}");
            assert_eq!(config.matches("bin_dir").count(), 1, "{config}");
        }
    }

    #[test]
    fn versions_that_can_set_up_loopback_run_no_plugin_for_it() {
        let containerd = Containerd::of(&Paths::below(Path::new("/")).node());
        for (version, expected) in [(Version(1, 7), false), (Version(2, 0), true), (Version(2, 1), true)] {
            let is_set = containerd.config(version).contains("    use_internal_loopback = true\n");
            assert_eq!(is_set, expected, "{version:?}");
        }
    }

    #[test]
    fn devices_of_the_cdi_are_enabled_where_they_are_off_by_default() {
        let containerd = Containerd::of(&Paths::below(Path::new("/")).node());
        for (version, expected) in [(Version(1, 6), false), (Version(1, 7), true), (Version(2, 0), false)] {
            assert_eq!(
                containerd.config(version).contains("\n  enable_cdi = true\n"),
                expected,
                "{version:?}"
            );
        }
    }

    #[test]
    fn crun_is_a_handler_where_it_is_installed_and_the_default_without_runc() {
        let programs = |crun: Option<&str>, has_runc| {
            let own = Containerd::of(&Paths::below(Path::new("/")).node());
            let config = Containerd { crun: crun.map(PathBuf::from), has_runc, ..own }.config(Version(1, 7));
            let handlers = config.split("runtime_type").skip(1);
            handlers.map(|handler| handler.contains("BinaryName = \"/bin/crun\"")).collect::<Vec<_>>()
        };
        assert_eq!(programs(None, true), [false]);
        assert_eq!(programs(Some("/bin/crun"), true), [false, true]);
        assert_eq!(programs(Some("/bin/crun"), false), [true, true]);
    }

    #[test]
    fn the_default_handler_has_the_fastest_programs_that_work() {
        let default = |has_own_shim, prefers_crun| {
            let crun = Some("/bin/crun".into());
            let own = Containerd::of(&Paths::below(Path::new("/")).node());
            let config = Containerd { crun, prefers_crun, has_own_shim, ..own }.config(Version(2, 1));
            let (others, handler) = config.split_once("runtimes.skep]")?;
            assert!(handler.contains("default_runtime_name = \"skep\"") && !others.contains(NO_PAUSE));
            Some([NO_PAUSE, "\"/bin/crun\"", "skep/crun\""].map(|text| handler.contains(text)))
        };
        assert_eq!(default(false, false), None);
        assert_eq!(default(false, true), Some([false, true, true]));
        assert_eq!(default(true, false), Some([true, false, false]));
        assert_eq!(default(true, true), Some([true, true, true]));
    }

    #[test]
    fn containerd_uses_its_default_sandbox_image_if_none_is_set() {
        let ours = Containerd::of(&Paths::below(Path::new("/")).node());
        let default = Containerd { sandbox_image: None, ..ours.clone() };
        for version in [Version(1, 6), Version(2, 1)] {
            assert!(ours.config(version).contains(&format!("= \"{}\"\n", crate::PAUSE_IMAGE)));
            assert!(!default.config(version).contains("sandbox"), "{}", default.config(version));
        }
    }
}
