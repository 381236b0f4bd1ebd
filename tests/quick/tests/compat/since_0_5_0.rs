//! Checks the features first stored by 0.5.0: fitted spans, the configured number of tolerated losses, and a
//! share link with a password.
//!
//! The system tests check that the fitted spans still adapt to the drives, and read the versions of a moved
//! file through S3.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use eggs_tests::{Ctl, TOO_LONG, Up, get};

use super::since_0_4_0::{has_passed, result};

/// Expiry of the share link: 2028-01-05 10:31:18 UTC. The link in the cluster with three replicas expires a
/// little later.
const LINK_ENDS: Duration = Duration::from_secs(1_830_681_078);

pub fn assert_in_effect(up: &Up) {
    assert_losses(&up.ctl());
    assert_password_link(up);
}

/// The cluster was stored after `disk set-losses 1`. By default, its files would survive two losses.
fn assert_losses(ctl: &Ctl) {
    let policies = ctl.ok("policy get /fitted").text();
    assert!(policies.contains("64K:mirror2"), "{policies}");
    assert_eq!(ctl.ok("stat --json /fitted/mirrored").json()["spans"][0]["parity"], 1);
}

fn assert_password_link(up: &Up) {
    let stored = up.ctl().ok("cat /examples/password-link /examples/authorization").text();
    let (route, authorization) = stored.trim().split_once('\n').expect("two lines");
    let without_password = get(up.address(), route);

    let address = up.address();
    let mut stream = TcpStream::connect(address).expect("a connection");
    stream.set_read_timeout(Some(TOO_LONG)).expect("a timeout");
    let headers = format!("host: {address}\r\nauthorization: {authorization}\r\nconnection: close\r\n");
    stream.write_all(format!("GET {route} HTTP/1.1\r\n{headers}\r\n").as_bytes()).expect("a request");
    let mut with_password = String::new();
    stream.read_to_string(&mut with_password).expect("a response");

    assert_eq!(without_password.status, 401, "{without_password:?}");
    let has_expired = with_password.starts_with("HTTP/1.1 401") && has_passed(LINK_ENDS);
    assert!(has_expired || with_password.contains(&result()), "{with_password}");
}
