//! What a driver gets to know besides the volume: secrets, the pod's names, and tokens of its service account.

use super::PodVolume;
use crate::Volumes;
use crate::core::csi::request::{TOKENS, Texts, pod_attributes, tokens_text};
use crate::core::csi::{DriverPolicy, SecretName};
use k8s_openapi::api::core::v1::Pod;
use skep_client::{ClientExt, Collection};
use skep_pods_api_client::ObjectKind;
use skep_views::accounts::WantedToken;
use skep_views::{CsiDriver, View};

/// Lifetime in seconds of a token for which the driver names none.
const TOKEN_SECONDS: i64 = 3600;

impl Volumes {
    /// What the CSIDriver object says of a driver.
    pub(super) async fn driver_policy(&self, driver: &str) -> Result<DriverPolicy, String> {
        let target = Collection::of("storage.k8s.io", "v1", "csidrivers").object(driver);
        let found = self.api.client().find(&target).await;
        let found =
            found.map_err(|status| format!("cannot read the CSIDriver {driver}: {}", status.message))?;
        Ok(DriverPolicy::read(found.as_deref().map(CsiDriver::decode)))
    }

    /// The content of a Secret, if the volume names one.
    pub(super) async fn csi_secrets(&self, secret: Option<&SecretName>) -> Result<Texts, String> {
        let Some(SecretName { namespace, name }) = secret else { return Ok(Texts::new()) };
        let failed = |why: &str| format!("cannot read the secret {namespace}/{name} of the volume: {why}");
        let data = self.api.data(ObjectKind::Secret, namespace, name).await;
        let data =
            data.map_err(|status| failed(&status.message))?.ok_or_else(|| failed("it does not exist"))?;
        let text = |(key, value): (String, Vec<u8>)| match String::from_utf8(value) {
            Ok(value) => Ok((key, value)),
            Err(_) => Err(failed(&format!("the value of {key} is no text, which CSI drivers need"))),
        };
        data.into_iter().map(text).collect()
    }

    /// Attributes and secrets for publishing a volume.
    pub(super) async fn csi_context(
        &self,
        pod: &Pod,
        volume: &PodVolume,
        policy: &DriverPolicy,
    ) -> Result<(Texts, Texts), String> {
        let mut secrets = self.csi_secrets(volume.source.publish_secret.as_ref()).await?;
        let mut attributes = Texts::new();
        if policy.spec.wants_pod {
            attributes = pod_attributes(pod, volume.source.is_inline);
        }
        let mut tokens = Vec::new();
        for WantedToken { audience, seconds } in &policy.spec.tokens {
            let seconds = seconds.unwrap_or(TOKEN_SECONDS);
            let issued = self.token(pod, &volume.name, Some(audience.as_str()), seconds).await?;
            tokens.push((audience.clone(), issued.token, issued.expires));
        }
        if !tokens.is_empty() {
            let texts = if policy.spec.has_secret_tokens { &mut secrets } else { &mut attributes };
            texts.insert(TOKENS.to_owned(), tokens_text(&tokens));
        }
        Ok((attributes, secrets))
    }
}
