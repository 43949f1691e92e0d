//! Construction of the API server.

use crate::added_cidrs::AddedCidrs;
use crate::address_pools::Overlaps;
use crate::health::{Components, Health};
use crate::scheduling::Placements;
use crate::settings::Settings;
use crate::setup::Setup;
use crate::snapshot::Snapshots;
use crate::status::{self, StatusHandler};
use crate::storage;
use anyhow::Context;
use skep_admission::{AdmissionWebhooks, BuiltIn};
use skep_apiserver::aggregation::{Aggregator, ProxyClient};
use skep_apiserver::alloc::Services;
use skep_apiserver::background::Background;
use skep_apiserver::endpoints::{Endpoints, pages};
use skep_apiserver::rotation::{self, Rotation};
use skep_apiserver::servers::{self, Servers};
use skep_apiserver::snapshots::{self, SnapshotHandler};
use skep_apiserver::{ApiServer, Handlers, Limits, Parts, custom};
use skep_auth::authn::Authn;
use skep_auth::authn::token::TokenRequests;
use skep_auth::authn::token_use::TokenUses;
use skep_auth::authz::Rbac;
use skep_dial::Dialer;
use skep_pki::{ServerCertificates, tls};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// The API server with all its handlers, not yet listening, and what works beside it.
pub(crate) async fn api_server(
    setup: &Setup,
    settings: Arc<Settings>,
    certificates: &Arc<ServerCertificates>,
    health: &Health,
    scheduled: Option<Snapshots>,
) -> anyhow::Result<(Background, Arc<Rotation>)> {
    let Setup { flags, network, keyring, store, .. } = setup;
    let identity = &flags.identity;
    let servers = servers(setup);
    let caches = servers.start_caches(skep_kinds::table()).await?;
    let quota = storage::quota(flags, caches.clone());
    let rbac = Arc::new(identity.authorizer(Rbac::new(caches.clone()))?);
    let keys = &keyring.keys;
    let token_uses = TokenUses::default();
    let authn = Authn::new(keys.clone(), caches.clone(), rbac.clone()).with_token_uses(token_uses.clone());
    let authn = authn.with_further_cas(flags.own_keys.client_cas()?).with_client_ca(keyring.pki.ca_pem());
    let authn = Arc::new(identity.authenticator(authn.context("--client-ca-file")?)?);
    let dialer = Dialer::new(tls::agent_client(certificates.kubelet_client(), keyring.pki.ca_pem())?)?;

    let (ca_pem, allowed_names) = (identity.front_proxy_ca()?, identity.requestheader_allowed_names.clone());
    let proxy =
        flags.own_keys.proxy_client()?.map(|certificate| ProxyClient { certificate, ca_pem, allowed_names });
    let aggregator = Aggregator::with_client(caches.clone(), dialer.clone(), certificates, proxy);
    let rotation =
        Rotation::new(caches.clone(), certificates.clone(), keys.clone(), authn.clone(), dialer.clone());

    let mut handlers = Handlers::default();
    let own_ports = [flags.secure_port, flags.cluster_dns_port].into_iter();
    let own_ports = own_ports.chain(flags.peer_address.map(|address| address.port()));
    let node_ports = flags.service_node_port_range.clone().without(own_ports);
    let services = Services::new(caches.clone(), network.service_ranges, node_ports);
    handlers.txn_hook("", "services", Arc::new(services));
    handlers.txn_hook("", "configmaps", Arc::new(AddedCidrs::new(caches.clone(), flags)));
    let overlaps = Arc::new(Overlaps::new(caches.clone(), flags, network.advertise));
    handlers.txn_hook(skep_pools::GROUP, skep_pools::POOLS, overlaps.clone());
    handlers.txn_hook("networking.k8s.io", "servicecidrs", overlaps);
    let extends_expiration = identity.service_account_extend_token_expiration;
    let tokens = TokenRequests { keys: keys.clone(), caches: caches.clone(), extends_expiration };
    handlers.action("", "serviceaccounts", "token", Arc::new(tokens));
    handlers.source("", "componentstatuses", Arc::new(Components(health.clone(), quota.clone())));
    handlers.prefix(servers::PATH, servers.clone());
    handlers.prefix(skep_settings::PATH, settings);
    handlers.path(rotation::PATH, Arc::new(rotation.clone()));
    let data = flags.encryption.settings(&flags.data_dir);
    let snapshots = SnapshotHandler { store: store.clone(), settings: data };
    handlers.prefix(snapshots::PATH, Arc::new(snapshots));
    let manifests_dir = flags.manifests(store).map(|config| config.dir);
    handlers.prefix(
        status::PATH,
        Arc::new(StatusHandler { caches: caches.clone(), snapshots: scheduled, manifests_dir }),
    );
    let placements = Placements::new(flags.scheduler.then(|| setup.scheduler.clone()), rbac.clone());
    handlers.prefix(skep_client::placement::PATH, placements.clone());
    handlers.prefix(
        skep_client::traffic_paths::NODES,
        Arc::new(crate::traffic_nodes::TrafficNodes(caches.clone())),
    );
    skep_apiserver::reviews::register(&mut handlers, &authn, &rbac);
    skep_apiserver::nodes::register(&mut handlers, rbac.clone(), caches.clone(), dialer.clone());
    skep_apiserver::resource_metrics::register(&mut handlers, caches.clone(), dialer.clone());
    pages::register(&mut handlers, flags.in_effect());
    Endpoints {
        caches: caches.clone(),
        aggregator: aggregator.clone(),
        address: setup.address.to_string(),
        keys: keys.clone(),
        live: health.live(),
        services: setup.kms_checks.clone(),
        ready: health.ready(store.clone()),
    }
    .register(&mut handlers);

    let cel = Arc::new(skep_cel::Rules);
    let built_in = BuiltIn::new(caches.clone(), rbac.clone()).with_settings(flags.admission.settings()?);
    let built_in = built_in.for_tests(flags.is_for_tests);
    let built_in = Arc::new(built_in.allocating_pod_ranges(flags.controllers.allocates_pod_ranges()));
    let admission =
        AdmissionWebhooks::new(built_in, caches.clone(), rbac.clone(), cel.clone(), dialer.clone())
            .with_aggregator(aggregator.clone());
    let server = ApiServer::new(Parts {
        caches,
        authenticator: authn,
        authorizer: rbac,
        admission: Arc::new(admission),
        handlers,
        limits: Limits { seats: flags.capacity.seats(), ..Limits::default() },
    });
    server.registry().limit_storage(quota.clone());
    tokio::spawn(storage::report_problems(quota.clone()));
    server.metrics().include(move |out| storage::expose(&quota, out));
    server.report_process();
    server.metrics().include(skep_controllers::expose_pod_cidrs);
    server.metrics().include(skep_gateway_controller::expose_certificates);
    server.metrics().include(skep_scheduler::metrics::expose);
    if let Some(audit) = &setup.audit {
        server.record_with(audit.clone());
    }
    aggregator.attach(&server);
    servers.attach(&server);
    placements.attach(&server);
    let definitions = custom::start(&server, cel, dialer).await?;
    Ok((
        Background { server, aggregator, definitions, token_uses, servers, event_ttl: flags.event_ttl },
        rotation,
    ))
}

/// The servers of the cluster: this one lists them, and gives further ones the keys and settings that they need.
fn servers(setup: &Setup) -> Arc<Servers> {
    let Setup { flags, network, keyring, store, .. } = setup;
    let mut settings = network.shared_settings(flags);
    if flags.encryption.has_configuration() {
        settings.insert(crate::encryption::SHARED_KEY.to_owned(), "true".to_owned());
    }
    Arc::new(Servers {
        store: store.clone(),
        pki: keyring.pki.clone(),
        api: setup.address,
        settings,
        is_reachable: setup.peer.is_some(),
        is_stopping: AtomicBool::new(false),
    })
}
