//! The webhooks that a server calls for recorded requests.

use crate::tests::https::https_server;
use serde_json::Value;
use tokio::net::TcpSocket;

/// Running webhooks.
pub(super) struct Webhooks {
    /// Reserves an address that refuses connections.
    _refusing: TcpSocket,
    /// What stands in the file for addresses and certificates, and what the server gets.
    texts: [(String, String); 3],
}

impl Webhooks {
    /// Starts the webhooks of a file, which answer as recorded, or not at all if their path has no answer.
    pub(super) async fn start(recorded: &Value) -> Self {
        let answers = recorded["answers"].clone();
        let server = https_server(move |path, review| {
            let mut answer = answers.get(&path).cloned();
            if let Some(response) = answer.as_mut().and_then(|answer| answer.get_mut("response")) {
                response["uid"] = review["request"]["uid"].clone();
            }
            async move {
                match answer {
                    Some(answer) => answer,
                    None => std::future::pending().await,
                }
            }
        })
        .await;
        let refusing = TcpSocket::new_v4().unwrap();
        refusing.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let texts = [
            ("address", format!("localhost:{}", server.port)),
            ("refusing", refusing.local_addr().unwrap().to_string()),
            ("authority", server.authority),
        ];
        let texts = texts.map(|(key, own)| (recorded[key].as_str().unwrap().to_owned(), own));
        Webhooks { _refusing: refusing, texts }
    }

    /// The body of a request to the server.
    pub(super) fn to_request(&self, recorded: String) -> String {
        self.texts.iter().fold(recorded, |text, (recorded, own)| text.replace(recorded, own))
    }

    /// The body of a response as it would have been recorded.
    pub(super) fn to_record(&self, response: String) -> String {
        self.texts.iter().fold(response, |text, (recorded, own)| text.replace(own, recorded))
    }
}
