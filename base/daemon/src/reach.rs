//! Checks whether other hosts can reach a daemon at the address that it registers.
//!
//! A daemon that registers as 127.0.0.1 would look healthy to a registry (shuckle) on another host, but no
//! client on that host could use it. Such a daemon therefore refuses to start. Loopback addresses are fine if
//! the whole cluster is on one machine.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::time::Duration;

use eggs_proto::address::{self, is_loopback};
use tokio::time::Instant;

/// How long to wait for host names to resolve, since name resolution may not work yet during boot.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);
const RESOLVE_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Checks that a daemon that listens on `bound` and registers `advertised` can be reached from other hosts,
/// if any of the registry addresses (`shuckles`) is on another host.
///
/// # Errors
/// Returns a human-readable message that says what is wrong and what to type.
pub async fn check(bound: SocketAddr, advertised: &str, shuckles: &[String]) -> Result<(), String> {
    if is_foreign_address(advertised) {
        tracing::warn!(
            advertised,
            "this host does not have the address that it advertises; unless that address is forwarded to this host, set the new one with `eggsctl host init --advertise ADDRESS`, or correct `advertise`, `shuckle` and `peers` in the settings"
        );
    }
    let here_only = is_here_only(advertised).await;
    if !here_only && !bound.ip().is_loopback() {
        return Ok(());
    }
    let Some(shuckle) = first_remote_shuckle(shuckles).await else { return Ok(()) };
    let port = bound.port();
    let ours = match own_address(shuckle) {
        Some(ip) => SocketAddr::new(ip, port).to_string(),
        None => format!("HOST:{port}"),
    };
    let others = format!("shuckle is on another host ({shuckle}), which must be able to reach this one");
    if bound.ip().is_loopback() {
        // Another program, such as a proxy, may listen on the advertised address on the daemon's behalf.
        return if here_only || is_free(advertised).await {
            Err(format!("only this host can reach {bound}, but {others}: use --listen {ours}"))
        } else {
            Ok(())
        };
    }
    Err(format!("only this host can reach --advertise {advertised}, but {others}: use --advertise {ours}"))
}

/// Returns whether `HOST:PORT` has an IP address that this host does not have, for example after DHCP has
/// assigned a new address. That is not an error, because the address may be forwarded here, or be assigned
/// later during boot. Names are not resolved.
pub fn is_foreign_address(advertised: &str) -> bool {
    address::ip(address::host(advertised)).is_some_and(|ip| !is_ours(ip))
}

/// Returns whether `address` refers to the local host wherever it is used, so that other hosts cannot use it
/// to reach this host.
async fn is_here_only(address: &str) -> bool {
    let host = address::host(address);
    if let Some(ip) = address::ip(host) {
        return is_loopback(ip) || ip.is_unspecified();
    }
    let name = host.trim_end_matches('.').to_ascii_lowercase();
    if name == "localhost" || name.ends_with(".localhost") {
        return true;
    }
    // Debian maps a host's own name to a loopback address, but only on that host.
    let own = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().to_ascii_lowercase();
    let short = |name: &str| name.trim().split('.').next().unwrap_or_default().to_owned();
    let found = resolve(address).await;
    short(&name) != short(&own) && !found.is_empty() && found.iter().all(|found| is_loopback(found.ip()))
}

/// Returns the address of the first registry replica (shuckle) that is on another host.
async fn first_remote_shuckle(shuckles: &[String]) -> Option<SocketAddr> {
    let deadline = Instant::now() + RESOLVE_TIMEOUT;
    loop {
        let mut unknown = false;
        for shuckle in shuckles {
            let found = resolve(shuckle).await;
            unknown |= found.is_empty();
            if let Some(other) = found.first().filter(|_| !found.iter().any(|found| is_ours(found.ip()))) {
                return Some(*other);
            }
        }
        if !unknown || Instant::now() > deadline {
            return None;
        }
        tokio::time::sleep(RESOLVE_RETRY_INTERVAL).await;
    }
}

async fn resolve(address: &str) -> Vec<SocketAddr> {
    tokio::net::lookup_host(address).await.map(Iterator::collect).unwrap_or_default()
}

/// Returns whether `ip` is an address of this host, by trying to bind it.
fn is_ours(ip: IpAddr) -> bool {
    is_loopback(ip) || UdpSocket::bind((ip, 0)).is_ok()
}

/// Returns this host's address as seen by `other`. Connecting a UDP socket sends nothing.
fn own_address(other: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = if other.is_ipv4() { [0; 4].into() } else { [0u16; 8].into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(other).ok()?;
    socket.local_addr().ok().map(|own| own.ip()).filter(|ip| !is_loopback(*ip))
}

/// Returns whether `address` belongs to this host and has no listener.
async fn is_free(address: &str) -> bool {
    let found = resolve(address).await;
    let free = |found: &SocketAddr| match TcpListener::bind(found) {
        Ok(_) => true,
        Err(error) => !matches!(error.kind(), ErrorKind::AddrInUse | ErrorKind::AddrNotAvailable),
    };
    !found.is_empty() && found.iter().all(free)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An address for documentation (RFC 5737). No host has it, and nothing is sent there.
    const OTHER: &str = "192.0.2.1:5000";

    async fn checked(bound: &str, advertised: &str, shuckles: &[&str]) -> Result<(), String> {
        let shuckles: Vec<String> = shuckles.iter().map(|&shuckle| shuckle.to_owned()).collect();
        check(bound.parse().unwrap(), advertised, &shuckles).await
    }

    #[tokio::test]
    async fn a_cluster_on_one_machine_may_use_the_loopback() {
        for shuckles in
            [&["127.0.0.1:5000"][..], &["127.0.0.1:5000", "127.0.0.2:5000", "localhost:5000"], &[]]
        {
            for own in ["127.0.0.1:5003", "127.0.0.9:5003", "[::1]:5003"] {
                assert_eq!(checked(own, own, shuckles).await, Ok(()), "{own} {shuckles:?}");
            }
        }
    }

    #[tokio::test]
    async fn loopback_address_is_rejected_with_remote_registry() {
        for own in ["127.0.0.1:5003", "127.0.1.1:5003", "[::1]:5003"] {
            let said = checked(own, own, &["127.0.0.1:5000", OTHER]).await.unwrap_err();
            assert!(said.contains(&format!("reach {own}")) && said.contains(OTHER), "{said}");
            assert!(said.contains("use --listen ") && said.ends_with(":5003"), "{said}");
        }
        for told in
            ["127.0.0.1:7", "localhost:7", "a.localhost:7", "[::1]:7", "[::ffff:127.0.0.1]:7", "0.0.0.0:7"]
        {
            let said = checked("0.0.0.0:5003", told, &[OTHER]).await.unwrap_err();
            assert!(
                said.contains(&format!("--advertise {told},")) && said.contains("use --advertise "),
                "{said}"
            );
            assert_eq!(checked("0.0.0.0:5003", told, &["127.0.0.1:5000"]).await, Ok(()), "{told}");
        }
        assert_eq!(checked("0.0.0.0:5003", "192.0.2.7:5003", &[OTHER]).await, Ok(()));
    }

    #[tokio::test]
    async fn advertised_address_may_differ_from_listen_address() {
        assert_eq!(checked("127.0.0.1:5003", "192.0.2.7:5003", &[OTHER]).await, Ok(()), "on another host");
        let own = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
        let own = format!("{}:5003", own.trim());
        assert_eq!(
            checked("0.0.0.0:5003", &own, &[OTHER]).await,
            Ok(()),
            "others know it by another address"
        );
    }
}
