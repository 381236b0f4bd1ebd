//! Determines which user runs a local port that does not support TLS.
//!
//! A 0.1.0 service cannot prove that it belongs to the cluster, and any user can listen on its port while it
//! is down. This module therefore asks the kernel which user accepted the connection. It reads the tables in
//! `/proc`, which are slower than netlink but are allowed by the systemd units.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use tokio::net::TcpStream;

use crate::trust::is_local;

const TABLES: [&str; 2] = ["/proc/thread-self/net/tcp", "/proc/thread-self/net/tcp6"];
/// The TCP state codes of an established socket and of a socket whose handshake is not finished.
const CONNECTED: [&str; 2] = ["01", "03"];
const ROOT: u32 = 0;
/// Initial pause between checks of which user owns a socket. A socket has no owner until it is accepted. The
/// pause doubles each time, for a total of two seconds.
const PAUSE_MIN: Duration = Duration::from_millis(2);
const CHECKS_MAX: u32 = 10;

/// Checks that the other end of a connection is on another host, or belongs to a user who can read the secret
/// anyway: the user of this process, root, or the owner of the secret's file.
pub(crate) async fn check(stream: &TcpStream, secret_owner: Option<u32>) -> io::Result<()> {
    let own = stream.local_addr()?;
    let other = stream.peer_addr()?;
    let is_here = is_local(stream) || is_of_this_host(other);
    let trusted = [Some(rustix::process::geteuid().as_raw()), Some(ROOT), secret_owner];
    let refused = |who: &str| {
        let why = format!("the program at that address does not use encryption, and is run by {who}");
        Err(io::Error::new(io::ErrorKind::PermissionDenied, why))
    };
    for look in 0..CHECKS_MAX {
        let tables = TABLES.map(|table| std::fs::read_to_string(table).unwrap_or_default()).concat();
        // The socket tables in `/proc` omit some sockets, so if the peer is on this host, an empty list of
        // owners does not prove that it is safe.
        let owners = owners(&tables, other.port(), own.port());
        if let Some(owners) = owners.filter(|owners| !is_here || !owners.is_empty()) {
            let stranger = owners.iter().find(|&&owner| !trusted.contains(&Some(owner)));
            return stranger.map_or(Ok(()), |owner| refused(&format!("user {owner}")));
        }
        tokio::time::sleep(PAUSE_MIN * (1 << look)).await;
    }
    refused("an unknown user")
}

/// Returns whether `address` is one of this host's addresses, by checking that the kernel finds a route from
/// it. No packet is sent. A successful bind alone would not prove it, because `ip_nonlocal_bind` allows every
/// address.
fn is_of_this_host(address: SocketAddr) -> bool {
    // A connection to an IPv6 address of this host originates from that same address, which `is_local`
    // already detects.
    let ip = address.ip().to_canonical();
    ip.is_ipv4() && UdpSocket::bind((ip, 0)).and_then(|socket| socket.connect((ip, address.port()))).is_ok()
}

/// Returns the owners of all sockets that connect these two ports, at any address. Returns `None` if any of
/// the sockets has no owner yet.
fn owners(tables: &str, from: u16, to: u16) -> Option<Vec<u32>> {
    let from = format!(":{from:04X}");
    let to = format!(":{to:04X}");
    let mut owners = Vec::new();
    for line in tables.lines() {
        let fields: Vec<&str> = line.split_whitespace().collect();
        if let [_, own, other, state, _, _, _, owner, _, inode, ..] = fields[..]
            && own.ends_with(&from)
            && other.ends_with(&to)
            && CONNECTED.contains(&state)
        {
            owners.push(owner.parse().ok().filter(|_| inode != "0")?);
        }
    }
    Some(owners)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_socket_that_was_accepted_has_an_owner() {
        let line = |state: &str, owner: u32, inode: u32| {
            format!("  1: 0100007F:1388 0100007F:9C40 {state} 0:0 00:0 0 {owner} 0 {inode} 1\n")
        };
        let owners = |lines: &[String]| owners(&lines.concat(), 5000, 40_000);
        assert_eq!(owners(&[line("01", 7, 1), line("06", 0, 0), line("01", 8, 2)]), Some(vec![7, 8]));
        // The kernel reports sockets without an inode as owned by root.
        assert_eq!(owners(&[line("01", 7, 1), line("01", 0, 0)]), None);
        assert_eq!(owners(&[line("06", 0, 0)]), Some(vec![]));
        assert_eq!(super::owners(&line("01", 7, 1), 40_000, 5000), Some(vec![]));
    }
}
