//! Tests of which passes are valid, and for how long.

use std::io::Write as _;
use std::process::Stdio;

use eggs_proto::access::Role;
use eggs_proto::pass::{EPOCHS_GOOD, Pass};
use eggs_proto::pb::{self, registry_reply, registry_request};
use eggs_tests::{Daemons, OtherUser, TOO_LONG, Up, bytes, runtime, scratch, until};
use tonic::Code;

use super::plain::{Plain, key, login};

#[test]
fn access_token_is_valid_only_unmodified_and_in_its_cluster() {
    let user = OtherUser::new();
    let up = Up::start_by(&user);
    runtime().block_on(async {
        let stranger = Plain::connect(up.address()).await;
        let pass = stranger.pass(&up, Role::Admin);
        let good = pass.sign(&key(&up));
        assert_eq!(stranger.with_pass(&good).stat().await, Code::Ok);
        assert_eq!(stranger.stat().await, Code::Unauthenticated, "it is not for the whole connection");

        let other_cluster = pass.sign(&eggs_proto::pass::key(&[7; 32]));
        let mut wrong = vec![other_cluster, String::new(), "x".repeat(5000), good.replace("admin", "daemon")];
        for (at, letter) in good.char_indices() {
            let mut changed = good.clone();
            changed.replace_range(at..=at, if letter == '0' { "1" } else { "0" });
            wrong.push(changed);
        }
        for pass in wrong {
            assert_eq!(stranger.with_pass(&pass).stat().await, Code::Unauthenticated, "{pass}");
        }
        assert_eq!(stranger.with_header(&good).stat().await, Code::Unauthenticated, "without its scheme");

        // A daemon that sees a newer pass knows that the oldest passes have expired.
        let newer = Pass { epoch: pass.epoch + EPOCHS_GOOD, ..pass };
        assert_eq!(stranger.with_pass(&newer.sign(&key(&up))).stat().await, Code::Ok);
        assert_eq!(stranger.with_pass(&good).stat().await, Code::Unauthenticated);
    });
    up.stop();
}

#[test]
fn removing_a_user_invalidates_their_access_tokens() {
    let user = OtherUser::new();
    let up = Up::start_by(&user);
    let theirs = up.ctl().run_by(&user);
    let [ann, bob] = ["ann", "bob"].map(|name| login(&theirs.add_user(name, "writer")));
    let runtime = runtime();
    let stranger = runtime.block_on(Plain::connect(up.address()));
    let get_pass = |login: &pb::Login| {
        let op = pb::GetPass { name: login.name.clone(), secret: login.secret.clone() };
        match runtime.block_on(stranger.registry(registry_request::Op::GetPass(op))).expect("an answer") {
            registry_reply::Result::Pass(pass) => Some(stranger.with_pass(&pass.text)),
            registry_reply::Result::Error(_) => None,
            other => panic!("{other:?}"),
        }
    };
    let stat = |caller: &Plain| runtime.block_on(caller.stat());
    let with_ann = get_pass(&ann).expect("a pass");
    let with_bob = get_pass(&bob).expect("a pass");
    assert_eq!([stat(&with_ann), stat(&with_bob)], [Code::Ok; 2]);
    let _ = theirs.run(["user", "rm", "ann"]).code(0);
    until("the pass ends", TOO_LONG, || (stat(&with_ann) == Code::Unauthenticated).then_some(()));
    assert!(get_pass(&ann).is_none());

    // Another user may get the same name later.
    let other_ann = login(&theirs.add_user("ann", "reader"));
    assert_eq!(stat(&get_pass(&other_ann).expect("a pass")), Code::Ok);
    assert!(get_pass(&ann).is_none());
    assert_eq!([stat(&with_ann), stat(&with_bob)], [Code::Unauthenticated, Code::Ok]);
    up.stop();
}

#[test]
fn clients_keep_working_while_registry_is_offline() {
    const HALF: usize = 8 << 20;
    let user = OtherUser::new();
    let folder = scratch();
    let mut daemons = Daemons::start_closed(folder.path());
    let ctl = daemons.ctl().with_secret(daemons.secret());
    let theirs = daemons.ctl().run_by(&user);
    let _ = theirs.run(["login", &ctl.add_user("ann", "writer")]).code(0);
    // Spans are stored while the rest is read.
    ctl.ok("policy set / span=1M:4+2");
    let contents = bytes(2 * HALF, 1);
    let mut command = theirs.command(["put", "-", "/f"]);
    let mut put = command.stdin(Stdio::piped()).spawn().expect("a program");
    let mut stdin = put.stdin.take().expect("stdin");
    // This is more than the program buffers, so it has begun to store the file once this write returns.
    stdin.write_all(&contents[..HALF]).expect("the first half");
    daemons.kill("shuckle");
    stdin.write_all(&contents[HALF..]).expect("the second half");
    drop(stdin);
    let ended = until("the file is stored", TOO_LONG, || put.try_wait().expect("a child"));
    assert!(ended.success(), "{ended}");

    daemons.launch("shuckle");
    daemons.wait_until_healthy();
    assert!(theirs.ok("cat /f").stdout == contents);
}
