//! Shares of the tables that traffic fills.
//!
//! Each entry has an [`Owner`]. The programs count entries by owner in `USAGE`, and only the agent writes `ALLOWANCES`, so neither needs a
//! lock. The programs apply [`has_room`], which works without an agent. The agent recounts the entries whenever it reads a table, and
//! takes room from the largest owners when smaller ones need it.

/// A table with shares.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Shared {
    /// `CONNTRACK`.
    Connections = 0,
    /// `FLOWS`.
    Flows = 1,
    /// `AFFINITIES`.
    Affinities = 2,
    /// `SOCKETS`.
    Sockets = 3,
}

impl Shared {
    /// All tables, ordered by number.
    pub const ALL: [Self; 4] = [Self::Connections, Self::Flows, Self::Affinities, Self::Sockets];

    /// The name of the map.
    pub const fn map(self) -> &'static str {
        match self {
            Self::Connections => "CONNTRACK",
            Self::Flows => "FLOWS",
            Self::Affinities => "AFFINITIES",
            Self::Sockets => "SOCKETS",
        }
    }
}

/// Whose share an entry uses: a pod's, a Service port's for its external clients, or the node's. Pods of other nodes that use an
/// egress address of this one have theirs among those of Service ports.
///
/// Entries have room for 16 bits. So two pods have one share if their interfaces' indexes are a multiple of 32,767 apart, and so have
/// two in 32,768 Service ports.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Owner(pub u16);

impl Owner {
    /// The node itself, and senders that it does not know.
    pub const NODE: Self = Self(0);
    const SERVICE: u16 = 0x8000;

    /// The pod with this interface.
    #[inline(always)]
    pub const fn pod(ifindex: u32) -> Self {
        Self((ifindex % (Self::SERVICE as u32 - 1)) as u16 + 1)
    }

    /// The Service port with this [`crate::Service::id`].
    #[inline(always)]
    pub const fn service(id: u32) -> Self {
        Self(id as u16 | Self::SERVICE)
    }

    /// The pod of another node with this address. Those of one node differ.
    #[inline(always)]
    pub const fn remote_pod(addr: &crate::Addr) -> Self {
        Self::service(u32::from_be(addr.words[3]) ^ u32::from_be(addr.words[1]).wrapping_mul(0x0101))
    }

    /// Whether it is a pod of this node.
    pub const fn is_pod(self) -> bool {
        self.0 != 0 && self.0 < Self::SERVICE
    }
}

/// Key of `USAGE` and `ALLOWANCES`: an owner's part of a table, or the whole table.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Account(pub u32);

impl Account {
    const WHOLE: u32 = 1 << 16;

    /// The account of an owner.
    #[inline(always)]
    pub const fn of(table: Shared, owner: Owner) -> Self {
        Self((table as u32) << 24 | owner.0 as u32)
    }

    /// The account of all entries of the same table.
    #[inline(always)]
    #[must_use]
    pub const fn whole(self) -> Self {
        Self(self.0 & 0xff00_0000 | Self::WHOLE)
    }

    /// Whether it belongs to this table.
    pub const fn is_in(self, table: Shared) -> bool {
        self.0 >> 24 == table as u32
    }

    /// Its owner; `None` for a whole table.
    pub const fn owner(self) -> Option<Owner> {
        if self.0 & Self::WHOLE == 0 { Some(Owner(self.0 as u16)) } else { None }
    }
}

/// Value of `USAGE`: what the programs have counted. The numbers wrap around.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Entries that they have added.
    pub added: u32,
    /// Entries that they have removed.
    pub deleted: u32,
    /// How often the share had no room.
    pub refused: u32,
    /// For [`Shared::Connections`]: how often no port for SNAT was free.
    pub without_port: u32,
}

impl Usage {
    /// The number of entries, given those that the agent has removed.
    #[inline(always)]
    pub const fn entries(&self, removed: u32) -> u32 {
        let entries = self.added.wrapping_sub(self.deleted).wrapping_sub(removed);
        if entries.cast_signed() < 0 { 0 } else { entries }
    }
}

/// Value of `ALLOWANCES`: what the agent adds to a [`Usage`].
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Allowance {
    /// Entries that the agent has removed, corrected by its recounts. The number wraps around.
    pub removed: u32,
    /// For a whole table, its size. For an owner, the most entries that it may have while the table [`is_tight`]; zero for no limit.
    pub limit: u32,
}

/// Whether a table is so full that shares apply.
#[inline(always)]
pub const fn is_tight(size: u32, used: u32) -> bool {
    used >= size / 4 * 3
}

/// Whether an owner with `own` entries and this [`Allowance::limit`] may add one to a tight table. It must leave as many entries free as
/// it has, but at most a sixteenth of the table. So one owner alone gets nearly all, and there is still room for smaller ones.
#[inline(always)]
pub const fn has_room(size: u32, used: u32, own: u32, limit: u32) -> bool {
    let reserve = if own < size / 16 { own } else { size / 16 };
    size.saturating_sub(used) > reserve && (limit == 0 || own < limit)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The entries that owners get if each takes all it can, one after the other.
    fn greedy(size: u32, owners: usize) -> Vec<u32> {
        let mut used = 0;
        let mut take = |_| {
            let own = (0..).find(|own| is_tight(size, used + own) && !has_room(size, used + own, *own, 0));
            used += own.unwrap();
            own.unwrap()
        };
        (0..owners).map(&mut take).collect()
    }

    #[test]
    fn one_owner_gets_nearly_all_and_leaves_room_for_others() {
        assert_eq!(greedy(262_144, 4), [245_760, 8192, 4096, 2048]);
        assert!(has_room(1024, 800, 99, 100) && !has_room(1024, 800, 100, 100));
    }

    #[test]
    fn counts_survive_wrapping_and_are_never_negative() {
        let usage = Usage { added: 5, deleted: u32::MAX - 1, ..Usage::default() };
        assert_eq!((usage.entries(0), usage.entries(3), usage.entries(9)), (7, 4, 0));
        assert_eq!(usage.entries(10_u32.wrapping_neg()), 17, "the agent has found more entries");
    }

    #[test]
    fn owners_and_accounts_are_told_apart() {
        for number in [0, 1, 32_766, 32_767, 32_768, u32::MAX] {
            let (pod, service) = (Owner::pod(number), Owner::service(number));
            assert!(pod.is_pod() && !service.is_pod() && service != Owner::NODE);
            let account = Account::of(Shared::Flows, service);
            assert_eq!((account.owner(), account.whole().owner()), (Some(service), None));
            assert!(account.whole().is_in(Shared::Flows) && !account.is_in(Shared::Sockets));
        }
    }
}
