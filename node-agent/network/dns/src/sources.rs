//! Where Services and EndpointSlices come from: from the node's agent while that sends them, and otherwise from the API server. A change
//! to the API server continues at the revision that the agent had reached.

use futures::StreamExt;
use skep_client::compact::{Kind, Mirror};
use skep_client::net::LineStream;
use skep_client::{HttpClient, Informer};
use std::time::Duration;
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::time::timeout;

/// The beginning of the paths of the agent's requests. `RESOURCE/CLUSTER/REVISION` follows, where the cluster is identified by the uid of
/// the Service `kubernetes`.
pub(crate) const PREFIX: &str = "/objects/";
/// After this time without a line the agent counts as stopped. It sends one each second.
const SILENCE: Duration = Duration::from_secs(3);

/// A request of the agent.
struct Offer {
    revision: u64,
    lines: LineStream,
    /// Dropped when the lines are no longer read.
    _reading: oneshot::Sender<()>,
}

/// The objects of a kind.
struct Followed {
    mirror: Mirror,
    offer: mpsc::Sender<Offer>,
    offers: Mutex<mpsc::Receiver<Offer>>,
}

impl Followed {
    fn new(kind: Kind) -> Self {
        let (offer, offers) = mpsc::channel(1);
        Followed { mirror: Mirror::new(kind), offer, offers: Mutex::new(offers) }
    }

    async fn follow(&self, client: &HttpClient) {
        let mut offers = self.offers.lock().await;
        loop {
            let accepted = async {
                // An agent that is behind would take back names that pods have seen.
                while let Some(offer) = offers.recv().await {
                    if offer.revision >= self.mirror.informer().reached() {
                        return Some(offer);
                    }
                }
                None
            };
            let offer = tokio::select! {
                () = self.mirror.follow(client) => None,
                offer = accepted => offer,
            };
            let Some(mut offer) = offer else { return };
            let (kind, mut reader) = (self.mirror.kind(), self.mirror.reader());
            tracing::debug!(?kind, "following the agent");
            while let Ok(Some(Ok(line))) = timeout(SILENCE, offer.lines.next()).await
                && reader.read(&line).is_ok()
            {}
            tracing::debug!(?kind, "following the API server");
        }
    }
}

/// All Services and EndpointSlices.
pub(crate) struct Sources {
    services: Followed,
    slices: Followed,
}

impl Sources {
    pub(crate) fn new() -> Self {
        Sources { services: Followed::new(Kind::Services), slices: Followed::new(Kind::Slices) }
    }

    pub(crate) fn services(&self) -> &Informer {
        self.services.mirror.informer()
    }

    pub(crate) fn slices(&self) -> &Informer {
        self.slices.mirror.informer()
    }

    /// Keeps the objects up to date, forever.
    pub(crate) async fn follow(&self, client: &HttpClient) {
        tokio::join!(self.services.follow(client), self.slices.follow(client));
    }

    /// Reads a request of the agent for as long as it is of use; returns why it is not.
    pub(crate) async fn read(&self, path: &str, lines: LineStream) -> &'static str {
        let parts: Vec<&str> = path.trim_start_matches(PREFIX).split('/').collect();
        let (followed, cluster, revision) = match parts[..] {
            ["services", cluster, revision] => (&self.services, cluster, revision),
            ["endpointslices", cluster, revision] => (&self.slices, cluster, revision),
            _ => return "the path is unknown",
        };
        if self.services().get("default", "kubernetes").is_none_or(|api| *api.meta().uid != *cluster) {
            return "the agent is not known to belong to the cluster of this DNS server";
        }
        let (reading, ended) = oneshot::channel();
        let offer = Offer { revision: revision.parse().unwrap_or(0), lines, _reading: reading };
        if followed.offer.try_send(offer).is_ok() {
            let _ = ended.await;
        }
        "the agent is behind the API server, has stalled, or is not the only one"
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_client::{Config, Credentials};
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    fn service(name: &str) -> String {
        format!(r#"+ 1 {{"metadata":{{"name":"{name}","namespace":"default","uid":"own"}}}}"#)
    }

    fn lines(lines: &[&str]) -> LineStream {
        futures::stream::iter(lines.iter().map(|line| Ok((*line).into())).collect::<Vec<_>>()).boxed()
    }

    #[tokio::test]
    async fn the_agent_replaces_the_api_server_until_it_ends_or_stalls() {
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let authority = rcgen::generate_simple_self_signed(vec!["unused".to_owned()]).unwrap().cert.pem();
        let config = Config::new(
            format!("http://{}", server.local_addr().unwrap()),
            authority,
            Credentials::Anonymous,
        );
        let (client, sources) = (HttpClient::new(&config, "test").unwrap(), Sources::new());
        let (api, web) = (service("kubernetes"), service("web"));
        let mut reader = sources.services.mirror.reader();
        ["*", &api, "= 5"].iter().for_each(|line| _ = reader.read(line.as_bytes()).unwrap());
        let state = || (sources.services().count(), sources.services().reached());
        let check = async {
            for refused in
                ["services/other/9", "services/own/4", "services/own/x", "secrets/own/9", "services"]
            {
                sources.read(&format!("{PREFIX}{refused}"), lines(&["*", &api, &web, "= 9"])).await;
                assert_eq!(state(), (1, 5), "{refused}");
            }
            sources.read("/objects/services/own/9", lines(&["*", &api, &web, "= 9", "- default/web"])).await;
            assert_eq!(state(), (2, 9), "an incomplete batch has no effect");

            tokio::time::pause();
            let stalling = lines(&["*", &api, "= 12"]).chain(futures::stream::pending());
            sources.read("/objects/services/own/12", stalling.boxed()).await;
            tokio::time::resume();
            assert_eq!(state(), (1, 12));
            // After the connections of earlier watches.
            loop {
                let (mut stream, mut request) = (server.accept().await.unwrap().0, [0; 1024]);
                let length = stream.read(&mut request).await.unwrap_or(0);
                if request[..length].starts_with(b"GET /api/v1/services?watch=true&resourceVersion=12&") {
                    return;
                }
            }
        };
        tokio::select! {
            () = sources.services.follow(&client) => unreachable!(),
            checked = timeout(Duration::from_secs(60), check) => checked.unwrap(),
        }
    }
}
