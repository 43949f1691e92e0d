//! Why there is no session. Each text names the remedy, in the words of a BGPPeer object.

use std::fmt;
use std::net::IpAddr;

/// Why a session has ended, or has not begun.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the texts describe the variants")]
pub enum Failure {
    #[error("the router is unreachable ({0}): check spec.address and the node's routes")]
    Unreachable(String),
    #[error("the router answers neither TCP nor ping: check spec.address, firewalls and the password")]
    Silent,
    #[error("connection refused: start BGP on the router, or check spec.port")]
    Refused,
    #[error(
        "wrong password, probably: the router answers ping, but ignores signed segments; set the same password on both \
         sides, or let the router's firewall pass BGP"
    )]
    WrongPassword,
    #[error(
        "missing password, probably: the router answers ping, but ignores unsigned segments; set spec.passwordKey, \
         or let the router's firewall pass BGP"
    )]
    MissingPassword,
    #[error(
        "the router has no password for this node: it answers only unsigned segments; set the password on the router, or \
         remove spec.passwordKey"
    )]
    UnexpectedPassword,
    #[error("cannot set the password ({0}): the kernel needs CONFIG_TCP_MD5SIG")]
    NoSignatures(String),
    #[error("cannot connect from {0}: set spec.sourceAddress to an address of this node")]
    ForeignSource(IpAddr),
    #[error("the router closed the connection at once: add {0} as a neighbor on the router")]
    Rejected(IpAddr),
    #[error("the connection was lost ({0}): check the router's log")]
    Lost(String),
    #[error("wrong AS: the router is in AS {found}, but spec.peerAS is {expected}; correct one of them")]
    WrongPeerAs { found: u32, expected: u32 },
    #[error(
        "wrong AS: the router does not expect AS {0}; correct spec.localAS or the neighbor's AS on the router"
    )]
    WrongLocalAs(u32),
    #[error(
        "the router accepts no address family of this node: enable IPv4 or IPv6 unicast for the neighbor"
    )]
    NoFamily,
    #[error("the router was silent for the hold time: check the network, or raise spec.holdTimeSeconds")]
    HoldTimeExpired,
    #[error("the router has stopped reading: check its load")]
    Stalled,
    #[error(
        "the router sent an invalid message: {0}; check that spec.address and spec.port lead to a BGP router"
    )]
    Invalid(Notification),
    #[error("the router ended the session: {0}; {remedy}", remedy = .0.remedy())]
    Notified(Notification),
}

impl Failure {
    /// What the peer is told before the connection is closed.
    pub(crate) fn notification(&self) -> Option<Notification> {
        match self {
            Self::WrongPeerAs { .. } => Some(Notification::BAD_PEER_AS),
            Self::NoFamily => Some(Notification::UNSUPPORTED_CAPABILITY),
            Self::HoldTimeExpired => Some(Notification::HOLD_TIMER_EXPIRED),
            Self::Invalid(notification) => Some(notification.clone()),
            _ => None,
        }
    }
}

/// A NOTIFICATION message, which ends a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notification {
    /// Error code and subcode.
    pub code: [u8; 2],
    /// The erroneous field, for some codes.
    pub data: Vec<u8>,
}

impl Notification {
    pub(crate) const NOT_SYNCHRONIZED: Self = Self::new(1, 1);
    pub(crate) const BAD_LENGTH: Self = Self::new(1, 2);
    pub(crate) const BAD_TYPE: Self = Self::new(1, 3);
    pub(crate) const MALFORMED_OPEN: Self = Self::new(2, 0);
    pub(crate) const UNSUPPORTED_VERSION: Self = Self::new(2, 1);
    pub(crate) const BAD_PEER_AS: Self = Self::new(2, 2);
    pub(crate) const BAD_IDENTIFIER: Self = Self::new(2, 3);
    pub(crate) const UNSUPPORTED_PARAMETER: Self = Self::new(2, 4);
    pub(crate) const UNACCEPTABLE_HOLD_TIME: Self = Self::new(2, 6);
    pub(crate) const UNSUPPORTED_CAPABILITY: Self = Self::new(2, 7);
    pub(crate) const MALFORMED_ATTRIBUTES: Self = Self::new(3, 1);
    pub(crate) const HOLD_TIMER_EXPIRED: Self = Self::new(4, 0);
    pub(crate) const UNEXPECTED_IN_OPEN_SENT: Self = Self::new(5, 1);
    pub(crate) const UNEXPECTED_IN_OPEN_CONFIRM: Self = Self::new(5, 2);
    pub(crate) const UNEXPECTED_IN_ESTABLISHED: Self = Self::new(5, 3);
    pub(crate) const PEER_DECONFIGURED: Self = Self::new(6, 3);

    const fn new(code: u8, subcode: u8) -> Self {
        Self { code: [code, subcode], data: Vec::new() }
    }

    pub(crate) fn about(self, field: &[u8]) -> Self {
        Self { data: field.to_vec(), ..self }
    }

    fn name(&self) -> &'static str {
        match self.code {
            [1, _] => "error in a message header",
            [2, 1] => "unsupported version",
            [2, 3] => "bad BGP identifier",
            [2, 6] => "unacceptable hold time",
            [2, 7] => "unsupported capability",
            [2, _] => "error in OPEN",
            [3, _] => "error in UPDATE",
            [4, _] => "hold timer expired",
            [5, _] => "unexpected message",
            [6, 1] => "too many prefixes",
            [6, 2] => "administrative shutdown",
            [6, 3] => "neighbor removed",
            [6, 4] => "administrative reset",
            [6, 5] => "connection rejected",
            [6, 6] => "changed configuration",
            [6, _] => "cease",
            _ => "unknown error",
        }
    }

    fn remedy(&self) -> &'static str {
        match self.code {
            [2, 3] => "the router's ID must differ from the node's IPv4 address",
            [2, 6] | [4, _] => "raise spec.holdTimeSeconds",
            [2, 7] => "enable IPv4 or IPv6 unicast for the neighbor",
            [6, 1] => "raise the neighbor's prefix limit on the router",
            _ => "check the router's log",
        }
    }
}

impl fmt::Display for Notification {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (code {}/{})", self.name(), self.code[0], self.code[1])
    }
}
