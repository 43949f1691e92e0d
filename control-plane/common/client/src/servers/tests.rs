use super::*;
use crate::net::fake::{Answer, Authority, Server};
use crate::{Client, Collection};
use http::Method;
use serde_json::{Value, json};
use skep_testing::wait::until;

/// An EndpointSlice of a Service.
fn slice(service: &str, port: u16, endpoints: Value) -> Value {
    let labels = json!({"kubernetes.io/service-name": service});
    json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {"namespace": "default", "name": format!("{service}-{port}"), "labels": labels},
        "endpoints": endpoints,
        "ports": [{"name": "metrics", "port": 1}, {"name": "https", "port": port}],
    })
}

#[test]
fn api_servers_are_the_ready_endpoints_of_their_service() {
    let slices = [
        slice(
            "kubernetes",
            6443,
            json!([
                {"addresses": ["10.0.0.2"], "conditions": {"ready": true}},
                {"addresses": ["10.0.0.1"]},
                {"addresses": ["10.0.0.3"], "conditions": {"ready": false}},
            ]),
        ),
        slice(
            "kubernetes",
            6444,
            json!([{"addresses": ["fd00::1"]}, {"addresses": ["fd00::1", "host.example"]}]),
        ),
        slice("kubernetes", 6445, Value::Null),
        slice("web", 443, json!([{"addresses": ["10.0.0.9"]}])),
    ];
    let slices = slices.map(|slice| Arc::new(Object::from_value(slice, 1, &[]).unwrap()));
    let found: Vec<String> = addresses(&slices).iter().map(ToString::to_string).collect();
    assert_eq!(found, ["10.0.0.1:6443", "10.0.0.2:6443", "[fd00::1]:6444"]);
}

#[test]
fn an_invalid_file_is_an_error_and_a_missing_one_is_not() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join(FILE);
    assert!(load(&file).unwrap().is_empty());
    let servers = vec![SocketAddr::from(([10, 0, 0, 1], 6443))];
    save(&file, &Document { format: FORMAT, servers: servers.clone() }).unwrap();
    assert_eq!(load(&file).unwrap(), servers);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "no temporary file is left");
    for bad in [
        "",
        r#"{"format": 1, "serv"#,
        r#"{"format": 2, "servers": []}"#,
        r#"{"format": 1, "servers": ["a"]}"#,
    ] {
        fs::write(&file, bad).unwrap();
        assert!(load(&file).is_err(), "{bad}");
    }
}

#[tokio::test]
async fn a_program_that_runs_for_a_moment_remembers_the_servers() {
    let (authority, dir) = (Authority::new(), tempfile::tempdir().unwrap());
    let both = slice("kubernetes", 6443, json!([{"addresses": ["10.0.0.1", "10.0.0.2"]}]));
    let list = json!({"kind": "EndpointSliceList", "metadata": {"resourceVersion": "5"}, "items": [both]});
    let server = Server::start(&authority, move |_| Answer::Json(200, list.clone())).await;
    let cache = dir.path().join("new");
    let client = short_lived::connect(&authority.config(server.address), "test", &cache).await.unwrap();
    short_lived::remember(&client, &cache).await;
    let saved: Vec<String> = load(&cache.join(FILE)).unwrap().iter().map(ToString::to_string).collect();
    assert_eq!(saved, ["10.0.0.1:6443", "10.0.0.2:6443"]);
}

#[tokio::test]
async fn a_program_that_runs_for_a_moment_finds_a_server_that_answers() {
    let (authority, dir) = (Authority::new(), tempfile::tempdir().unwrap());
    let [a, b] = ["a", "b"].map(|name| json!({"server": name}));
    let a = Server::start(&authority, move |_| Answer::Json(200, a.clone())).await;
    let b = Server::start(&authority, move |_| Answer::Json(200, b.clone())).await;
    let servers = vec![a.address, b.address];
    save(&dir.path().join(FILE), &Document { format: FORMAT, servers }).unwrap();
    a.stop().await;
    let client = short_lived::connect(&authority.config(a.address), "test", dir.path()).await.unwrap();
    assert_eq!(client.json(Method::GET, "/version", "", None).await.unwrap()["server"], "b");
}

#[tokio::test]
async fn a_client_starts_while_the_server_of_its_kubeconfig_is_down() {
    let (authority, dir) = (Authority::new(), tempfile::tempdir().unwrap());
    let b = Server::start(&authority, |_| Answer::Json(200, json!({"server": "b"}))).await;
    let other = slice("kubernetes", b.address.port(), json!([{"addresses": ["127.0.0.1"]}]));
    let list = json!({"kind": "EndpointSliceList", "metadata": {"resourceVersion": "5"}, "items": [other]});
    let a = Server::start(&authority, move |request| match request.contains("watch=true") {
        true => Answer::Events(Vec::new()),
        false => Answer::Json(200, list.clone()),
    })
    .await;
    let start = || {
        let client = HttpClient::new(&authority.config(a.address), "test").unwrap();
        (client.clone(), KnownServers::open(client, "n1", dir.path()))
    };
    let (client, servers) = start();
    let client: Arc<dyn Client> = Arc::new(client);
    let slices = Informer::all(client, Collection::of("discovery.k8s.io", "v1", "endpointslices"));
    tokio::spawn(servers.follow(slices));
    until("the servers are stored", async || dir.path().join(FILE).exists()).await;
    a.stop().await;
    let (client, _) = start();
    assert_eq!(client.json(Method::GET, "/version", "", None).await.unwrap()["server"], "b");
}
