//! Transports and response codes, by which queries are counted.

use hickory_proto::op::ResponseCode;

/// Transport of a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// UDP, where responses have a maximum size.
    Udp,
    /// TCP.
    Tcp,
}

/// Response codes with their own counter.
const CODES: [ResponseCode; 6] = [
    ResponseCode::NoError,
    ResponseCode::NXDomain,
    ResponseCode::ServFail,
    ResponseCode::Refused,
    ResponseCode::FormErr,
    ResponseCode::NotImp,
];

/// Values of the label `rcode`.
pub(crate) const CODE_NAMES: [&str; 7] =
    ["NOERROR", "NXDOMAIN", "SERVFAIL", "REFUSED", "FORMERR", "NOTIMP", "other"];

/// Index of a response code in [`CODE_NAMES`].
pub(crate) fn code_index(code: ResponseCode) -> usize {
    CODES.iter().position(|one| *one == code).unwrap_or(CODES.len())
}
