//! Flags of the built-in admission plugins.

use crate::lists::{List, list, names};
use anyhow::anyhow;
use clap::Args;
use skep_admission::{Configuration, Plugin, Settings};
use skep_base::cidr::IpNet;
use skep_kinds::podsecurity::Level;
use std::path::PathBuf;

/// Flags of admission.
#[derive(Args, Debug, Clone)]
pub(crate) struct AdmissionFlags {
    #[arg(long, value_parser = plugins)]
    enable_admission_plugins: Option<List<Plugin>>,
    #[arg(long, value_parser = plugins)]
    disable_admission_plugins: Option<List<Plugin>>,
    #[arg(long)]
    admission_control_config_file: Option<PathBuf>,
    #[arg(long, value_parser = ranges)]
    external_ip_ranges: Option<List<IpNet>>,
    #[arg(long, value_parser = level)]
    pod_security_default: Level,
    #[arg(long, value_parser = names)]
    pod_security_exempt_namespaces: List<String>,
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
        format!("{range} is not a CIDR: expected one such as 192.0.2.0/24, or 192.0.2.7/32 for one address")
    };
    list(text, |range| skep_base::cidr::parse_exact(range).ok_or_else(|| invalid(range)))
}

impl AdmissionFlags {
    /// Allows any `externalIPs` unless ranges are given, as kube-apiserver does. Without nodes, they attract no traffic.
    pub(crate) fn allow_external_ips(&mut self) {
        self.external_ip_ranges = self.external_ip_ranges.take().or_else(|| ranges("0.0.0.0/0,::/0").ok());
    }

    /// The settings of the plugins, with the content of their configuration file.
    pub(crate) fn settings(&self) -> anyhow::Result<Settings> {
        let configuration = match &self.admission_control_config_file {
            Some(file) => Configuration::read(file)
                .map_err(|why| anyhow!("--admission-control-config-file {}: {why}", file.display()))?,
            None => Configuration::default(),
        };
        Ok(Settings {
            configuration,
            enabled: self.enable_admission_plugins.iter().flatten().copied().collect(),
            disabled: self.disable_admission_plugins.iter().flatten().copied().collect(),
            external_ip_ranges: Some(self.external_ip_ranges.iter().flatten().copied().collect()),
            pod_security_default: Some(self.pod_security_default).filter(|level| *level != Level::Privileged),
            pod_security_exempt: self.pod_security_exempt_namespaces.to_vec(),
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::flags::Cli;

    #[test]
    fn external_ips_need_a_range() {
        let ranges = |line: &[&str]| {
            let cli = Cli::read([&["skep-server"], line].concat()).map_err(|error| error.to_string())?;
            Ok::<_, String>(
                cli.serve.admission.settings().unwrap().external_ip_ranges.map(|ranges| ranges.len()),
            )
        };
        assert_eq!(ranges(&[]), Ok(Some(0)));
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
