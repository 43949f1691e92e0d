//! The revision of the EndpointSlices up to which this node sends nothing to removed endpoints: neither by its Service maps, nor by its
//! gateway pods, which choose endpoints themselves.

use crate::gateway::{Gateway, Gateways};
use tokio::sync::watch;

#[derive(Clone)]
pub(crate) struct Applied {
    /// The revision that the Service maps have reached.
    pub(crate) maps: watch::Receiver<u64>,
    pub(crate) gateways: Gateways,
}

impl Applied {
    /// Waits until the node has reached the revision of an EndpointSlice, and returns the one that it has reached; 0 when the agent ends.
    /// A gateway that does not answer is left out, and is asked again for the next revision.
    pub(crate) async fn reached(&self, revision: u64) -> u64 {
        let maps =
            self.maps.clone().wait_for(|reached| *reached >= revision).await.map_or(0, |reached| *reached);
        let target = &format!("/applied?revision={revision}");
        let ask = async |gateway: Gateway| gateway.get(target).await.ok()?.parse::<u64>().ok();
        let answers = futures::future::join_all((self.gateways)().into_iter().map(ask)).await;
        answers.into_iter().map(|answer| answer.unwrap_or(0).max(revision)).fold(maps, u64::min)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn a_node_has_reached_what_its_maps_and_its_gateways_have() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, maps) = (listener.local_addr().unwrap(), watch::Sender::new(9));
        let gateways =
            Arc::new(move || vec![Gateway { name: String::new(), admin: address, node: address.ip() }]);
        let applied = Applied { maps: maps.subscribe(), gateways };
        for (body, reached) in [("7", 7), ("12", 9), ("?", 5)] {
            let gateway = async {
                let mut stream = BufReader::new(listener.accept().await.unwrap().0);
                let mut request = String::new();
                stream.read_line(&mut request).await.unwrap();
                assert_eq!(request, "GET /applied?revision=5 HTTP/1.1\r\n");
                stream.write_all(format!("HTTP/1.0 200 OK\r\n\r\n{body}").as_bytes()).await.unwrap();
            };
            assert_eq!(tokio::join!(applied.reached(5), gateway).0, reached);
        }
        tokio::time::pause();
        assert_eq!(applied.reached(6).await, 6, "a silent gateway is left out");
    }
}
