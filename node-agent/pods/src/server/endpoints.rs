//! `/skep/endpoints?revision=N`: other nodes ask whether this one still sends new connections to endpoints that were removed up to a
//! revision of the cluster's store.

use super::query::Query;
use super::{AgentEndpoints, Body, text};
use http::{Response, StatusCode};
use std::time::Duration;

/// The path.
pub(super) const PATH: &str = "/skep/endpoints";
/// How long a request waits. The client can ask again.
const LIMIT: Duration = Duration::from_secs(1);

/// Responds with the revision that the Service maps of this node have reached, once it is the requested one or a later one.
pub(super) async fn answer(agent: &dyn AgentEndpoints, query: &Query) -> Response<Body> {
    let Some(revision) = query.get("revision").and_then(|text| text.parse().ok()) else {
        let why = "the query parameter \"revision\" must be the resource version of an EndpointSlice\n";
        return text(StatusCode::BAD_REQUEST, why);
    };
    match tokio::time::timeout(LIMIT, agent.applied_endpoints(revision)).await {
        Ok(reached) => text(StatusCode::OK, &format!("{reached}\n")),
        Err(_) => {
            let why = format!("the Service maps of this node have not reached revision {revision} yet\n");
            text(StatusCode::REQUEST_TIMEOUT, &why)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::BodyExt;
    use skep_macros::dyn_async;

    /// An agent whose Service maps stay at revision 7.
    struct Agent;

    #[dyn_async]
    impl AgentEndpoints for Agent {
        fn metrics(&self) -> String {
            String::new()
        }

        fn status(&self) -> serde_json::Value {
            serde_json::Value::Null
        }

        async fn applied_endpoints(&self, revision: u64) -> u64 {
            if revision > 7 { std::future::pending().await } else { 7 }
        }
    }

    async fn ask(query: &str) -> (u16, String) {
        let response = answer(&Agent, &Query::parse(query)).await;
        let status = response.status().as_u16();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        (status, String::from_utf8_lossy(&body).into_owned())
    }

    #[tokio::test]
    async fn a_node_that_is_behind_does_not_confirm() {
        assert_eq!(ask("revision=6").await, (200, "7\n".to_owned()));
        assert_eq!(ask("revision=7").await, (200, "7\n".to_owned()));
        assert_eq!(ask("revision=8").await.0, 408);
    }

    #[tokio::test]
    async fn invalid_revision_is_named() {
        for query in ["", "revision=", "revision=new", "revision=-1"] {
            let (status, body) = ask(query).await;
            assert_eq!(status, 400, "{query:?}");
            assert!(body.contains("\"revision\""), "{body}");
        }
    }
}
