//! Records of the use of tokens in Secrets.

use crate::tests::secure::secure;
use jiff::civil::Date;
use serde_json::json;
use skep_auth::authn::token_use::{TokenUses, keep_begin, write_labels};
use skep_client::{Collection, WriteOptions};
use skep_object::token_secret::{LAST_USED, TRACKING};
use skep_registry::request::UserInfo;
use skep_testing::wait;

#[tokio::test]
async fn uses_and_the_first_day_are_recorded() {
    let secure = secure().await;
    let client = secure.server.local_client(UserInfo::new("root", &["system:masters"]));
    let secrets = Collection::core("secrets").within("d");
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "s"}});
    client.create(&secrets, secret, &WriteOptions::default()).await.unwrap();
    let uses = TokenUses::default();
    uses.record("d", "s");
    let running =
        [tokio::spawn(write_labels(client.clone(), uses)), tokio::spawn(keep_begin(client.clone()))];
    let begin = Collection::core("configmaps").item("kube-system", TRACKING);
    wait::until("the use is recorded", async || {
        let secret = client.get(&secrets.object("s")).await.unwrap();
        let day = secret.meta().labels.get(LAST_USED).and_then(|day| day.parse::<Date>().ok());
        day.is_some() && client.get(&begin).await.is_ok()
    })
    .await;
    running.iter().for_each(tokio::task::JoinHandle::abort);
}
