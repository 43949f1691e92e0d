//! An IngressClass with its own address.

use super::ingresses::Site;
use super::tls::Authority;
use super::*;
use skep_routes::pod;

#[tokio::test]
async fn each_address_has_only_the_sites_and_certificates_of_its_class() {
    const DEFAULT: &str = "gateway.skep.dev/default-certificate";
    const PROXIES: &str = "gateway.skep.dev/trusted-proxies";
    let mut site = Site::new(&[(DEFAULT, "n/skep"), (PROXIES, "127.0.0.1")]).await;
    let settings = json!({pod::ADDRESS: "inner", DEFAULT: "n/lan", PROXIES: "127.0.0.1"});
    site.put(Kind::IngressClass, "/lan", settings, json!({"controller": pod::SEPARATE_CONTROLLER}));
    let ports = json!({"ports": [{"port": 80, "targetPort": pod::CLASS_PORTS.start}]});
    site.put(Kind::Service, "kube-system/skep-ingress-lan", json!({}), ports);
    let classes = [("skep", pod::HTTP_PORT), ("lan", pod::CLASS_PORTS.start)].map(|(class, port)| {
        let (ca, host) = (Authority::new(class), format!("{class}.a.test"));
        ca.issue("*.a.test").store(&site.gateway, class);
        let spec = json!({
            "ingressClassName": class, "tls": [{"secretName": class}], "rules": [{"host": host}],
            "defaultBackend": {"service": {"name": "web", "port": {"number": 80}}},
        });
        site.put(Kind::Ingress, &format!("n/{class}"), json!({pod::HTTPS_REDIRECT: "false"}), spec);
        (ca, host, pod::ingress_ports(port))
    });
    let gateway = &mut site.gateway;
    for ((ca, own, [http, https]), (other_ca, other, _)) in classes.iter().zip(classes.iter().rev()) {
        for name in [own.as_str(), other, "none.a.test"] {
            gateway.address.set_port(*http);
            let mut plain = gateway.connect().await;
            gateway.address.set_port(*https);
            assert!(other_ca.connect(gateway, name, None, "http/1.1").await.is_err(), "{name} at {https}");
            let mut secure = ca.connect(gateway, name, None, "http/1.1").await.unwrap();
            for (host, status) in [(own, 200), (other, 404)] {
                for scheme in ["http", "https"] {
                    let request = GET.replace("site", &format!("{host}\r\nX-Forwarded-Proto: {scheme}"));
                    let answers =
                        [exchange(&mut plain, &request).await, exchange(&mut secure, &request).await];
                    assert_eq!(answers.map(|one| one.status), [status; 2], "{name} at {https}: {request}");
                }
            }
        }
    }
}
