//! Ports that stay reserved for a test until it ends, even while none of its programs listens on them.
//!
//! Each port is held by a socket that is bound but not listening. The kernel then assigns the port to no
//! other socket, and refuses connections to it. Servers bind with `SO_REUSEADDR`, so they can still listen on
//! it.

use std::cell::RefCell;
use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::os::fd::OwnedFd;

use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with, sockopt};

/// The range of reserved ports. It is below Linux's ephemeral ports and above the ports that programs refuse:
/// browsers do not connect to 10080, and MinIO reserves 13333 for its console even when that is off.
const PORTS: Range<u16> = 14_000..32_000;
const TRIES: usize = 1000;

thread_local! {
    /// The sockets that hold the current test's ports. Each test runs on its own thread.
    static HELD: RefCell<Vec<OwnedFd>> = RefCell::default();
}

/// Reserves `count` consecutive ports until this thread ends, and returns the first.
///
/// # Panics
/// If no free ports are found.
pub fn reserve_ports(ip: Ipv4Addr, count: u16) -> SocketAddr {
    let first = (0..TRIES).find_map(|_| {
        let first = PORTS.start + (RandomState::new().build_hasher().finish() % PORTS.len() as u64) as u16;
        let held: Option<Vec<_>> = (first..first + count).map(|port| hold((ip, port).into())).collect();
        HELD.with_borrow_mut(|all| held.map(|held| all.extend(held)))?;
        Some((ip, first).into())
    });
    first.expect("free ports in a row")
}

/// Reserves a loopback address, which refuses connections until the test starts a server on it.
pub fn reserve_port() -> SocketAddr {
    reserve_ports(Ipv4Addr::LOCALHOST, 1)
}

fn hold(address: SocketAddr) -> Option<OwnedFd> {
    let socket = socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None).ok()?;
    // Bind before setting `SO_REUSEADDR`, so that binding fails if another test holds the port.
    bind(&socket, &address).ok()?;
    sockopt::set_socket_reuseaddr(&socket, true).ok()?;
    Some(socket)
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn reserved_port_can_be_listened_on_but_not_reserved_again() {
        let address = reserve_port();
        for _ in 0..2 {
            assert!(hold(address).is_none());
            assert_eq!(TcpStream::connect(address).unwrap_err().kind(), ErrorKind::ConnectionRefused);
            let _server = TcpListener::bind(address).unwrap();
            TcpStream::connect(address).unwrap();
        }
    }
}
