//! Asks credential providers for logins.

use super::program;
use crate::core::keyring::{Credential, Keyring, Origin, Owner};
use crate::core::provider::{Cache, CacheType, Logins, Provider, Request, Response, TokenAttributes};
use k8s_openapi::api::core::v1::Pod;
use skep_pods_api_client::Api;
use skep_pods_host::clock::steady;
use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use tokio::sync::Mutex;

/// How long a provider may run.
const LIMIT: Duration = Duration::from_secs(60);
/// Life of the tokens for providers in seconds.
const TOKEN_SECONDS: i64 = 3600;

/// The credential providers of the node.
pub(super) struct Providers {
    api: Api,
    dir: PathBuf,
    all: Vec<(Provider, Mutex<Cache>)>,
}

/// The ServiceAccount for which a provider is asked.
#[derive(Debug, Default)]
struct Account {
    owner: Option<Owner>,
    token: String,
    annotations: BTreeMap<String, String>,
}

impl Account {
    /// What distinguishes the logins for it from others.
    fn cache_key(&self, provider: &Provider) -> String {
        let Some(owner) = &self.owner else { return String::new() };
        let per_token = provider.token_attributes.as_ref().is_some_and(|t| t.cache_type == CacheType::Token);
        let token = if per_token { self.token.as_str() } else { "" };
        format!("{owner:?} {:?} {token}", self.annotations)
    }
}

/// Checks that the programs of the providers exist.
pub fn check_programs(dir: &Path, providers: &[Provider]) -> Result<(), String> {
    for provider in providers {
        let path = dir.join(&provider.name);
        let is_program = |meta: std::fs::Metadata| meta.is_file() && meta.permissions().mode() & 0o111 != 0;
        if !std::fs::metadata(&path).is_ok_and(is_program) {
            return Err(format!("there is no program {}; install the credential provider", path.display()));
        }
    }
    Ok(())
}

impl Providers {
    /// For the programs in `dir`.
    pub(super) fn new(api: Api, dir: PathBuf, providers: Vec<Provider>) -> Self {
        Self { api, dir, all: providers.into_iter().map(|one| (one, Mutex::default())).collect() }
    }

    /// The credentials that the providers have for a pod and a repository.
    pub(super) async fn find(&self, pod: &Pod, repository: &str) -> Vec<Credential> {
        let mut keyring = Keyring::default();
        for (provider, cache) in &self.all {
            if !provider.is_for(repository) {
                continue;
            }
            let answer = match self.account(pod, provider.token_attributes.as_ref()).await {
                Ok(Some(account)) => {
                    let logins = self.ask(provider, cache, repository, &account).await;
                    logins.map(|logins| (logins, account.owner))
                }
                Ok(None) => continue,
                Err(why) => Err(why),
            };
            match answer {
                Ok((logins, owner)) => {
                    let origin = owner.map_or(Origin::Node, Origin::ServiceAccount);
                    for (location, login) in logins {
                        keyring.add(&location, Credential { login, origin: origin.clone() });
                    }
                }
                Err(why) => {
                    tracing::warn!(provider = %provider.name, %repository, %why, "a credential provider has failed");
                }
            }
        }
        keyring.find(repository)
    }

    /// The ServiceAccount for which to ask; `None`: the provider is not for this pod.
    async fn account(
        &self,
        pod: &Pod,
        attributes: Option<&TokenAttributes>,
    ) -> Result<Option<Account>, String> {
        let Some(attributes) = attributes else { return Ok(Some(Account::default())) };
        let name = pod.spec.as_ref().and_then(|spec| spec.service_account_name.clone()).unwrap_or_default();
        if name.is_empty() {
            return Ok((!attributes.require_service_account).then(Account::default));
        }
        let namespace = pod.metadata.namespace.clone().unwrap_or_default();
        let account = self.api.service_account(&namespace, &name).await.map_err(|e| e.message.clone())?;
        let annotation = |key: &String| Some((key.clone(), account.annotations.get(key)?.to_owned()));
        let required = &attributes.required_service_account_annotation_keys;
        let mut annotations: BTreeMap<String, String> = required.iter().filter_map(annotation).collect();
        if !required.iter().all(|key| annotations.contains_key(key)) {
            return Ok(None);
        }
        annotations.extend(attributes.optional_service_account_annotation_keys.iter().filter_map(annotation));
        let audience = Some(attributes.service_account_token_audience.as_str());
        let token = self.api.token(pod, audience, TOKEN_SECONDS).await.map_err(|e| e.message.clone())?.token;
        let uid = account.uid.to_string();
        Ok(Some(Account { owner: Some(Owner { namespace, name, uid }), token, annotations }))
    }

    async fn ask(
        &self,
        provider: &Provider,
        cache: &Mutex<Cache>,
        repository: &str,
        account: &Account,
    ) -> Result<Logins, String> {
        let key = account.cache_key(provider);
        // The provider runs once at a time: its response is often for the other pods that wait here, too.
        let mut cache = cache.lock().await;
        if let Some(logins) = cache.get(repository, &key, steady()) {
            return Ok(logins.clone());
        }
        let request = Request {
            kind: "CredentialProviderRequest",
            api_version: &provider.api_version,
            image: repository,
            service_account_token: &account.token,
            service_account_annotations: &account.annotations,
        };
        let input = serde_json::to_vec(&request).map_err(|error| error.to_string())?;
        let mut command = Command::new(self.dir.join(&provider.name));
        command.args(&provider.args).envs(provider.env.iter().map(|one| (&one.name, &one.value)));
        let run = tokio::task::spawn_blocking(move || program::run(command, &input, LIMIT));
        let output = run.await.map_err(|error| error.to_string())??;
        let response = Response::read(&output, provider)?;
        cache.put(repository, &key, provider, &response, steady());
        Ok(response.logins)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn logins_of_one_account_or_token_are_not_used_for_another() {
        let provider = |cache_type: &str| -> Provider {
            let provider = json!({"name": "p", "apiVersion": "v1", "matchImages": [], "defaultCacheDuration": "1h",
                "tokenAttributes": {"serviceAccountTokenAudience": "a", "cacheType": cache_type,
                    "requireServiceAccount": true}});
            serde_json::from_value(provider).unwrap()
        };
        let account = |uid: &str, token: &str| Account {
            owner: Some(Owner { namespace: "d".into(), name: "a".into(), uid: uid.into() }),
            token: token.into(),
            annotations: BTreeMap::new(),
        };
        let (by_account, by_token) = (provider("ServiceAccount"), provider("Token"));
        assert_eq!(account("1", "x").cache_key(&by_account), account("1", "y").cache_key(&by_account));
        assert_ne!(account("1", "x").cache_key(&by_account), account("2", "x").cache_key(&by_account));
        assert_ne!(account("1", "x").cache_key(&by_token), account("1", "y").cache_key(&by_token));
        assert_eq!(Account::default().cache_key(&by_token), "");
    }
}
