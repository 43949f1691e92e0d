//! The types of the values that settings have.

/// Type of a setting's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Any string.
    Text,
    /// A name that is valid in DNS.
    Domain,
    /// The path of a file that a program reads.
    File,
    /// Any other path.
    Path,
    /// A path, or an empty string for none.
    PathOrNone,
    /// The path of a Unix socket, with or without `unix://`.
    Socket,
    /// A duration with its unit.
    Duration,
    /// A size in bytes.
    Size,
    /// An integer within these inclusive bounds.
    Number(u32, u32),
    /// Number of `-v` flags.
    Count,
    /// One address.
    Address,
    /// One address, or an empty string for none.
    AddressOrNone,
    /// One address, which may have a port, or an empty string for none.
    AddressWithPort,
    /// An address, or one of each family.
    Addresses,
    /// A CIDR, or one of each family.
    Ranges,
    /// Any number of CIDRs, or `primary` for the node's own addresses.
    Networks,
    /// One of these words.
    Choice(&'static [&'static str]),
    /// Several strings, each with a flag of its own.
    List,
    /// Flags of a program.
    Arguments,
    /// Several strings in one flag, separated by commas.
    Joined,
    /// As [`Kind::Joined`], but the daemon has a default, which an empty list replaces.
    JoinedOrNone,
    /// Labels, as `key=value` or by key.
    Labels,
    /// Other pairs of name and value, written like labels.
    Pairs,
    /// Taints, as `key=value:effect`.
    Taints,
    /// URLs by registry.
    Mirrors,
}

impl Kind {
    /// Whether several values may be written as a list.
    #[must_use]
    pub const fn takes_several(self) -> bool {
        matches!(
            self,
            Kind::List
                | Kind::Arguments
                | Kind::Joined
                | Kind::JoinedOrNone
                | Kind::Labels
                | Kind::Pairs
                | Kind::Taints
                | Kind::Mirrors
                | Kind::Addresses
                | Kind::Ranges
                | Kind::Networks
        )
    }

    /// The placeholder of the value in help texts.
    #[must_use]
    pub(crate) const fn placeholder(self) -> &'static str {
        match self {
            Kind::Choice([first, _]) if matches!(first.as_bytes(), b"true") => "BOOL",
            Kind::Text | Kind::Choice(_) | Kind::List => "VALUE",
            Kind::Domain => "NAME",
            Kind::File => "FILE",
            Kind::Path | Kind::PathOrNone => "PATH",
            Kind::Socket => "SOCKET",
            Kind::Duration => "DURATION",
            Kind::Size => "SIZE",
            Kind::Number(..) | Kind::Count => "NUMBER",
            Kind::Address | Kind::AddressOrNone => "IP",
            Kind::AddressWithPort => "IP[:PORT]",
            Kind::Addresses => "IP[,IP]",
            Kind::Ranges | Kind::Networks => "CIDR[,CIDR]",
            Kind::Arguments => "FLAG",
            Kind::Joined | Kind::JoinedOrNone => "VALUE[,VALUE]",
            Kind::Labels | Kind::Pairs => "KEY=VALUE",
            Kind::Taints => "KEY=VALUE:EFFECT",
            Kind::Mirrors => "REGISTRY=URL",
        }
    }
}
