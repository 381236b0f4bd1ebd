//! Helpers for the `HOST:PORT` addresses that daemons advertise.

use std::net::IpAddr;

/// Returns the host part of an address. An IPv6 address keeps its brackets.
pub fn host(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

/// Returns whether an address has a host and a port, and no characters with a special meaning in a URL.
/// Control characters are rejected too, because messages quote the address.
pub fn is_sound(address: &str) -> bool {
    let is_plain = address.bytes().all(|byte| byte.is_ascii_graphic() && !matches!(byte, b'/' | b'@'));
    let parts = address.rsplit_once(':').filter(|_| is_plain);
    parts.is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
}

/// Parses a host as an IP address. Returns `None` if the host is a name.
pub fn ip(host: &str) -> Option<IpAddr> {
    host.trim_matches(['[', ']']).parse().ok()
}

/// Returns whether `ip` is a loopback address, including IPv4 loopback addresses in IPv6-mapped form.
pub fn is_loopback(ip: IpAddr) -> bool {
    ip.to_canonical().is_loopback()
}

/// Returns whether an address is `localhost` or a loopback address, at which no other host can be reached.
pub fn is_local(address: &str) -> bool {
    let host = host(address);
    ip(host).map_or(host == "localhost", is_loopback)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_host_and_port_form_is_valid() {
        for address in ["127.0.0.1:5000", "localhost:1", "[::1]:80"] {
            assert!(is_sound(address), "{address}");
        }
        for address in
            ["", ":", ":5000", "localhost", "a b:1", "http://x:1", "me@x:1", "host:port", "host:99999"]
        {
            assert!(!is_sound(address), "{address}");
        }
        for address in ["a\n:1", "\u{1b}[2J:1", "a\u{202e}:1", "h\u{f6}st:1", "a:1\0"] {
            assert!(!is_sound(address), "{address:?}");
        }
    }

    #[test]
    fn host_is_parsed_and_loopback_is_detected() {
        assert_eq!(["a.example:5000", "[fd00::1]:5000", ""].map(host), ["a.example", "[fd00::1]", ""]);
        for (address, loopback) in [
            ("127.0.0.9:1", Some(true)),
            ("[::1]:1", Some(true)),
            ("[::ffff:127.0.0.1]:1", Some(true)),
            ("192.0.2.1:1", Some(false)),
            ("localhost:1", None),
        ] {
            assert_eq!(ip(host(address)).map(is_loopback), loopback, "{address}");
            assert_eq!(is_local(address), loopback.unwrap_or(true), "{address}");
        }
    }
}
