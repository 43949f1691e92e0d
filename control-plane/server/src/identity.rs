//! Flags of authentication and authorization, with the names of kube-apiserver's.

use crate::lists::{List, names, trimmed};
use anyhow::{Context, bail, ensure};
use clap::builder::BoolishValueParser;
use clap::{ArgAction, Args};
use skep_api::expressions::identity::IdentityCompiler;
use skep_auth::authn::{self, Authn, FrontProxySettings, OidcSettings, TokenWebhookSettings};
use skep_auth::authz::{self, AuthorizationWebhookSettings, Rbac};
use skep_cel::IdentityRules;
use skep_client::text;
use skep_object::duration::parse as parse_duration;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Flags of authentication and authorization.
#[derive(Args, Debug, Clone)]
pub(crate) struct Identity {
    #[arg(long)]
    pub(crate) authentication_config: Option<PathBuf>,
    #[arg(long, value_parser = names)]
    anonymous_paths: Option<List<String>>,
    /// URL of an OpenID Connect issuer whose ID tokens are accepted; needs --oidc-client-id
    #[arg(long, value_name = "URL")]
    pub(crate) oidc_issuer_url: Option<String>,
    /// Client ID for which the ID tokens must be issued
    #[arg(long, value_name = "ID")]
    pub(crate) oidc_client_id: Option<String>,
    /// Claim with the user name; default: sub
    #[arg(long, value_name = "CLAIM")]
    pub(crate) oidc_username_claim: Option<String>,
    /// Prefix of user names; "-" for none; default: the issuer's URL and "#", or none if the claim is email
    #[arg(long, value_name = "PREFIX", allow_hyphen_values = true)]
    pub(crate) oidc_username_prefix: Option<String>,
    /// Claim with the groups, a string or a list
    #[arg(long, value_name = "CLAIM")]
    pub(crate) oidc_groups_claim: Option<String>,
    /// Prefix of group names
    #[arg(long, value_name = "PREFIX")]
    pub(crate) oidc_groups_prefix: Option<String>,
    /// Claim that ID tokens must have with this value (repeatable)
    #[arg(long, value_name = "CLAIM=VALUE", value_parser = claim)]
    pub(crate) oidc_required_claim: Vec<(String, String)>,
    /// CA certificates of the issuer in PEM; default: the system's CAs
    #[arg(long, value_name = "FILE")]
    pub(crate) oidc_ca_file: Option<PathBuf>,
    /// Accepted signature algorithms of ID tokens; default: RS256
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = trimmed)]
    pub(crate) oidc_signing_algs: Vec<String>,
    /// Static tokens, one TOKEN,USER,UID,"GROUP,GROUP" on each line; read at the start. They never expire
    #[arg(long, value_name = "FILE")]
    token_auth_file: Option<PathBuf>,
    /// Kubeconfig of a webhook that authenticates bearer tokens
    #[arg(long, value_name = "FILE")]
    pub(crate) authentication_token_webhook_config_file: Option<PathBuf>,
    /// How long responses of the token webhook are cached
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = parse_duration)]
    pub(crate) authentication_token_webhook_cache_ttl: Duration,
    /// Version of the TokenReviews for the token webhook: v1 or v1beta1
    #[arg(long, value_name = "VERSION", default_value = "v1beta1")]
    pub(crate) authentication_token_webhook_version: String,
    /// CA certificates, in PEM, of front proxies, which pass the authenticated user in headers
    #[arg(long, value_name = "FILE")]
    pub(crate) requestheader_client_ca_file: Option<PathBuf>,
    /// Accepted common names of the front proxies' certificates; default: any
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = trimmed)]
    pub(crate) requestheader_allowed_names: Vec<String>,
    /// Headers of front proxies with the user name, usually X-Remote-User
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    pub(crate) requestheader_username_headers: Vec<String>,
    /// Headers of front proxies with the UID, usually X-Remote-Uid
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    pub(crate) requestheader_uid_headers: Vec<String>,
    /// Headers of front proxies with groups, usually X-Remote-Group
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    pub(crate) requestheader_group_headers: Vec<String>,
    /// Prefixes of the headers of front proxies with extra fields, usually X-Remote-Extra-
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    pub(crate) requestheader_extra_headers_prefix: Vec<String>,
    #[arg(long, action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub(crate) service_account_extend_token_expiration: bool,
    #[arg(long)]
    pub(crate) authorization_config: Option<PathBuf>,
    /// Kubeconfig of a webhook that decides on requests which neither the node authorizer nor RBAC allows
    #[arg(long, value_name = "FILE")]
    pub(crate) authorization_webhook_config_file: Option<PathBuf>,
    /// Version of the SubjectAccessReviews for the authorization webhook: v1 or v1beta1
    #[arg(long, value_name = "VERSION", default_value = "v1beta1")]
    pub(crate) authorization_webhook_version: String,
    /// How long the authorization webhook's "allowed" responses are cached
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_duration)]
    pub(crate) authorization_webhook_cache_authorized_ttl: Duration,
    /// How long the authorization webhook's other responses are cached
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration)]
    pub(crate) authorization_webhook_cache_unauthorized_ttl: Duration,
}

/// Parses `CLAIM=VALUE`.
fn claim(text: &str) -> Result<(String, String), String> {
    let (claim, value) = text.split_once('=').ok_or("expected CLAIM=VALUE, for example hd=example.com")?;
    Ok((claim.trim().to_owned(), value.trim().to_owned()))
}

/// Reads a file in PEM.
pub(crate) fn read_pem(flag: &str, file: &Path) -> anyhow::Result<String> {
    let bytes = text::read_bytes(file).with_context(|| format!("{flag}: cannot read {}", file.display()))?;
    // Text around the blocks may be in any encoding.
    let text = text::decode(&bytes).unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into_owned());
    Ok(text::tidy_pem(&text))
}

/// The same for a file that must have a certificate.
pub(crate) fn read_certificates(flag: &str, file: &Path) -> anyhow::Result<String> {
    let pem = read_pem(flag, file)?;
    ensure!(
        pem.contains("-----BEGIN CERTIFICATE-----"),
        "{flag}: {} has no certificate in PEM: convert one in DER with `openssl x509 -inform der`",
        file.display()
    );
    Ok(pem)
}

impl Identity {
    /// Configures authorization. Needs a runtime.
    pub(crate) fn authorizer(&self, rbac: Rbac) -> anyhow::Result<Rbac> {
        let webhook = |kubeconfig: &PathBuf| AuthorizationWebhookSettings {
            kubeconfig: kubeconfig.clone(),
            version: self.authorization_webhook_version.clone(),
            authorized_ttl: self.authorization_webhook_cache_authorized_ttl,
            unauthorized_ttl: self.authorization_webhook_cache_unauthorized_ttl,
        };
        let settings = authz::Settings {
            configuration: self.authorization_config.clone(),
            webhook: self.authorization_webhook_config_file.as_ref().map(webhook),
        };
        rbac.with_settings(&settings, compiler()).context("invalid authorization configuration")
    }

    /// Configures authentication. Needs a runtime.
    pub(crate) fn authenticator(&self, authn: Authn) -> anyhow::Result<Authn> {
        let webhook = |kubeconfig: &PathBuf| TokenWebhookSettings {
            kubeconfig: kubeconfig.clone(),
            cache_ttl: self.authentication_token_webhook_cache_ttl,
            version: self.authentication_token_webhook_version.clone(),
        };
        let settings = authn::Settings {
            configuration: self.authentication_config.clone(),
            oidc: self.oidc()?,
            token_file: self.token_auth_file.clone(),
            webhook: self.authentication_token_webhook_config_file.as_ref().map(webhook),
            front_proxy: self.front_proxy()?,
            anonymous_paths: self.anonymous_paths.as_deref().map(<[String]>::to_vec),
        };
        authn.with_settings(&settings, compiler()).context("invalid authentication configuration")
    }

    /// Fails if the server would refuse the file with tokens.
    pub(crate) fn check_token_file(&self) -> anyhow::Result<()> {
        self.token_auth_file.as_deref().map_or(Ok(()), authn::check_token_file).map_err(anyhow::Error::msg)
    }

    /// CA certificates of front proxies in PEM; empty without them. The TLS configuration must name them to clients.
    pub(crate) fn front_proxy_ca(&self) -> anyhow::Result<String> {
        let file = self.requestheader_client_ca_file.as_deref();
        file.map_or(Ok(String::new()), |file| read_certificates("--requestheader-client-ca-file", file))
    }

    fn front_proxy(&self) -> anyhow::Result<Option<FrontProxySettings>> {
        if self.requestheader_client_ca_file.is_none() {
            return Ok(None);
        }
        Ok(Some(FrontProxySettings {
            ca_pem: self.front_proxy_ca()?,
            allowed_names: self.requestheader_allowed_names.clone(),
            username_headers: self.requestheader_username_headers.clone(),
            uid_headers: self.requestheader_uid_headers.clone(),
            group_headers: self.requestheader_group_headers.clone(),
            extra_prefixes: self.requestheader_extra_headers_prefix.clone(),
        }))
    }

    fn oidc(&self) -> anyhow::Result<Option<OidcSettings>> {
        let texts = [
            &self.oidc_issuer_url,
            &self.oidc_client_id,
            &self.oidc_username_claim,
            &self.oidc_username_prefix,
            &self.oidc_groups_claim,
            &self.oidc_groups_prefix,
        ];
        let others = self.oidc_ca_file.is_some()
            || !self.oidc_required_claim.is_empty()
            || !self.oidc_signing_algs.is_empty();
        if !others && texts.iter().all(|text| text.is_none()) {
            return Ok(None);
        }
        if self.authentication_config.is_some() {
            bail!(
                "--authentication-config and --oidc-* flags are mutually exclusive: put the issuer into the file"
            );
        }
        let text = |text: &Option<String>| text.clone().unwrap_or_default();
        let (issuer_url, client_id) = (text(&self.oidc_issuer_url), text(&self.oidc_client_id));
        if issuer_url.is_empty() || client_id.is_empty() {
            bail!(
                "--oidc-issuer-url and --oidc-client-id must be specified together when any --oidc-* flags are set"
            );
        }
        let certificate_authority = match &self.oidc_ca_file {
            Some(file) => read_certificates("--oidc-ca-file", file)?,
            None => String::new(),
        };
        Ok(Some(OidcSettings {
            issuer_url,
            client_id,
            username_claim: self.oidc_username_claim.clone().unwrap_or_else(|| "sub".to_owned()),
            username_prefix: text(&self.oidc_username_prefix),
            groups_claim: text(&self.oidc_groups_claim),
            groups_prefix: text(&self.oidc_groups_prefix),
            required_claims: self.oidc_required_claim.clone(),
            certificate_authority,
            signing_algorithms: self.oidc_signing_algs.clone(),
        }))
    }
}

fn compiler() -> Arc<dyn IdentityCompiler> {
    Arc::new(IdentityRules)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    #[command(mut_args = skep_settings::describe(skep_settings::Daemon::Server))]
    struct Line {
        #[command(flatten)]
        identity: Identity,
    }

    fn parse(flags: &[&str]) -> Identity {
        Line::try_parse_from(std::iter::once("skep-server").chain(flags.iter().copied())).unwrap().identity
    }

    #[test]
    fn oidc_flags_have_kube_apiservers_defaults() {
        assert_eq!(parse(&[]).oidc().unwrap(), None);
        let flags = ["--oidc-issuer-url=https://a", "--oidc-client-id=b", "--oidc-username-prefix=-"];
        let settings = parse(&flags).oidc().unwrap().unwrap();
        assert_eq!((settings.username_claim.as_str(), settings.username_prefix.as_str()), ("sub", "-"));
        let repeated =
            ["--oidc-required-claim=a=b", "--oidc-required-claim=c=d=e", "--oidc-signing-algs=RS256, ES256"];
        let settings = parse(&[&flags[..], &repeated[..]].concat()).oidc().unwrap().unwrap();
        let pair = |claim: &str, value: &str| (claim.to_owned(), value.to_owned());
        assert_eq!(settings.required_claims, [pair("a", "b"), pair("c", "d=e")]);
        assert_eq!(settings.signing_algorithms, ["RS256", "ES256"]);
        for (flags, wanted) in [
            (&["--oidc-issuer-url=https://a"][..], "--oidc-client-id must be specified together"),
            (&["--oidc-client-id=a", "--authentication-config=/x"][..], "mutually exclusive"),
        ] {
            let why = parse(flags).oidc().unwrap_err().to_string();
            assert!(why.contains(wanted), "{why}");
        }
    }

    #[test]
    fn a_file_without_certificates_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("ca.crt");
        let flag = format!("--oidc-ca-file={}", file.display());
        let identity = parse(&["--oidc-issuer-url=https://a", "--oidc-client-id=b", &flag]);
        // Without a certificate, those of the system would be trusted.
        for wrong in [&b""[..], b"\x30\x82\x01\x0a", b"-----BEGIN PRIVATE KEY-----\n"] {
            std::fs::write(&file, wrong).unwrap();
            let why = identity.oidc().unwrap_err().to_string();
            assert!(why.contains("--oidc-ca-file") && why.contains("no certificate in PEM"), "{why}");
        }
        let block = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----";
        std::fs::write(&file, [&b"issuer: M\xfcller\r\n"[..], block.as_bytes()].concat()).unwrap();
        assert!(identity.oidc().unwrap().unwrap().certificate_authority.ends_with(block));
    }

    #[test]
    fn cache_times_are_read_as_in_go() {
        let identity = parse(&["--authorization-webhook-cache-authorized-ttl=1m30s"]);
        assert_eq!(identity.authorization_webhook_cache_authorized_ttl, Duration::from_secs(90));
        assert_eq!(identity.authorization_webhook_cache_unauthorized_ttl, Duration::from_secs(30));
        assert_eq!(identity.authentication_token_webhook_cache_ttl, Duration::from_secs(120));
    }
}
