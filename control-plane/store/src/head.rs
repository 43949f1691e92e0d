//! The metadata that checkpoints and snapshots store before the keys.
//!
//! ```text
//! head := revision:u64 compacted:u64 live:u64 digest:u64 last_log membership [requests]
//! ```
//!
//! The remembered requests are there since version 2 of both formats.

use crate::{
    codec::{self, Malformed, Reader},
    mvcc::Fingerprint,
    requests::Requests,
    types::{LogId, StoredMembership},
};

/// The latest version of both formats.
pub(crate) const VERSION: u32 = 2;
/// The version without remembered requests, which is only read.
const PLAIN_VERSION: u32 = 1;

/// The head of a state.
#[derive(Debug)]
pub(crate) struct Head {
    pub(crate) fingerprint: Fingerprint,
    pub(crate) applied: Option<LogId>,
    pub(crate) membership: StoredMembership,
    pub(crate) requests: Requests,
}

pub(crate) fn put(
    out: &mut Vec<u8>,
    fingerprint: Fingerprint,
    applied: Option<&LogId>,
    membership: &StoredMembership,
    requests: &Requests,
) {
    let Fingerprint { revision, compacted, live, digest } = fingerprint;
    for n in [revision, compacted, live, digest] {
        codec::put_u64(out, n);
    }
    codec::put_opt_log_id(out, applied);
    codec::put_stored_membership(out, membership);
    requests.encode(out);
}

/// Reads the head of a file of this version.
pub(crate) fn read(r: &mut Reader<'_>, version: u32) -> Result<Head, Malformed> {
    Ok(Head {
        fingerprint: Fingerprint {
            revision: r.u64()?,
            compacted: r.u64()?,
            live: r.u64()?,
            digest: r.u64()?,
        },
        applied: codec::opt_log_id(r)?,
        membership: codec::stored_membership(r)?,
        requests: if version > PLAIN_VERSION { Requests::decode(r)? } else { Requests::default() },
    })
}
