//! Tests with several users on one machine. A cluster on the loopback interface recognises the user who runs
//! it.

use std::process::Command;

use eggs_client::{Client, Login, Options};
use eggs_proto::limits::PROTOCOL_VERSION;
use eggs_proto::pb;
use eggs_tests::{
    Connection, OtherUser, TOO_LONG, Up, get, grpc_message, request_bytes, run, runtime, scratch, until,
    write_private,
};
use prost::Message as _;
use rustix::process::Signal;

use super::NOT_LET_IN;

const REGISTRY: &str = "/eggs.v1.RegistryService/Call";

#[test]
fn another_local_user_needs_a_login() {
    let user = OtherUser::new();
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let theirs = up.ctl().run_by(&user);
    ctl.run_with(["put", "-", "/f"], b"private").ok();
    assert_eq!(ctl.ok("status --json").json()["access"]["closed"], true);
    // The invitation would contain a loopback address, which would point another host at itself.
    ctl.refused("host invite", &["127.0.0.1", "--listen"]);
    let refused = |words: &str| theirs.refused(words, &NOT_LET_IN);
    refused("ls /");
    refused("cat /f");
    refused("rm /f");

    let line = ctl.add_user("ann", "reader");
    // A truncated login line is rejected.
    assert_ne!(theirs.run(["login", &line[..line.len() - 1]]).code, Some(0));
    refused("cat /f");
    let _ = theirs.run_with(["login"], format!("{line}\n").as_bytes()).code(0);
    assert_eq!(theirs.ok("cat /f").text(), "private");
    let _ = theirs.run(["logout"]).code(0);
    refused("cat /f");
    assert_eq!(ctl.ok("cat /f").text(), "private");
    up.stop();
}

/// The user who runs the cluster is an admin when using no login. When using a login, that user has only the
/// login's rights.
#[test]
fn removed_login_is_refused_even_for_the_local_user() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let file = folder.path().join("login");
    let line = ctl.add_user("rita", "reader");
    write_private(&file, &line);
    let rita = ctl.with_login(&file);
    rita.refused("mkdir /d", &["rita is a reader"]);
    let runtime = runtime();
    let login = Login::parse(&line).expect("a login");
    let program = runtime.block_on(Client::connect_as(Options::default(), login)).expect("connect");

    ctl.ok("user rm rita");
    let is_not_accepted = "does not accept the login of rita";
    until("the program that runs is refused", TOO_LONG, || {
        let error = runtime.block_on(program.mkdir("/d", None)).expect_err("it is a reader's");
        error.to_string().contains(is_not_accepted).then_some(())
    });
    // Passing the secret as well, which is meant for other commands, does not give the login more rights.
    for rita in [&rita, &rita.with_secret(up.data().join("secret"))] {
        rita.refused("ls /", &[is_not_accepted]);
        rita.refused("mkdir /d", &[is_not_accepted]);
    }
    rita.refused("user add eve --role admin", &[is_not_accepted]);
    // The secret of another cluster does not lock the local user out.
    let other = folder.path().join("other");
    write_private(&other, &"7".repeat(64));
    ctl.with_secret(other).ok("mkdir /d");
    up.stop();
}

#[test]
fn root_is_not_admitted_to_the_cluster_of_another_user() {
    let user = OtherUser::new();
    let up = Up::start_by(&user);
    up.ctl().run(["ls", "/"]).refused(&NOT_LET_IN);
    for (pages, expected) in [
        (&["/healthz", "/metrics"][..], &[200][..]),
        (&["/", "/api/v1/status", "/api/v1/hosts"], &[401, 403]),
    ] {
        for page in pages {
            let status = get(up.address(), page).status;
            assert!(expected.contains(&status), "{page}: {status}");
        }
    }
    up.ctl().run_by(&user).ok("mkdir /d");
    up.stop();
}

/// The kernel reports a socket as owned by root once its process has closed it.
#[test]
fn already_disconnected_caller_is_not_mistaken_for_root() {
    let user = OtherUser::new();
    let folder = scratch();
    let mut up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let address = up.address();
    let cluster = runtime().block_on(async { up.client().await.cluster_id() });
    let add = |name: &str| {
        let header = pb::RequestHeader {
            version: PROTOCOL_VERSION,
            cluster_id: cluster.0.to_vec().into(),
            ..pb::RequestHeader::default()
        };
        let (name, secret_hash) = (name.to_owned(), name.repeat(32)[..32].to_owned().into());
        let user = pb::AddUser { name, role: pb::UserRole::Admin.into(), secret_hash, ..Default::default() };
        let op = Some(pb::registry_request::Op::AddUser(user));
        grpc_message(&pb::RegistryRequest { header: Some(header), op }.encode_to_vec())
    };
    // The request succeeds if the right user sends it and waits for the reply.
    let mut connection = Connection::open(address);
    let stream = connection.post(REGISTRY, &add("waits")).expect("sent");
    connection.answer(stream, TOO_LONG).expect("an answer");

    up.process().hold();
    let mut shell = Command::new("bash");
    shell.args(["--norc", "-c", &format!("cat > /dev/tcp/{}/{}", address.ip(), address.port())]);
    user.runs(&mut shell);
    run(&mut shell, &request_bytes(REGISTRY, &add("leaves")), TOO_LONG).ok();
    assert!(has_half_closed_connection(address.port()), "the connection waits for the daemon");
    up.process().signal(Signal::CONT);
    until("the daemon has closed the connection", TOO_LONG, || {
        (!has_half_closed_connection(address.port())).then_some(())
    });
    let users = ctl.ok("user ls --json").text();
    assert!(users.contains("waits") && !users.contains("leaves"), "{users}");
    up.stop();
}

/// Returns whether this port has a connection that the peer has closed.
fn has_half_closed_connection(port: u16) -> bool {
    const CLOSE_WAIT: &str = "08";
    let connections = std::fs::read_to_string("/proc/net/tcp").expect("connections");
    connections.lines().skip(1).any(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        fields[1].ends_with(&format!(":{port:04X}")) && fields[3] == CLOSE_WAIT
    })
}
