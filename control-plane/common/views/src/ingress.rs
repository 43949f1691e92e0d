//! Ingresses and their classes.

use crate::{ObjectMeta, Present, Text};

views! {
    /// An Ingress.
    pub struct Ingress: View {
        metadata: ObjectMeta = "metadata",
        spec: IngressSpec = "spec",
        addresses: Box<[crate::service::Ingress]> = "status" / "loadBalancer" / "ingress",
    }

    /// The spec of an Ingress.
    pub struct IngressSpec {
        class_name: Option<Text> = "ingressClassName",
        default_backend: Option<Backend> = "defaultBackend",
        rules: Box<[Rule]> = "rules",
        tls: Box<[Tls]> = "tls",
    }

    /// The paths of a host.
    pub struct Rule {
        host: Text = "host",
        paths: Box<[Path]> = "http" / "paths",
    }

    /// A path, and where it leads.
    pub struct Path {
        path: Text = "path",
        path_type: Text = "pathType",
        backend: Backend = "backend",
    }

    /// Where requests go.
    pub struct Backend {
        service: Option<ServiceBackend> = "service",
    }

    /// A port of a Service.
    pub struct ServiceBackend {
        name: Text = "name",
        port: BackendPort = "port",
    }

    /// A port, by its name or its number.
    pub struct BackendPort {
        name: Text = "name",
        number: Option<u16> = "number",
    }

    /// The certificate of some hosts.
    pub struct Tls {
        hosts: Box<[Text]> = "hosts",
        secret_name: Text = "secretName",
    }

    /// An IngressClass.
    pub struct IngressClass: View {
        metadata: ObjectMeta = "metadata",
        spec: ClassSpec = "spec",
    }

    /// The spec of an IngressClass or a GatewayClass.
    pub struct ClassSpec {
        ingress_controller: Text = "controller",
        ingress_parameters: Option<Present> = "parameters",
        gateway_controller: Text = "controllerName",
        /// Only for GatewayClasses.
        parameters: Option<Present> = "parametersRef",
    }
}
