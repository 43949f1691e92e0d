//! Settings of images: flags, and the files that they name.

use crate::flags::{Flags, ImageFlags};
use anyhow::{Context as _, anyhow, ensure};
use skep_client::text;
use skep_pods::eviction::images::plan::Policy;
use skep_pods_images::core::access::Verification;
use skep_pods_images::core::provider::{self, Provider};
use skep_pods_images::{PullSettings, check_programs};
use std::path::{Path, PathBuf};

/// When unused images are removed.
pub(crate) fn garbage_collection(flags: &Flags) -> anyhow::Result<Policy> {
    let (high, low) = (flags.image_gc_high_threshold, flags.image_gc_low_threshold);
    if high < 100 && low >= high {
        tracing::warn!(
            high,
            low,
            "images are not removed when the disk fills up: --image-gc-low-threshold must be lower than \
             --image-gc-high-threshold"
        );
    }
    let min_age = flags.images.minimum_image_ttl_duration;
    let max_age = Some(flags.images.image_maximum_gc_age).filter(|age| !age.is_zero());
    ensure!(
        max_age.is_none_or(|age| age > min_age),
        "--image-maximum-gc-age must be longer than --minimum-image-ttl-duration"
    );
    Ok(Policy { high, low, min_age, max_age })
}

/// How images are pulled.
pub(crate) fn pulls(flags: &ImageFlags) -> anyhow::Result<PullSettings> {
    let parallel = match (flags.serialize_image_pulls, flags.max_parallel_image_pulls) {
        (true, None | Some(1)) => Some(1),
        (true, Some(_)) => {
            return Err(anyhow!("--max-parallel-image-pulls needs --serialize-image-pulls=false"));
        }
        (false, most) => most.map(usize::from),
    };
    let verification = Verification::new(
        &flags.image_pull_credentials_verification_policy,
        &flags.preloaded_images_verification_allowlist,
    );
    let verification = verification.map_err(|why| {
        anyhow!(
            "invalid --image-pull-credentials-verification-policy or --preloaded-images-verification-allowlist: {why}"
        )
    })?;
    let (mut providers, mut provider_dir) = (Vec::new(), PathBuf::new());
    if let (Some(file), Some(dir)) =
        (&flags.image_credential_provider_config, &flags.image_credential_provider_bin_dir)
    {
        providers = read_providers(file)
            .and_then(|providers| {
                check_programs(dir, &providers).map(|()| providers).map_err(anyhow::Error::msg)
            })
            .context("invalid --image-credential-provider-config")?;
        provider_dir.clone_from(dir);
    }
    Ok(PullSettings {
        parallel,
        verification,
        providers,
        provider_dir,
        host_logins: flags.host_logins.clone(),
    })
}

/// The configuration files at a path: itself, or those in the directory.
fn files(path: &Path) -> std::io::Result<Vec<PathBuf>> {
    if !std::fs::metadata(path)?.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let entries: Result<Vec<_>, _> = std::fs::read_dir(path)?.collect();
    let mut out: Vec<PathBuf> = entries?.into_iter().map(|entry| entry.path()).collect();
    let is_configuration = |path: &PathBuf| {
        path.is_file()
            && path.extension().is_some_and(|name| name == "yaml" || name == "yml" || name == "json")
    };
    out.retain(is_configuration);
    out.sort();
    Ok(out)
}

fn read_providers(path: &Path) -> anyhow::Result<Vec<Provider>> {
    let mut out = Vec::new();
    for file in files(path).with_context(|| format!("cannot read {}", path.display()))? {
        let name = file.display();
        let text = text::read(&file).with_context(|| format!("cannot read {name}"))?;
        out.extend(provider::read(&text).map_err(|why| anyhow!("{name}: {why}"))?);
    }
    provider::check(&out).map_err(|why| anyhow!("{}: {why}", path.display()))?;
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;
    use std::os::unix::fs::PermissionsExt;

    fn flags(more: &[&str]) -> Flags {
        let least = ["skep-agent", "--role=network", "--node-name=a", "--data-dir=/d"];
        Flags::try_parse_from(least.iter().chain(more)).unwrap()
    }

    fn problem(more: &[&str]) -> String {
        let flags = flags(more);
        let result = garbage_collection(&flags).map(|_| ()).and_then(|()| pulls(&flags.images).map(|_| ()));
        format!("{:#}", result.unwrap_err())
    }

    #[test]
    fn by_default_pulls_are_parallel_and_pulled_images_verified() {
        let flags = flags(&[]);
        assert_eq!(garbage_collection(&flags).unwrap(), Policy::default());
        let pulls = pulls(&flags.images).unwrap();
        assert_eq!((pulls.verification, pulls.parallel), (Verification::default(), None));
    }

    #[test]
    fn contradictions_are_refused() {
        assert!(problem(&["--image-maximum-gc-age=1m"]).contains("must be longer"));
        let both = ["--serialize-image-pulls=true", "--max-parallel-image-pulls=2"];
        assert!(problem(&both).contains("needs --serialize-image-pulls=false"));
        assert!(problem(&["--image-pull-credentials-verification-policy=Maybe"]).contains("NeverVerify"));
    }

    #[test]
    fn credential_providers_are_read_from_all_files_of_a_directory() {
        let dir = tempfile::tempdir().unwrap();
        let config = |name: &str| {
            format!(
                "apiVersion: kubelet.config.k8s.io/v1\nkind: CredentialProviderConfig\nproviders:\n- name: {name}\n  \
                 apiVersion: credentialprovider.kubelet.k8s.io/v1\n  matchImages: ['*.example']\n  \
                 defaultCacheDuration: 1h\n"
            )
        };
        std::fs::write(dir.path().join("b.yml"), config("second")).unwrap();
        // As an editor on Windows writes it.
        let utf16 = format!("\u{feff}{}", config("first"));
        let utf16: Vec<u8> = utf16.encode_utf16().flat_map(u16::to_le_bytes).collect();
        std::fs::write(dir.path().join("a.yaml"), utf16).unwrap();
        std::fs::write(dir.path().join("a.yaml.old"), "no configuration").unwrap();
        let path = dir.path().to_str().unwrap();
        let config_flag = format!("--image-credential-provider-config={path}");
        let programs_flag = format!("--image-credential-provider-bin-dir={path}");
        let given = [config_flag.as_str(), programs_flag.as_str()];
        assert!(problem(&given).contains("there is no program"), "{}", problem(&given));
        for name in ["first", "second"] {
            let program = dir.path().join(name);
            std::fs::write(&program, "").unwrap();
            std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
        }
        let providers = pulls(&flags(&given).images).unwrap().providers;
        assert_eq!(providers.iter().map(|one| one.name.as_str()).collect::<Vec<_>>(), ["first", "second"]);
        std::fs::write(dir.path().join("c.json"), "{}").unwrap();
        assert!(problem(&given).contains("c.json"), "{}", problem(&given));
    }

    #[test]
    fn errors_of_credential_providers_show_no_secrets() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("providers.yaml");
        let config_flag = format!("--image-credential-provider-config={}", file.display());
        let programs_flag = format!("--image-credential-provider-bin-dir={}", dir.path().display());
        for value in ["hidden]", "[hidden]"] {
            let text = format!(
                "apiVersion: kubelet.config.k8s.io/v1\nkind: CredentialProviderConfig\nproviders:\n- name: a\n  \
                 env: [{{name: PASSWORD, value: {value}}}]\n"
            );
            std::fs::write(&file, text).unwrap();
            let problem = problem(&[config_flag.as_str(), programs_flag.as_str()]);
            assert!(problem.contains(" line 5") && !problem.contains("hidden"), "{problem}");
        }
    }
}
