//! The responses of `/skep/edges` and `/skep/flows`, for all traffic or for that of a team.

use super::{MIN_INTERVAL, Shared, Traffic};
use anyhow::Context as _;
use bytes::Bytes;
use hyper::StatusCode;
use jiff::Timestamp;
use skep_agent_common::plain_http::{self, Answer};
use skep_reports::{HistoryQuery, Team};
use std::sync::Arc;

impl Traffic {
    /// Response of `/skep/edges`.
    pub async fn edges(&self, team: Option<Team>) -> Answer {
        let Some(team) = team else { return json(self.0.clone().encoded_report(MIN_INTERVAL).await) };
        let _turn = self.0.team_reader.lock().await;
        let of_team = async {
            let all = self.0.clone().encoded_report(MIN_INTERVAL).await?;
            let encode = move || serde_json::to_vec(&team.report(serde_json::from_slice(&all)?));
            Ok(tokio::task::spawn_blocking(encode).await??.into())
        };
        json(of_team.await)
    }

    /// Response of `/skep/flows` for these query parameters: a stream, with `since` the past, or with `seen` the connections between
    /// workloads.
    pub async fn flows(&self, query: &str, team: Option<Team>) -> Answer {
        if query.split('&').any(|parameter| parameter.split('=').next() == Some("seen")) {
            return match team {
                Some(_) => plain_http::text(
                    StatusCode::FORBIDDEN,
                    "these records need the right to see all traffic\n",
                ),
                None => json(self.0.clone().encoded_seen().await.map(Bytes::from)),
            };
        }
        match HistoryQuery::parse(query) {
            Err(invalid) => plain_http::text(StatusCode::BAD_REQUEST, &format!("{invalid}\n")),
            // In a task of its own, which keeps its turn even if the client leaves.
            Ok(Some(query)) => {
                let encoded = tokio::spawn(self.0.clone().encoded_history(query, team)).await;
                json(encoded.map_err(anyhow::Error::from).flatten())
            }
            Ok(None) => match self.0.flows.listen(team) {
                Ok(lines) => plain_http::stream("application/x-ndjson", lines),
                Err(why) => unavailable(&why),
            },
        }
    }
}

impl Shared {
    async fn encoded_history(
        self: Arc<Self>,
        query: HistoryQuery,
        team: Option<Team>,
    ) -> anyhow::Result<Bytes> {
        /// The requests that wait longer have lost their clients.
        const PATIENCE: std::time::Duration = std::time::Duration::from_secs(20);
        let turns = async {
            let of_team = if team.is_some() { Some(self.team_reader.lock().await) } else { None };
            (of_team, self.history_reader.lock().await)
        };
        let _turns = tokio::time::timeout(PATIENCE, turns)
            .await
            .context("the node answers too many other requests")?;
        self.keep_failed_queries().await;
        if query.step.is_some() {
            self.keep_figures(MIN_INTERVAL).await?;
        }
        let shared = self.clone();
        let encode = move || {
            let mut history = shared.past.answer(&query, team.as_ref(), Timestamp::now());
            let nodes = history.events.iter_mut().map(|event| &mut event.node);
            for node in nodes.chain(history.timeline.as_mut().map(|timeline| &mut timeline.node)) {
                shared.flows.node().clone_into(node);
            }
            serde_json::to_vec(&history).map(Bytes::from).context("cannot encode the events")
        };
        tokio::task::spawn_blocking(encode).await?
    }
}

fn json(encoded: anyhow::Result<Bytes>) -> Answer {
    match encoded {
        Ok(body) => plain_http::answer(StatusCode::OK, "application/json", body),
        Err(error) => unavailable(&format!("{error:#}")),
    }
}

fn unavailable(why: &str) -> Answer {
    plain_http::text(StatusCode::SERVICE_UNAVAILABLE, &format!("{why}\n"))
}
