//! The objects that hold what an old key has signed, or that give away a new one.

use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::json;
use skep_auth::authn::jwt::{Keys, Token};
use skep_auth::authn::legacy::{FORMER_TOKEN, token_digest};
use skep_client::node_keys::{ANSWER, REQUEST, Request, SERVER_TOKENS};
use skep_client::{Client, Collection, DeleteOptions, HttpClient, ListOptions, Patch, WriteOptions};
use skep_object::{Object, Status, token_secret};
use skep_pki::Pki;
use skep_views::{Header, Secret, View as _};
use std::sync::Arc;

/// Number of objects in a response.
const PAGE: usize = 500;

async fn list(
    client: &HttpClient,
    collection: &Collection,
    fields: &str,
) -> Result<Vec<Arc<Object>>, Status> {
    let mut options = ListOptions { limit: PAGE, ..ListOptions::fields(fields) };
    let mut all = Vec::new();
    loop {
        let page = client.list(collection, &options).await?;
        all.extend(page.items);
        if page.continue_token.is_none() {
            return Ok(all);
        }
        options.continue_token = page.continue_token;
    }
}

/// A value in the data of a Secret; empty if it has none.
fn data(secret: &Object, key: &str) -> String {
    let bytes = STANDARD.decode(Secret::decode(secret).data.get(key).unwrap_or_default()).unwrap_or_default();
    String::from_utf8(bytes).unwrap_or_default()
}

/// Deletes the bootstrap tokens with which machines join as servers. Returns their ids.
pub(super) async fn delete_server_tokens(client: &HttpClient) -> Result<Vec<String>, Status> {
    let secrets = Collection::core("secrets").within("kube-system");
    let mut deleted = Vec::new();
    for secret in list(client, &secrets, "type=bootstrap.kubernetes.io/token").await? {
        if data(&secret, "auth-extra-groups").split(',').any(|group| group.trim() == SERVER_TOKENS) {
            client.delete(&secrets.object(&*secret.meta().name), &DeleteOptions::default()).await?;
            deleted.push(data(&secret, "token-id"));
        }
    }
    Ok(deleted)
}

/// Signs the tokens in Secrets again that the old key has signed. Returns the Secrets that could not be changed, with the reasons.
pub(super) async fn renew_secrets(pki: &Pki, client: &HttpClient) -> Result<Vec<String>, Status> {
    let keys = pki.service_account_keys().map_err(Status::internal)?;
    let [new, old] = keys.as_slice() else { return Ok(Vec::new()) };
    let [new, old] = [new, old].map(|der| Keys::from_pkcs8(der).map_err(Status::internal));
    let (new, old) = (new?, old?);
    let secrets = Collection::core("secrets");
    let mut open = Vec::new();
    for secret in list(client, &secrets, &format!("type={}", token_secret::TYPE)).await? {
        let (namespace, name) = (&*secret.meta().namespace, &*secret.meta().name);
        let former = data(&secret, "token");
        let Ok(Token::Legacy(claims)) = old.read(&former) else { continue };
        if claims.namespace != namespace || claims.secret != name {
            continue;
        }
        let mut tree = secret.value();
        tree["data"]["token"] = STANDARD.encode(new.sign(&claims).map_err(Status::internal)?).into();
        tree["metadata"]["annotations"][FORMER_TOKEN] = token_digest(&former).into();
        if let Err(status) =
            client.update(&secrets.item(namespace, name), tree, &WriteOptions::default()).await
        {
            open.push(format!("{namespace}/{name} ({})", status.message));
        }
    }
    Ok(open)
}

/// Puts a request into the annotations of all Nodes, or removes request and answer. Returns the Nodes that have not answered.
pub(super) async fn ask_nodes(client: &HttpClient, request: Option<&Request>) -> Result<Vec<String>, Status> {
    let (nodes, text) = (Collection::core("nodes"), request.map(Request::text));
    let mut open = Vec::new();
    for node in list(client, &nodes, "").await? {
        let name = &*node.meta().name;
        let is_asked = Header::decode(&node).metadata.annotations.get(REQUEST) == text.as_deref();
        if !is_asked {
            let patch = Patch::Merge(json!({"metadata": {"annotations": {REQUEST: text, ANSWER: null}}}));
            client.patch(&nodes.object(name), &patch, &WriteOptions::default()).await?;
        }
        if request.is_some() && (!is_asked || Request::open(&node.value()).is_some()) {
            open.push(name.to_owned());
        }
    }
    Ok(open)
}
