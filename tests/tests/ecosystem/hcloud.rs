//! The part of Hetzner Cloud's API that its cloud controller manager uses, for one network and one load balancer. Routes are added to the
//! router between the nodes' networks. API and load balancer are hosts on the first network.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};
use xtask::api::elements;
use xtask::cluster::{Config, lan};
use xtask::kernel::in_netns;
use xtask::run::captured;

/// Host numbers of API and load balancer.
const HOSTS: [(&str, u8); 2] = [("api", 230), ("balancer", 231)];
/// The port of both.
const PORT: u16 = 80;
const TIMEOUT: Duration = Duration::from_secs(5);

/// The cloud's objects, as its API has them.
pub(super) struct Objects {
    /// Their IDs are the nodes' numbers.
    pub(super) servers: Vec<Value>,
    routes: Vec<Value>,
    pub(super) balancer: Option<Value>,
}

/// A cloud whose machines are the nodes of a cluster. Its threads end with the test's process.
pub(super) struct Cloud {
    pub(super) api: SocketAddr,
    pub(super) balancer: SocketAddr,
    /// The network namespaces of the router and the load balancer.
    router: PathBuf,
    balancer_host: PathBuf,
    objects: Mutex<Objects>,
}

impl Cloud {
    pub(super) fn start(config: &Config) -> Result<Arc<Self>> {
        let lan = config.lan.context("the nodes are not in network namespaces")?;
        let [api, balancer] = HOSTS.map(|(_, host)| SocketAddr::from((lan.node(host), PORT)));
        let [api_host, balancer_host] = HOSTS.map(|(name, host)| lan::external_host(config, name, host));
        let servers = (1..).zip(&config.nodes).map(|(id, node)| {
            json!({
                "id": id, "name": node.name, "status": "running", "server_type": {"name": "cx23"}, "location": {"name": "fsn1"},
                "public_net": {"ipv4": {"ip": lan.node(100 + id)}}, "private_net": [{"network": 1, "ip": node.ip}],
            })
        });
        let objects = Mutex::new(Objects { servers: servers.collect(), routes: Vec::new(), balancer: None });
        let router = lan::namespace(config);
        let cloud = Arc::new(Cloud { api, balancer, router, balancer_host: balancer_host?, objects });
        cloud.listen(api_host?, Cloud::answer)?;
        cloud.listen(cloud.balancer_host.clone(), Cloud::forward)?;
        Ok(cloud)
    }

    pub(super) fn objects(&self) -> MutexGuard<'_, Objects> {
        self.objects.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// Handles the connections to a host, one after the other.
    fn listen(self: &Arc<Self>, host: PathBuf, handle: fn(&Cloud, &TcpStream) -> Result<()>) -> Result<()> {
        let listener = in_netns(Some(&host), || TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)))??;
        let cloud = self.clone();
        thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                let _ = client.set_read_timeout(Some(TIMEOUT));
                if let Err(error) = handle(&cloud, &client) {
                    eprintln!("{}: {error:#}", host.display());
                }
            }
        });
        Ok(())
    }

    /// Answers one request to the API.
    fn answer(&self, mut client: &TcpStream) -> Result<()> {
        let mut reader = BufReader::new(client);
        let head: Vec<String> =
            (&mut reader).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
        let length = head.iter().find_map(|line| line.strip_prefix("Content-Length: ")?.parse().ok());
        let body = serde_json::from_reader(reader.take(length.unwrap_or(0))).unwrap_or_default();
        let request = head.first().and_then(|line| line.strip_suffix(" HTTP/1.1")).context("no request")?;
        let (status, body) = match self.call(request, body)? {
            Some(body) => (200, body),
            None => (404, json!({"error": {"code": "not_found", "message": request}})),
        };
        Ok(write!(
            client,
            "HTTP/1.1 {status} \r\nContent-Type: application/json\r\nConnection: close\r\n\r\n{body}"
        )?)
    }

    /// The response to a method with a path, such as `GET /servers`; `None` if the object does not exist.
    fn call(&self, request: &str, mut body: Value) -> Result<Option<Value>> {
        let (request, query) = request.split_once('?').unwrap_or((request, ""));
        let name = query.split('&').find_map(|pair| pair.strip_prefix("name="));
        let mut objects = self.objects();
        let Objects { servers, routes, balancer } = &mut *objects;
        let done = json!({"action": {"id": 1, "status": "success"}});
        let route = |verb: &str| {
            let [range, gateway] =
                ["destination", "gateway"].map(|key| body[key].as_str().unwrap_or_default());
            captured(&mut lan::ip_in(&self.router, &format!("route {verb} {range} via {gateway}")))
        };
        Ok(Some(match request.split('/').collect::<Vec<_>>()[..] {
            ["GET ", "locations"] => json!({"locations": []}),
            ["GET ", "servers"] => {
                let named = servers.iter().filter(|server| name.is_none_or(|name| server["name"] == name));
                json!({"servers": named.collect::<Vec<_>>()})
            }
            ["GET ", "servers", id] => {
                let server = servers.iter().find(|server| server["id"].as_u64() == id.parse().ok());
                return Ok(server.map(|server| json!({"server": server})));
            }
            ["GET ", "networks", "1"] => json!({"network": {"id": 1, "routes": routes}}),
            ["POST ", "networks", "1", "actions", "add_route"] => {
                route("add")?;
                routes.push(body);
                done
            }
            ["POST ", "networks", "1", "actions", "delete_route"] => {
                route("delete")?;
                routes.retain(|route| *route != body);
                done
            }
            ["GET ", "load_balancers"] => json!({"load_balancers": balancer.as_slice()}),
            ["GET ", "load_balancers", "1"] => {
                return Ok(balancer.as_ref().map(|one| json!({"load_balancer": one})));
            }
            ["POST ", "load_balancers"] => {
                *balancer = Some(json!({
                    "id": 1, "name": body["name"], "labels": body["labels"], "load_balancer_type": {"max_targets": 25},
                    "public_net": {"enabled": true, "ipv4": {"ip": self.balancer.ip()}}, "targets": [],
                }));
                json!({"load_balancer": balancer, "action": done["action"]})
            }
            ["DELETE ", "load_balancers", "1"] => return Ok(balancer.take().map(|_| done)),
            ["POST ", "load_balancers", "1", "actions", action] => {
                let Some(balancer) = balancer else { return Ok(None) };
                let targets = balancer["targets"].as_array_mut().context("no targets")?;
                match action {
                    "add_target" => targets.push(body),
                    "remove_target" => targets.retain(|target| target["server"] != body["server"]),
                    "add_service" | "update_service" => balancer["services"] = json!([body]),
                    "attach_to_network" => {
                        body["ip"] = json!(self.balancer.ip());
                        balancer["private_net"] = json!([body]);
                    }
                    _ => bail!("{request} is not implemented"),
                }
                done
            }
            _ => bail!("{request} is not implemented"),
        }))
    }

    /// The load balancer's targets with their node ports, and the status of a health check of each, if it is answered.
    pub(super) fn check_targets(&self) -> Result<Vec<(SocketAddr, Option<u16>)>> {
        let (servers, balancer) = {
            let objects = self.objects();
            (objects.servers.clone(), objects.balancer.clone().context("no load balancer")?)
        };
        let service = &balancer["services"][0];
        let port = |port: &Value| serde_json::from_value::<u16>(port.clone());
        let (node_port, health_port) =
            (port(&service["destination_port"])?, port(&service["health_check"]["port"])?);
        let path = service["health_check"]["http"]["path"].as_str().context("no HTTP health check")?;
        let is_target = |server: &&Value| {
            elements(&balancer["targets"]).iter().any(|target| target["server"]["id"] == server["id"])
        };
        let check = |server: &Value| {
            let ip: Ipv4Addr = serde_json::from_value(server["private_net"][0]["ip"].clone())?;
            let response = skep_images::load::get((ip, health_port).into(), path, TIMEOUT);
            Ok(((ip, node_port).into(), response.ok().map(|response| response.status)))
        };
        in_netns(Some(&self.balancer_host), || servers.iter().filter(is_target).map(check).collect())?
    }

    /// Connects a client of the load balancer with a healthy target, which the client's port chooses.
    fn forward(&self, client: &TcpStream) -> Result<()> {
        let targets = self.check_targets()?;
        let mut healthy = targets.iter().filter(|(_, status)| *status == Some(200)).cycle();
        // The kernel prefers even ports for connections.
        let (target, _) =
            healthy.nth(usize::from(client.peer_addr()?.port() / 2)).context("no healthy target")?;
        let server = in_netns(Some(&self.balancer_host), || TcpStream::connect_timeout(target, TIMEOUT))??;
        let copy = |mut from: &TcpStream, mut to: &TcpStream| {
            let _ = io::copy(&mut from, &mut to);
            let _ = to.shutdown(Shutdown::Write);
        };
        thread::scope(|scope| {
            scope.spawn(|| copy(client, &server));
            copy(&server, client);
        });
        Ok(())
    }
}
