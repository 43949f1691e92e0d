//! The gateway as a client of the API server.

use super::*;
use skep_client::{Config, Credentials, HttpClient};
use std::collections::BTreeMap;

/// Lists fixed objects by resource, and keeps the connections of watches by their request line. Gateway API is not installed.
async fn api_server(
    listener: TcpListener,
    objects: &Mutex<Value>,
    watches: &Mutex<BTreeMap<String, TcpStream>>,
) {
    while let Ok((mut stream, _)) = listener.accept().await {
        let request = read_until(&mut stream, "\r\n\r\n").await;
        let target = request.split(' ').nth(1).unwrap_or_default();
        let resource = target.split('?').next().unwrap().rsplit('/').next().unwrap();
        let items = objects.lock().get(resource).cloned().unwrap_or(json!([]));
        let status = match &items {
            _ if target.contains(skep_routes::GATEWAY_API) => 404,
            Value::Array(_) => 200,
            _ => 500,
        };
        let _ =
            stream.write_all(format!("HTTP/1.1 {status} X\r\nConnection: close\r\n\r\n").as_bytes()).await;
        if target.contains("watch=") && status == 200 {
            watches.lock().insert(target.to_owned(), stream);
        } else {
            let list = json!({"metadata": {"resourceVersion": "1"}, "items": items});
            let _ = stream.write_all(list.to_string().as_bytes()).await;
        }
    }
}

#[tokio::test]
async fn a_gateway_is_ready_with_its_first_table_and_watches_only_the_secrets_of_its_routes() {
    let named =
        |namespace: &str, name: &str| json!({"namespace": namespace, "name": name, "resourceVersion": "1"});
    let ingress = |class: &str| {
        let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
        let rule = json!({"host": class, "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]}});
        let tls = json!([{"hosts": [class], "secretName": format!("of-{class}")}]);
        json!({"metadata": named("n", class), "spec": {"ingressClassName": class, "rules": [rule], "tls": tls}})
    };
    let objects = Mutex::new(json!({
        "ingressclasses": [{"metadata": named("", "skep"), "spec": {"controller": "skep.dev/gateway"}}],
        "ingresses": [ingress("skep"), ingress("other")],
        "services": [{"metadata": named("n", "web"), "spec": {"ports": [{"port": 80}]}}],
        "secrets": "unavailable",
    }));
    let (listener, watches) =
        (TcpListener::bind("127.0.0.1:0").await.unwrap(), Mutex::new(BTreeMap::<String, TcpStream>::new()));
    let authority = rcgen::generate_simple_self_signed([]).unwrap().cert.pem();
    let config =
        Config::new(format!("http://{}", listener.local_addr().unwrap()), authority, Credentials::Anonymous);
    let connect = Box::new(move || Ok(Arc::new(HttpClient::new(&config, "test")?) as _));
    // The ports of Ingresses are fixed, so the address is this process's own.
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    let mut gateway = Gateway::with(|options| options.address = [127, high | 128, middle, low].into(), None);
    let shared = gateway.server.shared.clone();
    let admin =
        async |target: &str| crate::admin::respond(&shared, &target.parse().unwrap(), true).await.into_body();
    let watch = async |part: &str| {
        wait::until(part, async || watches.lock().keys().any(|target: &String| target.contains(part))).await;
        watches.lock().extract_if(.., |target, _| target.contains(part)).next().unwrap()
    };
    let test = async {
        wait::until("the first table", async || {
            admin("/trace?port=8443&url=https://skep/").await.contains("n/of-skep")
        })
        .await;
        assert!(admin("/readyz").await.starts_with("waiting"));
        objects.lock()["secrets"] = json!([]);
        wait::until("ready", async || admin("/readyz").await == "ok\n").await;
        let (target, mut secret) = watch("/secrets").await;
        assert!(
            target.starts_with("/api/v1/namespaces/n/secrets?") && target.contains("of-skep"),
            "{target}"
        );

        let metadata = json!({"namespace": "n", "name": "a", "resourceVersion": "7", "labels": {"kubernetes.io/service-name": "web"}});
        let slice = json!({"metadata": metadata, "ports": [{"port": 81}], "endpoints": [{"addresses": ["10.0.0.1"]}]});
        let (mut slices, mut ingresses) = (watch("/endpointslices").await.1, watch("/ingresses").await.1);
        slices
            .write_all(format!("{}\n", json!({"type": "ADDED", "object": slice})).as_bytes())
            .await
            .unwrap();
        assert_eq!(admin("/applied?revision=7").await, "7");
        assert!(admin("/trace?port=8443&url=https://skep/").await.contains(r#""destination":"10.0.0.1:81""#));
        ingresses
            .write_all(format!("{}\n", json!({"type": "DELETED", "object": ingress("skep")})).as_bytes())
            .await
            .unwrap();
        assert_eq!(rest(&mut secret).await, "");
        assert!(!watches.lock().keys().any(|target| target.contains("/secrets")));
    };
    tokio::select! {
        () = test => {}
        () = api_server(listener, &objects, &watches) => panic!("the API server has ended"),
        outcome = crate::follow::follow(&mut gateway.server, connect) => panic!("{outcome:?}"),
    }
}
