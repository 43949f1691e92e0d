use super::*;
use crate::testing::Api;

async fn controller(api: &Arc<Api>, mode: LoadBalancer) -> Controller {
    let controller = Controller {
        uses_pools: true,
        client: api.clone(),
        services: api.informer("services").await,
        slices: api.informer("endpointslices").await,
        nodes: api.informer("nodes").await,
        pools: api.informer("addresspools").await,
        egress_policies: api.informer("egresspolicies").await,
        events: Recorder::start(api.clone(), "test", ""),
        mode,
        server_addresses: vec![IpAddr::from([192, 0, 2, 2])],
        known: Services::default(),
        reported: Mutex::default(),
        reported_overlaps: Mutex::default(),
        writes: ObservedWrites::default(),
    };
    for service in controller.services.list() {
        assert!(note(&controller.known, None, Some(&service)));
        assert!(!note(&controller.known, Some(&service), Some(&service)), "nothing has changed");
    }
    controller
}

fn node() -> Value {
    json!({"metadata": {"name": "n", "annotations": {PORTS: r#"{"80/TCP":"free"}"#}}, "status": {
        "conditions": [{"type": "Ready", "status": "True"}],
        "addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]}})
}

fn service(name: &str, created: &str) -> Value {
    json!({"metadata": {"namespace": "d", "name": name, "creationTimestamp": created},
        "spec": {"type": "LoadBalancer", "ipFamilies": ["IPv4"], "ports": [{"port": 80, "protocol": "TCP"}]}})
}

async fn ingress(api: &Arc<Api>, name: &str) -> Value {
    let service = api.get(&SERVICES.within("d").object(name)).await.unwrap();
    service.value()["status"]["loadBalancer"]["ingress"].clone()
}

#[tokio::test]
async fn the_second_service_with_a_port_gets_no_address_and_one_event() {
    let api = Api::start();
    api.put("nodes", node());
    api.put("services", service("new", "2026-01-02T00:00:00Z"));
    api.put("services", service("old", "2026-01-01T00:00:00Z"));
    let controller = controller(&api, LoadBalancer::Nodes).await;
    assert_eq!(controller.reconcile().await.unwrap(), None);
    assert_eq!(ingress(&api, "old").await, json!([{"ip": "192.0.2.1"}]));
    assert_eq!(ingress(&api, "new").await, Value::Null);
    let problem = controller.reported.lock().get(&Key::new("d", "new")).map(ToString::to_string);
    assert!(problem.unwrap().contains("80/TCP of the nodes belongs to the Service d/old"));
}

#[tokio::test]
async fn nodes_are_asked_for_ports_only_while_their_addresses_are_assigned() {
    let api = Api::start();
    api.put("nodes", json!({"metadata": {"name": "n"}}));
    let ports = async || {
        let node = api.get(&NODES.object("n")).await.unwrap();
        reported_ports(&node)
    };
    let written = api.last("nodes");
    controller(&api, LoadBalancer::Off).await.ask("n").await.unwrap();
    assert_eq!((ports().await, api.last("nodes")), (None, written));
    controller(&api, LoadBalancer::Nodes).await.ask("n").await.unwrap();
    assert_eq!(ports().await, Some(NodePorts::new()));
    controller(&api, LoadBalancer::Off).await.ask("n").await.unwrap();
    assert_eq!(ports().await, None);
}

#[tokio::test]
async fn the_answer_of_a_node_is_never_overwritten() {
    let api = Api::start();
    api.put("nodes", json!({"metadata": {"name": "n"}}));
    let outdated = controller(&api, LoadBalancer::Nodes).await;
    let answered = api.put("nodes", node());
    assert!(outdated.ask("n").await.unwrap_err().is_conflict());
    controller(&api, LoadBalancer::Nodes).await.ask("n").await.unwrap();
    assert_eq!(api.last("nodes"), answered.revision());
}

#[tokio::test]
async fn a_write_for_an_outdated_service_fails() {
    let api = Api::start();
    api.put("nodes", node());
    api.put("services", service("web", "2026-01-01T00:00:00Z"));
    let controller = controller(&api, LoadBalancer::Nodes).await;
    let mut changed = service("web", "2026-01-01T00:00:00Z");
    changed["status"] = json!({"loadBalancer": {"ingress": [{"ip": "203.0.113.1"}]}});
    api.put("services", changed);
    assert!(controller.reconcile().await.unwrap_err().is_conflict());
    assert_eq!(ingress(&api, "web").await, json!([{"ip": "203.0.113.1"}]));
}

#[tokio::test]
async fn a_new_service_without_load_balancer_is_checked_again_after_a_minute() {
    let api = Api::start();
    api.put("services", service("web", &Timestamp::now().to_string()));
    let controller = controller(&api, LoadBalancer::Off).await;
    let delay = controller.reconcile().await.unwrap().unwrap();
    assert!((50..=60).contains(&delay.as_secs()), "{delay:?}");
    assert!(controller.reported.lock().is_empty());
}

fn pool() -> Value {
    json!({"metadata": {"name": "p"}, "spec": {"addresses": ["192.0.2.1-192.0.2.5"]}})
}

#[tokio::test]
async fn a_pool_assigns_no_address_of_a_node_or_the_api_server_and_says_so() {
    let api = Api::start();
    api.put("nodes", node());
    api.put("addresspools", pool());
    api.put("services", service("web", "2026-01-01T00:00:00Z"));
    let controller = controller(&api, LoadBalancer::Off).await;
    controller.reconcile().await.unwrap();
    assert_eq!(ingress(&api, "web").await, json!([{"ip": "192.0.2.3"}]));
    assert_eq!(api.all("addresspools")[0].value()["status"], json!({"assigned": 1, "available": 2}));
    let events = Value::from(api.events(2).await).to_string();
    assert!(
        events.contains("192.0.2.1 belongs to the node n")
            && events.contains("192.0.2.2 belongs to the API server")
    );
}

#[tokio::test]
async fn the_address_of_a_failed_write_goes_to_no_other_service() {
    let api = Api::start();
    api.put("addresspools", pool());
    api.put("services", service("first", "2026-01-02T00:00:00Z"));
    api.refuse("patch", "services", "first");
    let controller = controller(&api, LoadBalancer::Off).await;
    controller.reconcile().await.unwrap_err();
    let older = api.put("services", service("older", "2026-01-01T00:00:00Z"));
    note(&controller.known, None, Some(&older));
    controller.reconcile().await.unwrap_err();
    assert_eq!(ingress(&api, "older").await, json!([{"ip": "192.0.2.3"}]));
}

#[tokio::test]
async fn addresses_of_pools_stay_until_the_pools_are_known() {
    let api = Api::start();
    let mut web = service("web", "2026-01-01T00:00:00Z");
    let fields = json!({"f:status": {"f:loadBalancer": {"f:ingress": {}}}});
    web["metadata"]["managedFields"] = json!([{"manager": POOL_MANAGER, "fieldsV1": fields}]);
    web["status"] = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.3"}]}});
    api.put("services", web);
    let mut controller = controller(&api, LoadBalancer::Off).await;
    // Its task cannot run before this one waits.
    controller.pools = Informer::all(api.clone(), address_pools());
    controller.reconcile().await.unwrap();
    assert_eq!(ingress(&api, "web").await, json!([{"ip": "192.0.2.3"}]));
    controller.pools.synced().await;
    controller.reconcile().await.unwrap();
    assert_eq!(ingress(&api, "web").await, Value::Null, "there is no pool");
}
