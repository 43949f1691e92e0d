//! Work that the API server does by itself, without a request, and where it runs if the cluster has several servers.
//!
//! Work that writes has one **actor** in the cluster, on the leader. Its writes are applied only in the leader's term
//! ([`ApiServer::actor_client`]), so two actors never act at the same time, not even if the old one has not noticed yet that its term
//! is over. The program runs actors in a runtime that ends with the term.
//!
//! | work | module | runs on | reason |
//! |---|---|---|---|
//! | initial objects of the cluster | `bootstrap` | the leader | writes |
//! | endpoints of the Service `kubernetes` | `servers` | the leader | writes, and knows which servers answer |
//! | default objects of priority and fairness, `Dangling` conditions | `flowcontrol` | the leader | writes |
//! | rules of aggregated ClusterRoles | `authz` | the leader | writes |
//! | APIServices of the served versions | `apiservices` | the leader | writes |
//! | `Available` conditions of APIServices, client CAs for aggregated servers | `aggregation` | the leader | writes |
//! | status of CustomResourceDefinitions, deletion of their objects | `custom` | the leader | writes |
//! | since when uses of tokens are recorded | `tokenuse` | the leader | writes |
//! | deletion of expired events | `expiry` | the leader | writes |
//! | compaction of the store's history | `compaction` | the leader | once is enough |
//! | scheduler, controllers and the manifests folder | in the program | the leader | write |
//! | watch caches, resource table with the custom resources | `cache`, `custom` | every server | serves from its own |
//! | documents of aggregated servers | `aggregation` | every server | is part of its own documents |
//! | seats of priority and fairness, configuration files, keys | `flowcontrol`, `auth`, `encryption` | every server | are its own |
//! | last uses of tokens | `tokenuse` | every server | knows only those that it has seen; all write the same value |
//! | events about pods whose requests were refused | `refusals` | every server | knows only those that it has seen |
//! | address of the API | `servers` | every server | is its own |
//! | renewal of certificates | `pki` | every server | are its own |
//! | rotated keys, the administrator's kubeconfig | `rotation` | every server | are its own files |

mod compaction;
mod expiry;

use crate::aggregation::{Aggregator, apiservices};
use crate::custom::Definitions;
use crate::server::ApiServer;
use crate::server::refusals::Refusals;
use crate::servers::Servers;
use crate::{bootstrap, flowcontrol};
use skep_auth::authn::token_use::{self, TokenUses};
use skep_auth::authz;
use skep_client::events::Recorder;
use skep_registry::request::UserInfo;
use skep_store::Term;
use std::sync::Arc;
use std::time::Duration;

/// Delay before the creation of the initial objects is tried again.
const BOOTSTRAP_RETRY: Duration = Duration::from_secs(1);

/// The parts of a server that work by themselves.
#[derive(Clone)]
pub struct Background {
    /// The API server.
    pub server: Arc<ApiServer>,
    /// Its aggregated servers.
    pub aggregator: Arc<Aggregator>,
    /// Its custom resources.
    pub definitions: Definitions,
    /// The uses of tokens that it has seen.
    pub token_uses: TokenUses,
    /// The servers of the cluster.
    pub servers: Arc<Servers>,
    /// Lifetime of an event after its last write.
    pub event_ttl: Duration,
}

/// The name of [`administrator`].
pub const SERVER_USER: &str = "system:apiserver";

/// The user for work of the server itself.
pub fn administrator() -> UserInfo {
    UserInfo::new(SERVER_USER, &["system:masters"])
}

impl Background {
    /// Starts the work that every server does. It ends with the current runtime.
    pub fn start(&self) {
        let client = self.server.local_client(administrator());
        tokio::spawn(token_use::write_labels(client.clone(), self.token_uses.clone()));
        self.server.refusals.get_or_init(|| Refusals::new(Recorder::start(client.clone(), "apiserver", "")));
        tokio::spawn(self.aggregator.clone().follow_all(client));
        tokio::spawn(self.servers.clone().announce());
    }

    /// Starts the actors of the API server for a term in which this server leads. They end with the current runtime. Returns once the
    /// cluster's initial objects exist.
    pub async fn act(self, initial: bootstrap::Config, term: Term) {
        let client = self.server.actor_client(administrator(), term);
        let caches = self.server.registry().caches().clone();
        tokio::spawn(compaction::run(caches.store().clone()));
        tokio::spawn(expiry::run(caches.clone(), self.event_ttl, term));
        tokio::spawn(self.definitions.maintain(client.clone(), Some(term)));
        tokio::spawn(authz::aggregate_cluster_roles(client.clone()));
        let exempt = self.server.bootstrap_client(administrator(), term);
        let endpoints = self.servers.endpoints(exempt.clone(), term);
        loop {
            let created = match bootstrap::run(&exempt, &initial).await {
                Ok(()) => endpoints.write().await,
                failed => failed,
            };
            let Err(status) = created else { break };
            tracing::warn!(%status, "cannot create the cluster's initial objects; retrying");
            tokio::time::sleep(BOOTSTRAP_RETRY).await;
        }
        tokio::spawn(endpoints.maintain());
        tokio::spawn(token_use::keep_begin(client.clone()));
        tokio::spawn(flowcontrol::maintain_conditions(client.clone()));
        tokio::spawn(bootstrap::maintain_flow_control(client.clone()));
        tokio::spawn(self.aggregator.maintain(client.clone()));
        tokio::spawn(apiservices::run(client, caches));
    }
}
