//! Flags of the built-in admission plugins.

use clap::Args;
use skep_admission::{Plugin, Settings};
use skep_base::cidr::IpNet;
use skep_kinds::podsecurity::Level;

/// Flags of admission.
#[derive(Args, Debug, Clone)]
pub(crate) struct AdmissionFlags {
    /// Admission plugins besides the default ones: AlwaysPullImages, DenyServiceExternalIPs, EventRateLimit,
    /// OwnerReferencesPermissionEnforcement
    #[arg(long, value_name = "LIST", value_parser = plugins)]
    enable_admission_plugins: Option<List<Plugin>>,
    /// Admission plugins that are off, by their names in kube-apiserver, such as ServiceAccount
    #[arg(long, value_name = "LIST", value_parser = plugins)]
    disable_admission_plugins: Option<List<Plugin>>,
    /// CIDRs from which Services may take new externalIPs; empty for none. Default: any address
    #[arg(long, value_name = "LIST", value_parser = ranges)]
    external_ip_ranges: Option<List<IpNet>>,
    /// Pod Security level of namespaces without the label pod-security.kubernetes.io/enforce: privileged, baseline or restricted
    #[arg(long, value_name = "LEVEL", default_value = "privileged", value_parser = level)]
    pod_security_default: Level,
    /// Namespaces to which --pod-security-default does not apply
    #[arg(long, value_name = "LIST", default_value = "kube-system", value_parser = names)]
    pod_security_exempt_namespaces: List<String>,
}

/// The values of one flag, which may be none. clap would read a `Vec` as a flag that is repeated.
pub(crate) type List<T> = Box<[T]>;

fn list<T>(text: &str, read: impl Fn(&str) -> Result<T, String>) -> Result<List<T>, String> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty()).map(read).collect()
}

/// Texts with commas between them.
pub(crate) fn names(text: &str) -> Result<List<String>, String> {
    list(text, |name| Ok(name.to_owned()))
}

fn level(text: &str) -> Result<Level, &'static str> {
    let levels = [Level::Privileged, Level::Baseline, Level::Restricted];
    levels
        .into_iter()
        .find(|level| level.to_string() == text)
        .ok_or("expected privileged, baseline or restricted")
}

fn plugins(text: &str) -> Result<List<Plugin>, String> {
    list(text, str::parse)
}

fn ranges(text: &str) -> Result<List<IpNet>, String> {
    let invalid = |range: &str| {
        format!("{range} is no CIDR: expected one such as 192.0.2.0/24, or 192.0.2.7/32 for one address")
    };
    list(text, |range| skep_base::cidr::parse_exact(range).ok_or_else(|| invalid(range)))
}

impl AdmissionFlags {
    pub(crate) fn settings(&self) -> Settings {
        Settings {
            enabled: self.enable_admission_plugins.iter().flatten().copied().collect(),
            disabled: self.disable_admission_plugins.iter().flatten().copied().collect(),
            external_ip_ranges: self.external_ip_ranges.as_deref().map(<[IpNet]>::to_vec),
            pod_security_default: Some(self.pod_security_default).filter(|level| *level != Level::Privileged),
            pod_security_exempt: self.pod_security_exempt_namespaces.to_vec(),
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::flags::Cli;

    #[test]
    fn no_ranges_differ_from_any_address() {
        let ranges = |line: &[&str]| {
            let cli = Cli::read([&["skep-server"], line].concat()).map_err(|error| error.to_string())?;
            Ok::<_, String>(cli.serve.admission.settings().external_ip_ranges.map(|ranges| ranges.len()))
        };
        assert_eq!(ranges(&[]), Ok(None));
        assert_eq!(ranges(&["--external-ip-ranges", ""]), Ok(Some(0)));
        assert_eq!(ranges(&["--external-ip-ranges=0.0.0.0/0, ::/0,192.0.2.7/32"]), Ok(Some(3)));
        assert!(
            ranges(&["--external-ip-ranges=192.0.2.7"]).unwrap_err().contains("192.0.2.7/32 for one address")
        );
        assert!(
            ranges(&["--enable-admission-plugins=Nonsense"])
                .unwrap_err()
                .contains("choose from AlwaysPullImages")
        );
    }
}
