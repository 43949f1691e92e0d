//! A capture as pcapng. Its first interface has the packets that the pod has sent and received, and its second one those that Skep has
//! dropped. Pure: no clock or I/O.

use etherparse::{LaxNetSlice, LaxSlicedPacket, TransportSlice};
use pcap_file::DataLink;
use pcap_file::pcapng::blocks::enhanced_packet::{EnhancedPacketBlock, EnhancedPacketOption};
use pcap_file::pcapng::blocks::interface_description::{
    InterfaceDescriptionBlock, InterfaceDescriptionOption,
};
use pcap_file::pcapng::blocks::interface_statistics::{InterfaceStatisticsBlock, InterfaceStatisticsOption};
use pcap_file::pcapng::blocks::opt_common::CommonOption;
use pcap_file::pcapng::{PcapNgWriteError, PcapNgWriter};
use skep_abi::DropReason;
use skep_abi::capture::DroppedPacket;
use skep_abi::pod::DIR_RX;
use skep_dataplane::Tapped;
use skep_reports::CaptureQuery;
use std::borrow::Cow;
use std::net::IpAddr;
use std::time::Duration;

/// The EtherTypes of IPv4 and IPv6.
const IP: [u16; 2] = [0x0800, 0x86dd];
/// Length of the header of `LINKTYPE_LINUX_SLL`, which stands for those of all kinds of interfaces.
const LINK_HEADER: usize = 16;

type Result<T = ()> = std::result::Result<T, PcapNgWriteError>;

/// A file while it is written.
pub(super) struct File {
    writer: PcapNgWriter<Vec<u8>>,
    query: CaptureQuery,
    /// The size of all blocks.
    len: usize,
}

/// Whether a packet, from its IP header on, meets the conditions.
fn admits(query: &CaptureQuery, bytes: &[u8]) -> bool {
    let Ok(LaxSlicedPacket { net: Some(net), transport, .. }) = LaxSlicedPacket::from_ip(bytes) else {
        return false;
    };
    let (addresses, payload): ([IpAddr; 2], _) = match &net {
        LaxNetSlice::Ipv4(ip) => {
            ([ip.header().source_addr().into(), ip.header().destination_addr().into()], ip.payload())
        }
        LaxNetSlice::Ipv6(ip) => {
            ([ip.header().source_addr().into(), ip.header().destination_addr().into()], ip.payload())
        }
        LaxNetSlice::Arp(_) => return false,
    };
    let ports = match transport {
        Some(TransportSlice::Tcp(tcp)) => Some([tcp.source_port(), tcp.destination_port()]),
        Some(TransportSlice::Udp(udp)) => Some([udp.source_port(), udp.destination_port()]),
        _ => None,
    };
    query.admits(addresses, payload.ip_number.0, ports)
}

impl File {
    pub(super) fn new(pod: &str, query: CaptureQuery) -> Result<Self> {
        let mut writer = PcapNgWriter::new(Vec::new())?;
        for (name, linktype, header) in
            [(pod, DataLink::LINUX_SLL, LINK_HEADER as u32), ("dropped", DataLink::RAW, 0)]
        {
            let options = vec![InterfaceDescriptionOption::IfName(name.into())];
            let snaplen = (query.snap_length + header).min(CaptureQuery::MAX_SNAP_LENGTH);
            writer.write_pcapng_block(InterfaceDescriptionBlock { linktype, snaplen, options })?;
        }
        Ok(File { len: writer.get_ref().len(), writer, query })
    }

    /// Whether it has reached its size, so that it takes no more packets.
    pub(super) fn is_full(&self) -> bool {
        self.len >= self.query.bytes as usize
    }

    /// The number of bytes that [`File::take`] would return.
    pub(super) fn waiting(&self) -> usize {
        self.writer.get_ref().len()
    }

    /// What was written since the last call.
    pub(super) fn take(&mut self) -> Vec<u8> {
        std::mem::take(self.writer.get_mut())
    }

    fn snap<'a>(&self, bytes: &'a [u8]) -> &'a [u8] {
        bytes
            .get(
                ..(self.query.snap_length as usize).min(CaptureQuery::MAX_SNAP_LENGTH as usize - LINK_HEADER),
            )
            .unwrap_or(bytes)
    }

    fn write(&mut self, block: EnhancedPacketBlock<'_>) -> Result {
        if !self.is_full() {
            self.len += self.writer.write_pcapng_block(block)?;
        }
        Ok(())
    }

    /// Adds a packet that the pod has sent or received, if it is wanted.
    pub(super) fn add(&mut self, packet: &Tapped, buffer: &[u8]) -> Result {
        let bytes = buffer.get(..packet.len).unwrap_or(buffer);
        let is_wanted =
            !self.query.has_filter() || (IP.contains(&packet.protocol) && admits(&self.query, bytes));
        if self.query.only_drops || !is_wanted {
            return Ok(());
        }
        let header = [packet.kind.into(), packet.hardware, if packet.sender.is_some() { 6 } else { 0 }]
            .map(u16::to_be_bytes);
        let (sender, protocol) = (packet.sender.unwrap_or_default(), packet.protocol.to_be_bytes());
        let data = [header.as_flattened(), &sender, &[0; 2], &protocol, self.snap(bytes)].concat().into();
        let original_len = (LINK_HEADER + packet.len) as u32;
        self.write(EnhancedPacketBlock {
            interface_id: 0,
            timestamp: packet.at,
            original_len,
            data,
            options: Vec::new(),
        })
    }

    /// Adds a dropped packet with its reason as a comment, if it is wanted.
    pub(super) fn add_dropped(&mut self, at: Duration, packet: &DroppedPacket) -> Result {
        if self.query.has_filter() && !admits(&self.query, packet.copied()) {
            return Ok(());
        }
        let reason = u8::try_from(packet.reason)
            .ok()
            .and_then(DropReason::from_number)
            .map_or("unknown", DropReason::name);
        let direction = if packet.direction == u32::from(DIR_RX) { "ingress" } else { "egress" };
        let comment = CommonOption::Comment(format!("dropped: {reason} ({direction})").into());
        self.write(EnhancedPacketBlock {
            interface_id: 1,
            timestamp: at,
            original_len: packet.len,
            data: Cow::Borrowed(self.snap(packet.copied())),
            options: vec![EnhancedPacketOption::Common(comment)],
        })
    }

    /// Adds the numbers of packets that each interface has missed until now. A reason marks the end of the file.
    pub(super) fn add_statistics(&mut self, at: Duration, missed: [u64; 2], reason: Option<&str>) -> Result {
        for (interface_id, missed) in (0..).zip(missed) {
            let comment =
                reason.map(|reason| InterfaceStatisticsOption::Common(CommonOption::Comment(reason.into())));
            let options = [InterfaceStatisticsOption::IsbOsDrop(missed)].into_iter().chain(comment).collect();
            self.writer.write_pcapng_block(InterfaceStatisticsBlock {
                interface_id,
                timestamp: at,
                options,
            })?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use etherparse::PacketBuilder;
    use pcap_file::pcapng::{Block, PcapNgParser};

    /// The lengths of the packets that a query keeps of some, as they are stored and as they were.
    fn kept(query: &str) -> Vec<(usize, u32)> {
        let mut packets = [Vec::new(), Vec::new(), Vec::new()];
        PacketBuilder::ipv4([10, 0, 0, 1], [10, 0, 0, 2], 9)
            .tcp(40_000, 80, 0, 0)
            .write(&mut packets[0], &[0; 60])
            .unwrap();
        PacketBuilder::ipv6([1; 16], [2; 16], 9).udp(53, 40_000).write(&mut packets[1], &[0; 152]).unwrap();
        packets[2].resize(28, 0x45);
        let mut file = File::new("a/b", CaptureQuery::parse(query).unwrap()).unwrap();
        for (bytes, protocol) in packets.iter().zip([IP[0], IP[1], 0x0806]) {
            file.add(&Tapped { len: bytes.len(), protocol, ..Tapped::default() }, bytes).unwrap();
        }
        let bytes = file.take();
        let (mut rest, mut parser) = PcapNgParser::new(&bytes).unwrap();
        let mut lengths = Vec::new();
        while !rest.is_empty() {
            let (next, block) = parser.next_block(rest).unwrap();
            if let Block::EnhancedPacket(packet) = block {
                lengths.push((packet.data.len() - LINK_HEADER, packet.original_len - LINK_HEADER as u32));
            }
            rest = next;
        }
        lengths
    }

    #[test]
    fn conditions_and_limits_select_packets() {
        let (tcp, udp, arp) = ((100, 100), (200, 200), (28, 28));
        for (query, expected) in [
            ("", &[tcp, udp, arp][..]),
            ("port=40000", &[tcp, udp]),
            ("port=40000&protocol=17", &[udp]),
            ("peer=10.0.0.2&peer=101::/16", &[tcp, udp]),
            ("peer=10.0.0.2&port=53", &[]),
            ("drops", &[]),
            ("snap=64&port=80", &[(64, 100)]),
            ("bytes=150", &[tcp]),
        ] {
            assert_eq!(kept(query), expected, "{query}");
        }
    }
}
