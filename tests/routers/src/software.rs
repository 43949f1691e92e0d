//! What differs between the routers. Their configurations are those of docs/bgp.md.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

/// The AS number of all routers.
pub const AS: u32 = 65000;

/// A routing daemon.
#[derive(Clone, Copy, Debug)]
pub enum Software {
    /// BIRD 2.
    Bird,
    /// FRRouting.
    Frr,
}

/// A speaker that a router accepts.
#[derive(Clone, Copy, Debug)]
pub struct Neighbor {
    /// Its address.
    pub address: IpAddr,
    /// Its AS number.
    pub asn: u32,
    /// The password of the session.
    pub password: Option<&'static str>,
}

impl Software {
    /// The directory with its unpacked packages.
    pub(crate) fn files(self) -> PathBuf {
        let target = std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into());
        let package = match self {
            Self::Bird => "bird2",
            Self::Frr => "frr",
        };
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(target).join("tools/routers").join(package)
    }

    pub(crate) fn config(self, neighbors: &[Neighbor]) -> String {
        let mut config = match self {
            Self::Bird => "log stderr all;
                router id 192.0.2.254;
                protocol device {}
                protocol kernel { merge paths; ipv4 { export all; }; }
                protocol kernel { merge paths; ipv6 { export all; }; }\n"
                .to_owned(),
            Self::Frr => {
                format!("router bgp {AS}\n bgp router-id 192.0.2.254\n no bgp ebgp-requires-policy\n")
            }
        };
        for Neighbor { address, asn, password } in neighbors {
            config += &match self {
                Self::Bird => format!(
                    "protocol bgp {{ local as {AS}; neighbor {address} as {asn}; passive; direct; {}
                        ipv4 {{ import all; export none; }}; ipv6 {{ import all; export none; }}; }}\n",
                    password.map(|password| format!("password \"{password}\";")).unwrap_or_default()
                ),
                Self::Frr => format!(
                    " neighbor {address} remote-as {asn}\n neighbor {address} passive\n{} address-family ipv6 unicast\n  \
                     neighbor {address} activate\n exit-address-family\n",
                    password
                        .map(|password| format!(" neighbor {address} password {password}\n"))
                        .unwrap_or_default()
                ),
            };
        }
        config
    }

    /// The command lines of its daemons, each with the socket that it creates in `dir`.
    pub(crate) fn daemons(self, dir: &Path) -> Vec<(String, &'static str)> {
        let dir = dir.display();
        let frr = |daemon: &str, config: &str| {
            let files = format!("-f {config} -i {dir}/{daemon}.pid -z {dir}/zserv.api --vty_socket {dir}");
            format!("{daemon} {files} -P 0 -u root -g root --log stdout")
        };
        match self {
            Self::Bird => vec![("bird -f -c config -s bird.ctl".to_owned(), "bird.ctl")],
            Self::Frr => vec![
                (frr("zebra", "/dev/null"), "zebra.vty"),
                (frr("bgpd", &format!("{dir}/config")), "bgpd.vty"),
            ],
        }
    }

    /// Its control socket, the request for the details of a prefix, and the bytes that end the response.
    pub(crate) fn query(self, prefix: &str) -> (&'static str, String, &'static str) {
        let family = if prefix.contains(':') { "ipv6" } else { "ipv4" };
        match self {
            Self::Bird => ("bird.ctl", format!("show route all {prefix}\n"), "\n0000 "),
            Self::Frr => ("bgpd.vty", format!("show bgp {family} unicast {prefix}\0"), "\0\0\0"),
        }
    }
}
