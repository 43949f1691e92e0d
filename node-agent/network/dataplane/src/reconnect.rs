//! Connects UDP sockets of other processes to their Service again, so that the socket hook selects another backend.
//!
//! A socket keeps its port, its source address, its cgroup, its queued datagrams and a pending error. With the controllers `net_cls` and
//! `net_prio` of cgroup v1, the kernel gives it the class and the priority of the agent, as to any socket that is passed to a process.

use std::collections::{HashMap, HashSet};
use std::net::UdpSocket;
use std::os::fd::{AsFd as _, RawFd};
use std::{fs, io};

use skep_abi::{Addr, Frontend};

use crate::sys;

/// The cookies and front ends of sockets, by their inodes.
pub(crate) type Sockets = HashMap<u32, (u64, Frontend)>;

/// Returns the cookies of the sockets that were connected again. That fails for those that none of these processes has, and if the Service
/// has no backend.
pub(crate) fn all(processes: &[u32], mut sockets: Sockets) -> HashSet<u64> {
    let mut done = HashSet::new();
    for process in processes {
        if sockets.is_empty() {
            break;
        }
        for (fd, inode) in sockets_of(*process) {
            let Some((cookie, frontend)) = sockets.remove(&inode) else { continue };
            match one(*process, fd, cookie, &frontend) {
                Ok(()) => drop(done.insert(cookie)),
                Err(error) => tracing::debug!(process, fd, %error, "cannot connect a UDP socket again"),
            }
        }
    }
    done
}

/// The descriptors and inodes of a process's sockets; none if it has exited.
fn sockets_of(process: u32) -> impl Iterator<Item = (RawFd, u32)> {
    fs::read_dir(format!("/proc/{process}/fd")).into_iter().flatten().flatten().filter_map(|entry| {
        let target = fs::read_link(entry.path()).ok()?;
        let inode = target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()?;
        Some((entry.file_name().to_str()?.parse().ok()?, inode))
    })
}

fn one(process: u32, fd: RawFd, cookie: u64, frontend: &Frontend) -> io::Result<()> {
    let socket = UdpSocket::from(sys::duplicate(process, fd)?);
    // The hook of `getpeername` shows the front end, in the socket's address family.
    let to = socket.peer_addr()?;
    let found = (sys::socket_cookie(socket.as_fd())?, Addr::from(to.ip()), to.port().to_be());
    if found != (cookie, frontend.addr, frontend.port) {
        return Err(io::Error::other("its owner has closed it or connected it to another address"));
    }
    // Disconnecting it first would release its port.
    socket.connect(to)
}
