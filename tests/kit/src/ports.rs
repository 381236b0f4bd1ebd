//! Ports that belong to a test until it ends, also while none of its programs listens there.
//!
//! A socket that is bound and does not listen holds each port. The kernel then gives the port to no other
//! socket, and refuses connections to it. Servers bind with `SO_REUSEADDR`, so they can listen there all the
//! same.

use std::cell::RefCell;
use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::os::fd::OwnedFd;

use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with, sockopt};

/// Reserved ports are below those that Linux gives to connections, and above those that programs refuse:
/// browsers do not connect to 10080, and MinIO keeps 13333 for its console, also when that is off.
const PORTS: Range<u16> = 14_000..32_000;
const TRIES: usize = 1000;

thread_local! {
    /// Each test has a thread of its own.
    static HELD: RefCell<Vec<OwnedFd>> = RefCell::default();
}

/// The first of `count` ports in a row, which are reserved until this thread ends.
///
/// # Panics
/// When it finds no free ports.
pub fn reserve_ports(ip: Ipv4Addr, count: u16) -> SocketAddr {
    let first = (0..TRIES).find_map(|_| {
        let first = PORTS.start + (RandomState::new().build_hasher().finish() % PORTS.len() as u64) as u16;
        let held: Option<Vec<_>> = (first..first + count).map(|port| hold((ip, port).into())).collect();
        HELD.with_borrow_mut(|all| held.map(|held| all.extend(held)))?;
        Some((ip, first).into())
    });
    first.expect("free ports in a row")
}

/// An address of the loopback that refuses connections, until the test starts a server there.
pub fn reserve_port() -> SocketAddr {
    reserve_ports(Ipv4Addr::LOCALHOST, 1)
}

fn hold(address: SocketAddr) -> Option<OwnedFd> {
    let socket = socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None).ok()?;
    // Without the option, binding fails if another test holds the port.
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
    fn a_reserved_port_serves_its_test_and_no_other() {
        let address = reserve_port();
        for _ in 0..2 {
            assert!(hold(address).is_none());
            assert_eq!(TcpStream::connect(address).unwrap_err().kind(), ErrorKind::ConnectionRefused);
            let _server = TcpListener::bind(address).unwrap();
            TcpStream::connect(address).unwrap();
        }
    }
}
