//! Session affinity: the backends that clients have used, in `AFFINITIES`.

use aya_ebpf::bindings::{BPF_EXIST, BPF_NOEXIST};
use skep_abi::{Account, Affinity, AffinityKey, Owner, Service, Shared};

use crate::conntrack::EEXIST;
use crate::maps::AFFINITIES;
use crate::{shares, skb};

#[inline(always)]
const fn account(service: u32) -> Account {
    Account::of(Shared::Affinities, Owner::service(service))
}

/// Whether a Service port has room for another client.
#[inline(always)]
pub(crate) fn admits(service: u32) -> bool {
    shares::admits(account(service))
}

/// Stores the backend of a new client. Returns 0 if another connection of this client has stored one in the meantime.
#[inline(never)]
pub(crate) fn add(key: &AffinityKey, service: &Service, backend: u32) -> u32 {
    let new = Affinity { backend, last_seen: skb::now(), seconds: service.affinity_seconds };
    match AFFINITIES.insert(key, &new, u64::from(BPF_NOEXIST)) {
        Ok(()) => shares::added(account(key.service)),
        Err(EEXIST) => return 0,
        Err(_) => {}
    }
    1
}

/// Gives a known client another backend.
#[inline(never)]
pub(crate) fn replace(key: &AffinityKey, service: &Service, backend: u32) {
    let new = Affinity { backend, last_seen: skb::now(), seconds: service.affinity_seconds };
    let _ = AFFINITIES.insert(key, &new, u64::from(BPF_EXIST));
}
