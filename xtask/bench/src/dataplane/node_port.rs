//! Short connections through a node port to endpoints on other nodes, at a given rate.
//!
//! Sockets would need more processors for that than small machines have. So this program plays clients and endpoints itself: it has the
//! kernel run the node's programs on each packet (`BPF_PROG_TEST_RUN`), as on their way in and out of the uplink, and checks the result.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use aya::programs::{SchedClassifier, TestRun as _, TestRunOptions};
use skep_abi::conntrack::tcp_flags::{ACK, FIN, SYN};
use skep_abi::proto;

use crate::print;

const USAGE: &str = "usage: skep-bench-dataplane node-port PROGRAMS UPLINK ADDRESS:PORT RATE SECONDS";
/// `TC_ACT_SHOT`.
const DROP: u32 = 2;
/// Connections between two looks at the clock.
const BURST: u64 = 100;

/// A TCP segment without data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Segment {
    from: SocketAddrV4,
    to: SocketAddrV4,
}

/// Offsets in an Ethernet frame.
const IP: usize = 14;
const TCP: usize = IP + 20;
const END: usize = TCP + 20;

impl Segment {
    fn reply(self) -> Self {
        Segment { from: self.to, to: self.from }
    }

    /// The frame, without checksums: the programs update them, but do not verify them.
    fn frame(self, flags: u8) -> [u8; END] {
        let mut frame = [0; END];
        frame[IP - 2..IP].copy_from_slice(&0x0800_u16.to_be_bytes());
        frame[IP..IP + 10].copy_from_slice(&[0x45, 0, 0, (END - IP) as u8, 0, 0, 0x40, 0, 64, proto::TCP]);
        for (at, end) in [self.from, self.to].into_iter().enumerate() {
            frame[IP + 12 + 4 * at..][..4].copy_from_slice(&end.ip().octets());
            frame[TCP + 2 * at..][..2].copy_from_slice(&end.port().to_be_bytes());
        }
        // Each side begins with the sequence number 0, which its SYN takes.
        (frame[TCP + 7], frame[TCP + 11]) = (u8::from(flags & SYN == 0), u8::from(flags & ACK != 0));
        frame[TCP + 12..TCP + 14].copy_from_slice(&[0x50, flags]);
        frame
    }

    fn read(frame: &[u8; END]) -> Self {
        let [from, to] = [0, 1].map(|at| {
            let ip: [u8; 4] = std::array::from_fn(|byte| frame[IP + 12 + 4 * at + byte]);
            SocketAddrV4::new(ip.into(), u16::from_be_bytes([frame[TCP + 2 * at], frame[TCP + 2 * at + 1]]))
        });
        Segment { from, to }
    }
}

/// The programs at a node's uplink.
struct Uplink {
    /// Ingress and egress.
    programs: [SchedClassifier; 2],
    /// `struct __sk_buff` with the interface's index.
    context: [u8; 192],
}

impl Uplink {
    fn open(programs: &Path, name: &str) -> Result<Self> {
        let program = |name: &str| SchedClassifier::from_pin(programs.join(name)).context(name.to_owned());
        let index = nix::net::if_::if_nametoindex(name).with_context(|| format!("interface {name}"))?;
        let mut context = [0; 192];
        context[40..44].copy_from_slice(&index.to_ne_bytes());
        Ok(Uplink { programs: [program("skep_from_net")?, program("skep_to_net")?], context })
    }

    /// A segment that arrives at the node, as it leaves again; `None` if it is dropped.
    fn forward(&self, segment: Segment, flags: u8) -> Result<Option<Segment>> {
        let mut frame = segment.frame(flags);
        for program in &self.programs {
            let arrived = frame;
            let result = program.test_run(TestRunOptions {
                data_in: Some(&arrived),
                data_out: Some(&mut frame),
                ctx_in: Some(&self.context),
                ..TestRunOptions::default()
            })?;
            if result.return_value == DROP {
                return Ok(None);
            }
        }
        Ok(Some(Segment::read(&frame)))
    }

    /// Waits until the agent has written the Service and its endpoints into the maps.
    fn await_service(&self, to: SocketAddrV4) -> Result<()> {
        let request = Segment { from: SocketAddrV4::new(Ipv4Addr::new(198, 19, 0, 1), 1024), to };
        for _ in 0..600 {
            if self
                .forward(request, SYN)?
                .is_some_and(|sent| sent.from.ip() == to.ip() && sent.to.ip() != request.from.ip())
            {
                return Ok(());
            }
            thread::sleep(Duration::from_millis(50));
        }
        bail!("the node did not serve {to} within 30 s")
    }

    /// Opens and closes a connection; returns false if its first packet is dropped. Other faults are errors.
    fn connect(&self, request: Segment) -> Result<bool> {
        let Some(sent) = self.forward(request, SYN)? else { return Ok(false) };
        let is_translated = sent.from.ip() == request.to.ip() && sent.to.ip() != request.to.ip();
        ensure!(is_translated, "{request:?} did not get DNAT and SNAT: {sent:?}");
        // The client's FIN also acknowledges the server's SYN. The last ACK would change nothing in the table.
        for (segment, flags, expected) in [
            (sent.reply(), SYN | ACK, request.reply()),
            (request, FIN | ACK, sent),
            (sent.reply(), FIN | ACK, request.reply()),
        ] {
            let found = self.forward(segment, flags)?;
            ensure!(found == Some(expected), "{segment:?} became {found:?} instead of {expected:?}");
        }
        Ok(true)
    }
}

/// The client of a connection, in 198.18.0.0/16. No two of the first four billion are the same, so none reuses an entry of the table.
fn client(number: u64) -> SocketAddrV4 {
    let [.., high, low] = number.to_be_bytes();
    SocketAddrV4::new(Ipv4Addr::new(198, 18, high, low), 1024 + ((number >> 16) % 64_000) as u16)
}

/// Prints the rate that was reached, and the number of refused connections.
pub(crate) fn run(arguments: &[String]) -> Result<()> {
    let [programs, uplink, to, rate, seconds] = arguments else { bail!(USAGE) };
    let uplink = Uplink::open(Path::new(programs), uplink)?;
    let (to, rate): (SocketAddrV4, f64) = (to.parse().context(USAGE)?, rate.parse().context(USAGE)?);
    let duration = Duration::from_secs(seconds.parse().context(USAGE)?);
    uplink.await_service(to)?;
    let (begun, mut opened, mut refused) = (Instant::now(), 0, 0_u32);
    while begun.elapsed() < duration {
        thread::sleep(Duration::from_secs_f64(opened as f64 / rate).saturating_sub(begun.elapsed()));
        for number in opened..opened + BURST {
            refused += u32::from(!uplink.connect(Segment { from: client(number), to })?);
        }
        opened += BURST;
    }
    print("rate", opened as f64 / begun.elapsed().as_secs_f64(), "1/s");
    print("refused", f64::from(refused), "");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn frame_has_the_ends_of_its_segment() {
        let segment = Segment { from: client(70_000), to: "192.0.2.1:30080".parse().unwrap() };
        assert_eq!(Segment::read(&segment.frame(SYN)), segment);
    }

    #[test]
    fn no_client_is_used_twice() {
        assert_eq!((0..70_000).map(client).collect::<BTreeSet<_>>().len(), 70_000);
    }
}
