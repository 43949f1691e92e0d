//! Pure: reads the messages of a peer (RFC 4271), and writes all but the body of UPDATE.

use crate::failure::Notification;
use crate::model::Family;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;

const MARKER: [u8; 16] = [0xff; 16];
const HEADER: usize = 19;
/// The longest body of a message.
pub(crate) const MAX_BODY: usize = 4096 - HEADER;
const VERSION: u8 = 4;
/// Stands for an AS number that does not fit into two bytes (RFC 6793).
const AS_TRANS: u16 = 23456;

const OPEN: u8 = 1;
pub(crate) const UPDATE: u8 = 2;
const NOTIFICATION: u8 = 3;
pub(crate) const KEEPALIVE: u8 = 4;
const ROUTE_REFRESH: u8 = 5;

/// The optional parameter of OPEN that has capabilities (RFC 5492).
const CAPABILITIES: u8 = 2;
const CAN_MULTIPROTOCOL: u8 = 1;
const CAN_REFRESH: u8 = 2;
const CAN_RESTART: u8 = 64;
const CAN_FOUR_BYTE_AS: u8 = 65;

/// A message of the peer.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Message {
    Open(Open),
    /// Its routes are not read.
    Update,
    Notification(Notification),
    Keepalive,
    /// A request for all routes of a family (RFC 2918); `None` for an unknown family.
    Refresh(Option<Family>),
}

/// An OPEN message.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Open {
    pub(crate) asn: u32,
    pub(crate) hold_time: u16,
    pub(crate) identifier: Ipv4Addr,
    pub(crate) families: BTreeSet<Family>,
    pub(crate) has_four_byte_as: bool,
    pub(crate) restart: Option<GracefulRestart>,
}

/// The capability of RFC 4724. It lacks the bit of RFC 8538, with which a peer would keep the routes after the hold time, too.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct GracefulRestart {
    pub(crate) seconds: u16,
    pub(crate) has_restarted: bool,
    pub(crate) is_forwarding_kept: bool,
}

/// An AS number for a field of two bytes.
pub(crate) fn two_byte_as(asn: u32) -> u16 {
    u16::try_from(asn).unwrap_or(AS_TRANS)
}

/// Takes the first message from `input`; `None` if it is incomplete. An error is what the peer is told.
pub(crate) fn read(input: &mut &[u8]) -> Result<Option<Message>, Notification> {
    let Some(&[ref marker @ .., high, low, kind]) = input.first_chunk::<HEADER>() else { return Ok(None) };
    if *marker != MARKER {
        return Err(Notification::NOT_SYNCHRONIZED);
    }
    let allowed = match kind {
        OPEN => 10..=MAX_BODY,
        UPDATE | ROUTE_REFRESH => 4..=MAX_BODY,
        NOTIFICATION => 2..=MAX_BODY,
        KEEPALIVE => 0..=0,
        _ => return Err(Notification::BAD_TYPE.about(&[kind])),
    };
    let length = usize::from(u16::from_be_bytes([high, low]));
    if !length.checked_sub(HEADER).is_some_and(|body| allowed.contains(&body)) {
        return Err(Notification::BAD_LENGTH.about(&[high, low]));
    }
    let Some(mut body) = input.split_off(..length).and_then(|all| all.get(HEADER..)) else { return Ok(None) };
    Ok(Some(match (kind, body) {
        (OPEN, _) => Message::Open(Open::read(body)?),
        (UPDATE, _) => {
            // Withdrawn routes and attributes. No other error in an UPDATE is worth the session (RFC 7606).
            sized(&mut body, 2)
                .and_then(|_| sized(&mut body, 2))
                .ok_or(Notification::MALFORMED_ATTRIBUTES)?;
            Message::Update
        }
        (NOTIFICATION, &[code, subcode, ..]) => {
            Message::Notification(Notification { code: [code, subcode], data: Vec::new() })
        }
        (ROUTE_REFRESH, &[high, low, _, safi, ..]) => Message::Refresh(Family::from_code([high, low, safi])),
        _ => Message::Keepalive,
    }))
}

/// Takes a field that begins with its length, in `width` bytes.
fn sized<'a>(input: &mut &'a [u8], width: usize) -> Option<&'a [u8]> {
    let length = input.split_off(..width)?.iter().fold(0, |length, byte| length << 8 | usize::from(*byte));
    input.split_off(..length)
}

/// Splits `input` into fields with a type of one byte and a length of `width` bytes.
fn typed(mut input: &[u8], width: usize) -> Result<Vec<(u8, &[u8])>, Notification> {
    let mut fields = Vec::new();
    while let Some(kind) = input.split_off_first() {
        fields.push((*kind, sized(&mut input, width).ok_or(Notification::MALFORMED_OPEN)?));
    }
    Ok(fields)
}

impl Open {
    /// Reads the body. Of the capability for graceful restart, only its presence matters.
    fn read(body: &[u8]) -> Result<Self, Notification> {
        let &[VERSION, as_high, as_low, hold_high, hold_low, a, b, c, d, ref parameters @ ..] = body else {
            return Err(Notification::UNSUPPORTED_VERSION.about(&[0, VERSION]));
        };
        let mut open = Self {
            asn: u16::from_be_bytes([as_high, as_low]).into(),
            hold_time: u16::from_be_bytes([hold_high, hold_low]),
            identifier: Ipv4Addr::new(a, b, c, d),
            families: BTreeSet::new(),
            has_four_byte_as: false,
            restart: None,
        };
        let mut is_multiprotocol = false;
        for capability in capabilities(parameters)? {
            match capability {
                (CAN_MULTIPROTOCOL, &[high, low, _, safi]) => {
                    is_multiprotocol = true;
                    open.families.extend(Family::from_code([high, low, safi]));
                }
                (CAN_FOUR_BYTE_AS, &[a, b, c, d]) => {
                    (open.asn, open.has_four_byte_as) = (u32::from_be_bytes([a, b, c, d]), true);
                }
                (CAN_MULTIPROTOCOL | CAN_FOUR_BYTE_AS, _) => return Err(Notification::MALFORMED_OPEN),
                (CAN_RESTART, _) => open.restart = Some(GracefulRestart::default()),
                _ => {}
            }
        }
        if !is_multiprotocol {
            open.families.insert(Family::Ipv4);
        }
        Ok(open)
    }

    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        let mut capabilities = Vec::new();
        let mut add =
            |code: u8, value: &[u8]| capabilities.extend([&[code, value.len() as u8], value].concat());
        for [high, low, safi] in self.families.iter().map(|family| family.code()) {
            add(CAN_MULTIPROTOCOL, &[high, low, 0, safi]);
        }
        add(CAN_REFRESH, &[]);
        if let Some(restart) = &self.restart {
            let head = u16::from(restart.has_restarted) << 15 | restart.seconds.min(0xfff);
            let flags = u8::from(restart.is_forwarding_kept) << 7;
            let families = self.families.iter().flat_map(|family| family.code().into_iter().chain([flags]));
            add(CAN_RESTART, &head.to_be_bytes().into_iter().chain(families).collect::<Vec<_>>());
        }
        if self.has_four_byte_as {
            add(CAN_FOUR_BYTE_AS, &self.asn.to_be_bytes());
        }
        let length = capabilities.len() as u8;
        let (asn, hold_time) = (two_byte_as(self.asn).to_be_bytes(), self.hold_time.to_be_bytes());
        let parameter = [length + 2, CAPABILITIES, length];
        write(
            out,
            OPEN,
            &[&[VERSION], &asn, &hold_time, &self.identifier.octets(), &parameter, &capabilities],
        );
    }
}

/// Codes and values of the capabilities in the optional parameters of OPEN.
fn capabilities(parameters: &[u8]) -> Result<Vec<(u8, &[u8])>, Notification> {
    let (mut rest, width) = match parameters {
        // Lengths of two bytes (RFC 9072).
        [1..=255, 255, rest @ ..] => (rest, 2),
        _ => (parameters, 1),
    };
    let all = sized(&mut rest, width).filter(|_| rest.is_empty()).ok_or(Notification::MALFORMED_OPEN)?;
    let mut found = Vec::new();
    for (kind, value) in typed(all, width)? {
        if kind != CAPABILITIES {
            return Err(Notification::UNSUPPORTED_PARAMETER);
        }
        found.extend(typed(value, 1)?);
    }
    Ok(found)
}

/// Appends a message whose body consists of `parts`, at most [`MAX_BODY`] bytes.
pub(crate) fn write(out: &mut Vec<u8>, kind: u8, parts: &[&[u8]]) {
    let body = parts.concat();
    out.extend(MARKER);
    out.extend(((HEADER + body.len()) as u16).to_be_bytes());
    out.push(kind);
    out.extend(body);
}

pub(crate) fn write_notification(out: &mut Vec<u8>, notification: &Notification) {
    write(out, NOTIFICATION, &[&notification.code, &notification.data]);
}
