//! Requests to the kernel's conntrack table and its list of sockets.

use std::io::Read as _;

use socket2::{Domain, Socket, Type};

pub(super) struct Netlink(Socket);

impl Netlink {
    /// A socket in the namespace of this thread.
    pub(super) fn open(protocol: i32) -> Self {
        Self(Socket::new(Domain::from(libc::AF_NETLINK), Type::RAW, Some(protocol.into())).unwrap())
    }

    /// The bodies of all messages that answer a request for a list.
    pub(super) fn list(&self, kind: u16, body: &[u8]) -> Vec<Vec<u8>> {
        self.request(kind, libc::NLM_F_DUMP, body)
    }

    /// Changes or removes something, unless it is gone.
    pub(super) fn change(&self, kind: u16, body: &[u8]) {
        self.request(kind, libc::NLM_F_ACK, body);
    }

    fn request(&self, kind: u16, flags: i32, body: &[u8]) -> Vec<Vec<u8>> {
        let (len, flags) = (16 + body.len() as u32, (libc::NLM_F_REQUEST | flags) as u16);
        let header = [&len.to_ne_bytes()[..], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8]];
        self.0.send(&[&header.concat(), body].concat()).unwrap();
        let (mut bodies, mut buffer) = (Vec::new(), [0; 8192]);
        loop {
            let len = (&self.0).read(&mut buffer).unwrap();
            let mut rest = &buffer[..len];
            while !rest.is_empty() {
                let len = u32::from_ne_bytes(bytes(rest, 0)) as usize;
                if let libc::NLMSG_DONE | libc::NLMSG_ERROR = u16::from_ne_bytes(bytes(rest, 4)).into() {
                    let error = -i32::from_ne_bytes(bytes(rest, 16));
                    assert!(matches!(error, 0 | libc::ENOENT), "netlink request {kind}: error {error}");
                    return bodies;
                }
                bodies.push(rest[16..len].to_vec());
                rest = &rest[len.next_multiple_of(4)..];
            }
        }
    }
}

pub(super) fn bytes<const N: usize>(of: &[u8], at: usize) -> [u8; N] {
    of[at..at + N].try_into().unwrap()
}

/// The value of a nested attribute.
pub(super) fn find<'a>(mut attributes: &'a [u8], path: &[u16]) -> &'a [u8] {
    let Some((kind, inner)) = path.split_first() else { return attributes };
    loop {
        let len = usize::from(u16::from_ne_bytes(bytes(attributes, 0)));
        if u16::from_ne_bytes(bytes(attributes, 2)) & libc::NLA_TYPE_MASK as u16 == *kind {
            return find(&attributes[4..len], inner);
        }
        attributes = &attributes[len.next_multiple_of(4)..];
    }
}

/// An attribute whose value needs no padding.
pub(super) fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    [&(4 + value.len() as u16).to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat()
}
