//! Checks that the kernel's neighbour tables have room for the nodes on this machine's networks. Entries for pods and for the tunnel are
//! permanent, and do not count towards the limit.

use std::collections::BTreeSet;
use std::io::Read as _;
use std::path::Path;

/// Bytes that are read of a routing table, enough for 25,000 routes. A router may have a million.
const MAX_BYTES: u64 = 4 << 20;

/// An IP family with its routing table in `/proc/net`, and the table's columns with the next hop and the interface.
const FAMILIES: [(&str, &str, usize, usize); 2] = [("ipv4", "route", 2, 0), ("ipv6", "ipv6_route", 4, 9)];

/// A warning for each neighbour table that the next hops of routes fill to three quarters. `proc` is the mount point of procfs. Only the
/// machine's first network namespace shows the limits.
#[must_use]
pub fn warnings(proc: &Path) -> Vec<String> {
    let read = |path: String| {
        let mut text = String::new();
        std::fs::File::open(proc.join(path)).ok()?.take(MAX_BYTES).read_to_string(&mut text).ok()?;
        Some(text)
    };
    let check = |(family, table, hop, interface): (&str, &str, usize, usize)| {
        let limit: usize = read(format!("sys/net/{family}/neigh/default/gc_thresh3"))?.trim().parse().ok()?;
        let hops = next_hops(&read(format!("net/{table}"))?, hop, interface);
        let (setting, size) =
            (format!("net.{family}.neigh.default.gc_thresh"), (hops * 2).next_power_of_two());
        (hops * 4 > limit * 3).then(|| {
            format!(
                "the neighbour table has room for {limit} entries, and routes lead to {hops} neighbours; packets to further ones are \
                 dropped: run `sysctl -w {setting}2={size} {setting}3={}` and add both to /etc/sysctl.d",
                size * 2
            )
        })
    };
    FAMILIES.into_iter().filter_map(check).collect()
}

/// Number of different next hops in a routing table, without those on Skep's own interfaces.
fn next_hops(table: &str, hop: usize, interface: usize) -> usize {
    let hops = table.lines().filter_map(|line| {
        let columns: Vec<&str> = line.split_whitespace().collect();
        let (hop, interface) = (*columns.get(hop)?, *columns.get(interface)?);
        let is_address = u128::from_str_radix(hop, 16).is_ok_and(|address| address != 0);
        (is_address && !interface.starts_with("skep")).then_some((hop, interface))
    });
    hops.collect::<BTreeSet<_>>().len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearly_full_neighbour_tables_are_reported_with_the_remedy() {
        let proc = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let file = proc.path().join(path);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, text).unwrap();
        };
        let routes = |nodes: u32, interface: &str| {
            let v4 = (0..=nodes).map(|n| format!("{interface}\t{n:08X}\t{n:08X}\t0003\n"));
            write("net/route", &format!("Iface\tDestination\tGateway\n{}", v4.collect::<String>().repeat(2)));
            let v6 = (0..=nodes).map(|n| format!("{n:032x} 40 {:032x} 00 {n:032x} 0 0 0 3 {interface}\n", 0));
            write("net/ipv6_route", &v6.collect::<String>());
            warnings(proc.path())
        };
        assert_eq!(routes(5000, "eth0"), [""; 0], "the limits are not visible");
        write("sys/net/ipv4/neigh/default/gc_thresh3", "1024\n");
        write("sys/net/ipv6/neigh/default/gc_thresh3", "4096\n");
        assert_eq!((routes(768, "eth0").len(), routes(769, "eth0").len()), (0, 1));
        assert_eq!(routes(5000, "skep-vxlan"), [""; 0]);
        let both = routes(5000, "eth0");
        assert!(
            both[0].contains("5000 neighbours") && both[0].contains("ipv4.neigh.default.gc_thresh3=32768"),
            "{both:?}"
        );
        assert!(both[1].contains("net.ipv6.neigh.default.gc_thresh2=16384"), "{both:?}");
    }
}
