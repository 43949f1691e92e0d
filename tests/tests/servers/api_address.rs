//! kubectl uses the API address of three servers, while each of them is lost and after a power failure of all.

use std::net::TcpStream;
use std::time::Instant;

use anyhow::{Context, Result};
use skep_tests::TestCluster;
use xtask::bench::failover::api::{Loss, Servers};
use xtask::cluster::program::{AGENT, on_node};
use xtask::kernel;
use xtask::run::{captured, command, text};

mod slow {
    use super::*;

    #[test]
    fn kubectl_works_through_the_api_address_while_servers_are_lost() -> Result<()> {
        let cluster = TestCluster::start_servers_on_nodes(3)?;
        let mut servers = Servers::new(&cluster.config, &cluster.layout).with_context(|| cluster.logs())?;
        clients_keep_their_address(&cluster, &servers)?;
        a_killed_agent_changes_nothing(&cluster, &servers).with_context(|| cluster.logs())?;
        lose_servers(&cluster, &servers).with_context(|| cluster.logs())?;
        servers.power_cycle().with_context(|| cluster.logs())?;
        servers.holder().map(drop)
    }
}

fn clients_keep_their_address(cluster: &TestCluster, servers: &Servers<'_>) -> Result<()> {
    let config = &cluster.config;
    let address = (config.api_address.context("no API address")?, config.secure_port);
    let holder = cluster.node(servers.holder()?.number.into())?;
    let stream = kernel::in_netns(Some(&servers.watcher.client), || TcpStream::connect(address))??;
    let sockets = text(&mut on_node(config, holder, command("ss").arg("-tn")))?;
    assert!(sockets.contains(&stream.local_addr()?.to_string()), "{sockets}");
    Ok(())
}

fn a_killed_agent_changes_nothing(cluster: &TestCluster, servers: &Servers<'_>) -> Result<()> {
    let holder = servers.holder()?;
    let number = holder.number.into();
    cluster.kill_on(number, AGENT.name)?;
    servers.await_kubectl(Instant::now())?;
    cluster.start_agent_on(number)?;
    let status = format!("/api/v1/nodes/node-{number}/proxy/skep/status");
    cluster.wait("the agent", || cluster.api.get(&status).is_ok_and(|answer| answer.status == 200))?;
    assert_eq!(servers.holder()?, holder);
    Ok(())
}

fn lose_servers(cluster: &TestCluster, servers: &Servers<'_>) -> Result<()> {
    let config = &cluster.config;
    for loss in [Loss::Killed, Loss::CutOff] {
        for server in config.all_servers() {
            servers.lose(&server, loss)?;
            // Also on the machine of a server that is down.
            let connected = config.all_servers().filter(|other| loss == Loss::Killed || *other != server);
            for other in connected {
                let mut kubectl = on_node(config, cluster.node(other.number.into())?, &servers.kubectl());
                cluster.wait(&format!("kubectl beside {}", other.name), || captured(&mut kubectl).is_ok())?;
            }
            servers.restore(&server, loss)?;
        }
    }
    for loss in [Loss::Stopped, Loss::Power] {
        let (holder, _) = servers.arrange(true)?;
        servers.lose(&holder, loss)?;
        // A server that stops may have answered kubectl itself, and its node keeps the address until another one takes it.
        cluster.wait("another holder", || servers.holder().is_ok_and(|new| new != holder))?;
        servers.restore(&holder, loss)?;
        assert_ne!(servers.holder()?, holder, "{loss:?}: the address does not move back");
    }
    Ok(())
}
