//! Identifies the user at the other end of a connection within this host.
//!
//! The kernel provides this information through `sock_diag` (`linux/inet_diag.h`). A request (question) is
//! about one TCP socket, and the reply (answer) is available as soon as the request has been sent. Numbers
//! are in host byte order, and ports and addresses are in network byte order:
//!
//! ```text
//! question                              answer
//!  0  length u32, type u16, flags u16    0  length u32, type u16, flags u16
//!  8  sequence u32, port u32             8  sequence u32, port u32
//! 16  family u8, protocol u8, 0 u16     16  family u8, state u8, timers u16
//! 20  states u32
//! 24  socket, 48 bytes                  20  socket, 48 bytes
//!                                       68  expires, received, sent u32
//!                                       80  user u32, inode u32
//! socket
//!  0  own port u16, other port u16
//!  4  own address, other address        16 bytes each
//! 36  interface u32, cookie u64
//! ```

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream};

use rustix::io::Errno;
use rustix::net::netlink::{SOCK_DIAG, SocketAddrNetlink};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, sendto, socket_with};

const REQUEST_BYTES: u32 = 72;
/// The netlink message type of both request and reply. An error reply has a different type.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const IPPROTO_TCP: u8 = 6;
const TCP_ESTABLISHED: u8 = 1;
/// Size of the reply buffer, which is more than enough to hold a reply up to its inode field.
const ANSWER_BYTES_MAX: usize = 256;
/// The user id that the kernel reports for a user who is not mapped in this process's user namespace.
const UNKNOWN_USER: u32 = 65_534;

/// Why the kernel did not answer a `sock_diag` request.
#[derive(Debug)]
pub(crate) enum SockDiagError {
    /// This process is not allowed to query the kernel, for example in a systemd unit that forbids netlink.
    Forbidden,
    /// The request failed temporarily, for example because no file descriptors are left.
    Failed,
}

/// Returns the id of the user who owns the socket at the `other` end of a connection, or `None` if the socket
/// has no owner.
///
/// # Errors
/// Fails if the kernel did not answer.
pub(crate) fn peer_user(own: SocketAddr, other: SocketAddr) -> Result<Option<u32>, SockDiagError> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = match socket_with(AddressFamily::NETLINK, SocketType::DGRAM, flags, Some(SOCK_DIAG)) {
        Ok(socket) => socket,
        Err(Errno::AFNOSUPPORT | Errno::PROTONOSUPPORT | Errno::ACCESS | Errno::PERM) => {
            return Err(SockDiagError::Forbidden);
        }
        Err(_) => return Err(SockDiagError::Failed),
    };
    let mut answer = [0; ANSWER_BYTES_MAX];
    let question = question(own, other);
    let kernel = SocketAddrNetlink::new(0, 0);
    let answered = sendto(&socket, &question, SendFlags::empty(), &kernel)
        .and_then(|_| recv(&socket, &mut answer, RecvFlags::empty()));
    let (length, _) = answered.map_err(|_| SockDiagError::Failed)?;
    Ok(user_of(&answer[..length]))
}

/// Returns whether this process runs as `user`.
pub(crate) fn is_me(user: u32) -> bool {
    user == rustix::process::geteuid().as_raw() && !(user == UNKNOWN_USER && is_in_a_namespace())
}

/// Returns whether the kernel lets this process identify the user at the other end of a connection. If not, a
/// cluster that requires authentication serves no local program without a login.
pub fn is_known() -> bool {
    let known = || {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let stream = TcpStream::connect(listener.local_addr()?)?;
        let user = peer_user(stream.peer_addr()?, stream.local_addr()?);
        io::Result::Ok(matches!(user, Ok(Some(user)) if is_me(user)))
    };
    known().unwrap_or(false)
}

/// Returns whether this process is in a user namespace, where it sees only some of the machine's users.
fn is_in_a_namespace() -> bool {
    let users = std::fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    !users.split_whitespace().eq(["0", "0", "4294967295"])
}

/// Builds the request for the socket whose local address is `other`.
fn question(own: SocketAddr, other: SocketAddr) -> Vec<u8> {
    let family = if other.ip().to_canonical().is_ipv4() { AF_INET } else { AF_INET6 };
    let interface = if let SocketAddr::V6(other) = other { other.scope_id() } else { 0 };
    let mut question = Vec::with_capacity(REQUEST_BYTES as usize);
    question.extend(REQUEST_BYTES.to_ne_bytes());
    question.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    question.extend(NLM_F_REQUEST.to_ne_bytes());
    question.extend([0; 8]);
    question.extend([family, IPPROTO_TCP, 0, 0]);
    question.extend(u32::MAX.to_ne_bytes());
    question.extend(other.port().to_be_bytes());
    question.extend(own.port().to_be_bytes());
    question.extend(bytes_of(other.ip()));
    question.extend(bytes_of(own.ip()));
    question.extend(interface.to_ne_bytes());
    // Match any socket cookie.
    question.extend([0xff; 8]);
    question
}

/// Encodes an address in 16 bytes. An IPv4 address occupies the first four bytes, even if it is given as an
/// IPv4-mapped IPv6 address.
fn bytes_of(ip: IpAddr) -> [u8; 16] {
    match ip.to_canonical() {
        IpAddr::V4(ip) => {
            let mut bytes = [0; 16];
            bytes[..4].copy_from_slice(&ip.octets());
            bytes
        }
        IpAddr::V6(ip) => ip.octets(),
    }
}

/// Extracts the user id from a reply. Only a connected socket with an inode has a user. The kernel reports
/// all other sockets as owned by root.
fn user_of(answer: &[u8]) -> Option<u32> {
    let number = |at: usize| Some(u32::from_ne_bytes(*answer.get(at..)?.first_chunk()?));
    let kind = u16::from_ne_bytes(*answer.get(4..)?.first_chunk()?);
    let is_connected = kind == SOCK_DIAG_BY_FAMILY && answer.get(17) == Some(&TCP_ESTABLISHED);
    let user = number(80)?;
    let inode = number(84)?;
    (is_connected && inode != 0).then_some(user)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_knows_the_user_behind_a_connection() {
        let me = rustix::process::geteuid().as_raw();
        // The last case listens on IPv6 and connects over IPv4.
        for (listen, connect) in [("127.0.0.1", "127.0.0.1"), ("::1", "::1"), ("::", "127.0.0.1")] {
            let listener = TcpListener::bind((listen, 0)).unwrap();
            let port = listener.local_addr().unwrap().port();
            let client = TcpStream::connect((connect, port)).unwrap();
            let (server, _) = listener.accept().unwrap();
            let own = server.local_addr().unwrap();
            let other = server.peer_addr().unwrap();
            assert_eq!(peer_user(own, other).unwrap(), Some(me), "{listen}");
            // Query a socket that does not exist, and then a socket that has been closed.
            assert_eq!(peer_user(other, other).unwrap(), None);
            drop(client);
            assert_eq!(peer_user(own, other).unwrap(), None, "{listen}");
        }
        assert!(is_known() && is_me(me) && !is_me(me + 1));
    }

    #[test]
    fn only_a_connected_socket_with_an_inode_has_a_user() {
        let answer = |kind: u16, state: u8, inode: u32| {
            let mut answer = [0; 88];
            answer[4..6].copy_from_slice(&kind.to_ne_bytes());
            answer[17] = state;
            answer[80..84].copy_from_slice(&7_u32.to_ne_bytes());
            answer[84..88].copy_from_slice(&inode.to_ne_bytes());
            answer
        };
        let good = answer(SOCK_DIAG_BY_FAMILY, TCP_ESTABLISHED, 1);
        assert_eq!(user_of(&good), Some(7));
        assert_eq!(user_of(&answer(SOCK_DIAG_BY_FAMILY, TCP_ESTABLISHED, 0)), None);
        assert_eq!(user_of(&answer(SOCK_DIAG_BY_FAMILY, 4, 1)), None);
        assert_eq!(user_of(&answer(2, TCP_ESTABLISHED, 1)), None);
        assert!((0..good.len()).all(|length| user_of(&good[..length]).is_none()));
    }
}
