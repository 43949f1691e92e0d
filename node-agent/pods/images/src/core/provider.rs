//! Credential providers: programs that return logins for registries. Source: Kubernetes `credentialprovider/plugin`.

use super::keyring::matches;
use jiff::{SignedDuration, Timestamp};
use k8s_cri::v1::AuthConfig;
use serde::{Deserialize, Serialize};
use skep_client::text;
use skep_object::duration;
use std::collections::{BTreeMap, HashMap};

/// Versions of the configuration file.
const CONFIG_VERSIONS: [&str; 3] =
    ["kubelet.config.k8s.io/v1", "kubelet.config.k8s.io/v1beta1", "kubelet.config.k8s.io/v1alpha1"];
/// The version of requests and responses that has tokens.
const V1: &str = "credentialprovider.kubelet.k8s.io/v1";
/// Versions of requests and responses.
const VERSIONS: [&str; 3] =
    [V1, "credentialprovider.kubelet.k8s.io/v1beta1", "credentialprovider.kubelet.k8s.io/v1alpha1"];

/// A provider in the configuration file.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Provider {
    /// Name of the program.
    pub name: String,
    /// Version of its requests and responses.
    pub api_version: String,
    /// Locations of the images for which it is asked.
    pub match_images: Vec<String>,
    /// How long logins are used again if the response does not say it.
    #[serde(deserialize_with = "read_duration")]
    pub default_cache_duration: SignedDuration,
    /// Its arguments.
    #[serde(default)]
    pub args: Vec<String>,
    /// Variables that are added to its environment.
    #[serde(default)]
    pub env: Vec<Variable>,
    /// Whether it gets tokens of ServiceAccounts.
    #[serde(default)]
    pub token_attributes: Option<TokenAttributes>,
}

/// An environment variable.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Variable {
    /// Name.
    pub name: String,
    /// Value.
    pub value: String,
}

/// For which tokens logins are used again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub enum CacheType {
    /// For the same one.
    Token,
    /// For all of the same ServiceAccount.
    ServiceAccount,
}

/// The token that a provider gets.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct TokenAttributes {
    /// Its audience.
    pub service_account_token_audience: String,
    /// For which tokens logins are used again.
    pub cache_type: CacheType,
    /// Whether the provider is not asked for pods without ServiceAccount.
    pub require_service_account: bool,
    /// Annotations of the ServiceAccount without which the provider is not asked.
    #[serde(default)]
    pub required_service_account_annotation_keys: Vec<String>,
    /// Annotations that it gets if they exist.
    #[serde(default)]
    pub optional_service_account_annotation_keys: Vec<String>,
}

fn read_duration<'a, D: serde::Deserializer<'a>>(from: D) -> Result<SignedDuration, D::Error> {
    duration::parse_signed(&String::deserialize(from)?).map_err(serde::de::Error::custom)
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Configuration {
    api_version: String,
    kind: String,
    providers: Vec<Provider>,
}

/// Reads a `CredentialProviderConfig`, in YAML or JSON.
pub fn read(file: &str) -> Result<Vec<Provider>, String> {
    let file: Configuration = text::parse(file)?;
    if file.kind != "CredentialProviderConfig" || !CONFIG_VERSIONS.contains(&file.api_version.as_str()) {
        return Err(format!(
            "it has apiVersion {} and kind {}; use {} and CredentialProviderConfig",
            file.api_version, file.kind, CONFIG_VERSIONS[0]
        ));
    }
    Ok(file.providers)
}

/// Checks the providers of all files.
pub fn check(providers: &[Provider]) -> Result<(), String> {
    if providers.is_empty() {
        return Err("there are no providers".into());
    }
    for (index, provider) in providers.iter().enumerate() {
        provider.check().map_err(|why| format!("provider {:?}: {why}", provider.name))?;
        if providers.iter().take(index).any(|other| other.name == provider.name) {
            return Err(format!("provider {:?} is listed twice; remove one entry", provider.name));
        }
    }
    Ok(())
}

impl Provider {
    fn check(&self) -> Result<(), String> {
        if self.name.contains(['/', ' ']) || ["", ".", ".."].contains(&self.name.as_str()) {
            return Err("name must be that of a program in the directory of the providers".into());
        }
        if !VERSIONS.contains(&self.api_version.as_str()) {
            return Err(format!("apiVersion {:?} is unknown; use {V1}", self.api_version));
        }
        if self.match_images.is_empty() {
            return Err("matchImages is empty; name the registries of the provider".into());
        }
        let Some(token) = &self.token_attributes else { return Ok(()) };
        if self.api_version != V1 {
            return Err(format!("tokenAttributes need the apiVersion {V1}"));
        }
        if token.service_account_token_audience.is_empty() {
            return Err("serviceAccountTokenAudience is empty; name the audience of the tokens".into());
        }
        let (required, optional) = (
            &token.required_service_account_annotation_keys,
            &token.optional_service_account_annotation_keys,
        );
        if !token.require_service_account && !required.is_empty() {
            return Err("requiredServiceAccountAnnotationKeys need requireServiceAccount: true".into());
        }
        match required.iter().find(|key| optional.contains(key)) {
            Some(key) => Err(format!("the annotation {key} is both required and optional")),
            None => Ok(()),
        }
    }

    /// Whether it is asked for images of this repository.
    pub fn is_for(&self, repository: &str) -> bool {
        self.match_images.iter().any(|location| matches(location, repository))
    }
}

/// The request that a provider reads.
#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Request<'a> {
    /// `CredentialProviderRequest`.
    pub kind: &'static str,
    /// Version of the provider.
    pub api_version: &'a str,
    /// Repository of the image.
    pub image: &'a str,
    /// Token of the ServiceAccount.
    #[serde(skip_serializing_if = "str::is_empty")]
    pub service_account_token: &'a str,
    /// Its annotations.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub service_account_annotations: &'a BTreeMap<String, String>,
}

/// For which images logins are used again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub enum CacheKey {
    /// For the same repository.
    Image,
    /// For the same registry.
    Registry,
    /// For all.
    Global,
}

/// Logins by location.
pub type Logins = Vec<(String, AuthConfig)>;

/// The response of a provider.
#[derive(Debug, Clone, PartialEq)]
pub struct Response {
    /// The logins.
    pub logins: Logins,
    key: CacheKey,
    duration: Option<SignedDuration>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawResponse {
    api_version: String,
    kind: String,
    cache_key_type: CacheKey,
    cache_duration: Option<String>,
    auth: Option<BTreeMap<String, RawLogin>>,
}

#[derive(Deserialize)]
struct RawLogin {
    #[serde(default)]
    username: String,
    #[serde(default)]
    password: String,
}

impl Response {
    /// Reads what a provider wrote. Messages do not quote it, since it contains passwords.
    pub fn read(text: &[u8], provider: &Provider) -> Result<Self, String> {
        let raw: RawResponse = serde_json::from_slice(text)
            .map_err(|error| format!("it wrote no CredentialProviderResponse (line {})", error.line()))?;
        if raw.kind != "CredentialProviderResponse" || raw.api_version != provider.api_version {
            return Err(format!("it did not write a CredentialProviderResponse of {}", provider.api_version));
        }
        let duration = raw.cache_duration.as_deref().map(duration::parse_signed).transpose()?;
        let login = |(location, login): (String, RawLogin)| {
            let RawLogin { username, password } = login;
            (location, AuthConfig { username, password, ..AuthConfig::default() })
        };
        let logins = raw.auth.into_iter().flatten().map(login).collect();
        Ok(Self { logins, key: raw.cache_key_type, duration })
    }
}

/// Logins that one provider returned before, by image or registry, and by the ServiceAccount for which it was asked.
#[derive(Debug, Clone, Default)]
pub struct Cache(HashMap<(String, String), (Timestamp, Logins)>);

fn registry(repository: &str) -> &str {
    repository.split('/').next().unwrap_or_default()
}

impl Cache {
    /// The logins for a repository that are still valid.
    pub fn get(&self, repository: &str, account: &str, now: Timestamp) -> Option<&Logins> {
        let keys = [repository, registry(repository), ""];
        let mut found = keys.into_iter().filter_map(|key| self.0.get(&(key.to_owned(), account.to_owned())));
        found.find(|(end, _)| now < *end).map(|(_, logins)| logins)
    }

    /// Keeps a response as long as it says, or as the provider's default.
    pub fn put(
        &mut self,
        repository: &str,
        account: &str,
        provider: &Provider,
        response: &Response,
        now: Timestamp,
    ) {
        self.0.retain(|_, (end, _)| now < *end);
        let key = match response.key {
            CacheKey::Image => repository,
            CacheKey::Registry => registry(repository),
            CacheKey::Global => "",
        };
        let duration = response.duration.unwrap_or(provider.default_cache_duration);
        let end = now.checked_add(duration).unwrap_or(Timestamp::MAX);
        if now < end {
            self.0.insert((key.to_owned(), account.to_owned()), (end, response.logins.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn file(more: Value) -> String {
        let mut provider = json!({"name": "ecr", "apiVersion": V1, "matchImages": ["*.example"],
            "defaultCacheDuration": "12h", "args": ["get"], "env": [{"name": "A", "value": "b"}]});
        provider.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        json!({"apiVersion": CONFIG_VERSIONS[0], "kind": "CredentialProviderConfig", "providers": [provider]})
            .to_string()
    }

    fn provider(more: Value) -> Result<Provider, String> {
        let mut all = read(&file(more))?;
        check(&all)?;
        Ok(all.remove(0))
    }

    #[test]
    fn configuration_errors_name_their_cause() {
        let valid = provider(json!({})).unwrap();
        assert_eq!(valid.default_cache_duration, SignedDuration::from_hours(12));
        assert!(valid.is_for("r.example/a") && !valid.is_for("r.other/a"));
        for (more, cause) in [
            (json!({"name": "../ecr"}), "name must be"),
            (json!({"apiVersion": "v1"}), "apiVersion \"v1\" is unknown"),
            (json!({"matchImages": []}), "matchImages is empty"),
            (json!({"defaultCacheDuration": "soon"}), "\"soon\" is no duration"),
            (json!({"comand": "x"}), "unknown field `comand`"),
            (json!({"tokenAttributes": {"serviceAccountTokenAudience": "a"}}), "missing field `cacheType`"),
        ] {
            let error = provider(more).unwrap_err();
            assert!(error.contains(cause), "{error}");
        }
        let one = read(&file(json!({}))).unwrap();
        assert!(check(&[one.clone(), one].concat()).unwrap_err().contains("twice"));
        let other = json!({"apiVersion": "v1", "kind": "Pod", "providers": []}).to_string();
        assert!(read(&other).unwrap_err().contains("use kube"));
    }

    #[test]
    fn annotations_need_a_service_account() {
        let token = |required: bool| {
            json!({"tokenAttributes": {"serviceAccountTokenAudience": "a", "cacheType": "Token",
                "requireServiceAccount": required, "requiredServiceAccountAnnotationKeys": ["x/role"]}})
        };
        assert!(provider(token(true)).is_ok());
        assert!(provider(token(false)).unwrap_err().contains("requireServiceAccount: true"));
    }

    #[test]
    fn logins_are_used_again_for_as_long_and_as_many_images_as_the_provider_says() {
        let (provider, now) = (provider(json!({})).unwrap(), Timestamp::UNIX_EPOCH);
        let later = |hours: i64| now + SignedDuration::from_hours(hours);
        let response = |key: &str, duration: Option<&str>| {
            let text = json!({"apiVersion": V1, "kind": "CredentialProviderResponse", "cacheKeyType": key,
                "cacheDuration": duration, "auth": {"r.example": {"username": "u", "password": "p"}}});
            Response::read(text.to_string().as_bytes(), &provider).unwrap()
        };
        let known = |cache: &Cache, repository: &str, at: Timestamp| cache.get(repository, "", at).is_some();
        let mut cache = Cache::default();
        cache.put("r.example/a", "", &provider, &response("Image", Some("1h")), now);
        assert!(known(&cache, "r.example/a", now) && !known(&cache, "r.example/b", now));
        assert!(!known(&cache, "r.example/a", later(1)));
        cache.put("r.example/a", "", &provider, &response("Registry", None), now);
        assert!(known(&cache, "r.example/b", later(11)) && !known(&cache, "r.example/b", later(12)));
        assert!(!known(&cache, "s.example/a", now));
        assert_eq!(cache.get("r.example/a", "another account", now), None);
        cache.put("r.example/a", "", &provider, &response("Global", Some("0s")), now);
        assert!(!known(&cache, "s.example/a", now), "it is not kept");
        cache.put("r.example/a", "", &provider, &response("Global", None), now);
        assert!(known(&cache, "s.example/a", now));
    }

    #[test]
    fn invalid_responses_are_not_quoted() {
        let provider = provider(json!({})).unwrap();
        for text in ["{\"password\": \"hidden\"", "{\"kind\": \"hidden\"}", "hidden"] {
            assert!(!Response::read(text.as_bytes(), &provider).unwrap_err().contains("hidden"), "{text}");
        }
    }
}
