//! The tables of `iptables-legacy`, read from the kernel as that program does. Constants are from `linux/netfilter_ipv4/ip_tables.h` and
//! its counterpart for IPv6.

use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};

use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};

use super::{ChainName, IpFamily};

// Socket options.
const GET_INFO: libc::c_int = 64;
const GET_ENTRIES: libc::c_int = 65;

/// Length of the table's name, with which the values of both options begin.
const NAME_LEN: usize = 32;

// Offsets in `struct ipt_getinfo`, and its length. Each hook has the offsets of its first rule and of its policy among the entries.
const VALID_HOOKS: usize = 32;
const FIRST_RULES: usize = 36;
const POLICIES: usize = 56;
const SIZE: usize = 80;
const INFO_LEN: usize = 84;

/// Offset of the entries in `struct ipt_get_entries`.
const ENTRIES: usize = 40;
/// Offset of the verdict in `struct xt_standard_target`, which follows the entry of a policy.
const VERDICT: usize = 32;
/// That verdict for `NF_ACCEPT`.
const ACCEPT: u32 = (-2_i32).cast_unsigned();

/// The hooks of forwarded packets, with their chains.
const HOOKS: [(usize, &str); 3] = [(0, "PREROUTING"), (2, "FORWARD"), (4, "POSTROUTING")];

/// The chains of this network namespace that forwarded packets pass, and that have rules or a policy which drops packets.
///
/// # Errors
/// When the kernel refuses to list them.
pub fn legacy_chains(family: IpFamily) -> io::Result<Vec<ChainName>> {
    let (domain, level, entry_len) = match family {
        IpFamily::V4 => (AddressFamily::Inet, libc::SOL_IP, 112),
        IpFamily::V6 => (AddressFamily::Inet6, libc::SOL_IPV6, 168),
    };
    // A request for any other table would create it.
    let tables =
        match std::fs::read_to_string(format!("/proc/thread-self/net/{}_tables_names", family.name())) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            tables => tables?,
        };
    let mut all = Vec::new();
    for name in tables.lines() {
        let socket = socket(domain, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None)?;
        let used = (Table { name, socket, level, entry_len }).used_chains()?;
        all.extend(
            used.into_iter()
                .map(|chain| ChainName { table: family.legacy_table(name), chain: chain.to_owned() }),
        );
    }
    Ok(all)
}

struct Table<'a> {
    name: &'a str,
    socket: OwnedFd,
    /// Level of the socket options.
    level: libc::c_int,
    /// Length of `struct ipt_entry` or `struct ip6t_entry`.
    entry_len: usize,
}

impl Table<'_> {
    fn used_chains(&self) -> io::Result<Vec<&'static str>> {
        let info = self.get(GET_INFO, vec![0; INFO_LEN])?;
        let offset = |list: usize, hook: usize| word(&info, list + 4 * hook) as usize;
        let size = word(&info, SIZE);
        let mut request = [&[0; NAME_LEN][..], &size.to_ne_bytes()].concat();
        request.resize(ENTRIES + size as usize, 0);
        let entries = self.get(GET_ENTRIES, request)?;
        let policy = |hook| word(&entries, ENTRIES + offset(POLICIES, hook) + self.entry_len + VERDICT);
        let is_used = |hook| offset(FIRST_RULES, hook) != offset(POLICIES, hook) || policy(hook) != ACCEPT;
        let hooks = HOOKS.into_iter().filter(|(hook, _)| word(&info, VALID_HOOKS) & (1 << hook) != 0);
        Ok(hooks.filter(|(hook, _)| is_used(*hook)).map(|(_, chain)| chain).collect())
    }

    /// Reads a socket option, whose value the kernel reads first.
    fn get(&self, option: libc::c_int, mut value: Vec<u8>) -> io::Result<Vec<u8>> {
        value.iter_mut().zip(self.name.bytes().take(NAME_LEN - 1)).for_each(|(to, byte)| *to = byte);
        let (socket, mut len) = (self.socket.as_raw_fd(), value.len() as libc::socklen_t);
        // SAFETY: both pointers are to live values, and `len` is the length of the first.
        #[allow(unsafe_code)]
        let ret =
            unsafe { libc::getsockopt(socket, self.level, option, value.as_mut_ptr().cast(), &raw mut len) };
        if ret == 0 { Ok(value) } else { Err(io::Error::last_os_error()) }
    }
}

/// The number at an offset; zero beyond the end.
fn word(bytes: &[u8], at: usize) -> u32 {
    bytes.get(at..).and_then(<[u8]>::first_chunk).map_or(0, |word| u32::from_ne_bytes(*word))
}
