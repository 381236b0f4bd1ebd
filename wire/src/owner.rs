//! Who runs a port of this host that does not speak TLS.
//!
//! A service of 0.1.0 cannot prove that it belongs to the cluster, and any user can listen on its port while it is down. So the kernel
//! is asked who has accepted the connection. Its tables in `/proc` are slower than netlink, but the systemd units allow them.

use std::io;
use std::time::Duration;

use tokio::net::TcpStream;

const TABLES: [&str; 2] = ["/proc/thread-self/net/tcp", "/proc/thread-self/net/tcp6"];
/// The states of a socket that is connected, and of one whose handshake is not finished.
const CONNECTED: [&str; 2] = ["01", "03"];
/// Lower ids are those of root and of the accounts that root makes for services, such as `eggsfs`.
const FIRST_PERSON: u32 = 1000;
/// A socket has no owner until it is accepted. The pauses between the looks double, and add up to two seconds.
const PAUSE_MIN: Duration = Duration::from_millis(2);
const LOOKS_MAX: u32 = 10;

/// Checks that the other end of a connection within this host belongs to the user of this process, or to the system.
pub(crate) async fn check(stream: &TcpStream) -> io::Result<()> {
    let (own, other) = (stream.local_addr()?.port(), stream.peer_addr()?.port());
    let me = rustix::process::geteuid().as_raw();
    let refused = |who: &str| {
        let why = format!("the program there does not encrypt, and {who} runs it");
        Err(io::Error::new(io::ErrorKind::PermissionDenied, why))
    };
    for look in 0..LOOKS_MAX {
        let tables = TABLES.map(|table| std::fs::read_to_string(table).unwrap_or_default()).concat();
        if let Some(owners) = owners(&tables, other, own) {
            let stranger = owners.iter().find(|&&owner| owner != me && owner >= FIRST_PERSON);
            return stranger.map_or(Ok(()), |owner| refused(&format!("user {owner}")));
        }
        tokio::time::sleep(PAUSE_MIN * (1 << look)).await;
    }
    refused("an unknown user")
}

/// The owners of all sockets that connect these ports, at any address. `None`: there is no such socket, or one has no owner yet.
fn owners(tables: &str, from: u16, to: u16) -> Option<Vec<u32>> {
    let (from, to) = (format!(":{from:04X}"), format!(":{to:04X}"));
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
    (!owners.is_empty()).then_some(owners)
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
        // The kernel says that these are root's.
        assert_eq!(owners(&[line("01", 7, 1), line("01", 0, 0)]), None);
        assert_eq!(owners(&[line("06", 0, 0)]), None);
        assert_eq!(super::owners(&line("01", 7, 1), 40_000, 5000), None);
    }
}
